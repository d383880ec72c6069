//! OCI names and documents: digests, references, platforms, manifests and configs. No I/O.

pub mod config;
pub(crate) mod config_changes;
pub mod digest;
pub mod manifest;
pub mod platform;
pub mod reference;
pub(crate) mod saved;
