//! Parses timestamps and durations from clients, and formats durations for display.

use skep_base::error::{Error, Result};
use skep_model::{SECOND, WallTime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the wall-clock time, for display.
pub(crate) fn now() -> WallTime {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    WallTime(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Parses `1700000000`, `1700000000.5` or `2023-11-14T22:13:20Z`.
pub(crate) fn parse_timestamp(text: &str) -> Option<WallTime> {
    if text.is_empty() {
        return None;
    }
    if !text.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
        let quoted = serde_json::Value::String(text.to_owned());
        return serde_json::from_value(quoted).ok();
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().ok()?;
    if !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let digits: String = fraction
        .chars()
        .chain("000000000".chars())
        .take(9)
        .collect();
    let nanos: i64 = digits.parse().ok()?;
    Some(WallTime(seconds.checked_mul(SECOND)?.checked_add(nanos)?))
}

/// Parses the `until` filter: a timestamp, or a duration before `now` (`10m`, `1h30m`).
pub(crate) fn parse_until(text: &str, now: WallTime) -> Result<WallTime> {
    // As in Docker, a bare `0` is a timestamp, although it is a valid duration too.
    skep_units::parse_duration(text)
        .ok()
        .filter(|_| text != "0")
        .map(|ago| WallTime(now.0.saturating_sub(ago)))
        .or_else(|| parse_timestamp(text))
        .ok_or_else(|| {
            Error::invalid(format!(
                "failed to parse value as time or duration: \"{text}\""
            ))
        })
}

/// Formats an approximate duration like Docker: `About a minute`, `3 hours`, `2 weeks`.
pub(crate) fn human_duration(nanos: i64) -> String {
    skep_units::human_duration(nanos / SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_in_all_forms() {
        let at = WallTime(1_700_000_000 * SECOND);
        assert_eq!(parse_timestamp("1700000000"), Some(at));
        assert_eq!(
            parse_timestamp("1700000000.000000001"),
            Some(WallTime(at.0 + 1))
        );
        assert_eq!(
            parse_timestamp("1700000000.5"),
            Some(WallTime(at.0 + SECOND / 2))
        );
        assert_eq!(parse_timestamp("2023-11-14T22:13:20Z"), Some(at));
        assert_eq!(parse_timestamp("2023-11-14T23:13:20+01:00"), Some(at));
        for bad in ["x", "1.x", "1e9", "99999999999999999999"] {
            assert_eq!(parse_timestamp(bad), None, "{bad}");
        }
    }

    #[test]
    fn until_accepts_a_timestamp_or_a_duration() {
        let now = WallTime(10_000 * SECOND);
        assert_eq!(parse_until("1h30m", now).unwrap(), WallTime(4_600 * SECOND));
        assert_eq!(
            parse_until("500ms", now).unwrap(),
            WallTime(10_000 * SECOND - SECOND / 2)
        );
        assert_eq!(parse_until("7", now).unwrap(), WallTime(7 * SECOND));
        assert_eq!(parse_until("0", now).unwrap(), WallTime(0));
        assert!(parse_until("soon", now).is_err() && parse_until("", now).is_err());
    }
}
