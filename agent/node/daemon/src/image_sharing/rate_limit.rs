//! The `--image-rate` bandwidth limit for image transfers.

use skep_base::mutex::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A rate limiter that delays callers to enforce a maximum number of bytes per second.
pub(super) struct RateLimiter {
    /// `None` means unlimited.
    per_second: Option<u64>,
    /// The time at which all bytes reserved so far will have been transferred at that rate.
    free_at: Mutex<Instant>,
}

impl RateLimiter {
    pub(super) fn new(per_second: Option<u64>) -> Self {
        Self {
            per_second: per_second.map(|rate| rate.max(1)),
            free_at: Mutex::new(Instant::now()),
        }
    }

    /// Waits until `bytes` more bytes may be transferred.
    pub(super) async fn acquire(&self, bytes: usize) {
        if let Some(at) = self.reserve(Instant::now(), bytes) {
            smol::Timer::at(at).await;
        }
    }

    /// Reserves a time slot for `bytes`. Returns its start, or `None` if there is no limit.
    fn reserve(&self, now: Instant, bytes: usize) -> Option<Instant> {
        let rate = self.per_second?;
        let mut free_at = lock(&self.free_at);
        let at = (*free_at).max(now);
        *free_at = at + Duration::from_secs_f64(bytes as f64 / rate as f64);
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_queued_and_idle_time_earns_no_burst() {
        let start = Instant::now();
        let rate = RateLimiter::new(Some(1000));
        let after = |millis| start + Duration::from_millis(millis);
        assert!(rate.reserve(after(0), 500).is_some_and(|at| at <= after(1)));
        let second = rate.reserve(after(100), 500).unwrap();
        assert!((after(499)..after(510)).contains(&second));
        assert_eq!(rate.reserve(after(9000), 1), Some(after(9000)));
        assert_eq!(RateLimiter::new(None).reserve(start, 1 << 40), None);
    }
}
