//! The in-memory representation of a container: its record, its state, its waiters, and the locks
//! that serialize operations on it.

pub(crate) mod freeze_turns;
pub(crate) mod index;
pub(crate) mod names;
pub(crate) mod project_images;
pub(crate) mod record;
pub(crate) mod record_log;

use record::{Record, State, Status};
use skep_backend::{AttachOptions, AttachedIo, ContainerExit, Health};
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_model::{ContainerId, WallTime};
use skep_network::Sandbox;
use skep_shim::Shim;
use smol::channel::{Receiver, Sender, bounded};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

/// The initiator of a container start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Initiator {
    User,
    /// The container's restart policy.
    Policy,
    /// The engine, for a service's task.
    Engine,
}

/// Maximum number of clients that can attach before the container starts. It matches the number
/// that the shim accepts.
pub(crate) const WAITING_CLIENTS_MAX: usize = 32;

pub(crate) struct Container {
    pub(crate) id: ContainerId,
    pub(crate) dir: PathBuf,
    /// Held while starting, stopping, renaming, updating or removing the container.
    pub(crate) op_lock: smol::lock::Mutex<()>,
    /// Held in three cases:
    /// - While a run's resources are released. A new run and the removal wait for that, but the
    ///   engine does not.
    /// - From a start until it is reported, so that the exit is handled afterwards.
    /// - While a stopped container's file system is accessed, because a start would mount its
    ///   directories a second time.
    pub(crate) release_lock: Arc<smol::lock::Mutex<()>>,
    /// Held while the state is written, because concurrent writers would share one temporary file.
    save_lock: Mutex<()>,
    inner: Mutex<ContainerInner>,
}

/// A container's mutable state. Its lock must never be held across an await.
#[derive(Default)]
pub(super) struct ContainerInner {
    pub(crate) record: Record,
    pub(crate) state: State,
    /// The state as stored on disk, used to skip redundant writes. A missing file counts as the
    /// default state.
    saved: State,
    pub(crate) shim: Option<Shim>,
    /// The network sandbox of the last start. Its addresses are empty while the container is not
    /// running.
    pub(crate) sandbox: Sandbox,
    /// The layer directories, lowest first, once they are known.
    pub(crate) layers: Vec<PathBuf>,
    pub(crate) waiting: Vec<WaitingClient>,
    /// `None` without a health check.
    pub(crate) health: Option<Health>,
    /// A user is restarting the container, so the next exit is not final.
    pub(crate) is_restarting: bool,
    /// A start is in progress, so the volumes that it has mounted are in use.
    pub(crate) is_starting: bool,
    /// Its last task has let go of it, so its removal follows.
    pub(crate) is_released: bool,
    freezes: freeze_turns::FreezeTurns,
    start_waiters: Vec<Sender<Result<()>>>,
    exit_waiters: Vec<Sender<ContainerExit>>,
    removal_waiters: Vec<Sender<ContainerExit>>,
}

/// A client that attached before the start.
pub(crate) struct WaitingClient {
    pub(crate) options: AttachOptions,
    pub(crate) reply: Sender<Result<AttachedIo>>,
}

impl Container {
    /// Returns the directory in which overlayfs has what the container has written.
    pub(crate) fn upper_dir(&self) -> PathBuf {
        self.dir.join(skep_shim::create::rootfs::UPPER)
    }

