//! Sizes, durations and CPU shares in Docker's syntax. The functions are defined in `skep-units`,
//! so that `skep-images` can use them without depending on this crate.

pub use skep_units::{duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant};
