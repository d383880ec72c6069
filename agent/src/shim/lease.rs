//! Enforces the lease of a fenced container. An agent that loses contact with the leader stops such
//! a container itself. The shim covers for a dead or hung agent, so that the container never
//! overlaps with its replacement.
//!
//! Invariant: only a response from the leader extends a lease. If the lease file cannot be read
//! (say, for lack of descriptors), the last expiry read still applies.

use super::monitor::Monitor;
use super::wire::Lease;
use rustix::event::Timespec;
use skep_control::model::FENCE_GRACE_MS;

/// Maximum milliseconds between checks. Timers do not count suspended time, but leases expire
/// during it. Each check rereads the lease, so there are several attempts before expiry.
const LOOK_MS: u64 = 1_000;

/// Milliseconds that the shim waits after expiry, so that a live agent stops the container first
/// and records a more precise reason.
const AHEAD_MS: u64 = 300;

/// The reason recorded when the shim stops the container.
const OVER: &str = "no agent renewed its lease, and the service is fenced";

/// A lease that the shim enforces.
pub(super) struct Held {
    lease: Lease,
    /// Expiry, as last read. All times here are milliseconds of `CLOCK_BOOTTIME`.
    until: u64,
    /// When to reread the lease file.
    read_at: u64,
    /// The stop signal has been sent.
    is_told: bool,
}

/// The action to take on the container now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    Nothing,
    Stop,
    Kill,
}

impl Held {
    pub(super) fn new(lease: Lease) -> Self {
        Self {
            lease,
            until: 0,
            read_at: 0,
            is_told: false,
        }
    }

    /// Returns the action that is due and the milliseconds until the next check.
    fn look(&mut self, now: u64) -> (Due, u64) {
        let is_over = self.until.saturating_add(AHEAD_MS) <= now;
        if !self.is_told && (is_over || self.read_at <= now) {
            self.read_at = now.saturating_add(LOOK_MS);
            let text = std::fs::read_to_string(&self.lease.file).unwrap_or_default();
            self.until = text.parse().unwrap_or(self.until);
        }
        let kill_at = self.until.saturating_add(FENCE_GRACE_MS);
        let next = match self.is_told {
            true => kill_at,
            false => self.until.saturating_add(AHEAD_MS),
        };
        if next > now {
            return (Due::Nothing, LOOK_MS.min(next - now));
        }
        if self.is_told {
            return (Due::Kill, LOOK_MS);
        }
        self.is_told = true;
        (Due::Stop, LOOK_MS.min(kill_at.saturating_sub(now)))
    }
}

impl Monitor {
    /// Stops the container if its lease has expired, as the agent would. Returns the timeout for
    /// the next poll, or `None` if there is no lease.
    pub(super) fn keep_lease(&mut self) -> Option<Timespec> {
        let held = self.lease.as_mut()?;
        let (due, wait_ms) = held.look(now());
        let stop_signal = held.lease.stop_signal;
        match due {
            Due::Nothing => {}
            Due::Stop => {
                OVER.clone_into(&mut self.trouble);
                let _ = self.signal(stop_signal, false);
            }
            Due::Kill => {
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
pub(super) fn now() -> u64 {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let millis = at.tv_sec.saturating_mul(1000) + at.tv_nsec / 1_000_000;
    u64::try_from(millis).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_lease_stops_and_then_kills_the_container() {
        let name = format!("skep-lease-{}", std::process::id());
        let file = std::env::temp_dir().join(name);
        let renew = |until: u64| std::fs::write(&file, until.to_string()).unwrap();
        let lease = Lease {
            file: file.clone(),
            stop_signal: libc::SIGTERM,
        };
        let mut held = Held::new(lease.clone());
        renew(6_000);
        assert_eq!(held.look(1_000), (Due::Nothing, LOOK_MS));
        std::fs::remove_file(&file).unwrap();
        assert_eq!(held.look(5_000), (Due::Nothing, LOOK_MS), "not read once");
        assert_eq!(held.look(5_900), (Due::Nothing, 100 + AHEAD_MS));
        // The agent came back and renewed the lease in time.
        renew(9_000);
        assert_eq!(held.look(6_000 + AHEAD_MS), (Due::Nothing, LOOK_MS));
        let left = FENCE_GRACE_MS - AHEAD_MS;
        assert_eq!(held.look(9_000 + AHEAD_MS), (Due::Stop, left));
        // This renewal is too late: a replacement may already be starting.
        renew(20_000);
        assert_eq!(held.look(9_001 + AHEAD_MS), (Due::Nothing, left - 1));
        let killed = 9_000 + FENCE_GRACE_MS;
        assert_eq!(held.look(killed), (Due::Kill, LOOK_MS));
        assert_eq!(held.look(killed + LOOK_MS), (Due::Kill, LOOK_MS));

        std::fs::remove_file(&file).unwrap();
        let mut held = Held::new(lease);
        assert_eq!(held.look(1_000).0, Due::Stop, "nobody knows until when");
    }
}
