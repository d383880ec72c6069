//! The wall clock.

use skep_model::WallTime;
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the wall-clock time, for display.
pub fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallTime(since.map_or(0, |since| {
        i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
    }))
}
