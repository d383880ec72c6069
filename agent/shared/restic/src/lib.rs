//! Version 2 of restic's repository format. Every method blocks.
//!
//! ```text
//!   config, keys/ID    what restic needs to open it
//!   data/XX/ID         a *pack* of encrypted *blobs*, each a piece of a file or a *tree*, which lists one directory
//!   index/ID           which blobs some packs have
//!   index-copies/ID    the same again, because one index file stands for gigabytes. restic ignores these
//!   snapshots/ID       the root tree of one backup
//! ```
//! The crate `rustic_core` has this format too, but it takes only whole files, and lists the repository's directories.
//! One instant of a running database arrives as changes of single blocks, and many WebDAV servers list nothing. So
//! here the caller stores single blobs, and remembers the key and the index files.
//!
//! Invariant: an index file names only packs that have been written.

mod blobs;
mod key;
mod node;
mod packer;
mod reading;
mod repository;
mod upkeep;

pub use key::{Key, random};
pub use node::Node;
pub use packer::PACK_BYTES;
pub use repository::{CONFIG_PATH, Repository, Snapshot, key_path, snapshot_path};
pub use upkeep::{Kept, PackUse};

use ring::digest::{Digest, SHA256, digest};
use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// The files below one directory of a disk, a server or a bucket.
pub trait Files: Send + Sync {
    /// Returns `None` only if the destination answers that it has no such file.
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.get_part(name, 0, FILE_BYTES_MAX)
    }
    /// Like [`Self::get`], for at most `length` bytes from `offset` on.
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>>;
    fn has(&self, name: &str) -> io::Result<bool>;
    /// Fails with `StorageFull` if the destination has no room.
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Succeeds also if there is no such file.
    fn delete(&self, name: &str) -> io::Result<()>;
}

/// The most bytes of one file. Only the tree of a directory with a million files comes near that.
pub const FILE_BYTES_MAX: u64 = 128 << 20;

/// The SHA-256 of a blob's plain content, or of a file.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Id {
    #[serde(with = "hex::serde")]
    pub bytes: [u8; 32],
}

impl Id {
    pub fn of(content: &[u8]) -> Self {
        digest(&SHA256, content).into()
    }
}

impl From<Digest> for Id {
    fn from(digest: Digest) -> Self {
        Self {
            bytes: std::array::from_fn(|place| digest.as_ref()[place]),
        }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.bytes))
    }
}

/// Returns true if the error says that stored data is missing or altered. Any other says nothing about the data.
pub fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

fn damage(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Go's JSON has bytes in base64.
mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(crate) fn serialize<S: Serializer>(
        bytes: impl AsRef<[u8]>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(
        from: D,
    ) -> Result<T, D::Error> {
        let bytes = STANDARD
            .decode(String::deserialize(from)?)
            .map_err(D::Error::custom)?;
        T::try_from(bytes).map_err(|_| D::Error::custom("wrong length"))
    }
}
