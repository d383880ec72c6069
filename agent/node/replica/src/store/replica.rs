//! One replica's directory: its commits, and its recovery.
//!
//! | name | content |
//! |---|---|
//! | `head` | the committed round, and where it ends in the manifest |
//! | `manifest-0` or `-1` | committed records, then staged ones |
//! | `files/ID` | the data of a regular file. A new file is written here at once |
//! | `journal-N/ID` | what commit N changes in a file of the commit before |
//! | `points/` | the [restore points](super::points) |
//! | `next` | the head of a commit of several volumes. It counts once `../.commit-ID` exists |
//!
//! Invariants: a committed file changes only by a committed journal. That is applied, any number
//! of times, and durably removed before anything more is staged.

use super::{Status, Store, data, points};
use crate::Position;
use crate::disk::{self, Context};
use crate::index::Index;
use crate::manifest::{Id, Mark};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

pub(super) const COMMIT_PREFIX: &str = ".commit-";
/// Up to this many files are synced one by one, which leaves the dirty data of others alone.
pub(super) const FSYNCS_MAX: usize = 32;
/// Follows the head in its file. A version without restore points ignores it, and omits it when it
/// commits: its commits have then replaced blocks that the points needed.
const KEEPS_POINTS: u8 = 1;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) lineage: u64,
    pub(super) position: Option<Position>,
    /// Counts the commits. It is 0 only if there is no usable head on disk.
    pub(super) serial: u64,
    /// The random ID of the last commit.
    pub(super) commit: u64,
    /// Which manifest is in use. Compaction writes the other.
    pub(super) manifest: u8,
    pub(super) committed: Mark,
}

/// A locked replica.
pub(super) struct Replica<'a> {
    pub(super) store: &'a Store,
    pub(super) name: String,
    pub(super) dir: PathBuf,
    pub(super) head: Head,
    pub(super) status: Status,
}

impl Drop for Replica<'_> {
    fn drop(&mut self) {
        self.store.unlock(&self.name, self.status);
    }
}

impl<'a> Replica<'a> {
    pub(super) fn new(store: &'a Store, name: &str, status: Status) -> Self {
        Self {
            store,
            name: name.to_owned(),
            dir: store.root.join(name),
            head: Head::default(),
            status,
        }
    }

    pub(super) fn manifest(&self) -> PathBuf {
        self.dir.join(format!("manifest-{}", self.head.manifest))
    }

    pub(super) fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    pub(super) fn file(&self, id: Id) -> PathBuf {
        self.dir.join(format!("files/{id}"))
    }

    /// The directory of the staged journals.
    pub(super) fn journals(&self) -> PathBuf {
        self.dir.join(format!("journal-{}", self.head.serial + 1))
    }

    pub(super) fn journal(&self, id: Id) -> PathBuf {
        self.journals().join(id.to_string())
    }

    fn commit_path(&self, id: u64) -> PathBuf {
        self.store.root.join(format!("{COMMIT_PREFIX}{id:016x}"))
    }

    /// Reads the head, and finishes its commit. It writes nothing if that is finished.
    pub(super) fn recover(&mut self) -> io::Result<()> {
        self.status.position = None;
        self.status.exists = disk::size_of(&self.dir)?.is_some();
        let next = self.dir.join("next");
        let head = self.dir.join("head");
        if let Some(prepared) = disk::load::<Head>(&next)? {
            match disk::size_of(&self.commit_path(prepared.commit))? {
                Some(_) => {
                    disk::sync(&self.store.root).and_then(|()| disk::rename(&next, &head))?
                }
                None => disk::remove_file(&next)?,
            }
        }
        self.head = disk::load(&head)?.unwrap_or_default();
        let length = disk::size_of(&self.manifest())?.unwrap_or(0);
        if length < self.head.committed.offset.into() || disk::size_of(&self.files())?.is_none() {
            self.head = Head::default();
        }
        if points::exist(&self.dir) && disk::load::<(Head, u8)>(&head)?.is_none() {
            log::warn!(
                "volume {}: an older version has changed the replica, so its restore points are \
                 deleted",
                self.name
            );
            self.store.points.lock().discard(&self.dir)?;
        }
        self.apply_journals()?;
        self.status.position = self.head.position;
        Ok(())
    }

