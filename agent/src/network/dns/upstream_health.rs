//! Tracks unresponsive upstream resolvers and chooses the timeout for each. No I/O: the caller
//! passes the time.
//!
//! Invariant: an upstream is silent after [`SILENT_AFTER`] consecutive timeouts with no response in
//! between. Any response resets this, even one that arrives too late for the client, because a slow
//! link is not a dead one.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The timeout for one upstream before the next is tried.
pub(super) const ONE_TRY: Duration = Duration::from_millis(1500);
/// The timeout for a silent upstream. Most upstreams that have recovered respond within it.
const SILENT_TRY: Duration = Duration::from_millis(250);
const SILENT_AFTER: u8 = 3;
/// A silent upstream gets the full timeout again this long after its last timeout.
const REMEMBERED: Duration = Duration::from_secs(300);
/// The maximum number of upstreams tracked. A node that moves between LANs sees new ones.
const RESOLVERS_MAX: usize = 8;

/// The state of each upstream, with the most recently updated last.
#[derive(Debug, Default)]
pub(super) struct Silences(Vec<Heard>);

#[derive(Clone, Copy, Debug)]
struct Heard {
    of: SocketAddr,
    /// Timeouts since the last response.
    in_vain: u8,
    /// The time of the last response or timeout.
    last: Instant,
}

impl Silences {
    pub(super) fn answered(&mut self, of: SocketAddr, now: Instant) {
        self.remember(Heard {
            of,
            in_vain: 0,
            last: now,
        });
    }

    /// Records a timeout of a query that was sent at `asked`.
    pub(super) fn given_up(&mut self, of: SocketAddr, asked: Instant, now: Instant) {
        let known = self.get(of);
        // The upstream has responded since, or a concurrent query already counted this outage.
        if known.is_some_and(|known| known.last > asked) {
            return;
        }
        let before = known.map_or(0, |known| known.in_vain);
        self.remember(Heard {
            of,
            in_vain: SILENT_AFTER.min(before + 1),
            last: now,
        });
    }

    pub(super) fn is_silent(&self, of: SocketAddr, now: Instant) -> bool {
        self.get(of).is_some_and(|known| {
            let age = now.saturating_duration_since(known.last);
            known.in_vain >= SILENT_AFTER && age < REMEMBERED
        })
    }

    pub(super) fn patience(&self, of: SocketAddr, now: Instant) -> Duration {
        match self.is_silent(of, now) {
            true => SILENT_TRY,
            false => ONE_TRY,
        }
    }

    fn get(&self, of: SocketAddr) -> Option<Heard> {
        self.0.iter().find(|known| known.of == of).copied()
    }

    fn remember(&mut self, heard: Heard) {
        self.0.retain(|known| known.of != heard.of);
        if self.0.len() >= RESOLVERS_MAX {
            self.0.remove(0);
        }
        self.0.push(heard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolver(port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 53], port))
    }

    /// Records `times` consecutive timeouts from `start`. Returns the time of the last.
    fn wait_in_vain(silences: &mut Silences, start: Instant, times: u8) -> Instant {
        (0..times).fold(start, |asked, _| {
            let now = asked + silences.patience(resolver(1), asked);
            silences.given_up(resolver(1), asked, now);
            now
        })
    }

    #[test]
    fn timeout_shrinks_after_repeated_timeouts_and_resets_on_a_response() {
        let mut silences = Silences::default();
        let now = wait_in_vain(&mut silences, Instant::now(), SILENT_AFTER - 1);
        assert_eq!(silences.patience(resolver(1), now), ONE_TRY);
        let now = wait_in_vain(&mut silences, now, 1);
        assert_eq!(silences.patience(resolver(1), now), SILENT_TRY);
        assert!(!silences.is_silent(resolver(2), now), "another one");
        silences.answered(resolver(1), now);
        assert_eq!(silences.patience(resolver(1), now), ONE_TRY);
        let now = wait_in_vain(&mut silences, now, SILENT_AFTER - 1);
        assert!(!silences.is_silent(resolver(1), now), "counted anew");
    }

    #[test]
    fn concurrent_timeouts_count_once_and_not_after_a_response() {
        let mut silences = Silences::default();
        let asked = Instant::now();
        for late in 0..20 {
            let now = asked + ONE_TRY + Duration::from_millis(late);
            silences.given_up(resolver(1), asked, now);
        }
        let now = wait_in_vain(&mut silences, asked + ONE_TRY * 2, SILENT_AFTER - 2);
        assert!(!silences.is_silent(resolver(1), now));
        silences.answered(resolver(1), now);
        for _ in 0..SILENT_AFTER {
            silences.given_up(resolver(1), asked, now + ONE_TRY);
        }
        let now = wait_in_vain(&mut silences, now + ONE_TRY, SILENT_AFTER - 1);
        assert!(!silences.is_silent(resolver(1), now));
    }

    #[test]
    fn silence_expires_for_one_try_and_tracked_upstreams_are_bounded() {
        let mut silences = Silences::default();
        let now = wait_in_vain(&mut silences, Instant::now(), SILENT_AFTER);
        let later = now + REMEMBERED;
        assert_eq!(silences.patience(resolver(1), later), ONE_TRY);
        let now = wait_in_vain(&mut silences, later, 1);
        assert!(silences.is_silent(resolver(1), now));
        for port in 2..100 {
            silences.answered(resolver(port), now);
        }
        assert_eq!(silences.0.len(), RESOLVERS_MAX);
        assert!(!silences.is_silent(resolver(1), now));
    }
}
