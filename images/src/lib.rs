//! Container image storage, with or without a registry. Loads archives, unpacks their layers
//! into directories for overlayfs, and exports the same bytes again.
//!
//! | module | responsibility |
//! |---|---|
//! | `oci/` | names, documents, and the `-c` instructions of an import or commit; no I/O |
//! | `compression`, `limits` | decompression and input size limits |
//! | `decoder_memory` | the memory that all decompressors share |
//! | `pipeline` | reads a stream on one thread and consumes it on another |
//! | `tar_limits`, `chunker` | read a tar within limits; cut a stream into chunks |
//! | `oci_layout` | turns an OCI layout directory into an archive |
//! | `staging/` | stores an arriving tar so that unpacking writes nothing twice |
//! | `unpack/` | extracts an untrusted tar into a directory, for a layer or for `cp` |
//! | `archive/` | load, save, import and commit |
//! | `bundle/` | creates, reads and loads bundles (a stack and its images in one file) |
//! | `chunked/` | transfers images between nodes, each layer in verified segments |
//! | `transfer/` | pulls from and pushes to a repository that the caller provides |
//! | `release` | reads and verifies skep's own release archives |
//! | `store/` | blobs, layers, the table of images and tags, and garbage collection |
//!
//! Invariants: a blob's content matches the digest that names it. Every tag in the table
//! refers to a complete image that is synced to disk. Nothing is removed while a tag, a
//! running load or the caller's in-use set needs it.
//!
//! The crate uses no network. It is independent of tasks, containers, clusters and the API. All calls block, so
//! async callers must run them on a blocking thread pool.
//!
//! The store, and all that uses it, needs Linux. On macOS and Windows the crate creates and reads
//! bundles and release archives.

// The portable modules also hold what only the store calls.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unreachable_pub))]

#[cfg(target_os = "linux")]
mod archive;
pub mod bundle;
#[cfg(target_os = "linux")]
mod chunked;
mod chunker;
mod compression;
mod decoder_memory;
mod error;
mod file_kind;
mod limits;
pub mod oci;
mod oci_layout;
mod pipeline;
pub mod release;
pub mod resume;
#[cfg(target_os = "linux")]
mod staging;
#[cfg(target_os = "linux")]
mod store;
mod sys;
mod tar_limits;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod transfer;
#[cfg(target_os = "linux")]
mod unpack;

#[cfg(target_os = "linux")]
pub use chunked::{
    CHUNK_BYTES_MAX, Fetch, Offer, PART_BYTES, Partial, UNCOMPRESSED_RATIO_MAX, chunks_bytes_max,
    listed_bytes, named_in, unpacked,
};
pub use compression::decompress;
pub use error::{Error, Kind, Result};
pub use oci::config::{ContainerDefaults, Empty, Healthcheck, HistoryStep, ImageConfig, RootFs};
pub use oci::digest::{Digest, sha256_bytes};
pub use oci::manifest::Descriptor;
pub use oci::platform::Platform;
pub use oci::reference::{DEFAULT_DOMAIN, DEFAULT_TAG, Reference};
pub use oci_layout::OciLayout;
#[cfg(target_os = "linux")]
pub use store::{
    Blob, Damage, DiskUsage, Distribution, Hold, Image, ImageSummary, ImageUse, ImportOptions,
    InUse, LayerStep, LoadProgress, LoadedImage, PinnedBlob, PruneReport, Removed, Store, Verified,
};
#[cfg(target_os = "linux")]
pub use unpack::extract;

#[cfg(test)]
mod tests;
