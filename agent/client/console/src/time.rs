//! Timestamps: RFC 3339 parsing and formatting, Docker's `--since` syntax, and local time.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::{DateTime, Time};
use jiff::fmt::rfc2822;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use skep_model::WallTime;

use crate::units;

/// A timestamp, in seconds and nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    pub seconds: i64,
    pub nanoseconds: u32,
}

/// Go's zero time, the start of year 1, in Unix seconds.
const GO_ZERO_TIME: i64 = -62_135_596_800;
const START_OF_1970: DateTime = jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0);

impl From<WallTime> for Timestamp {
    /// Converts "never" to Go's zero time, the start of year 1.
    fn from(time: WallTime) -> Self {
        Self {
            seconds: if time.is_never() {
                GO_ZERO_TIME
            } else {
                time.seconds()
            },
            nanoseconds: time.0.rem_euclid(units::SECOND) as u32,
        }
    }
}

/// A smaller skew is ignored, because the `Date` header has whole seconds and arrives with latency.
const SKEW_SECONDS_MIN: i64 = 3;

static NODE_AHEAD_SECONDS: AtomicI64 = AtomicI64::new(0);

/// Takes the time of the node that has answered from an HTTP `Date`. A fleet without internet may be
/// months behind this computer.
pub fn follow_node_clock(date: &str) {
    if let Ok(date) = rfc2822::DateTimeParser::new().parse_timestamp(date) {
        let ahead = date.as_second() - own_now().seconds;
        let ahead = if ahead.abs() < SKEW_SECONDS_MIN {
            0
        } else {
            ahead
        };
        NODE_AHEAD_SECONDS.store(ahead, Ordering::Relaxed);
    }
}

/// Returns how far the clock of the node that answered last is ahead of this computer's.
pub fn node_ahead_seconds() -> i64 {
    NODE_AHEAD_SECONDS.load(Ordering::Relaxed)
}

/// Returns the time by that node's clock, against which its ages and relative times count.
pub fn now() -> Timestamp {
    let own = own_now();
    Timestamp {
        seconds: own.seconds + node_ahead_seconds(),
        ..own
    }
}

/// Returns the time by this computer's clock.
pub fn own_now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(0),
        nanoseconds: since.subsec_nanos(),
    }
}

/// Returns the local zone's offset and name at a time in seconds since 1970.
fn local_zone(seconds: i64) -> (Offset, String) {
    crate::sys::local_zone(seconds).unwrap_or_else(|| (Offset::UTC, "UTC".to_owned()))
}

/// Returns the offset that applies when the zone's clocks show `shown`, which counts seconds from
/// their start of 1970. `offset_at` takes Unix seconds.
fn offset_when_showing(shown: i64, offset_at: impl Fn(i64) -> Offset) -> Offset {
    // The first answer is for a time that is some hours off, and the clocks may change in between.
    offset_at(shown - i64::from(offset_at(shown).seconds()))
}

impl Timestamp {
    /// Parses RFC 3339. The zone, the time of day, the minutes and the seconds are optional. Without
    /// a zone, the time is local.
    pub fn parse(text: &str) -> Option<Self> {
        let pieces = Pieces::parse(text).ok()?;
        // A zone's name, as in `[Europe/Berlin]`, would be ignored.
        if pieces.time_zone_annotation().is_some() {
            return None;
        }
        let time = pieces.time().unwrap_or(Time::midnight());
        let whole_seconds = time.with().subsec_nanosecond(0).build().ok()?;
        let shown = pieces.date().to_datetime(whole_seconds);
        let shown = shown.duration_since(START_OF_1970).as_secs();
        let offset = pieces
            .to_numeric_offset()
            .unwrap_or_else(|| offset_when_showing(shown, |seconds| local_zone(seconds).0));
        Some(Self {
            seconds: shown - i64::from(offset.seconds()),
            nanoseconds: time.subsec_nanosecond().cast_unsigned(),
        })
    }

    /// Converts a `--since` or `--until` value to the API's format. The value is a timestamp,
    /// seconds since 1970, or a duration before now.
    ///
    /// # Errors
    /// Returns Docker's error message if the value is none of these.
    pub fn api_parameter(text: &str) -> Result<String, String> {
        // "0" is also a valid duration, but Docker reads it as a timestamp.
        if let Some(ago) = units::parse_duration(text).ok().filter(|_| text != "0") {
            let now = now();
            let total = i128::from(now.seconds) * 1_000_000_000 + i128::from(now.nanoseconds)
                - i128::from(ago);
            return Ok(format!(
                "{}.{:09}",
                total.div_euclid(1_000_000_000),
                total.rem_euclid(1_000_000_000)
            ));
        }
        if text.is_empty() || text.parse::<f64>().is_ok() {
            return Ok(text.to_owned());
        }
        match Self::parse(text) {
            Some(m) => Ok(format!("{}.{:09}", m.seconds, m.nanoseconds)),
            None => Err(format!(
                "failed to parse value as time or duration: {text:?}"
            )),
        }
    }

    /// Returns the whole seconds elapsed since this timestamp.
    pub fn age_seconds(self) -> i64 {
        let now = now();
        now.seconds - self.seconds - i64::from(now.nanoseconds < self.nanoseconds)
    }

