//! Tests that load valid and malicious archives into a complete store. Unit tests are in the
//! individual modules.

mod bundles;
mod chunked;
mod crash;
mod damage;
mod dedup;
mod disk_usage;
mod extract;
mod formats;
mod gc;
mod hostile;
mod layers;
mod names;
mod registry;
mod registry_http;
mod sparse;
mod staging;
mod tar_split;
mod uncompressed;

mod builders;
mod mounts;
