//! The error of every step, which is a message for the user.

#[derive(Debug)]
pub struct Error {
    pub message: String,
}

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

impl Error {
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
        }
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self { message }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::new(error.to_string())
    }
}

impl From<skep_images::Error> for Error {
    fn from(error: skep_images::Error) -> Self {
        Self::new(error.message)
    }
}
