//! The bytes that the engine stores and sends. They are postcard, which has no field names, so the
//! order of fields and variants is the format.
//!
//! A type keeps its derived encoding until it must differ from those bytes. Only then does it get a
//! layout here, and the rest of the code goes on seeing plain fields.
//!
//! | module | bytes |
//! |---|---|
//! | `entry`, `snapshot`, `marker` | the Raft log's entries and snapshots, and their format version |
//! | `message` | the messages between engines |
//! | `cluster_info` | what the leader tells every node, which each also stores |
//! | `gossip_parts` | the record that each node publishes |
//!
//! Invariant: 0.5.0 reads what this module writes, and this module reads all that 0.5.0 reads. The
//! fixtures in `tests/compat` hold the bytes.

mod cluster_info;
mod entry;
pub(crate) mod gossip_parts;
mod marker;
mod message;
mod size;
mod snapshot;

pub(crate) use entry::Entry;
pub use marker::FIRST_VERSION;
pub(crate) use marker::split_marker;
pub use message::{DecodeError, PADDING_KIND};
pub(crate) use size::estimated_size;
pub(crate) use snapshot::{Cursors, Snapshot};

use serde::{Deserialize, Serialize};

/// Bytes are not the value that their reader expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bytes end too early, or have another layout")]
pub struct Malformed;

pub(crate) fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    // Only a sequence of unknown length can fail, and an empty encoding would be stored as if it were
    // the data.
    postcard::to_vec(value).expect("a type of known length encodes")
}

/// Decodes a value, and ignores what a later version has put after it.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    split(bytes).map(|(value, _)| value)
}

/// Decodes a value, and returns the bytes after it.
pub(crate) fn split<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|_| Malformed)
}
