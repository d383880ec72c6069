//! Finds the files that containers have written into a project volume, and keeps track of those that
//! a client has fetched into the project.
//!
//! Invariant: a fetched file stays the application's until the project has another version of it.

use super::plan::is_database;
use super::tree::{Content, Entry, has};
use super::{ENTRIES_MAX, Entries, LEDGER, Ledger, Update};
use crate::volumes::{DATA, Volumes};
use rustix::fs::{Statx, StatxFlags, StatxTimestamp};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::{disk, mirror};
use skep_images::Digest;
use skep_model::WallTime;
use skep_tree::{Inode, Kind, Order};
use skep_types::container::Writing;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// It has an end, because a board's clock may have been ahead when it wrote a file.
#[derive(Clone, Copy)]
pub(crate) struct Period {
    pub(crate) start: WallTime,
    pub(crate) end: WallTime,
}

impl Period {
    fn contains(self, time: StatxTimestamp) -> bool {
        let nanos = time.tv_sec.saturating_mul(1_000_000_000);
        (self.start.0..=self.end.0).contains(&nanos.saturating_add(time.tv_nsec.into()))
    }

    /// Without a time of birth, a new file cannot be told from a changed one.
    fn has_birth_of(self, stat: &Statx) -> bool {
        stat.stx_mask & StatxFlags::BTIME.bits() != 0 && self.contains(stat.stx_btime)
    }
}

pub(crate) struct Written {
    /// Within the volume.
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) writing: Writing,
}

impl Volumes {
    /// Lists what others than skep have written at and below `top`, apart from the `covered` paths.
    /// Returns `None` if that is more than a project can have.
    pub(crate) fn list_written(
        &self,
        name: &str,
        top: &Path,
        covered: &[PathBuf],
        period: Period,
    ) -> Result<Option<Vec<Written>>> {
        let dir = self.root.join(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        let listed = list(&dir, top, covered, period);
        let listed = listed.map_err(|e| disk::io_error("read", &self.path(name).join(top), &e))?;
        Ok((listed.len() <= ENTRIES_MAX).then_some(listed))
    }

    /// Records the digests of the files that a client has fetched.
    pub(crate) fn record_fetched(
        &self,
        name: &str,
        files: BTreeMap<PathBuf, Digest>,
    ) -> Result<()> {
        let dir = self.root.join(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        let data = Inode::open(&dir.join(DATA)).map_err(|e| disk::io_error("open", &dir, &e))?;
        let mut ledger = Ledger::read(&dir);
        ledger.fetched.extend(files);
        // Nightly dumps would otherwise fill the ledger.
        let is_there = |path: &Path| data.find(path).is_ok_and(|found| found.is_some());
        ledger.fetched.retain(|path, _| is_there(path));
        mirror::write(&dir.join(LEDGER), &ledger)
    }
}

fn list(dir: &Path, top: &Path, covered: &[PathBuf], period: Period) -> io::Result<Vec<Written>> {
    let ledger = Ledger::read(dir);
    let data = Inode::open(&dir.join(DATA))?;
    let mut listed: Vec<Written> = Vec::new();
    let Some(parent) = data.find_dir(top.parent().unwrap_or(top))? else {
        return Ok(listed);
    };
    let name = top.file_name().map_or(Path::new("."), Path::new);
    // Each directory hands on the depth of the database that it belongs to.
    let mut visit = |found: &skep_tree::Found<'_, Option<usize>>| {
        let path: PathBuf = top.iter().chain(found.path).collect();
        if covered.contains(&path) || listed.len() > ENTRIES_MAX {
            return Ok(None);
        }
        let database = found.parent.flatten();
        if found.kind() == Kind::Directory {
            let Some(opened) = found.open()? else {
                return Ok(None);
            };
            let own = is_database(&opened)?.then_some(found.depth);
            return Ok(Some(database.or(own)));
        }
        let packed = ledger.written.get(&path);
        if found.kind() == Kind::Socket
            || !period.contains(found.stat.stx_ctime)
            || packed.is_some() && has(&data, &path, packed)?
        {
            return Ok(None);
        }
        let is_new = period.has_birth_of(&found.stat) || ledger.fetched.contains_key(&path);
        let (path, writing) = match (database, found.kind()) {
            (Some(depth), _) => {
                let root = top.iter().chain(found.path.iter().take(depth));
                (root.collect(), Writing::Database)
            }
            (None, Kind::File) if is_new => (path, Writing::Created),
            (None, Kind::File) => (path, Writing::Changed),
            (None, _) => (path, Writing::Special),
        };
        if listed.last().is_none_or(|last| last.path != path) {
            listed.push(Written {
                path,
                size: found.size(),
                writing,
            });
        }
        Ok(None)
    };
    skep_tree::walk(&parent.read()?, name, Order::Sorted, &mut visit)?;
    Ok(listed)
}

impl Update<'_> {
    /// Takes out of the `release` the files that it has only because they were fetched. A file that the
    /// owner has edited since then counts as skep's, unless the application has changed it too.
    pub(super) fn reconcile_fetched(&mut self, release: &mut Entries) -> io::Result<()> {
        for (path, fetched) in self.ledger.fetched.clone() {
            let is_as_fetched = |entry: &Entry| matches!(entry.content, Content::File { digest, .. } if digest == fetched);
            let Some(released) = release.get(&path) else {
                continue;
            };
            let Some(found) = self.data.find(&path)? else {
                continue;
            };
            if is_as_fetched(released) && !self.ledger.written.contains_key(&path) {
                release.remove(&path);
            } else if let Some(entry) = Entry::of(&found)?.filter(is_as_fetched) {
                self.ledger.record(&path, Some(&entry));
                self.ledger.fetched.remove(&path);
            }
        }
        Ok(())
    }
}
