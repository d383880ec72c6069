//! Values that all objects use: IDs, times, and the encodings of booleans and bytes.

mod boolean;
mod id;
pub(crate) mod serde_bytes;
mod time;

pub(crate) use boolean::{label_bool, parse_bool};
pub use id::*;
pub use time::*;
