//! The wall clock and timeouts.

use skep_control::model::WallTime;
use smol::future::FutureExt as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the wall-clock time, for display.
pub fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallTime(since.map_or(0, |since| {
        i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
    }))
}

/// Runs `future` with a timeout. Returns `None` if the timeout expires first.
pub(crate) async fn with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    let value = async { Some(future.await) };
    let expired = async {
        smol::Timer::after(timeout).await;
        None
    };
    value.or(expired).await
}
