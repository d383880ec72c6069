//! The damaged files that this process has found in the data directory, for its log, `info` and
//! `doctor`.
//!
//! The list is kept in memory, because the disk is what failed. A file's owner reports it again at
//! each start for as long as it needs attention.

use crate::mutex::lock;
use skep_model::health::{AgentWarning, Topic};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// Maximum number of files in the list. Further damaged files are only logged.
const FILES_MAX: usize = 64;

static FOUND: Mutex<Found> = Mutex::new(Found {
    entries: BTreeMap::new(),
});

#[derive(PartialEq)]
struct Entry {
    is_repaired: bool,
    text: String,
}

struct Found {
    entries: BTreeMap<PathBuf, Entry>,
}

impl Found {
    fn set(&mut self, path: &Path, is_repaired: bool, text: String) {
        let entry = Entry { is_repaired, text };
        if self.entries.get(path) == Some(&entry) {
            return;
        }
        if is_repaired {
            log::warn!("{} was damaged: {}", path.display(), entry.text)
        } else {
            log::error!("{} is damaged: {}", path.display(), entry.text)
        }
        self.entries.insert(path.to_owned(), entry);
        if self.entries.len() > FILES_MAX {
            let repaired = self.entries.iter().find(|(_, entry)| entry.is_repaired);
            let dropped = repaired.map_or(path, |(path, _)| path).to_owned();
            self.entries.remove(&dropped);
        }
    }
}

fn found() -> MutexGuard<'static, Found> {
    lock(&FOUND)
}

/// Reports that a file or directory is damaged. `remedy` says what follows from that, and what to
/// do. Repeating a report logs nothing.
pub fn report(path: &Path, remedy: impl Display) {
    found().set(path, false, remedy.to_string());
}

/// Reports that `path` was damaged and needs no more attention. Replaces an earlier [`report`].
pub fn repaired(path: &Path, how: impl Display) {
    found().set(path, true, how.to_string());
}

/// Like [`repaired`], but only if `path` is reported as damaged.
pub fn resolve(path: &Path, how: &str) {
    let mut found = found();
    if found
        .entries
        .get(path)
        .is_some_and(|entry| !entry.is_repaired)
    {
        found.set(path, true, how.to_owned());
    }
}

/// Drops the reports about `path` and all below it, because it was removed or rewritten.
pub fn forget(path: &Path) {
    found().entries.retain(|file, _| !file.starts_with(path));
}

/// Returns one warning for each file.
pub fn warnings() -> Vec<AgentWarning> {
    let warning = |(path, entry): (&PathBuf, &Entry)| {
        let topic = if entry.is_repaired {
            Topic::RepairedFile
        } else {
            Topic::DamagedFile
        };
        topic.warning(format!("{}: {}", path.display(), entry.text))
    };
    found().entries.iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_drops_repaired_files_first() {
        let mut found = Found {
            entries: BTreeMap::new(),
        };
        for number in 0..2 * FILES_MAX {
            let path = PathBuf::from(number.to_string());
            found.set(&path, number % 2 == 0, String::new());
        }
        assert_eq!(found.entries.len(), FILES_MAX);
        assert!(found.entries.values().all(|entry| !entry.is_repaired));
    }
}
