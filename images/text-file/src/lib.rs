//! Reads a small text file that a person saved, such as a certificate.
//!
//! This is a crate of its own because `skep-http`, the agent and the client all need it, and
//! `skep-units`, which has the decoder, does no I/O.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Maximum size for a file. The largest real file is a system's list of CAs, with 250 kB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads UTF-8 or UTF-16, without its byte order mark and with LF for CRLF.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_BYTES_MAX + 1);
    file.read_to_end(&mut bytes)?;
    match file.limit() {
        0 => Err(io::Error::other(format!(
            "larger than {FILE_BYTES_MAX} bytes"
        ))),
        _ => Ok(skep_units::text::decode(&bytes)),
    }
}
