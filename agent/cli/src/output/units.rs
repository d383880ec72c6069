//! Parses and formats sizes, durations and CPU amounts in Docker's units.

pub(crate) use skep_control::format::units::{
    duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant,
};

/// Nanoseconds in a second.
pub(crate) const SECOND: i64 = 1_000_000_000;

/// Formats an approximate duration: `2 minutes`, `About an hour`.
pub(crate) fn human_duration(seconds: i64) -> String {
    let hours = (seconds as f64 / 3600.0).round() as i64;
    let minutes = seconds / 60;
    match () {
        () if seconds < 1 => "Less than a second".to_owned(),
        () if seconds == 1 => "1 second".to_owned(),
        () if seconds < 60 => format!("{seconds} seconds"),
        () if minutes == 1 => "About a minute".to_owned(),
        () if minutes < 60 => format!("{minutes} minutes"),
        () if hours == 1 => "About an hour".to_owned(),
        () if hours < 48 => format!("{hours} hours"),
        () if hours < 24 * 7 * 2 => format!("{} days", hours / 24),
        () if hours < 24 * 30 * 2 => format!("{} weeks", hours / 24 / 7),
        () if hours < 24 * 365 * 2 => format!("{} months", hours / 24 / 30),
        () => format!("{} years", seconds / 3600 / 24 / 365),
    }
}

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
    let (mut size, mut unit) = (bytes, 0);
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

    #[test]
    fn formats_approximate_durations() {
        assert_eq!(human_duration(0), "Less than a second");
        assert_eq!(human_duration(59), "59 seconds");
        assert_eq!(human_duration(60), "About a minute");
        assert_eq!(human_duration(45 * 60), "45 minutes");
        assert_eq!(human_duration(3600), "About an hour");
        assert_eq!(human_duration(46 * 3600), "46 hours");
        assert_eq!(human_duration(60 * 3600), "2 days");
        assert_eq!(human_duration(24 * 3600 * 20), "2 weeks");
    }
}