    /// Converts to jiff's type. A time beyond its year 9999 becomes 1970.
    fn utc(self) -> jiff::Timestamp {
        jiff::Timestamp::new(self.seconds, self.nanoseconds.cast_signed()).unwrap_or_default()
    }

    /// Formats in local time as Go does: `2024-05-01 10:00:00 +0000 UTC`.
    pub fn format_go_local(self) -> String {
        let (offset, name) = local_zone(self.seconds);
        let time = self.utc().to_zoned_datetime(offset.to_time_zone());
        format!("{} {name}", time.strftime("%F %T %z"))
    }

    /// Formats in UTC as Go does: `2024-05-01 10:00:00.5 +0000 UTC`.
    pub fn format_go_utc(self) -> String {
        self.utc().strftime("%F %T%.f +0000 UTC").to_string()
    }

    /// Formats as RFC 3339 in local time, with nine fractional digits.
    pub fn local_rfc3339_nanos(self) -> String {
        self.rfc3339(local_zone(self.seconds).0, 9)
    }

    /// Formats as RFC 3339 in local time, in whole seconds.
    pub fn local_rfc3339(self) -> String {
        self.rfc3339(local_zone(self.seconds).0, 0)
    }

    fn rfc3339(self, offset: Offset, digits: usize) -> String {
        if offset.is_zero() {
            format!("{:.digits$}", self.utc())
        } else {
            format!("{:.digits$}", self.utc().display_with_offset(offset))
        }
    }

    /// Formats in UTC in ANSI C style: `Fri May 30 12:07:14 2025`.
    pub fn ansi_c(self) -> String {
        self.utc().strftime("%a %b %e %T %Y").to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps_with_zones_and_fractions() {
        let at = |text| Timestamp::parse(text).map(|m| (m.seconds, m.nanoseconds));
        assert_eq!(at("1970-01-01T00:00:01.5Z"), Some((1, 500_000_000)));
        assert_eq!(at("2024-02-29T12:00:00+02:00"), Some((1_709_200_800, 0)));
        assert_eq!(at("0001-01-01T00:00:00Z"), Some((-62_135_596_800, 0)));
        assert_eq!(at("1969-12-31T23:59:59.25Z"), Some((-1, 250_000_000)));
        assert_eq!(at("9999-12-31T23:59:59Z"), Some((253_402_300_799, 0)));
        assert_eq!(at("yesterday"), None);
    }

    #[test]
    fn an_offset_without_minutes_counts_hours() {
        for text in ["1970-01-01T02:00+01", "1970-01-01 02:00:00+0100"] {
            assert_eq!(Timestamp::api_parameter(text).unwrap(), "3600.000000000");
        }
    }

    #[test]
    fn refuses_what_no_clock_shows() {
        for text in [
            "2024-05-01T25:61",
            "2024-02-30",
            "2024-05-01T10:00+99",
            "2024-05-01T10:00Zulu",
            "2024-05-01T10:00[Asia/Tokyo]",
        ] {
            assert!(Timestamp::api_parameter(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_local_time_may_lack_its_last_fields() {
        let midnight = Timestamp::parse("2024-05-01T00:00:00").unwrap();
        for text in ["2024-05-01", "2024-05-01T00", "2024-05-01 00:00"] {
            assert_eq!(Timestamp::parse(text), Some(midnight), "{text}");
        }
    }

    #[test]
    fn a_local_time_just_before_the_clocks_change_has_the_old_offset() {
        // At 0, the clocks go from 10:00 to 11:00.
        let offset_at = |seconds| Offset::constant(if seconds < 0 { 10 } else { 11 });
        assert_eq!(offset_when_showing(9 * 3600, offset_at), offset_at(-1));
        assert_eq!(offset_when_showing(12 * 3600, offset_at), offset_at(0));
    }

    #[test]
    fn formats_timestamps() {
        let m = Timestamp {
            seconds: 1_748_606_834,
            nanoseconds: 120_000_000,
        };
        assert_eq!(m.ansi_c(), "Fri May 30 12:07:14 2025");
        assert_eq!(m.format_go_utc(), "2025-05-30 12:07:14.12 +0000 UTC");
        assert_eq!(m.rfc3339(Offset::UTC, 0), "2025-05-30T12:07:14Z");
        assert_eq!(
            m.rfc3339(Offset::constant(2), 9),
            "2025-05-30T14:07:14.120000000+02:00"
        );
        let zero = Timestamp::parse("0001-01-01T00:00:00Z").unwrap();
        assert_eq!(zero.ansi_c(), "Mon Jan  1 00:00:00 0001");
        assert_eq!(zero.format_go_utc(), "0001-01-01 00:00:00 +0000 UTC");
        assert_eq!(Timestamp::parse(&m.local_rfc3339_nanos()), Some(m));
    }

    #[test]
    fn zero_is_a_timestamp_unless_it_has_a_unit() {
        assert_eq!(Timestamp::api_parameter("0").unwrap(), "0");
        let before = now().seconds as f64;
        let seconds: f64 = Timestamp::api_parameter("0s").unwrap().parse().unwrap();
        assert!(seconds >= before);
    }
}
