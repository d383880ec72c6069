//! Container images, with or without a registry: archives go in, layer folders that
//! overlayfs can stack come out, and the same bytes go out again.
//!
//! | module | owns |
//! |---|---|
//! | `reference`, `digest`, `platform`, `config`, `manifest` | names and documents; pure |
//! | `changes` | the `-c` lines of an import or commit; pure |
//! | `compression`, `limits` | how bytes come in, and how many at most |
//! | `unpack/` | one layer's tar becomes one folder; the tar is hostile |
//! | `archive/` | load, save, import and commit: whole archives in and out |
//! | `bundle/` | a stack and its images in one file: made, read, taken in |
//! | `parts/` | images that come from elsewhere, each layer in checked parts |
//! | `registry/` | images from registries and to them; the only network here |
//! | `store/` | what is kept: blobs, layers, the table of images and tags, and what may go |
//!
//! Invariants: a blob's bytes have the digest that is its name; a tag in the
//! table leads to an image that is whole and durable; nothing that a tag, a
//! running load or a caller's in-use set needs is removed.
//!
//! What it does not know: tasks, containers, nodes, clusters, their API. All calls
//! block; callers with an executor put them on a blocking pool.

mod archive;
pub mod bundle;
mod changes;
mod compression;
mod config;
mod digest;
mod error;
mod limits;
mod manifest;
mod parts;
mod platform;
mod reference;
pub mod registry;
mod store;
mod unpack;

pub use archive::Layout;
pub use compression::plain;
pub use config::{ContainerDefaults, Empty, Healthcheck, HistoryStep, ImageConfig, RootFs};
pub use digest::Digest;
pub use error::{Error, Kind, Result};
pub use manifest::Descriptor;
pub use parts::{
    CHUNK_BYTES_MAX, Fetch, Offer, PART_BYTES, Partial, UNPACKED_MAX, chunks_bytes_max,
    listed_bytes, named_in, unpacked,
};
pub use platform::Platform;
pub use reference::{DEFAULT_DOMAIN, DEFAULT_TAG, Reference};
pub use store::{
    Blob, Distribution, Hold, Image, ImportOptions, InUse, LayerStep, LoadProgress, Loaded, Pruned,
    Removed, Store, Summary, Usage, Use,
};

#[cfg(test)]
mod tests;
