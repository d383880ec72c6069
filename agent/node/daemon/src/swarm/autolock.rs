//! Autolock: encryption of this node's keys on disk, and `swarm unlock`.
//!
//! The cluster state specifies the unlock key. Once a change is committed, each manager re-encrypts
//! its own keys, without blocking the engine loop. The manager that handles the request responds
//! when its own disk is updated.
//!
//! Invariant: only a member's keys are locked. A locked node without a membership was therefore
//! leaving the swarm, and has nothing to lose.
//!
//! A locked manager can read neither its Raft log nor its node key. Its port stays closed, and the
//! engine keeps running the last assignments. After an unlock it continues as if it had just
//! started, without a restart.

use super::{Swarm, lock};
use skep_backend::parse_unlock_key;
use skep_base::error::{Error, Result};
use skep_control::engine::{Input, LogKey};
use skep_control::view::NOT_A_MANAGER;
use skep_model::Lock;
use skep_transport::identity::{Vault, wrong_key_error};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Delay between attempts after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the keys to be written.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time that a request waits for the write. The change is already committed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Key changes that are not yet written to disk.
#[derive(Default)]
pub(super) struct PendingKeyChanges {
    /// At most two entries: the reset from leaving a cluster, and the next cluster's setting.
    locks: VecDeque<Lock>,
    rekeyed: Option<LogKey>,
}

impl PendingKeyChanges {
    fn push(&mut self, desired: Lock) {
        if desired.version == 0 {
            self.locks.clear();
        } else if self.locks.back().is_some_and(|last| last.version != 0) {
            self.locks.pop_back();
        }
        self.locks.push_back(desired);
    }
}

impl Swarm {
    pub(super) fn is_locked(&self) -> bool {
        lock(&self.shared.identity).is_locked()
    }

    /// Returns what is damaged and what to do, if this node is locked because its key is lost.
    pub(super) fn key_loss(&self) -> Option<String> {
        lock(&self.shared.identity).key_loss().map(str::to_owned)
    }

    /// Returns whether this node's keys are encrypted on its disk.
    pub(crate) fn has_autolock(&self) -> bool {
        let identity = lock(&self.shared.identity);
        let setting = identity.autolock();
        setting.map_or(identity.key_loss().is_none(), |it| it.key.is_some())
    }

    /// Queues the key changes that the engine requests. Never blocks.
    pub(crate) fn queue_key_changes(&self, desired: Option<Lock>, rekeyed: Option<LogKey>) {
        if desired.is_none() && rekeyed.is_none() {
            return;
        }
        let mut pending = lock(&self.shared.pending_encryption);
        if let Some(desired) = desired {
            pending.push(desired);
        }
        if rekeyed.is_some() {
            pending.rekeyed = rekeyed;
        }
        drop(pending);
        self.wake_key_writer();
    }

    /// Wakes the task that writes pending key changes.
    pub(super) fn wake_key_writer(&self) {
        // One pending wake-up is enough.
        let _ = self.shared.encryption_wake.0.try_send(());
    }

    /// Writes pending key changes, retrying on errors. Runs for the lifetime of the agent.
    pub(super) async fn run_key_writer(self) {
        while self.shared.encryption_wake.1.recv().await.is_ok() {
            while let Err(error) = self.write_key_changes().await {
                log::error!("this node's keys: {error}; trying again");
                smol::Timer::after(RETRY_DELAY).await;
            }
        }
    }

    async fn write_key_changes(&self) -> Result<()> {
        let rekeyed = lock(&self.shared.pending_encryption).rekeyed.clone();
        if let Some(key) = rekeyed {
            let done = key.clone();
            self.update_vault(move |vault| vault.drop_old_log_keys(&done))
                .await?;
            let mut pending = lock(&self.shared.pending_encryption);
            pending.rekeyed.take_if(|last| *last == key);
        }
        loop {
            let desired = lock(&self.shared.pending_encryption).locks.front().cloned();
            let Some(desired) = desired else {
                return Ok(());
            };
            if desired.key.is_some() && self.membership().is_none() {
                // `swarm init` is in progress. Lock the keys once this node is a member.
                return Ok(());
            }
            self.apply_lock(desired.clone()).await?;
            let mut pending = lock(&self.shared.pending_encryption);
            pending.locks.pop_front_if(|front| *front == desired);
        }
    }

