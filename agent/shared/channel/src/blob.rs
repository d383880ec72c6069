//! Names the channel's large files by their content.
//!
//! A release archive keeps the SHA-256 digest by which an upgrade knows it. A bundle has a BLAKE3
//! digest, because its layers pass SHA-256 when they are loaded, and a Pi has no instructions for that.

use crate::BLOBS_DIR;
use std::io::{self, Read};

const BLAKE3_PREFIX: &str = "blake3:";
const DIGITS: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;

/// # Errors
/// The text is no digest, and so might name any path.
pub fn blob_name(digest: &str) -> Result<&str, String> {
    let hex = digest
        .strip_prefix(BLAKE3_PREFIX)
        .or(digest.strip_prefix("sha256:"));
    let is_hex =
        |hex: &&str| hex.len() == DIGITS && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    hex.filter(is_hex)
        .ok_or_else(|| format!("{digest:?} is no digest"))
}

/// # Errors
/// As for [`blob_name`].
pub fn blob_path(digest: &str) -> Result<String, String> {
    Ok(format!("{BLOBS_DIR}/{}", blob_name(digest)?))
}

/// Returns the digest of a bundle's file.
///
/// # Errors
/// The file cannot be read.
pub fn digest_of(mut file: impl Read) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(format!("{BLAKE3_PREFIX}{}", hasher.finalize().to_hex())),
            count => _ = hasher.update(&chunk[..count]),
        }
    }
}

/// # Errors
/// The file cannot be read.
pub fn has_digest(file: impl Read, digest: &str) -> io::Result<bool> {
    let found = if digest.starts_with(BLAKE3_PREFIX) {
        digest_of(file)?
    } else {
        skep_images::release::digest_of(file)?.to_string()
    };
    Ok(found == digest)
}
