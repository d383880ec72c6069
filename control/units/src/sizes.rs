//! Formats sizes as Docker does.

use crate::significant;

/// Formats a size in powers of 1000: `1.24MB`.
pub fn human_size(bytes: f64) -> String {
    format_scaled(
        bytes,
        1000.0,
        4,
        &["B", "kB", "MB", "GB", "TB", "PB", "EB", "ZB", "YB"],
    )
}

/// Like [`human_size`], with three significant digits. Used in tables.
pub fn short_size(bytes: f64) -> String {
    format_scaled(
        bytes,
        1000.0,
        3,
        &["B", "kB", "MB", "GB", "TB", "PB", "EB", "ZB", "YB"],
    )
}

/// Formats a size in powers of 1024: `15.5GiB`.
pub fn binary_size(bytes: f64) -> String {
    format_scaled(
        bytes,
        1024.0,
        4,
        &["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB", "ZiB", "YiB"],
    )
}

fn format_scaled(bytes: f64, base: f64, digits: usize, units: &[&str]) -> String {
    let mut size = bytes;
    let mut unit = 0;
    while size >= base && unit + 1 < units.len() {
        size /= base;
        unit += 1;
    }
    format!("{}{}", significant(size, digits), units[unit])
}