    /// Applies `update_vault` to a copy of the vault on a blocking thread, so that a slow disk does
    /// not block readers of the node's identity.
    async fn update_vault<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Vault) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let swarm = self.clone();
        skep_base::threads::unblock(move || {
            let _changing = lock(&swarm.shared.secrets);
            let mut vault = lock(&swarm.shared.identity).vault();
            let done = change(&mut vault)?;
            lock(&swarm.shared.identity).set_vault(vault);
            Ok::<_, Error>(done)
        })
        .await
    }

    async fn apply_lock(&self, desired: Lock) -> Result<()> {
        let state = match desired.key {
            Some(_) => "sealed under the swarm's unlock key",
            None => "not sealed any more",
        };
        let applied = self.update_vault(move |vault| {
            let before = vault.autolock().map(|current| current.key.clone());
            let rekey = vault.apply_autolock(&desired)?;
            let changed = before != vault.autolock().map(|current| current.key.clone());
            Ok((changed, rekey))
        });
        let (changed, rekey) = applied.await?;
        if changed {
            log::info!("this node's keys are {state}");
        }
        if let Some(key) = rekey {
            self.send_input(Input::Rekey(key)).await;
        }
        Ok(())
    }

    /// Waits until this manager's keys on disk match the cluster's autolock setting.
    ///
    /// # Errors
    /// Fails if they are not written within `WRITE_TIMEOUT`.
    pub(super) async fn wait_for_keys(&self) -> Result<()> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        loop {
            let view = self.shared.engine.view(|view| {
                let is_manager = view.is_manager();
                is_manager.then(|| view.state().lock().key.clone())
            });
            let desired = view.await;
            let current = lock(&self.shared.identity)
                .autolock()
                .map(|current| current.key.clone());
            if desired.is_none() || desired == current {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Error::internal(
                    "the swarm was changed, but this manager failed to write its keys to disk: see its log",
                ));
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    /// Handles `swarm unlock`.
    pub(crate) async fn unlock(&self, text: &str) -> Result<()> {
        let _guard = self.shared.membership_lock.lock().await;
        if !self.is_locked() {
            let is_manager = self.shared.engine.view(|view| view.is_manager()).await;
            return Err(match (self.membership(), is_manager) {
                (None, _) => Error::unavailable(NOT_A_MANAGER),
                (Some(_), true) => Error::conflict("swarm is not locked"),
                (Some(_), false) => not_a_manager(),
            });
        }
        if let Some(loss) = self.key_loss() {
            return Err(Error::unavailable(loss));
        }
        let key = parse_unlock_key(text)?.ok_or_else(wrong_key_error)?;
        let swarm = self.clone();
        skep_base::threads::unblock(move || {
            let _changing = lock(&swarm.shared.secrets);
            lock(&swarm.shared.identity).unlock(&key)
        })
        .await?;
        if let Err(error) = self.send_keys_to_engine().await {
            let swarm = self.clone();
            skep_base::threads::unblock(move || {
                let _changing = lock(&swarm.shared.secrets);
                lock(&swarm.shared.identity).relock();
            })
            .await;
            return Err(error.context("swarm component could not be started"));
        }
        log::info!("this manager is unlocked");
        self.connect();
        Ok(())
    }

    /// Gives the engine this node's current keys.
    pub(super) async fn send_keys_to_engine(&self) -> Result<()> {
        let (keys, node) = {
            let identity = lock(&self.shared.identity);
            (identity.log_keys(), identity.key()?)
        };
        match keys {
            Some(keys) => self.shared.engine.unlock(keys, node).await,
            None => Ok(()),
        }
    }
}

/// Returns Docker's error for a manager command on a worker or a locked manager.
pub(super) fn not_a_manager() -> Error {
    Error::unavailable(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster \
         state. Please run this command on a manager node or promote the current node to a \
         manager.",
    )
}
