//! The recent stalls of one link, from which timeouts are derived.
//!
//! A stall is a silence after which the same process responded again. A restart of the peer or a
//! long partition does not count, because it implies nothing about the link.

use skep_model::Millis;
use std::collections::VecDeque;

/// A longer silence is an outage that no timeout should wait for, in ms. Wi-Fi
/// stalls for up to 4 s, and the stalls of a link's two ends can add up.
pub(crate) const STALL_MS_MAX: u64 = 12_000;
/// How long a stall is remembered, in ms.
const RETENTION_MS: u64 = 600_000;
/// Stalls that are remembered for one link.
const STALLS_MAX: usize = 16;

/// When each stall ended and how long it lasted, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    recent: VecDeque<(Millis, u64)>,
}

impl Stalls {
    /// Records a silence that has just ended. Returns whether it was a stall.
    pub(crate) fn record(&mut self, now: Millis, silence_ms: u64) -> bool {
        if silence_ms > STALL_MS_MAX {
            return false;
        }
        if self.recent.len() == STALLS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, silence_ms));
        true
    }

    /// Returns the length of the longest recent stall, in ms.
    pub(crate) fn longest_ms(&self, now: Millis) -> Option<u64> {
        let recent = self
            .recent
            .iter()
            .filter(|(at, _)| now.since(*at) < RETENTION_MS);
        recent.map(|(_, length)| *length).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outages_and_old_stalls_do_not_count() {
        let mut stalls = Stalls::default();
        assert!(!stalls.record(Millis(0), STALL_MS_MAX + 1));
        assert_eq!(stalls.longest_ms(Millis(0)), None);
        assert!(stalls.record(Millis(0), 4_000) && stalls.record(Millis(5_000), 2_000));
        assert_eq!(stalls.longest_ms(Millis(5_000)), Some(4_000));
        assert_eq!(stalls.longest_ms(Millis(RETENTION_MS)), Some(2_000));
        assert_eq!(stalls.longest_ms(Millis(RETENTION_MS + 5_000)), None);
    }
}
