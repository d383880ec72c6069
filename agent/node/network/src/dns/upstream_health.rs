//! Tracks unresponsive upstream resolvers and chooses the timeout for each. No I/O: the caller
//! passes the time.
//!
//! Invariant: an upstream is unresponsive after [`TIMEOUTS_MAX`] consecutive timeouts with no
//! response in between. Any response resets this, even one that arrives too late for the client,
//! because a slow link is not a dead one.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The timeout for one upstream before the next is tried.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout for an unresponsive upstream. Most upstreams that have recovered respond within it.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_millis(250);
const TIMEOUTS_MAX: u8 = 3;
/// An unresponsive upstream gets the full timeout again this long after its last timeout.
const UNRESPONSIVE_TTL: Duration = Duration::from_secs(300);
/// The maximum number of upstreams tracked. A node that moves between LANs sees new ones.
const RESOLVERS_MAX: usize = 8;

/// The state of each upstream, with the most recently updated last.
#[derive(Debug, Default)]
pub(super) struct UpstreamHealth {
    entries: Vec<HealthEntry>,
}

#[derive(Clone, Copy, Debug)]
struct HealthEntry {
    upstream: SocketAddr,
    /// Timeouts since the last response.
    timeouts: u8,
    /// The time of the last response or timeout.
    updated_at: Instant,
}

impl UpstreamHealth {
    pub(super) fn record_response(&mut self, upstream: SocketAddr, now: Instant) {
        self.upsert(HealthEntry {
            upstream,
            timeouts: 0,
            updated_at: now,
        });
    }

    /// Records a timeout of a query that was sent at `sent_at`.
    pub(super) fn record_timeout(&mut self, upstream: SocketAddr, sent_at: Instant, now: Instant) {
        let existing = self.get(upstream);
        // The upstream has responded since, or a concurrent query already counted this outage.
        if existing.is_some_and(|existing| existing.updated_at > sent_at) {
            return;
        }
        let before = existing.map_or(0, |existing| existing.timeouts);
        self.upsert(HealthEntry {
            upstream,
            timeouts: TIMEOUTS_MAX.min(before + 1),
            updated_at: now,
        });
    }

    pub(super) fn is_unresponsive(&self, upstream: SocketAddr, now: Instant) -> bool {
        self.get(upstream).is_some_and(|existing| {
            let age = now.saturating_duration_since(existing.updated_at);
            existing.timeouts >= TIMEOUTS_MAX && age < UNRESPONSIVE_TTL
        })
    }

    pub(super) fn timeout(&self, upstream: SocketAddr, now: Instant) -> Duration {
        if self.is_unresponsive(upstream, now) {
            UNRESPONSIVE_TIMEOUT
        } else {
            ATTEMPT_TIMEOUT
        }
    }

    fn get(&self, upstream: SocketAddr) -> Option<HealthEntry> {
        self.entries
            .iter()
            .find(|existing| existing.upstream == upstream)
            .copied()
    }

    fn upsert(&mut self, entry: HealthEntry) {
        self.entries
            .retain(|existing| existing.upstream != entry.upstream);
        if self.entries.len() >= RESOLVERS_MAX {
            self.entries.remove(0);
        }
        self.entries.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolver(port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 53], port))
    }

    /// Records `times` consecutive timeouts from `start`. Returns the time of the last.
    fn record_timeouts(health: &mut UpstreamHealth, start: Instant, times: u8) -> Instant {
        (0..times).fold(start, |sent_at, _| {
            let now = sent_at + health.timeout(resolver(1), sent_at);
            health.record_timeout(resolver(1), sent_at, now);
            now
        })
    }

    #[test]
    fn timeout_shrinks_after_repeated_timeouts_and_resets_on_a_response() {
        let mut health = UpstreamHealth::default();
        let now = record_timeouts(&mut health, Instant::now(), TIMEOUTS_MAX - 1);
        assert_eq!(health.timeout(resolver(1), now), ATTEMPT_TIMEOUT);
        let now = record_timeouts(&mut health, now, 1);
        assert_eq!(health.timeout(resolver(1), now), UNRESPONSIVE_TIMEOUT);
        assert!(!health.is_unresponsive(resolver(2), now), "another one");
        health.record_response(resolver(1), now);
        assert_eq!(health.timeout(resolver(1), now), ATTEMPT_TIMEOUT);
        let now = record_timeouts(&mut health, now, TIMEOUTS_MAX - 1);
        assert!(
            !health.is_unresponsive(resolver(1), now),
            "the count restarts"
        );
    }

    #[test]
    fn concurrent_timeouts_count_once_and_not_after_a_response() {
        let mut health = UpstreamHealth::default();
        let sent_at = Instant::now();
        for late in 0..20 {
            let now = sent_at + ATTEMPT_TIMEOUT + Duration::from_millis(late);
            health.record_timeout(resolver(1), sent_at, now);
        }
        let now = record_timeouts(&mut health, sent_at + ATTEMPT_TIMEOUT * 2, TIMEOUTS_MAX - 2);
        assert!(!health.is_unresponsive(resolver(1), now));
        health.record_response(resolver(1), now);
        for _ in 0..TIMEOUTS_MAX {
            health.record_timeout(resolver(1), sent_at, now + ATTEMPT_TIMEOUT);
        }
        let now = record_timeouts(&mut health, now + ATTEMPT_TIMEOUT, TIMEOUTS_MAX - 1);
        assert!(!health.is_unresponsive(resolver(1), now));
    }

    #[test]
    fn silence_expires_for_one_try_and_tracked_upstreams_are_bounded() {
        let mut health = UpstreamHealth::default();
        let now = record_timeouts(&mut health, Instant::now(), TIMEOUTS_MAX);
        let later = now + UNRESPONSIVE_TTL;
        assert_eq!(health.timeout(resolver(1), later), ATTEMPT_TIMEOUT);
        let now = record_timeouts(&mut health, later, 1);
        assert!(health.is_unresponsive(resolver(1), now));
        for port in 2..100 {
            health.record_response(resolver(port), now);
        }
        assert_eq!(health.entries.len(), RESOLVERS_MAX);
        assert!(!health.is_unresponsive(resolver(1), now));
    }
}
