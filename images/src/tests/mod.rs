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
mod sparse;
mod staging;
mod tar_split;
mod uncompressed;

mod mounts;

use crate::limits::Limits;

/// Returns limits low enough for test archives to reach.
fn small_limits() -> Limits {
    Limits {
        layer_entries_max: 2_000,
        layer_bytes_max: 16 << 20,
        layer_holes_max: 1 << 20,
        expansion_max: 50,
        expansion_free_bytes: 1 << 20,
        archive_entries_max: 200,
        archive_bytes_max: 64 << 20,
    }
}
