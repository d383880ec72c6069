//! Stores an arriving blob so that unpacking it writes nothing twice. Each large file in an
//! uncompressed tar, a *body*, goes into a file of its own, which the layer then hard-links.
//!
//! ```text
//! NAME               all other bytes, without gaps: the whole blob, if it has no bodies
//! NAME.files/OFFSET  the body that starts at this offset of the blob
//! NAME.files/layout  the offset and length of each body
//! ```
//!
//! Invariant: a layout decides only where bytes are kept. With any layout they read back as they
//! were written, so a wrong one costs a copy and cannot change a layer.

mod appender;
mod blobs;
mod file;
mod layout;

pub(crate) use appender::Appender;
pub(crate) use blobs::StagedBlobs;
pub(crate) use file::{StagedFile, allocated_bytes, discard};
pub(crate) use layout::Layout;
