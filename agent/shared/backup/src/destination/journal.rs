//! The files of a series' repository. Their names follow from their content and nothing lists them, so each is
//! noted before it is written. The next night thus finds what a power cut has left.

use super::REPOSITORY_DIR;
use super::vault::Vault;
use skep_restic::Files;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

const JOURNAL_FILE: &str = "unfinished";

pub(super) struct RepositoryFiles {
    vault: Vault,
    /// What has been written since the index last changed.
    unfinished: Mutex<Vec<String>>,
}

/// Returns the name in its series of a repository's file.
pub(super) fn in_series(name: &str) -> String {
    format!("{REPOSITORY_DIR}/{name}")
}

impl RepositoryFiles {
    pub(super) fn new(vault: Vault) -> Self {
        Self {
            vault,
            unfinished: Mutex::default(),
        }
    }

    pub(super) fn unfinished(&self) -> MutexGuard<'_, Vec<String>> {
        self.unfinished
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what the last writer has noted. Its index may name some of that since.
    pub(super) fn read_journal(&self) -> io::Result<Vec<String>> {
        let read = || self.vault.files.get(&self.vault.path(JOURNAL_FILE));
        // A bad sector must not end the nights. Without the journal, some unused files may stay.
        let sealed = read().or_else(|_| read()).or_else(|error| {
            let other = self.vault.files.has(&self.vault.path(JOURNAL_FILE));
            other.map(|_| None).map_err(|_| error)
        })?;
        let json = sealed.and_then(|sealed| self.vault.unseal(JOURNAL_FILE, sealed));
        Ok(json
            .and_then(|json| serde_json::from_slice(&json).ok())
            .unwrap_or_default())
    }

    fn path(&self, name: &str) -> String {
        self.vault.path(&in_series(name))
    }
}

impl Files for RepositoryFiles {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        self.vault.files.get_part(&self.path(name), offset, length)
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.vault.files.has(&self.path(name))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut unfinished = self.unfinished();
        unfinished.push(name.to_owned());
        let mut journal = serde_json::to_vec(&*unfinished)?;
        self.vault.seal(JOURNAL_FILE, &mut journal)?;
        self.vault
            .files
            .put(&self.vault.path(JOURNAL_FILE), &journal)?;
        drop(unfinished);
        self.vault.put(&in_series(name), bytes)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.vault.files.delete(&self.path(name))
    }
}
