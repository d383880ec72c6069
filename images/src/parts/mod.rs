//! Images that come from elsewhere, each layer in parts.
//!
//! ```text
//! Fetch   documents first, then what lacks of the layers; at last an image
//! Chunks  what a layer is made of: pieces that end where its content says so
//! Partial a layer that is coming: chunks are kept once they are right
//! Offer   what is here of a layer, whole or not, for whoever wants it
//! Sample  some of a layer's chunks, which tell whether its content is worth asking for
//! ```
//!
//! **Invariants:** a chunk is compared with its layer's list before it is kept,
//! and the layer with its digest before it is used; the list itself may be a
//! lie, which the layer's digest shows. What was kept of a layer outlives this
//! process and is then checked anew, as nobody knows what reached the disk. Who
//! sends is not known here.

mod chunks;
mod fetch;
mod partial;
mod sample;

pub use chunks::{CHUNK_BYTES_MAX, PART_BYTES, chunks_bytes_max, listed_bytes};
pub(crate) use chunks::{Chunks, cut};
pub use fetch::{Fetch, UNPACKED_MAX, named_in, unpacked};
pub(crate) use partial::Partials;
pub use partial::{Offer, Partial};
pub(crate) use sample::Sample;
