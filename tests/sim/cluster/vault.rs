//! Models how the agent stores the log's encryption key, either in plain text or encrypted with the
//! swarm's unlock key, and the operators who unlock it.
//!
//! Invariant: the keys on disk can always decrypt the log, whenever power is lost. The keys are not
//! really encrypted here, only marked as locked or unlocked.

use super::{Cluster, Event};
use crate::rng::Rng;
use skep_control::engine::{Effects, Input, LogKey, LogKeys};
use skep_model::Lock;
use std::collections::VecDeque;

/// Retry interval, in ms.
const RETRY_MS: u64 = 50;
/// Maximum time until an operator unlocks a node, in ms. Occasionally `LATE_UNLOCK_DELAY_MS`
/// applies instead.
const UNLOCK_DELAY_MS: u64 = 3_000;
const LATE_UNLOCK_DELAY_MS: u64 = 30_000;

/// The log keys and the lock that protects them.
#[derive(Clone, Debug)]
struct Secrets {
    log: LogKeys,
    lock: Lock,
}

impl Secrets {
    fn new(rng: &mut Rng) -> Self {
        let log = LogKey::new(rng.seed()).into();
        let lock = Lock::default();
        Self { log, lock }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Vault {
    disk: Secrets,
    /// The keys in memory. `None` while the node is locked.
    memory: Option<Secrets>,
    /// Lock changes that the engine requested and that are not applied yet.
    pending: VecDeque<Lock>,
    rekeyed: Option<LogKey>,
}

impl Vault {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let disk = Secrets::new(rng);
        let memory = Some(disk.clone());
        let pending = VecDeque::new();
        let rekeyed = None;
        Self {
            disk,
            memory,
            pending,
            rekeyed,
        }
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.memory.is_none()
    }
    pub(crate) fn log_keys(&self) -> Option<LogKeys> {
        Some(self.memory.as_ref()?.log.clone())
    }

    /// Describes how the vault differs from `desired` or what is still pending, if anything.
    pub(crate) fn find_deviation(&self, desired: &Lock) -> Option<String> {
        let Some(memory) = &self.memory else {
            return Some("is locked".into());
        };
        if memory.lock.key != desired.key || self.disk.lock.key != desired.key {
            return Some("has the wrong unlock key".into());
        }
        (!memory.log.before.is_empty()).then(|| "keeps an older key".into())
    }

    /// Drops pending changes when the agent dies or the node loses power.
    pub(crate) fn drop_pending(&mut self) {
        self.pending.clear();
        self.rekeyed = None;
    }

    /// Loads the keys at agent start. A locked node that crashed while leaving the swarm gets fresh
    /// keys, because it has nothing to lose.
    pub(crate) fn start(&mut self, is_member: bool, rng: &mut Rng) {
        if self.disk.lock.key.is_some() && !is_member {
            self.disk = Secrets::new(rng);
        }
        let is_encrypted = self.disk.lock.key.is_some();
        self.memory = (!is_encrypted).then(|| self.disk.clone());
    }

    fn unlock(&mut self) {
        self.memory = Some(self.disk.clone());
    }

    fn push(&mut self, desired: Lock) {
        if desired.version == 0 {
            self.pending.clear();
        } else if self.pending.back().is_some_and(|last| last.version != 0) {
            self.pending.pop_back();
        }
        self.pending.push_back(desired);
    }

    /// Applies the next pending lock change. Returns the new log key if the log must be
    /// re-encrypted.
    fn apply_next(&mut self, rng: &mut Rng) -> Option<LogKey> {
        let rekeyed = self.rekeyed.take();
        let memory = self.memory.as_mut()?;
        if rekeyed.is_some_and(|key| key == memory.log.now) && !memory.log.before.is_empty() {
            memory.log.before.clear();
            self.disk = memory.clone();
        }
        let lock = self.pending.pop_front()?;
        let is_reset = lock.version == 0;
        if !is_reset && lock.version <= memory.lock.version {
            return None;
        }
        let resets_version = is_reset && self.disk.lock.version != 0;
        if lock.key == memory.lock.key && !resets_version {
            memory.lock.version = lock.version;
            return None;
        }
        let new_key = lock.key.is_some().then(|| LogKey::new(rng.seed()));
        if let Some(fresh) = &new_key {
            let before = std::mem::replace(&mut memory.log.now, fresh.clone());
            memory.log.before.push(before);
        }
        memory.lock = lock;
        self.disk = memory.clone();
        new_key
    }
}

impl Cluster {
    /// Queues the engine's key changes. They are applied asynchronously.
    pub(crate) fn queue_key_changes(&mut self, n: usize, effects: &mut Effects) {
        let lock = effects.lock.take();
        let rekeyed = effects.rekeyed.take();
        if lock.is_none() && rekeyed.is_none() {
            return;
        }
        let vault = &mut self.nodes[n].vault;
        if let Some(lock) = lock {
            vault.push(lock);
        }
        if rekeyed.is_some() {
            vault.rekeyed = rekeyed;
        }
        self.schedule_store_keys(n, 1);
    }

    fn schedule_store_keys(&mut self, n: usize, ms: u64) {
        let incarnation = self.nodes[n].incarnation;
        let after = ms + self.rng.below(10) + self.rng.below(self.nodes[n].lag_ms);
        self.schedule(after, Event::StoreKeys(n, incarnation));
    }

    pub(crate) fn store_keys(&mut self, n: usize, incarnation: u64) {
        let node = &mut self.nodes[n];
        if node.incarnation != incarnation || !node.is_on() {
            return;
        }
        let next = node.vault.pending.front();
        if next.is_some_and(|next| next.key.is_some()) && node.member.is_none() {
            // Only a member's disk is locked, so wait until the join completes.
            return self.schedule_store_keys(n, RETRY_MS);
        }
        let new_key = node.vault.apply_next(&mut self.rng);
        let has_more = !node.vault.pending.is_empty();
        if let Some(key) = new_key {
            self.log(format!("the log of {n} gets a new key"));
            self.input(n, Input::Rekey(key));
        }
        if has_more {
            self.schedule_store_keys(n, 1);
        }
    }

    /// Schedules an operator to unlock a node that started locked.
    pub(crate) fn schedule_unlock(&mut self, n: usize) {
        let late = self.rng.percent(15);
        let after = self.rng.below(if late {
            LATE_UNLOCK_DELAY_MS
        } else {
            UNLOCK_DELAY_MS
        });
        let incarnation = self.nodes[n].incarnation;
        self.schedule(after, Event::Unlock(n, incarnation));
    }

    pub(crate) fn unlock(&mut self, n: usize, incarnation: u64) {
        let node = &mut self.nodes[n];
        if node.incarnation != incarnation || !node.is_on() || !node.vault.is_locked() {
            return;
        }
        node.vault.unlock();
        node.unlock_engine();
        self.log(format!("{n} is unlocked"));
        self.input(n, Input::Wake);
    }
}
