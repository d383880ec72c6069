//! Parses and formats sizes, durations and CPU amounts in Docker's units.

pub(crate) use skep_units::{
    duration, human_duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant,
};

/// Nanoseconds in a second.
pub(crate) const SECOND: i64 = 1_000_000_000;

/// Formats a size in powers of 1000: `1.24MB`.
pub(crate) fn human_size(bytes: f64) -> String {
    format_scaled(
        bytes,
        1000.0,
        4,
        &["B", "kB", "MB", "GB", "TB", "PB", "EB", "ZB", "YB"],
    )
}

/// Like [`human_size`], with three significant digits. Used in tables.
pub(crate) fn short_size(bytes: f64) -> String {
    format_scaled(
        bytes,
        1000.0,
        3,
        &["B", "kB", "MB", "GB", "TB", "PB", "EB", "ZB", "YB"],
    )
}

/// Formats a size in powers of 1024: `15.5GiB`.
pub(crate) fn binary_size(bytes: f64) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes() {
        assert_eq!(human_size(1_240_000.0), "1.24MB");
        assert_eq!(human_size(0.0), "0B");
        assert_eq!(human_size(999.0), "999B");
        assert_eq!(human_size(1_234_567.0), "1.235MB");
        assert_eq!(short_size(1_234_567.0), "1.23MB");
        assert_eq!(binary_size(16.0 * 1024.0 * 1024.0), "16MiB");
        assert_eq!(binary_size(15.5 * 1024.0 * 1024.0 * 1024.0), "15.5GiB");
        assert_eq!(short_size(999_900.0), "1e+03kB");
    }
}
