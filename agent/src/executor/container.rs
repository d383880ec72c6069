//! The in-memory representation of a container: its record, its state, its waiters, and the locks
//! that serialize operations on it.

use super::record::{Record, State};
use crate::backend::{AttachOptions, Attached, ContainerExit, Health};
use crate::disk::{self, Durability};
use crate::error::Result;
use crate::network::Sandbox;
use crate::shim::Shim;
use skep_control::model::ContainerId;
use smol::channel::{Receiver, Sender, bounded};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The initiator of a container start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    User,
    /// The container's restart policy.
    Policy,
    /// The engine, for a service's task.
    Engine,
}

/// Maximum number of clients that can attach before the container starts. It matches the number
/// that the shim accepts.
pub(super) const WAITING_CLIENTS_MAX: usize = 32;

pub(super) struct Container {
    pub(super) id: ContainerId,
    pub(super) folder: PathBuf,
    /// Held while starting, stopping, renaming, updating or removing the container.
    pub(super) serial: smol::lock::Mutex<()>,
    /// Held in three cases:
    /// - While a run's resources are released. A new run and the removal wait for that, but the
    ///   engine does not.
    /// - From a start until it is reported, so that the exit is handled afterwards.
    /// - While a stopped container's file system is accessed, because a start would mount its
    ///   directories a second time.
    pub(super) release: Arc<smol::lock::Mutex<()>>,
    /// Held while the state is written, because concurrent writers would share one temporary file.
    saving: Mutex<()>,
    life: Mutex<Life>,
}

/// A container's mutable state. Its lock must never be held across an await.
#[derive(Default)]
pub(super) struct Life {
    pub(super) record: Record,
    pub(super) state: State,
    /// The state as stored on disk, used to skip redundant writes. A missing file counts as the
    /// default state.
    saved: State,
    pub(super) shim: Option<Shim>,
    /// The network sandbox of the last start. Its addresses are empty while the container is not
    /// running.
    pub(super) sandbox: Sandbox,
    /// The layer directories, lowest first, once they are known.
    pub(super) layers: Vec<PathBuf>,
    pub(super) waiting: Vec<WaitingClient>,
    /// `None` without a health check.
    pub(super) health: Option<Health>,
    /// A user is restarting the container, so the next exit is not final.
    pub(super) stays: bool,
    /// A start is in progress, so the volumes that it has mounted are in use.
    pub(super) starts: bool,
    exits: Vec<Sender<ContainerExit>>,
    removals: Vec<Sender<ContainerExit>>,
}

/// A client that attached before the start.
pub(super) struct WaitingClient {
    pub(super) options: AttachOptions,
    pub(super) to: Sender<Result<Attached>>,
}

impl Container {
    pub(super) fn new(folder: PathBuf, record: Record, state: State) -> Self {
        let saved = state.clone();
        Self {
            id: record.id.clone(),
            folder,
            serial: smol::lock::Mutex::new(()),
            release: Arc::default(),
            saving: Mutex::default(),
            life: Mutex::new(Life {
                record,
                state,
                saved,
                ..Life::default()
            }),
        }
    }

    pub(super) fn life(&self) -> MutexGuard<'_, Life> {
        self.life.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn name(&self) -> String {
        self.life().record.name.clone()
    }

    /// Returns a channel that receives the next exit.
    pub(super) fn next_exit(&self) -> Receiver<ContainerExit> {
        let (to, from) = bounded(1);
        wait_in(&mut self.life().exits, to);
        from
    }

    /// Returns a channel that receives a message when the container is removed.
    pub(super) fn removal(&self) -> Receiver<ContainerExit> {
        let (to, from) = bounded(1);
        wait_in(&mut self.life().removals, to);
        from
    }

    /// Notifies all clients that wait for the exit.
    pub(super) fn tell_exit(&self, exit: &ContainerExit) {
        for waiter in std::mem::take(&mut self.life().exits) {
            // The waiter may have disconnected.
            let _ = waiter.try_send(exit.clone());
        }
    }

    pub(super) fn tell_removal(&self) {
        let (waiters, exit) = {
            let mut life = self.life();
            let exit = ContainerExit {
                code: life.state.exit_code,
                error: None,
            };
            let mut waiters = std::mem::take(&mut life.removals);
            // The container will never exit now, so also notify the clients that wait for an exit.
            waiters.append(&mut life.exits);
            (waiters, exit)
        };
        for waiter in waiters {
            let _ = waiter.try_send(exit.clone());
        }
    }

    /// Writes the state if it changed. Blocks on the disk.
    pub(super) fn save_state(&self, durability: Durability) -> Result<()> {
        let _saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let state = {
            let life = self.life();
            if life.saved == life.state {
                return Ok(());
            }
            life.state.clone()
        };
        disk::write_record(&state_path(&self.folder), &state, durability)?;
        self.life().saved = state;
        Ok(())
    }

    /// Saves the running state. Skips the write for a first run that needs no fsync, because after
    /// a crash the root file system shows that it ran (see [`crate::shim::rootfs::ever_mounted`]).
    pub(super) fn save_started(&self, durability: Durability) -> Result<()> {
        let is_first = self.life().saved == State::default();
        match is_first && durability == Durability::Cached {
            true => Ok(()),
            false => self.save_state(durability),
        }
    }

    /// Saves the state without fsync and only logs a failure, for operations that a full disk must
    /// not stop.
    pub(super) fn save_state_or_log(&self) {
        if let Err(error) = self.save_state(Durability::Cached) {
            log::error!("failed to save the state of container {}: {error}", self.id);
        }
    }

    /// Runs `save_state_or_log` on a blocking thread.
    pub(super) async fn keep_state(self: &Arc<Self>) {
        let of = self.clone();
        crate::threads::unblock(move || of.save_state_or_log()).await;
    }
}

/// Adds a waiter and drops disconnected ones, which would otherwise accumulate on a long-running
/// container.
fn wait_in(waiters: &mut Vec<Sender<ContainerExit>>, one: Sender<ContainerExit>) {
    waiters.retain(|waiter| !waiter.is_closed());
    waiters.push(one);
}

impl Life {
    /// Returns the durability that writes for this container need.
    pub(super) fn durability(&self) -> Durability {
        durability(&self.record)
    }
}

/// Returns `Synced` for a persistent standalone container, because the user was promised that it
/// exists. A task's container is tracked by the engine, and an auto-remove container would be gone
/// after a reboot anyway.
pub(super) fn durability(record: &Record) -> Durability {
    match record.task.is_some() || record.create.host.auto_remove {
        true => Durability::Cached,
        false => Durability::Synced,
    }
}

pub(super) fn state_path(folder: &Path) -> PathBuf {
    folder.join("state")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_saves_leave_an_intact_state_file() {
        let folder = std::env::temp_dir().join(format!("skep-state-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("makes");
        let container = Container::new(folder.clone(), Record::default(), State::default());
        let save = || {
            for _ in 0..500 {
                container.life().state.restart_count += 1;
                container.save_state(Durability::Cached).expect("writes");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(save);
            }
        });
        let kept = disk::read_record::<State>(&state_path(&folder)).expect("reads");
        assert_eq!(kept.as_ref(), Some(&container.life().state));
        let _ = std::fs::remove_dir_all(&folder);
    }
}
