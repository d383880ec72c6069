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
use crate::backend::parse_unlock_key;
use crate::error::{Error, Result};
use crate::identity::{Vault, wrong_key};
use skep_control::engine::{Input, LogKey};
use skep_control::model::Lock;
use skep_control::view::NOT_A_MANAGER;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Delay between attempts after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the keys to be written.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Maximum time that a request waits for the write. The change is already committed.
const PATIENCE: Duration = Duration::from_secs(10);

/// Key changes that are not yet written to disk.
#[derive(Default)]
pub(super) struct Sealing {
    /// At most two entries: the reset from leaving a cluster, and the next cluster's setting.
    locks: VecDeque<Lock>,
    rekeyed: Option<LogKey>,
}

impl Sealing {
    fn push(&mut self, wanted: Lock) {
        if wanted.version == 0 {
            self.locks.clear();
        } else if self.locks.back().is_some_and(|last| last.version != 0) {
            self.locks.pop_back();
        }
        self.locks.push_back(wanted);
    }
}

impl Swarm {
    pub(super) fn is_locked(&self) -> bool {
        lock(&self.0.identity).is_locked()
    }

    /// Queues the key changes that the engine requests. Never blocks.
    pub(in super::super) fn seal(&self, wanted: Option<Lock>, rekeyed: Option<LogKey>) {
        if wanted.is_none() && rekeyed.is_none() {
            return;
        }
        let mut sealing = lock(&self.0.sealing);
        if let Some(wanted) = wanted {
            sealing.push(wanted);
        }
        if rekeyed.is_some() {
            sealing.rekeyed = rekeyed;
        }
        drop(sealing);
        self.seal_now();
    }

    /// Wakes the task that writes pending key changes.
    pub(super) fn seal_now(&self) {
        // One pending wake-up is enough.
        let _ = self.0.to_seal.0.try_send(());
    }

    /// Writes pending key changes, retrying on errors. Runs for the lifetime of the agent.
    pub(super) async fn keep_sealed(self) {
        while self.0.to_seal.1.recv().await.is_ok() {
            while let Err(error) = self.seal_all().await {
                log::error!("this node's keys: {error}; trying again");
                smol::Timer::after(RETRY_PAUSE).await;
            }
        }
    }

    async fn seal_all(&self) -> Result<()> {
        let rekeyed = lock(&self.0.sealing).rekeyed.clone();
        if let Some(key) = rekeyed {
            let done = key.clone();
            self.change(move |vault| vault.rekeyed(&done)).await?;
            let mut sealing = lock(&self.0.sealing);
            sealing.rekeyed.take_if(|last| *last == key);
        }
        loop {
            let wanted = lock(&self.0.sealing).locks.front().cloned();
            let Some(wanted) = wanted else {
                return Ok(());
            };
            if wanted.key.is_some() && self.member().is_none() {
                // `swarm init` is in progress. Lock the keys once this node is a member.
                return Ok(());
            }
            self.obey(wanted.clone()).await?;
            let mut sealing = lock(&self.0.sealing);
            sealing.locks.pop_front_if(|front| *front == wanted);
        }
    }

    /// Applies `change` to a copy of the vault on a blocking thread, so that a slow disk does not
    /// block readers of the node's identity.
    async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Vault) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let swarm = self.clone();
        crate::threads::unblock(move || {
            let _changing = lock(&swarm.0.secrets);
            let mut vault = lock(&swarm.0.identity).vault();
            let done = change(&mut vault)?;
            lock(&swarm.0.identity).keep(vault);
            Ok::<_, Error>(done)
        })
        .await
    }

    async fn obey(&self, wanted: Lock) -> Result<()> {
        let what = match wanted.key {
            Some(_) => "sealed under the swarm's unlock key",
            None => "not sealed any more",
        };
        let obeyed = self.change(move |vault| {
            let before = vault.lock().map(|now| now.key.clone());
            let rekey = vault.obey(&wanted)?;
            let is_other = before != vault.lock().map(|now| now.key.clone());
            Ok((is_other, rekey))
        });
        let (is_other, rekey) = obeyed.await?;
        if is_other {
            log::info!("this node's keys are {what}");
        }
        if let Some(key) = rekey {
            self.tell(Input::Rekey(key)).await;
        }
        Ok(())
    }

    /// Waits until this manager's keys on disk match the cluster's autolock setting.
    ///
    /// # Errors
    /// Fails if they are not written within `PATIENCE`.
    pub(super) async fn sealed(&self) -> Result<()> {
        let until = Instant::now() + PATIENCE;
        loop {
            let view = self.0.spine.view(|view| {
                let is_manager = view.is_manager();
                is_manager.then(|| view.state().lock().key.clone())
            });
            let wanted = view.await;
            let now = lock(&self.0.identity).lock().map(|now| now.key.clone());
            if wanted.is_none() || wanted == now {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(Error::internal(
                    "the swarm was changed, but this manager's disk does not take its keys: see its log",
                ));
            }
            smol::Timer::after(LOOK_EVERY).await;
        }
    }

    /// Handles `swarm unlock`.
    pub(in super::super) async fn unlock(&self, text: &str) -> Result<()> {
        let _turn = self.0.turn.lock().await;
        if !self.is_locked() {
            let is_manager = self.0.spine.view(|view| view.is_manager()).await;
            return Err(match (self.member(), is_manager) {
                (None, _) => Error::unavailable(NOT_A_MANAGER),
                (Some(_), true) => Error::conflict("swarm is not locked"),
                (Some(_), false) => not_a_manager(),
            });
        }
        let key = parse_unlock_key(text)?.ok_or_else(wrong_key)?;
        let swarm = self.clone();
        crate::threads::unblock(move || {
            let _changing = lock(&swarm.0.secrets);
            lock(&swarm.0.identity).unlock(&key)
        })
        .await?;
        if let Err(error) = self.give_keys().await {
            let swarm = self.clone();
            crate::threads::unblock(move || {
                let _changing = lock(&swarm.0.secrets);
                lock(&swarm.0.identity).lock_again();
            })
            .await;
            return Err(error.within("swarm component could not be started"));
        }
        log::info!("this manager is unlocked");
        self.go_in();
        Ok(())
    }

    /// Gives the engine this node's current keys.
    pub(super) async fn give_keys(&self) -> Result<()> {
        let (keys, node) = {
            let identity = lock(&self.0.identity);
            (identity.log_keys(), identity.key()?)
        };
        match keys {
            Some(keys) => self.0.spine.unlock(keys, node).await,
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
