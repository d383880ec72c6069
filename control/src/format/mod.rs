//! Text formats shared with Docker: ordered JSON, Go templates, sizes and durations.

pub mod golang;
pub mod json;
pub mod secrecy;
pub mod units;

/// Quotes text for a POSIX shell, unless it needs no quotes.
pub fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/.:_-".contains(&byte);
    if text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}
