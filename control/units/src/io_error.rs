//! Docker's wording of an I/O error.

use std::io;

/// Formats an I/O error as Docker does: in lower case, without the `(os error 28)` suffix.
pub fn format_io_error(e: &io::Error) -> String {
    if e.kind() == io::ErrorKind::UnexpectedEof {
        return "unexpected EOF".into();
    }
    let text = e.to_string();
    match (e.raw_os_error(), text.find(" (os error")) {
        (Some(_), Some(end)) => text[..end].to_lowercase(),
        _ => text,
    }
}

/// Formats an OS error like Go: in lowercase and without Rust's `(os error N)` suffix.
pub fn error_text(e: &io::Error) -> String {
    let text = e.to_string();
    let text = text.split(" (os error").next().unwrap_or("");
    text.to_lowercase()
}
