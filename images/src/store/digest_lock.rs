//! Per-digest locks. A second caller waits for the first and then finds the work already done.

use super::lock;
use crate::digest::Digest;
use std::{
    collections::BTreeSet,
    sync::{Condvar, Mutex, PoisonError},
};

#[derive(Default)]
pub(crate) struct Turns {
    busy: Mutex<BTreeSet<Digest>>,
    done: Condvar,
}

/// A guard that holds the lock on one digest until dropped.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    digest: Digest,
}

impl Turns {
    /// Blocks until the lock on `digest` is acquired.
    pub(crate) fn take(&self, digest: Digest) -> Turn<'_> {
        let mut busy = lock(&self.busy);
        while !busy.insert(digest) {
            busy = self.done.wait(busy).unwrap_or_else(PoisonError::into_inner);
        }
        Turn {
            turns: self,
            digest,
        }
    }

    /// Acquires the lock on `digest`, or returns `None` if it is held.
    pub(crate) fn try_take(&self, digest: Digest) -> Option<Turn<'_>> {
        let is_free = lock(&self.busy).insert(digest);
        is_free.then(|| Turn {
            turns: self,
            digest,
        })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(&self.turns.busy).remove(&self.digest);
        self.turns.done.notify_all();
    }
}
