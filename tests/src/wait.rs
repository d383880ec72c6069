//! Polling with a timeout.
//!
//! Invariant: the message of every timeout in the harness begins with "timed out". By those words,
//! `tests/runner/verdict` tells it from a wrong result.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Display;
use std::time::{Duration, Instant};

/// Default timeout, long enough for a loaded two-core machine. A test that needs more has probably
/// found a bug.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds of the interval between two probes.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(400);

/// A timeout prints this many observations, which covers a probe that asks each of a few nodes.
const OBSERVATIONS_MAX: usize = 5;
/// Of a longer observation, a timeout prints this many bytes from each end.
const OBSERVATION_END_BYTES: usize = 2000;

thread_local! {
    /// The outputs that this thread has read since its last probe began.
    static OBSERVATIONS: RefCell<VecDeque<String>> = const { RefCell::new(VecDeque::new()) };
}

/// Notes what a test has just read, for the message of a timeout.
pub(crate) fn observe(seen: &dyn Display) {
    let mut text = seen.to_string();
    if text.len() > 2 * OBSERVATION_END_BYTES {
        let head_end = text.floor_char_boundary(OBSERVATION_END_BYTES);
        let tail_start = text.ceil_char_boundary(text.len() - OBSERVATION_END_BYTES);
        text.replace_range(head_end..tail_start, "\n[...]\n");
    }
    OBSERVATIONS.with_borrow_mut(|observations| {
        if observations.len() == OBSERVATIONS_MAX {
            observations.pop_front();
        }
        observations.push_back(text);
    });
}

/// Sleeps before the next probe of a wait that began at `start`. The interval
/// grows with the wait, because most probes start a client process and would
/// otherwise take the CPU from the agents.
pub(crate) fn back_off(start: Instant) {
    crate::console::check();
    std::thread::sleep((start.elapsed() / 4).clamp(POLL_MIN, POLL_MAX));
}

/// Polls `probe` until it returns a value, for at most 30 seconds.
///
/// # Panics
/// On timeout, with `what` and the outputs that the last probe read.
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    within(DEFAULT_TIMEOUT, what, probe)
}

/// Polls `probe` until it returns a value, for at most `timeout`.
///
/// # Panics
/// On timeout, with `what` and the outputs that the last probe read.
#[track_caller]
pub fn within<T>(timeout: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        OBSERVATIONS.take();
        if let Some(value) = probe() {
            return value;
        }
        if start.elapsed() >= timeout {
            let observations = OBSERVATIONS.take().into_iter();
            let last: String = observations
                .map(|seen| format!("\nlast seen: {seen}"))
                .collect();
            panic!("timed out after {timeout:?} waiting until: {what}{last}");
        }
        back_off(start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    #[should_panic = "until: it is ready\nlast seen: `echo starting` exited with 0"]
    fn a_timeout_prints_what_its_last_probe_saw() {
        let echo = |word| crate::run(Command::new("echo").arg(word));
        echo("earlier");
        within(Duration::ZERO, "it is ready", || {
            (echo("starting").ok() == "ready").then_some(())
        });
    }
}
