//! A cluster-wide minimum with hysteresis, from which the overlay MTU is derived: the smallest link
//! MTU, and the larger tunnel headers if any node uses them. No I/O.
//!
//! The kernel silently drops a packet that exceeds the receiving interface's MTU, so all nodes must
//! arrive at the same value.
//!
//! Invariant: on every node, the minimum falls immediately but rises only after a delay, so a
//! node's restart changes no container's interface.

use std::time::{Duration, Instant};

/// How long an absent node's smaller value still counts. A node upgrades and reboots in less time.
/// QUIC probes the path MTU every ten minutes, and finds some narrow paths only on the third probe.
const INCREASE_DELAY: Duration = Duration::from_secs(1500);

/// The minimum over all nodes, with increases delayed.
#[derive(Debug, Default)]
pub(super) struct MinWithHysteresis<T> {
    /// `None` until a value is known.
    min: Option<T>,
    /// The time since which only larger values have been observed.
    larger_since: Option<Instant>,
}

impl<T: Copy + Ord> MinWithHysteresis<T> {
    pub(super) fn get(&self) -> Option<T> {
        self.min
    }

    /// Updates the minimum. `observed` is the current minimum of the nodes that are up. `None`
    /// means unknown and changes nothing.
    pub(super) fn update(&mut self, now: Instant, observed: Option<T>) {
        let Some(observed) = observed else {
            return;
        };
        if self.min.is_some_and(|min| min < observed) {
            let since = *self.larger_since.get_or_insert(now);
            if now.duration_since(since) < INCREASE_DELAY {
                return;
            }
        }
        self.min = Some(observed);
        self.larger_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_falls_immediately_and_rises_after_a_delay() {
        let mut minimum = MinWithHysteresis::default();
        let begin = Instant::now();
        let minute = Duration::from_secs(60);
        for (minutes, observed, expected) in [
            (0, None, None),
            (0, Some(9000), Some(9000)),
            (0, Some(1500), Some(1500)),
            (1, Some(1400), Some(1400)),
            // The node with the smallest MTU restarts.
            (2, Some(1500), Some(1400)),
            (4, None, Some(1400)),
            (5, Some(1400), Some(1400)),
            // That node leaves.
            (11, Some(1500), Some(1400)),
            (35, Some(1500), Some(1400)),
            (36, Some(1500), Some(1500)),
        ] {
            minimum.update(begin + minute * minutes, observed);
            assert_eq!(minimum.get(), expected, "after {minutes} minutes");
        }
    }
}
