//! The engine's part of autolock, which controls encryption at rest.
//!
//! The agent encrypts this node's secrets. The cluster state determines the key, and the engine
//! passes it on in [`Effects::lock`]. When that key changes, the agent also has the Raft log
//! rewritten under a new data key ([`Input::Rekey`]), because the old one may have been exposed. It
//! keeps the old keys until no record uses them ([`Effects::rekeyed`]).
//!
//! A manager whose agent has no data key is locked. It takes its identity from its certificate,
//! runs its last assignments, and leaves the log untouched.
//!
//! Invariant: a log that could not be read is never written, unless the node leaves the cluster.

use super::*;
use crate::wal::encryption::{LogCipher, LogKeys};
use crate::wal::format::Unreadable;

impl Engine {
    /// Returns true while this manager waits for its data key.
    pub fn is_locked(&self) -> bool {
        self.locked_log.is_some()
    }

    /// Decrypts the locked log with `keys` and uses them for all further writes. Call
    /// [`Engine::step`] with `Wake` next.
    ///
    /// # Errors
    /// See [`Engine::new`]. The engine then stays locked.
    pub fn unlock(&mut self, keys: &LogKeys) -> Result<(), Unreadable> {
        let Some(file) = &self.locked_log else {
            self.rekey(&keys.now);
            return Ok(());
        };
        let recovered =
            super::recovery::recover_raft_log(file, keys, self.max_log_version, &mut self.random)?;
        self.locked_log = None;
        self.install_raft_state(recovered);
        Ok(())
    }

    /// Re-encrypts the entire Raft log with `key`.
    pub(super) fn rekey(&mut self, key: &LogKey) {
        let cipher = LogCipher::new(key, &mut self.random);
        self.raft_log.rekey(cipher);
    }

    /// Emits a finished key change, and the autolock setting if it has changed.
    pub(super) fn emit_lock(&mut self, effects: &mut Effects) {
        effects.rekeyed = self.raft_log.take_rekeyed();
        let has_manager_cert =
            (self.member.as_ref()).is_some_and(|member| member.role == NodeRole::Manager);
        let lock = match &self.manager {
            // The setting is unknown until the log has been read.
            _ if self.locked_log.is_some() => return,
            Some(_) if self.state.cluster().is_none() => return,
            Some(_) => {
                let lock = self.state.lock();
                // Use at least version 1, to mark the setting as this cluster's.
                let version = lock.version.max(1);
                Lock {
                    version,
                    ..lock.clone()
                }
            }
            // The setting is unknown until this node has the cluster state again.
            None if has_manager_cert => return,
            None => Lock::default(),
        };
        if self.last_lock.as_ref() != Some(&lock) {
            self.last_lock = Some(lock.clone());
            effects.lock = Some(lock);
        }
    }
}
