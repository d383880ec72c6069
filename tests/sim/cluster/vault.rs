//! Models how the agent stores the log's encryption key, either in plain text or encrypted with the
//! swarm's unlock key, and the operators who unlock it.
//!
//! Invariant: the keys on disk can always decrypt the log, whenever power is lost. The keys are not
//! really encrypted here, only marked as locked or unlocked.

use super::{Cluster, Event};
use crate::chance::Chance;
use skep_control::engine::{Effects, Input, LogKey, LogKeys};
use skep_control::model::Lock;
use std::collections::VecDeque;

/// Retry interval, in ms.
const AGAIN_MS: u64 = 50;
/// Maximum time until an operator unlocks a node, in ms. Occasionally `COME_LATE_MS` applies
/// instead.
const COME_MS: u64 = 3_000;
const COME_LATE_MS: u64 = 30_000;

/// The log keys and the lock that protects them.
#[derive(Clone, Debug)]
struct Secrets {
    log: LogKeys,
    lock: Lock,
}

impl Secrets {
    fn new(chance: &mut Chance) -> Self {
        let log = LogKey::new(chance.seed()).into();
        let lock = Lock::default();
        Self { log, lock }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Vault {
    disk: Secrets,
    /// The keys in memory. `None` while the node is locked.
    open: Option<Secrets>,
    /// Lock changes that the engine requested and that are not applied yet.
    wanted: VecDeque<Lock>,
    rekeyed: Option<LogKey>,
}

impl Vault {
    pub(super) fn new(chance: &mut Chance) -> Self {
        let disk = Secrets::new(chance);
        let open = Some(disk.clone());
        let (wanted, rekeyed) = (VecDeque::new(), None);
        Self {
            disk,
            open,
            wanted,
            rekeyed,
        }
    }

    pub(super) fn is_locked(&self) -> bool {
        self.open.is_none()
    }
    pub(super) fn log_keys(&self) -> Option<LogKeys> {
        Some(self.open.as_ref()?.log.clone())
    }

    /// Describes how the vault differs from `wanted` or what is still pending, if anything.
    pub(super) fn wrong(&self, wanted: &Lock) -> Option<String> {
        let Some(open) = &self.open else {
            return Some("is locked".into());
        };
        if open.lock.key != wanted.key || self.disk.lock.key != wanted.key {
            return Some("is not sealed as it should be".into());
        }
        (!open.log.before.is_empty()).then(|| "keeps an older key".into())
    }

    /// Drops pending changes when the agent dies or the node loses power.
    pub(super) fn end(&mut self) {
        self.wanted.clear();
        self.rekeyed = None;
    }

    /// Loads the keys at agent start. A locked node that crashed while leaving the swarm gets fresh
    /// keys, because it has nothing to lose.
    pub(super) fn start(&mut self, is_member: bool, chance: &mut Chance) {
        if self.disk.lock.key.is_some() && !is_member {
            self.disk = Secrets::new(chance);
        }
        let is_sealed = self.disk.lock.key.is_some();
        self.open = (!is_sealed).then(|| self.disk.clone());
    }

    fn unlock(&mut self) {
        self.open = Some(self.disk.clone());
    }

    fn push(&mut self, wanted: Lock) {
        if wanted.version == 0 {
            self.wanted.clear();
        } else if self.wanted.back().is_some_and(|last| last.version != 0) {
            self.wanted.pop_back();
        }
        self.wanted.push_back(wanted);
    }

    /// Applies the next pending lock change. Returns the new log key if the log must be
    /// re-encrypted.
    fn obey(&mut self, chance: &mut Chance) -> Option<LogKey> {
        let rekeyed = self.rekeyed.take();
        let open = self.open.as_mut()?;
        if rekeyed.is_some_and(|key| key == open.log.now) && !open.log.before.is_empty() {
            open.log.before.clear();
            self.disk = open.clone();
        }
        let lock = self.wanted.pop_front()?;
        let is_over = lock.version == 0;
        if !is_over && lock.version <= open.lock.version {
            return None;
        }
        let is_counting_anew = is_over && self.disk.lock.version != 0;
        if lock.key == open.lock.key && !is_counting_anew {
            open.lock.version = lock.version;
            return None;
        }
        let other = lock.key.is_some().then(|| LogKey::new(chance.seed()));
        if let Some(fresh) = &other {
            let before = std::mem::replace(&mut open.log.now, fresh.clone());
            open.log.before.push(before);
        }
        open.lock = lock;
        self.disk = open.clone();
        other
    }
}

impl Cluster {
    /// Queues the engine's key changes. They are applied asynchronously.
    pub(super) fn seal(&mut self, n: usize, effects: &mut Effects) {
        let (lock, rekeyed) = (effects.lock.take(), effects.rekeyed.take());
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
        self.seal_after(n, 1);
    }

    fn seal_after(&mut self, n: usize, ms: u64) {
        let start = self.nodes[n].starts;
        let after = ms + self.chance.below(10) + self.chance.below(self.nodes[n].lag_ms);
        self.after(after, Event::Seal(n, start));
    }

    pub(super) fn sealed(&mut self, n: usize, start: u64) {
        let node = &mut self.nodes[n];
        if node.starts != start || !node.is_on() {
            return;
        }
        let next = node.vault.wanted.front();
        if next.is_some_and(|next| next.key.is_some()) && node.member.is_none() {
            // Only a member's disk is locked, so wait until the join completes.
            return self.seal_after(n, AGAIN_MS);
        }
        let other = node.vault.obey(&mut self.chance);
        let has_more = !node.vault.wanted.is_empty();
        if let Some(key) = other {
            self.note(format!("the disk of {n} is sealed"));
            self.input(n, Input::Rekey(key));
        }
        if has_more {
            self.seal_after(n, 1);
        }
    }

    /// Schedules an operator to unlock a node that started locked.
    pub(super) fn call_an_operator(&mut self, n: usize) {
        let late = self.chance.percent(15);
        let after = self.chance.below(if late { COME_LATE_MS } else { COME_MS });
        let start = self.nodes[n].starts;
        self.after(after, Event::Unlock(n, start));
    }

    pub(super) fn unlock(&mut self, n: usize, start: u64) {
        let node = &mut self.nodes[n];
        if node.starts != start || !node.is_on() || !node.vault.is_locked() {
            return;
        }
        node.vault.unlock();
        node.give_keys();
        self.note(format!("{n} is unlocked"));
        self.input(n, Input::Wake);
    }
}
