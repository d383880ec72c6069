//! Parses and formats values in Docker's syntax: sizes, durations, CPU shares, CIDR blocks and URL
//! escapes. Also sorts names that contain numbers, decodes text files and words OS errors. No I/O.
//!
//! This is a crate of its own because `skep-control` and `skep-images` both need it, and neither
//! depends on the other.

mod bridge;
mod io_error;
mod net;
mod sizes;
pub mod text;
mod version;

pub use bridge::BridgeAddress;
pub use io_error::{error_text, format_io_error};
pub use net::{parse_cidr, percent_decode, percent_encode};
pub use sizes::{binary_size, human_size, short_size};
pub use version::{TooOld, Version};

/// Nanoseconds in a second.
const SECOND: i64 = 1_000_000_000;

/// Parses a size with binary units into bytes: `512`, `64m`, `1.5GiB`.
pub fn ram_in_bytes(text: &str) -> Result<i64, String> {
    let invalid = || format!("invalid size: '{text}'");
    let split = text
        .rfind(|c: char| c.is_ascii_digit() || c == '.')
        .ok_or_else(invalid)?;
    let number_end = match text.as_bytes().get(split + 1) {
        Some(b' ') => split + 2,
        _ => split + 1,
    };
    let number = text[..=split].trim();
    let suffix = text.get(number_end..).unwrap_or("");
    if text == "-1" {
        return Ok(-1);
    }
    let size: f64 = number.parse().map_err(|_| invalid())?;
    if size < 0.0 || !size.is_finite() {
        return Err(invalid());
    }
    let suffix = suffix.to_ascii_lowercase();
    let unit = suffix
        .strip_suffix("ib")
        .or_else(|| suffix.strip_suffix('b'))
        .unwrap_or(&suffix);
    let power = match unit {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        _ => return Err(format!("invalid suffix: '{suffix}'")),
    };
    Ok((size * 1024_f64.powi(power)) as i64)
}

/// Parses a CPU share into billionths of a core: `0.5`, `1/4`.
pub fn nano_cpus(text: &str) -> Result<i64, String> {
    let invalid = || format!("failed to parse {text} as a rational number");
    if let Some((a, b)) = text.split_once('/') {
        let a: i128 = a.parse().map_err(|_| invalid())?;
        let b: i128 = b.parse().map_err(|_| invalid())?;
        if b == 0 {
            return Err(invalid());
        }
        let nanos = a.checked_mul(1_000_000_000).ok_or_else(invalid)?;
        if nanos % b != 0 {
            return Err("value is too precise".to_owned());
        }
        return i64::try_from(nanos / b).map_err(|_| invalid());
    }
    let (sign, digits) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.trim_prefix('+')),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let is_number = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() && fraction.is_empty() || !is_number(whole) || !is_number(fraction) {
        return Err(invalid());
    }
    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > 9 {
        return Err("value is too precise".to_owned());
    }
    let whole: i64 = if whole.is_empty() {
        0
    } else {
        whole.parse().map_err(|_| invalid())?
    };
    let fraction: i64 = format!("{fraction:0<9}").parse().map_err(|_| invalid())?;
    whole
        .checked_mul(SECOND)
        .and_then(|n| n.checked_add(fraction))
        .map(|n| sign * n)
        .ok_or_else(invalid)
}

/// Parses a Go duration into nanoseconds: `300ms`, `-1.5h`, `2h45m`, `0`.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    let (sign, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (-1.0, &text[1..]),
        Some(b'+') => (1.0, &text[1..]),
        _ => (1.0, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total = 0.0;
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let number: f64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];
        let unit_end = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        let unit = match &rest[..unit_end] {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "" => return Err(format!("time: missing unit in duration {text:?}")),
            unknown => {
                return Err(format!(
                    "time: unknown unit {unknown:?} in duration {text:?}"
                ));
            }
        };
        total += number * unit;
        rest = &rest[unit_end..];
    }
    Ok((sign * total).round() as i64)
}

/// Formats a duration as Go does: `1m30s`, `1.5s`, `0s`.
pub fn duration(nanoseconds: i64) -> String {
    if nanoseconds == 0 {
        return "0s".to_owned();
    }
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let n = nanoseconds.unsigned_abs();
    let decimal = |value: u64, unit: u64| {
        let fraction = format!("{:0width$}", value % unit, width = unit.ilog10() as usize);
        let fraction = fraction.trim_end_matches('0');
        match fraction {
            "" => (value / unit).to_string(),
            _ => format!("{}.{fraction}", value / unit),
        }
    };
    let text = match n {
        0..1_000 => format!("{n}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(n, 1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(n, 1_000_000)),
        _ => {
            let minutes = n / 60_000_000_000;
            let rest = n % 60_000_000_000;
            let seconds = format!("{}s", decimal(rest, 1_000_000_000));
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, m) => format!("{m}m{seconds}"),
                (h, m) => format!("{h}h{m}m{seconds}"),
            }
        }
    };
    format!("{sign}{text}")
}

