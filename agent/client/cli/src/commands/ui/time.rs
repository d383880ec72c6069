//! Times as the page counts them: in milliseconds since 1970.

use crate::output::time::{self, Timestamp};

/// Returns this machine's time in milliseconds since 1970. It is only shown.
pub(super) fn now() -> i64 {
    milliseconds(time::now())
}

pub(super) fn milliseconds(time: Timestamp) -> i64 {
    time.seconds * 1000 + i64::from(time.nanoseconds / 1_000_000)
}

/// Formats milliseconds since 1970 as a parameter of the API.
pub(super) fn api_time(milliseconds: i64) -> String {
    let time = milliseconds.max(1);
    format!("{}.{:03}000000", time / 1000, time % 1000)
}
