//! Waiting for the world, with an end.

use std::time::{Duration, Instant};

/// Long enough for a loaded two-core machine; a test that needs more is
/// looking at a defect. Seconds.
const PATIENCE: Duration = Duration::from_secs(30);
/// Bounds of the interval between two probes.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(400);

/// Sleeps before the next probe of a wait that began at `start`. The interval
/// grows with the wait, because most probes start a client process and would
/// otherwise take the CPU from the agents.
pub(crate) fn back_off(start: Instant) {
    std::thread::sleep((start.elapsed() / 4).clamp(POLL_MIN, POLL_MAX));
}

/// Looks until `probe` gives a value, at most 30 seconds.
///
/// # Panics
/// With `what` when the time is over.
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    within(PATIENCE, what, probe)
}

/// Looks until `probe` gives a value, at most `patience`.
///
/// # Panics
/// With `what` when the time is over.
pub fn within<T>(patience: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(
            start.elapsed() < patience,
            "waited {patience:?} in vain: {what}"
        );
        back_off(start);
    }
}
