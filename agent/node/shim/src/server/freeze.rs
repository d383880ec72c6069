//! Keeps the container frozen for the agent, while it reads a volume.
//!
//! Invariants:
//! - Each hold belongs to a connection and has a deadline. The container thaws when the last hold
//!   ends, so a dead or stopped agent cannot leave it frozen.
//! - The shim thaws only what it has frozen, and never a user's pause.
//! - The shim reads no output meanwhile, because a write to the log could outlast the deadline.

use super::Monitor;
use super::fencing::now;
use super::requests::failed;
use crate::cgroup;
use crate::protocol::{ExecSpec, Response};
use rustix::event::Timespec;
use std::time::Duration;

/// Milliseconds between checks until the kernel has frozen every process. cgroup v1 has no event.
const SETTLE_INTERVAL_MS: u64 = 1;
/// Maximum milliseconds between checks after that, and between attempts to thaw.
const POLL_INTERVAL_MS: u64 = 100;

/// Both lists have at most one entry for each client.
#[derive(Default)]
pub(crate) struct Freeze {
    /// This shim has told the kernel to freeze, and not yet to thaw.
    pub(super) is_active: bool,
    holds: Vec<Hold>,
    /// Execs that start after the thaw, with their clients.
    execs: Vec<(u64, ExecSpec)>,
}

struct Hold {
    client: u64,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    until: u64,
    /// The client was told that the container is frozen.
    is_confirmed: bool,
}

impl Freeze {
    pub(super) fn defer_exec(&mut self, client: u64, spec: ExecSpec) {
        self.execs.retain(|(other, _)| *other != client);
        self.execs.push((client, spec));
    }
}

impl Monitor {
    /// Adds a hold. Returns `None` if [`Self::advance_freeze`] will respond.
    pub(super) fn hold_frozen(&mut self, client: u64, until: u64) -> Option<Response> {
        if until <= now() {
            return Some(Response::Held(false));
        }
        if !self.freeze.is_active {
            if cgroup::is_frozen(&self.cgroup) {
                return Some(Response::Held(false));
            }
            if let Err(error) = cgroup::set_freezer(&self.cgroup, true) {
                return Some(Response::FreezerError(error.message));
            }
            self.freeze.is_active = true;
        }
        self.freeze.holds.retain(|hold| hold.client != client);
        self.freeze.holds.push(Hold {
            client,
            until,
            is_confirmed: false,
        });
        None
    }

    /// Ends a client's hold, and responds whether it has lasted until now.
    pub(super) fn release_hold(&mut self, client: u64) -> Response {
        let mut holds = self.freeze.holds.iter();
        let has_lasted = holds.any(|hold| hold.client == client && hold.is_confirmed);
        self.end_holds(|hold| hold.client == client);
        Response::Held(has_lasted)
    }

    pub(super) fn end_freeze(&mut self) {
        self.end_holds(|_| true);
    }

    /// Confirms and expires holds. Returns the timeout for the next poll, if a freeze is active.
    pub(super) fn advance_freeze(&mut self) -> Option<Timespec> {
        if !self.freeze.is_active {
            return None;
        }
        let now = now();
        let clients: Vec<_> = self.clients.iter().map(|it| it.id).collect();
        self.freeze.execs.retain(|(id, _)| clients.contains(id));
        self.end_holds(|hold| hold.until <= now || !clients.contains(&hold.client));
        let mut wait_ms = POLL_INTERVAL_MS;
        let mut holds = std::mem::take(&mut self.freeze.holds);
        for hold in &mut holds {
            wait_ms = wait_ms.min(hold.until - now);
            if hold.is_confirmed {
                continue;
            }
            hold.is_confirmed = cgroup::is_frozen(&self.cgroup);
            if hold.is_confirmed {
                self.respond(hold.client, &Response::Held(true));
            } else {
                // cgroup v1 misses a process that is just going to sleep, until it is told again.
                let _ = cgroup::set_freezer(&self.cgroup, true);
                wait_ms = SETTLE_INTERVAL_MS;
            }
        }
        self.freeze.holds = holds;
        Duration::from_millis(wait_ms).try_into().ok()
    }

    /// Ends the matching holds, and thaws the container after the last one.
    fn end_holds(&mut self, ends: impl Fn(&Hold) -> bool) {
        let ended: Vec<_> = self
            .freeze
            .holds
            .extract_if(.., |hold| ends(hold))
            .collect();
        for hold in ended.iter().filter(|hold| !hold.is_confirmed) {
            self.respond(hold.client, &Response::Held(false));
        }
        let is_over = self.freeze.is_active && self.freeze.holds.is_empty();
        if is_over && cgroup::set_freezer(&self.cgroup, false).is_ok() {
            for (client, spec) in std::mem::take(&mut self.freeze).execs {
                if let Err(message) = self.start_exec(client, spec) {
                    self.respond(client, &failed(message));
                }
            }
        }
    }
}