/// Formats an approximate duration: `2 minutes`, `About an hour`.
pub fn human_duration(seconds: i64) -> String {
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

/// Formats a number with `digits` significant digits and no trailing zeros, like C's `%g`.
pub fn significant(value: f64, digits: usize) -> String {
    if value == 0.0 || !value.is_finite() {
        return "0".to_owned();
    }
    let rounded: f64 = format!("{value:.*e}", digits.saturating_sub(1))
        .parse()
        .unwrap_or(value);
    let magnitude = rounded.abs().log10().floor() as i32;
    let digits = digits as i32;
    if magnitude < -4 || magnitude >= digits {
        let text = format!("{rounded:.*e}", digits.saturating_sub(1) as usize);
        let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let mantissa = if mantissa.contains('.') {
            mantissa.trim_end_matches('0').trim_end_matches('.')
        } else {
            mantissa
        };
        let exponent: i32 = exponent.parse().unwrap_or(0);
        return format!(
            "{mantissa}e{}{:02}",
            if exponent < 0 { '-' } else { '+' },
            exponent.abs()
        );
    }
    let places = usize::try_from(digits - 1 - magnitude).unwrap_or(0);
    let text = format!("{rounded:.places$}");
    if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    } else {
        text
    }
}

/// Returns a sort key that orders the numbers in `text` by value.
#[must_use]
pub fn natural_key(text: &str) -> Vec<(u64, String)> {
    let mut key: Vec<(u64, String)> = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let word = rest
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(rest.len());
        let digits = rest[word..]
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len() - word);
        key.push((0, rest[..word].to_owned()));
        key.push((
            rest[word..word + digits].parse().unwrap_or(0),
            String::new(),
        ));
        rest = &rest[word + digits..];
    }
    key
}

/// Quotes text for a POSIX shell, unless it needs no quotes.
pub fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/.:_-".contains(&byte);
    if text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes() {
        assert_eq!(ram_in_bytes("32"), Ok(32));
        assert_eq!(ram_in_bytes("32b"), Ok(32));
        assert_eq!(ram_in_bytes("32kB"), Ok(32 << 10));
        assert_eq!(ram_in_bytes("1.5 GiB"), Ok(3 << 29));
        assert_eq!(ram_in_bytes("-1"), Ok(-1));
        for bad in ["", "hello", "-32", " 32 b x"] {
            assert!(ram_in_bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_cpu_shares_exactly() {
        assert_eq!(nano_cpus("0.5"), Ok(500_000_000));
        assert_eq!(nano_cpus("1/4"), Ok(250_000_000));
        assert!(nano_cpus(&format!("{}/2", "9".repeat(32))).is_err());
        assert_eq!(nano_cpus("2"), Ok(2_000_000_000));
        assert_eq!(
            nano_cpus("abc"),
            Err("failed to parse abc as a rational number".into())
        );
        assert_eq!(
            nano_cpus("0.0000000001"),
            Err("value is too precise".into())
        );
    }

    #[test]
    fn parses_and_formats_durations() {
        assert_eq!(parse_duration("1m30s"), Ok(90 * SECOND));
        assert_eq!(parse_duration("1.5s"), Ok(1_500_000_000));
        assert_eq!(
            parse_duration("x"),
            Err("time: invalid duration \"x\"".into())
        );
        assert_eq!(
            parse_duration("5"),
            Err("time: missing unit in duration \"5\"".into())
        );
        assert_eq!(
            parse_duration("5q"),
            Err("time: unknown unit \"q\" in duration \"5q\"".into())
        );
        assert_eq!(duration(90 * SECOND), "1m30s");
        assert_eq!(duration(2160 * 3600 * SECOND), "2160h0m0s");
        assert_eq!(duration(1_500_000_000), "1.5s");
        assert_eq!(duration(300_000_000), "300ms");
        assert_eq!(duration(0), "0s");
    }

    #[test]
    fn formats_approximate_durations() {
        let hour = 3600;
        let day = 24 * 3600;
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (120, "2 minutes"),
            (45 * 60, "45 minutes"),
            (hour, "About an hour"),
            (47 * hour, "47 hours"),
            (60 * hour, "2 days"),
            (20 * day, "2 weeks"),
            (90 * day, "3 months"),
            (3 * 365 * day, "3 years"),
        ] {
            assert_eq!(human_duration(seconds), text);
        }
    }
}
