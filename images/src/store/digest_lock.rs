//! Per-digest locks. A second caller waits for the first and then finds the work already done.

use super::lock;
use crate::oci::digest::Digest;
use std::{
    collections::BTreeSet,
    sync::{Condvar, Mutex, PoisonError},
};

#[derive(Default)]
pub(crate) struct DigestLocks {
    held: Mutex<BTreeSet<Digest>>,
    released: Condvar,
}

/// A guard that holds the lock on one digest until dropped.
pub(crate) struct DigestGuard<'a> {
    locks: &'a DigestLocks,
    digest: Digest,
}

impl DigestLocks {
    /// Blocks until the lock on `digest` is acquired.
    pub(crate) fn acquire(&self, digest: Digest) -> DigestGuard<'_> {
        let mut held = lock(&self.held);
        while !held.insert(digest) {
            held = self
                .released
                .wait(held)
                .unwrap_or_else(PoisonError::into_inner);
        }
        DigestGuard {
            locks: self,
            digest,
        }
    }

    /// Acquires the lock on `digest`, or returns `None` if it is held.
    pub(crate) fn try_acquire(&self, digest: Digest) -> Option<DigestGuard<'_>> {
        let is_free = lock(&self.held).insert(digest);
        is_free.then(|| DigestGuard {
            locks: self,
            digest,
        })
    }
}

impl Drop for DigestGuard<'_> {
    fn drop(&mut self) {
        lock(&self.locks.held).remove(&self.digest);
        self.locks.released.notify_all();
    }
}
