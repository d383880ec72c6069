//! OCI names and documents: digests, references, platforms, manifests and configs. No I/O.

pub(crate) mod config;
pub(crate) mod config_changes;
pub(crate) mod digest;
pub(crate) mod manifest;
pub(crate) mod platform;
pub(crate) mod reference;
pub(crate) mod saved;
