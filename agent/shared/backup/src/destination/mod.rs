//! A destination of nightly backups: a directory, a WebDAV server or a bucket.
//!
//! ```text
//!   skep-backups/N/             a *series*: the backups of one fleet under one passphrase
//!     index, index.copy         "skep-backups-2\n", rounds (4 bytes, big-endian), salt (16 bytes),
//!                               and the sealed JSON of an `Index`
//!     restic/                   a restic repository, with one snapshot for each backup
//!     unfinished                the sealed names of what was written to that since the index last changed
//!     reserve                   room for a change of the index on a full disk
//!     suspect                   it has content from when a reader has met damage until a night has read all packs
//!     OBJECT.1, OBJECT.2, ...   the sealed parts of a backup or an image that 0.5.0 has written
//! ```
//! Sealed bytes are the ChaCha20-Poly1305 ciphertext, the tag and a random nonce. The file's name is
//! the associated data, and the key follows from the passphrase by PBKDF2-HMAC-SHA-256.
//!
//! Many servers cannot list a directory, so `N` counts from 1, and the index leads to every file.
//!
//! | module | job |
//! |---|---|
//! | `series`, `index`, `vault` | find a series, and change its index |
//! | `writer`, `draft`, `pieces`, `journal` | add a backup |
//! | `upkeep`, `retention` | check the repository, and free what no backup needs |
//! | `snapshot`, `choice` | read a backup, and find the one that the owner means |
//! | `risks` | list the warnings of a successful backup |
//!
//! Invariants:
//! - The index or `unfinished` names a file before it is written, and until it is removed.
//! - A version enters the index only after all its new files were read back.
//! - A file is removed only once the stored index no longer needs it.

pub mod choice;
mod directory;
mod draft;
mod index;
mod journal;
mod pieces;
pub mod retention;
mod risks;
mod series;
mod snapshot;
#[cfg(test)]
mod tests;
mod upkeep;
mod vault;
mod writer;

pub use directory::Directory;
pub use draft::Draft;
pub use index::{Data, Findings, Index, Version};
pub use pieces::Parent;
pub use series::{Found, Series};
pub use skep_restic::{FILE_BYTES_MAX, Files, Node};
pub use snapshot::{Archive, Manifest, Snapshot};
pub use writer::Writer;

use std::io::{self, Read as _};

/// The most series at one destination. Each costs a reader two requests.
const SERIES_MAX: usize = 16;
const INDEX_NAMES: [&str; 2] = ["index", "index.copy"];
/// The directory of a series that is its restic repository.
const REPOSITORY_DIR: &str = "restic";

/// Reads at most `length` bytes of a destination's file.
pub fn read_file(from: impl io::Read, length: u64) -> io::Result<Vec<u8>> {
    // With room for a pack, the buffer does not double.
    let mut bytes = Vec::with_capacity(length.min(skep_restic::PACK_BYTES as u64 + 1024) as usize);
    from.take(length.min(FILE_BYTES_MAX))
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
