//! The pauses of a loop that never gives up. A loop that does uses `backon` directly.

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use std::time::Duration;

/// Pauses that double from a minimum up to a maximum, and then stay there.
#[derive(Debug)]
pub struct Backoff {
    builder: ExponentialBuilder,
    pauses: ExponentialBackoff,
}

impl Backoff {
    pub fn new(min: Duration, max: Duration) -> Self {
        let builder = ExponentialBuilder::new()
            .with_min_delay(min)
            .with_max_delay(max)
            .without_max_times();
        let pauses = builder.build();
        Self { builder, pauses }
    }

    pub fn next_pause(&mut self) -> Duration {
        // backon counts the pauses, and would end after `usize::MAX` of them.
        self.pauses.next().unwrap_or_else(|| {
            self.reset();
            self.next_pause()
        })
    }

    /// Makes the next pause the shortest again.
    pub fn reset(&mut self) {
        self.pauses = self.builder.build();
    }
}

/// Returns the pause of a [`Backoff`] after this many failures in a row, for a caller that counts
/// them anyway.
pub fn after_failures(failures: u32, min: Duration, max: Duration) -> Duration {
    let mut backoff = Backoff::new(min, max);
    // The maximum is reached long before this many doublings.
    let pauses = (0..failures.min(u64::BITS)).map(|_| backoff.next_pause());
    pauses.max().unwrap_or(min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let seconds = [(); 6].map(|()| backoff.next_pause().as_secs());
        assert_eq!(seconds, [1, 2, 4, 5, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_pause(), Duration::from_secs(1));
    }

    #[test]
    fn a_count_of_failures_gives_the_same_pauses() {
        let pause = |count| after_failures(count, Duration::from_secs(1), Duration::from_secs(5));
        let seconds = [0, 1, 2, 3, u32::MAX].map(|count| pause(count).as_secs());
        assert_eq!(seconds, [1, 1, 2, 4, 5]);
    }
}
