//! Downloads images from other nodes, each layer in parts.
//!
//! ```text
//! Fetch   downloads the documents, then the missing layers, then commits the image
//! Chunks  a layer's list of content-defined chunks
//! listing makes a chunk list, and checks bytes against one in place of their digest
//! Partial a layer being downloaded; stores chunks after verifying them
//! Offer   a complete or partial layer, for serving to other nodes
//! Sample  a subset of a layer's chunks, to decide whether to download it uncompressed
//! ```
//!
//! Invariants: each chunk is verified against the layer's chunk list before it is stored, and
//! the layer against its digest before it is used. The chunk list is untrusted; a wrong one
//! fails the digest check. Partial layers survive a restart and are then verified again,
//! because they may not have been synced to disk. The caller provides the transport.

mod chunks;
mod fetch;
mod listing;
mod partial;
mod sample;

pub use crate::chunker::CHUNK_BYTES_MAX;
pub(crate) use chunks::ChunkList;
pub use chunks::{PART_BYTES, chunks_bytes_max, listed_bytes};
pub use fetch::{Fetch, UNCOMPRESSED_RATIO_MAX, named_in, unpacked};
pub(crate) use listing::{ChunkLister, ListChecker, ListingReader, TarLister};
pub(crate) use partial::PartialRegistry;
pub use partial::{Offer, Partial};
pub(crate) use sample::Sample;
