//! The crate's error type: a kind that the caller can act on, and a message that names the input,
//! the location and the reason. Where Docker has a message for the same error, its text is used.

use std::{fmt, io};

/// The category of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A name, archive or change instruction is invalid. Nothing was stored.
    Invalid,
    /// No such image, tag or blob. Nothing was changed.
    NotFound,
    /// The image is in use or has other names. Nothing was changed.
    Conflict,
    /// A registry requires credentials or rejected them. Nothing was changed.
    Unauthorized,
    /// The disk, the store or a registry failed. Previously stored data is intact.
    Internal,
}

/// A failure of the image library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub kind: Kind,
    /// Human-readable text in lower case, without a full stop.
    pub message: String,
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error for invalid input.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Invalid,
            message: message.into(),
        }
    }

    /// Creates an error for a missing image, tag or blob.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self {
            kind: Kind::NotFound,
            message: message.into(),
        }
    }

    /// Creates an error for an operation that the image's state does not allow.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Conflict,
            message: message.into(),
        }
    }

    /// Creates an error for missing or rejected registry credentials.
    pub fn unauthorized(message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Unauthorized,
            message: message.into(),
        }
    }

    /// Returns true if the disk was full. An `Error` keeps no errno, so this looks
    /// for the text that `format_io_error` gives to `ENOSPC`.
    pub fn is_disk_full(&self) -> bool {
        self.kind == Kind::Internal
            && self
                .message
                .to_lowercase()
                .contains("no space left on device")
    }

    /// Creates an error for a failure of the disk or the store.
    pub fn internal(message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Internal,
            message: message.into(),
        }
    }

    /// Prefixes the message with the context in which the error occurred.
    #[must_use]
    pub fn within(mut self, context: impl fmt::Display) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<io::Error> for Error {
    fn from(e: io::Error) -> Self {
        // Truncated or undecodable data counts as invalid input.
        let kind = match e.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput => Kind::Invalid,
            _ => Kind::Internal,
        };
        Self {
            kind,
            message: skep_units::format_io_error(&e),
        }
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(e: rustix::io::Errno) -> Self {
        io::Error::from(e).into()
    }
}
