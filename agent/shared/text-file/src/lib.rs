//! Reads a small text file that a person saved, such as a certificate.
//!
//! This is a crate of its own because `skep-http`, the agent and the client all need it, and
//! `skep-units`, which has the decoder, does no I/O.

use skep_units::text;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Maximum size for a file. The largest real file is a system's list of CAs, with 250 kB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads UTF-8 or UTF-16, without its byte order mark and with LF for CRLF.
///
/// # Errors
/// The file cannot be read, is too large, or does not decode.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    text::decode(&read(path.as_ref())?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Like [`read_text`], but undecodable bytes become U+FFFD. It is for a format whose comments may
/// hold any bytes, and whose parser refuses that character elsewhere, as that of PEM does.
pub fn read_text_marking(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(text::decode_marking(&read(path.as_ref())?))
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_BYTES_MAX + 1);
    file.read_to_end(&mut bytes)?;
    match file.limit() {
        0 => Err(io::Error::other(format!(
            "larger than {FILE_BYTES_MAX} bytes"
        ))),
        _ => Ok(bytes),
    }
}
