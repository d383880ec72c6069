//! Values that all objects use: IDs, times, and the encodings of booleans and bytes.

mod boolean;
mod id;
mod old_logs;
pub mod serde_bytes;
mod time;

pub use boolean::{label_bool, parse_bool};
pub use id::*;
pub use old_logs::OldLogPolicy;
pub use time::*;