    /// Loads the committed index. If that is damaged, the next round starts from nothing.
    pub(super) fn index(&mut self) -> io::Result<Index> {
        let index = Index::load(&self.manifest(), self.head.lineage, self.head.committed);
        if index
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::InvalidData)
        {
            self.status.position = None;
            disk::remove_file(&self.dir.join("head"))?;
        }
        index
    }

    /// Checks that the manifest is intact, and that each committed file exists.
    pub(super) fn check_files(&mut self) -> io::Result<()> {
        let index = self.index()?;
        let found = ids_in(&self.files())?
            .into_iter()
            .filter(|id| index.get(*id).is_file());
        self.status.is_damaged |=
            found.count() != index.inodes.iter().filter(|inode| inode.is_file()).count();
        if self.status.is_damaged {
            Err(self.damaged(&self.files()))
        } else {
            Ok(())
        }
    }

    /// Notes that committed data is missing, and returns the error.
    pub(super) fn damaged(&mut self, path: &Path) -> io::Error {
        self.status.is_damaged = true;
        io::Error::other(format!(
            "the replica is damaged: {path:?} is missing or has the wrong size; the next round from the primary repairs it"
        ))
    }

    fn apply_journals(&mut self) -> io::Result<()> {
        let journals = self.dir.join(format!("journal-{}", self.head.serial));
        if disk::size_of(&journals)?.is_none() {
            return Ok(());
        }
        // A process that was killed may have left the head's new name unsynced.
        disk::sync(&self.dir)?;
        let index = self.index()?;
        let mut ids = ids_in(&journals)?;
        ids.retain(|id| index.get(*id).is_file());
        // Until the end, so that no reader of a point sees a file that is half updated.
        let mut points = self.store.points.lock();
        self.status.points_written += points.keep_replaced(self, &index, &journals, &ids)?;
        self.remove_unlisted(&index)?;
        let mut writeback = skep_tree::Writeback::default();
        for id in &ids {
            let file = self.file(*id);
            let size = index.get(*id).state.size;
            data::apply(&journals.join(id.to_string()), &file, size, &mut writeback)
                .on("update", &file)?;
        }
        self.sync(ids.iter().map(|id| self.file(*id)))?;
        disk::remove_tree(&journals)?;
        disk::sync(&self.dir)
    }

    /// Removes the files that are neither committed nor staged.
    pub(super) fn remove_unlisted(&self, index: &Index) -> io::Result<()> {
        let mut unlisted = ids_in(&self.files())?.into_iter().filter(|id| {
            let inode = index.get(*id);
            let is_removal_staged = inode.is_committed && inode.kind.is_none();
            !inode.is_file() && !is_removal_staged
        });
        unlisted.try_for_each(|id| disk::remove_file(&self.file(id)))
    }

    /// Makes `paths` durable, and the names in `files`.
    pub(super) fn sync(&self, paths: impl Iterator<Item = PathBuf>) -> io::Result<()> {
        let paths: Vec<_> = paths.take(FSYNCS_MAX + 1).collect();
        if paths.len() > FSYNCS_MAX {
            disk::sync_file_system(&self.dir)?
        } else {
            paths.iter().try_for_each(|path| disk::sync(path))?
        }
        disk::sync(&self.files())
    }

    pub(super) fn set_head(&mut self, head: Head) -> io::Result<()> {
        disk::save(&self.dir.join("head"), &(head, KEEPS_POINTS))?;
        self.head = head;
        self.status.position = head.position;
        Ok(())
    }

    /// Replaces the replica with one that has no round.
    pub(super) fn reset(&mut self, lineage: u64) -> io::Result<()> {
        self.remove()?;
        self.status.exists = true;
        disk::create_dir(&self.files())?;
        disk::open_rw(&self.manifest())?;
        self.set_head(Head {
            lineage,
            serial: 1,
            ..Head::default()
        })
    }

    pub(super) fn remove(&mut self) -> io::Result<()> {
        self.head = Head::default();
        self.status.position = None;
        self.store.publish([&*self].into_iter());
        if disk::size_of(&self.dir)?.is_some() {
            self.store.points.lock().discard(&self.dir)?;
            disk::remove_file(&self.dir.join("head"))?;
            disk::remove_file(&self.dir.join("next"))?;
            disk::sync(&self.dir)?;
            disk::remove_tree(&self.dir)?;
            disk::sync(&self.store.root)?;
        }
        self.status = Status {
            is_locked: true,
            ..Status::default()
        };
        Ok(())
    }
}

/// Gives all replicas their new heads, or none. Their staged data must be durable.
pub(super) fn commit(members: &mut [(&mut Replica, Head)]) -> io::Result<()> {
    let (store, record) = match members {
        [] => return Ok(()),
        [(replica, head)] => return replica.set_head(*head),
        [(replica, head), ..] => (replica.store, replica.commit_path(head.commit)),
    };
    for (replica, head) in &*members {
        disk::save(&replica.dir.join("next"), &(head, KEEPS_POINTS))?;
    }
    disk::open_rw(&record)?;
    disk::sync(&store.root)?;
    for (replica, head) in members {
        disk::rename(&replica.dir.join("next"), &replica.dir.join("head"))?;
        replica.head = *head;
        replica.status.position = head.position;
    }
    disk::remove_file(&record)
}

/// Lists a directory of files or journals, which may be missing.
pub(super) fn ids_in(path: &Path) -> io::Result<Vec<Id>> {
    let mut ids = Vec::new();
    if let Some(dir) = disk::if_found(disk::open(path))? {
        let add = |name: &Path| {
            ids.extend(name.to_str().and_then(|name| name.parse::<Id>().ok()));
            Ok(())
        };
        skep_tree::each_name(&dir, add).on("read", path)?;
    }
    Ok(ids)
}
