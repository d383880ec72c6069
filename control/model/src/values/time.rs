//! Time types. This module never reads a clock: the caller passes the time in.

use jiff::fmt::temporal::Pieces;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::fmt;

/// Nanoseconds in a second.
pub const SECOND: i64 = 1_000_000_000;

/// Milliseconds on this node's monotonic clock (`CLOCK_BOOTTIME`), which keeps running during
/// suspend and resets at boot. All timing decisions use it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Millis(pub u64);

impl Millis {
    /// Adds an API duration in nanoseconds, rounded up to milliseconds. A negative duration counts
    /// as zero.
    pub fn plus_nanos(self, nanos: i64) -> Self {
        let nanos = u64::try_from(nanos).unwrap_or(0);
        Self(self.0.saturating_add(nanos.div_ceil(1_000_000)))
    }
    pub fn plus(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis))
    }
    /// Milliseconds since `earlier`; zero if it is later.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Nanoseconds since 1970-01-01 UTC. For display only, never for decisions. Serialized as RFC 3339
/// with nanoseconds in JSON and as a number elsewhere. Zero is Docker's "never",
/// `0001-01-01T00:00:00Z` in JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(pub i64);

impl WallTime {
    pub const NEVER: Self = Self(0);

    pub fn is_never(self) -> bool {
        self.0 == 0
    }
    pub fn seconds(self) -> i64 {
        self.0.div_euclid(SECOND)
    }

    /// Converts to jiff's type, in which "never" is the start of 1970.
    pub fn timestamp(self) -> Timestamp {
        // jiff's range of 20,000 years covers the 585 years of this type.
        Timestamp::from_duration(SignedDuration::from_nanos(self.0)).unwrap_or_default()
    }
}

impl fmt::Display for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_never() {
            return f.write_str("0001-01-01T00:00:00Z");
        }
        write!(f, "{:.9}", self.timestamp())
    }
}

impl Serialize for WallTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_i64(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for WallTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return i64::deserialize(deserializer).map(Self);
        }
        let text = String::deserialize(deserializer)?;
        if text.is_empty() || text.starts_with("0001-01-01") {
            return Ok(Self::NEVER);
        }
        let pieces = Pieces::parse(&text).map_err(D::Error::custom)?;
        let Some((time, offset)) = pieces.time().zip(pieces.to_numeric_offset()) else {
            let message = format!("{text:?} needs a time and a zone, as in 2023-11-14T22:13:20Z");
            return Err(D::Error::custom(message));
        };
        // A time outside this type's range, such as the end of the year 9999, stands for "never".
        let time = offset.to_timestamp(pieces.date().to_datetime(time)).ok();
        let nanos = time.and_then(|time| i64::try_from(time.as_nanosecond()).ok());
        Ok(nanos.map_or(Self::NEVER, Self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_rfc3339_with_nine_digits() {
        assert_eq!(
            WallTime(1_700_000_000_000_000_001).to_string(),
            "2023-11-14T22:13:20.000000001Z"
        );
        assert_eq!(WallTime::NEVER.to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(WallTime(-1).to_string(), "1969-12-31T23:59:59.999999999Z");
        assert_eq!(
            WallTime(SECOND).to_string(),
            "1970-01-01T00:00:01.000000000Z"
        );
    }

    #[test]
    fn json_needs_a_zone_and_may_be_out_of_range() {
        let read = |text: &str| serde_json::from_value::<WallTime>(text.into()).ok();
        assert_eq!(
            read("1970-01-01T01:00:01.5+01:00"),
            Some(WallTime(1_500_000_000))
        );
        assert_eq!(read("9999-12-31T23:59:59Z"), Some(WallTime::NEVER));
        assert_eq!(read("2023-11-14T22:13:20"), None);
        assert_eq!(read("2023-11-14"), None);
    }
}
