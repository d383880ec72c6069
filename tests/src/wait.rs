//! Polling with a timeout.

use std::time::{Duration, Instant};

/// Default timeout, long enough for a loaded two-core machine. A test that needs more has probably
/// found a bug.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds of the interval between two probes.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(400);

/// Sleeps before the next probe of a wait that began at `start`. The interval
/// grows with the wait, because most probes start a client process and would
/// otherwise take the CPU from the agents.
pub(crate) fn back_off(start: Instant) {
    std::thread::sleep((start.elapsed() / 4).clamp(POLL_MIN, POLL_MAX));
}

/// Polls `probe` until it returns a value, for at most 30 seconds.
///
/// # Panics
/// On timeout, with `what` in the message.
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    within(DEFAULT_TIMEOUT, what, probe)
}

/// Polls `probe` until it returns a value, for at most `timeout`.
///
/// # Panics
/// On timeout, with `what` in the message.
pub fn within<T>(timeout: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(
            start.elapsed() < timeout,
            "timed out after {timeout:?} waiting until: {what}"
        );
        back_off(start);
    }
}