    pub(crate) fn new(dir: PathBuf, record: Record, state: State) -> Self {
        let saved = state.clone();
        Self {
            id: record.id.clone(),
            dir,
            op_lock: smol::lock::Mutex::new(()),
            release_lock: Arc::default(),
            save_lock: Mutex::default(),
            inner: Mutex::new(ContainerInner {
                record,
                state,
                saved,
                ..ContainerInner::default()
            }),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, ContainerInner> {
        lock(&self.inner)
    }

    pub(crate) fn name(&self) -> String {
        self.lock().record.name.clone()
    }

    /// Returns a channel that receives the result of the engine's next try to start the container.
    pub(crate) fn next_start(&self) -> Receiver<Result<()>> {
        let (tx, rx) = bounded(1);
        add_waiter(&mut self.lock().start_waiters, tx);
        rx
    }

    pub(crate) fn notify_start(&self, result: &Result<()>) {
        for waiter in std::mem::take(&mut self.lock().start_waiters) {
            // The waiter may have disconnected.
            let _ = waiter.try_send(result.clone());
        }
    }

    /// Returns a channel that receives the next exit.
    pub(crate) fn next_exit(&self) -> Receiver<ContainerExit> {
        let (tx, rx) = bounded(1);
        add_waiter(&mut self.lock().exit_waiters, tx);
        rx
    }

    /// Returns a channel that receives a message when the container is removed.
    pub(super) fn removal(&self) -> Receiver<ContainerExit> {
        let (tx, rx) = bounded(1);
        add_waiter(&mut self.lock().removal_waiters, tx);
        rx
    }

    /// Notifies all clients that wait for the exit.
    pub(crate) fn notify_exit(&self, exit: &ContainerExit) {
        for waiter in std::mem::take(&mut self.lock().exit_waiters) {
            // The waiter may have disconnected.
            let _ = waiter.try_send(exit.clone());
        }
    }

    pub(crate) fn notify_removal(&self) {
        let (waiters, exit) = {
            let mut inner = self.lock();
            let exit = ContainerExit {
                code: inner.state.exit_code,
                error: None,
            };
            let mut waiters = std::mem::take(&mut inner.removal_waiters);
            // The container will never exit now, so also notify the clients that wait for an exit.
            waiters.append(&mut inner.exit_waiters);
            (waiters, exit)
        };
        for waiter in waiters {
            let _ = waiter.try_send(exit.clone());
        }
    }

    /// Writes the state if it changed. Blocks on the disk.
    pub(crate) fn save_state(&self, durability: Durability) -> Result<()> {
        let _saving = lock(&self.save_lock);
        let (state, durability) = {
            let inner = self.lock();
            if inner.saved == inner.state {
                return Ok(());
            }
            // A power cut can empty a file that was replaced without a flush, and with it the stop.
            let durability = if inner.is_held_by_user() {
                inner.durability()
            } else {
                durability
            };
            (inner.state.clone(), durability)
        };
        disk::write_record(&state_path(&self.dir), &state, durability)?;
        self.lock().saved = state;
        Ok(())
    }

    /// Saves the running state. On the container's first start, skips the write unless
    /// `durability` asks for an fsync. After a crash, the agent detects that start from the
    /// rootfs mount instead: see [`skep_shim::create::rootfs::last_mounted`].
    pub(crate) fn save_started(&self, durability: Durability) -> Result<()> {
        let is_first = self.lock().saved == State::default();
        if is_first && durability == Durability::Cached {
            Ok(())
        } else {
            self.save_state(durability)
        }
    }

    /// Saves the state and only logs a failure, for operations that a full disk must not stop. It
    /// flushes only a state that records a user's stop.
    pub(crate) fn save_state_or_log(&self) {
        if let Err(error) = self.save_state(Durability::Cached) {
            log::error!("failed to save the state of container {}: {error}", self.id);
        }
    }

    /// Runs `save_state_or_log` on a blocking thread.
    pub(crate) async fn save_state_async(self: &Arc<Self>) {
        let container = self.clone();
        skep_base::threads::unblock(move || container.save_state_or_log()).await;
    }
}

/// Adds a waiter and drops disconnected ones, which would otherwise accumulate on a long-running
/// container.
fn add_waiter<T>(waiters: &mut Vec<Sender<T>>, new_waiter: Sender<T>) {
    waiters.retain(|waiter| !waiter.is_closed());
    waiters.push(new_waiter);
}

impl ContainerInner {
    pub(crate) fn awaits_post_start(&self) -> bool {
        !self.record.hooks.post_start.is_empty()
            && self.state.post_start_of.as_ref() != Some(&self.record.hooks_of)
    }

    /// Records that the container's process runs, for the task that has the container now.
    pub(crate) fn set_running(&mut self, pid: u32, at: WallTime) {
        self.state.set_running(pid, at);
        if self.record.is_taken_over {
            self.state.task.clone_from(&self.record.task);
        }
    }

    /// Returns true if only a user's stop keeps the container's restart policy from starting it.
    pub(crate) fn is_held_by_user(&self) -> bool {
        let policy = self.record.create.host.restart_policy.name.as_str();
        self.state.stopped_by_user && self.record.task.is_none() && !matches!(policy, "" | "no")
    }

    /// Returns true if the container has not run yet, or only for an earlier task.
    pub(crate) fn awaits_start(&self) -> bool {
        self.state.status == Status::Created
            || self.record.is_taken_over && self.state.task != self.record.task
    }

    /// Returns the durability that writes for this container need.
    pub(crate) fn durability(&self) -> Durability {
        durability(&self.record)
    }
}

/// Returns `Synced` for a persistent standalone container and for a lasting one, because the user was
/// promised that it exists. Another task's container is tracked by the engine, and an auto-remove
/// container would be gone after a reboot anyway.
pub(crate) fn durability(record: &Record) -> Durability {
    if record.task.is_some() && !record.is_lasting() || record.create.host.auto_remove {
        Durability::Cached
    } else {
        Durability::Synced
    }
}

pub(crate) fn state_path(dir: &Path) -> PathBuf {
    dir.join("state")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_saves_leave_an_intact_state_file() {
        let dir = std::env::temp_dir().join(format!("skep-state-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("makes");
        let container = Container::new(dir.clone(), Record::default(), State::default());
        let save = || {
            for _ in 0..500 {
                container.lock().state.restart_count += 1;
                container.save_state(Durability::Cached).expect("writes");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(save);
            }
        });
        let stored = disk::read_record::<State>(&state_path(&dir)).expect("reads");
        assert_eq!(stored.as_ref(), Some(&container.lock().state));
        let _ = std::fs::remove_dir_all(&dir);
    }
}
