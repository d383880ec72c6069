//! Enforces the lease of a fenced container. An agent that loses contact with the leader stops such
//! a container itself. The shim covers for a dead or hung agent, so that the container never
//! overlaps with its replacement.
//!
//! Invariant: only a response from the leader extends a lease. If the lease file cannot be read
//! (say, for lack of descriptors), the last expiry read still applies.

use super::Monitor;
use crate::protocol::Lease;
use rustix::event::Timespec;

/// Maximum milliseconds between checks. Timers do not count suspended time, but leases expire
/// during it. Each check rereads the lease, so there are several attempts before expiry.
const POLL_INTERVAL_MS: u64 = 1_000;

/// Milliseconds that the shim waits after expiry, so that a live agent stops the container first
/// and records a more precise reason.
const AGENT_GRACE_MS: u64 = 300;

/// The reason recorded when the shim stops the container.
const EXPIRED_REASON: &str = "no agent renewed its lease, and the service is fenced";

/// A lease that the shim enforces.
pub(crate) struct LeaseWatchdog {
    lease: Lease,
    /// Expiry, as last read. All times here are milliseconds of `CLOCK_BOOTTIME`.
    expires_at: u64,
    /// When to reread the lease file.
    read_at: u64,
    /// The stop signal has been sent.
    stop_sent: bool,
}

/// The action to take on the container now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseAction {
    Nothing,
    Stop,
    Kill,
}

impl LeaseWatchdog {
    pub(super) fn new(lease: Lease) -> Self {
        Self {
            lease,
            expires_at: 0,
            read_at: 0,
            stop_sent: false,
        }
    }

    /// Returns the action that is due and the milliseconds until the next check.
    fn poll(&mut self, now: u64) -> (LeaseAction, u64) {
        let is_expired = self.expires_at.saturating_add(AGENT_GRACE_MS) <= now;
        if !self.stop_sent && (is_expired || self.read_at <= now) {
            self.read_at = now.saturating_add(POLL_INTERVAL_MS);
            let text = std::fs::read_to_string(&self.lease.file).unwrap_or_default();
            let extra_ms = self.lease.timing.extra_ms;
            let until = text
                .parse()
                .map(|until: u64| until.saturating_add(extra_ms));
            self.expires_at = until.unwrap_or(self.expires_at);
        }
        let kill_at = self.expires_at.saturating_add(self.lease.timing.grace_ms);
        let next = if self.stop_sent {
            kill_at
        } else {
            self.expires_at.saturating_add(AGENT_GRACE_MS)
        };
        if next > now {
            return (LeaseAction::Nothing, POLL_INTERVAL_MS.min(next - now));
        }
        if self.stop_sent {
            return (LeaseAction::Kill, POLL_INTERVAL_MS);
        }
        self.stop_sent = true;
        (
            LeaseAction::Stop,
            POLL_INTERVAL_MS.min(kill_at.saturating_sub(now)),
        )
    }
}

impl Monitor {
    /// Stops the container if its lease has expired, as the agent would. Returns the timeout for
    /// the next poll, or `None` if there is no lease.
    pub(super) fn enforce_lease(&mut self) -> Option<Timespec> {
        let watchdog = self.lease.as_mut()?;
        let (action, wait_ms) = watchdog.poll(now());
        let stop_signal = watchdog.lease.stop_signal;
        match action {
            LeaseAction::Nothing => {}
            LeaseAction::Stop => {
                EXPIRED_REASON.clone_into(&mut self.error);
                let _ = self.signal(stop_signal, false);
            }
            LeaseAction::Kill => {
                let _ = self.signal(libc::SIGKILL, false);
            }
        }
        let wait_ms = i64::try_from(wait_ms).unwrap_or(0);
        Some(Timespec {
            tv_sec: wait_ms / 1000,
            tv_nsec: wait_ms % 1000 * 1_000_000,
        })
    }
}

/// Returns `CLOCK_BOOTTIME` in milliseconds. It counts suspended time; the agent's engine uses the
/// same clock.
pub(crate) fn now() -> u64 {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let millis = at.tv_sec.saturating_mul(1000) + at.tv_nsec / 1_000_000;
    u64::try_from(millis).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{FENCE_GRACE_MS, FenceTiming};

    #[test]
    fn an_expired_lease_stops_and_then_kills_the_container() {
        let name = format!("skep-lease-{}", std::process::id());
        let file = std::env::temp_dir().join(name);
        let renew = |until: u64| std::fs::write(&file, until.to_string()).unwrap();
        let lease = Lease {
            file: file.clone(),
            stop_signal: libc::SIGTERM,
            timing: FenceTiming::default(),
        };
        let mut watchdog = LeaseWatchdog::new(lease.clone());
        renew(6_000);
        assert_eq!(
            watchdog.poll(1_000),
            (LeaseAction::Nothing, POLL_INTERVAL_MS)
        );
        std::fs::remove_file(&file).unwrap();
        assert_eq!(
            watchdog.poll(5_000),
            (LeaseAction::Nothing, POLL_INTERVAL_MS),
            "one failed read keeps the last expiry"
        );
        assert_eq!(
            watchdog.poll(5_900),
            (LeaseAction::Nothing, 100 + AGENT_GRACE_MS)
        );
        // The agent came back and renewed the lease in time.
        renew(9_000);
        assert_eq!(
            watchdog.poll(6_000 + AGENT_GRACE_MS),
            (LeaseAction::Nothing, POLL_INTERVAL_MS)
        );
        let left = FENCE_GRACE_MS - AGENT_GRACE_MS;
        assert_eq!(
            watchdog.poll(9_000 + AGENT_GRACE_MS),
            (LeaseAction::Stop, left)
        );
        // This renewal is too late: a replacement may already be starting.
        renew(20_000);
        assert_eq!(
            watchdog.poll(9_001 + AGENT_GRACE_MS),
            (LeaseAction::Nothing, left - 1)
        );
        let killed = 9_000 + FENCE_GRACE_MS;
        assert_eq!(watchdog.poll(killed), (LeaseAction::Kill, POLL_INTERVAL_MS));
        assert_eq!(
            watchdog.poll(killed + POLL_INTERVAL_MS),
            (LeaseAction::Kill, POLL_INTERVAL_MS)
        );

        let timing = FenceTiming {
            extra_ms: 100_000,
            grace_ms: 10_000,
        };
        let mut watchdog = LeaseWatchdog::new(Lease {
            timing,
            ..lease.clone()
        });
        let actions = [120_000, 121_000, 129_999, 130_000].map(|now| watchdog.poll(now).0);
        use LeaseAction::{Kill, Nothing, Stop};
        assert_eq!(actions, [Nothing, Stop, Nothing, Kill]);

        std::fs::remove_file(&file).unwrap();
        let mut watchdog = LeaseWatchdog::new(lease);
        assert_eq!(
            watchdog.poll(1_000).0,
            LeaseAction::Stop,
            "the expiry is unknown"
        );
    }
}
