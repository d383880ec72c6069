//! A starter is the child of the shim that calls libcontainer for one exec.
//!
//! Invariant: no starter runs after the container's init has been reaped. libcontainer joins the
//! namespaces that `/proc/PID/ns` of init lists. For a zombie that fails, but for a reaped process
//! the list may be empty, and the exec would run on the host. A late starter would also create the
//! cgroup again, and hold the clients' connections open.

use crate::sys::{self, Fork};
use rustix::process::{self, Pid, Signal, WaitOptions};
use std::time::{Duration, Instant};

/// A killed process in a frozen cgroup or on a hung disk does not exit, but it runs no further.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The starters that have not been reaped, so that no other process can have their PIDs.
///
/// Each starter is a process group leader, and libcontainer's intermediate process is in its group.
/// The exec's process leaves the group with `setsid`, but it is then in the container's cgroup.
#[derive(Default)]
pub(super) struct ExecStarters {
    pids: Vec<Pid>,
}

impl ExecStarters {
    /// Forks a starter.
    pub(super) fn fork(&mut self) -> std::io::Result<Fork> {
        let shim = process::getpid();
        let side = sys::fork()?;
        // Both sides set the process group, because either may run first.
        match side {
            Fork::Parent(pid) => {
                let starter = Pid::from_raw(pid);
                let _ = process::setpgid(starter, starter);
                self.pids.extend(starter);
            }
            Fork::Child => {
                let _ = process::setpgid(None, None);
                // If the shim is killed, another process reaps init.
                let _ = process::set_parent_process_death_signal(Some(Signal::KILL));
                if process::getppid() != Some(shim) {
                    sys::exit_now(1);
                }
            }
        }
        Ok(side)
    }

    /// Forgets a reaped child, if it was a starter.
    pub(super) fn forget(&mut self, child: Pid) {
        self.pids.retain(|starter| *starter != child);
    }

    /// Kills and reaps the process group of each starter.
    pub(super) fn kill_all(&mut self) {
        for group in &self.pids {
            let _ = process::kill_process_group(*group, Signal::KILL);
        }
        // A system call that is under way may still create a directory, so the clean-up waits.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for group in self.pids.drain(..) {
            while process::waitpgid(group, WaitOptions::NOHANG).is_ok() && Instant::now() < deadline
            {
                std::thread::sleep(EXIT_POLL_INTERVAL);
            }
        }
    }
}
