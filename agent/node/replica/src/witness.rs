//! Tells damage from a write. A *witness* is the hash of a file's content in one *version*: its
//! inode number, size and ctime. Every write gives a file another version, so other content in the
//! same version is damage. Unlike a stamp, a witness outlasts a reboot.
//!
//! The file is a list of 16-byte entries, each a key and a value. It is synced, because a card is
//! most likely to damage a file when it loses power.
//!
//! Invariant: content is witnessed only if it was read from clean pages, after the clock had left
//! the tick of its ctime.

use crate::Epoch;
use crate::blocks::{Hash, UNKNOWN, digest};
use crate::disk::{self, Context};
use crate::index::Index;
use crate::walk::walk;
use rustix::fs::{CWD, FileType, OFlags, Statx};
use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

const ENTRY_BYTES: usize = 16;
/// The file may have this many entries beyond twice the volume's files.
const SLACK_ENTRIES: usize = if cfg!(test) { 16 } else { 4096 };
/// Longer than a tick of the kernel's coarse clock, from which a ctime comes.
pub(crate) const TICK: Duration = Duration::from_millis(25);

type Bytes = [u8; 8];
/// The value under a version's damage key.
const DAMAGED: Bytes = [1; 8];
const INTACT: Bytes = [2; 8];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    key: Bytes,
}

impl Version {
    fn damage_key(self) -> Bytes {
        self.key.map(|byte| !byte)
    }
}

/// The default one witnesses nothing.
#[derive(Default)]
pub(crate) struct Witnesses {
    path: Option<PathBuf>,
    epoch: Epoch,
    entries: HashMap<Bytes, Bytes>,
    /// The number of entries in the file, outdated ones included.
    stored: usize,
    unstored: Vec<u8>,
}

fn prefix(content: Hash) -> Bytes {
    std::array::from_fn(|index| content[index])
}

impl Witnesses {
    pub(crate) fn load(path: &Path, epoch: Epoch) -> io::Result<Self> {
        let mut witnesses = Self {
            path: Some(path.to_owned()),
            epoch,
            ..Self::default()
        };
        let Some(file) = disk::if_found(disk::open(path))? else {
            return Ok(witnesses);
        };
        let mut reader = BufReader::new(file);
        let mut entry = [Bytes::default(); 2];
        while reader.read_exact(entry.as_flattened_mut()).is_ok() {
            let [key, value] = entry;
            witnesses.entries.insert(key, value);
            witnesses.stored += 1;
        }
        Ok(witnesses)
    }

    /// The epoch is part of a version, so that a promotion of the primary's own node accepts its files.
    pub(crate) fn version(&self, stat: &Statx) -> Version {
        let numbers = [
            self.epoch.id,
            stat.stx_ino,
            stat.stx_size,
            stat.stx_ctime.tv_sec.cast_unsigned(),
            stat.stx_ctime.tv_nsec.into(),
        ];
        Version {
            key: digest(&[numbers.map(u64::to_le_bytes).as_flattened()]),
        }
    }

    /// Returns whether this is the witnessed content, or `None` without a witness.
    pub(crate) fn matches(&self, version: Version, content: Hash) -> Option<bool> {
        let witnessed = self.entries.get(&version.key)?;
        Some(*witnessed == prefix(content))
    }

    pub(crate) fn lacks(&self, version: Version) -> bool {
        self.path.is_some() && !self.entries.contains_key(&version.key)
    }

    /// Only the first witness of a version counts.
    pub(crate) fn add(&mut self, version: Version, content: Hash) {
        if self.lacks(version) && content != UNKNOWN {
            self.insert(version.key, prefix(content));
        }
    }

    pub(crate) fn is_damaged(&self, version: Version) -> bool {
        self.entries.get(&version.damage_key()) == Some(&DAMAGED)
    }

    pub(crate) fn set_damaged(&mut self, version: Version, is_damaged: bool) {
        if self.is_damaged(version) != is_damaged {
            let value = if is_damaged { DAMAGED } else { INTACT };
            self.insert(version.damage_key(), value);
        }
    }

    fn insert(&mut self, key: Bytes, value: Bytes) {
        self.entries.insert(key, value);
        self.unstored.extend([key, value].as_flattened());
    }

    /// Appends the new entries. If most are outdated, keeps only those of the files in `data`.
    pub(crate) fn store(&mut self, data: &Path, files: u64) -> io::Result<()> {
        let Some(path) = self.path.clone().filter(|_| !self.unstored.is_empty()) else {
            return Ok(());
        };
        if self.stored <= 2 * files as usize + SLACK_ENTRIES {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
            let mut file = disk::open_at(CWD, &path, flags).on("open", &path)?;
            // A full disk may have cut an entry short.
            let length = file.metadata()?.len();
            if length % ENTRY_BYTES as u64 != 0 {
                file.set_len(length - length % ENTRY_BYTES as u64)?;
            }
            file.write_all(&std::mem::take(&mut self.unstored))
                .and_then(|()| file.sync_data())
                .on("write", &path)?;
            return match length {
                0 => disk::sync_parent(&path),
                _ => Ok(()),
            };
        }
        let mut current = Vec::new();
        walk(data, &mut |entry| {
            let version = self.version(&entry.stat);
            for key in [version.key, version.damage_key()] {
                if let Some(value) = self.entries.get(&key) {
                    current.extend([key, *value].as_flattened());
                }
            }
            Ok(Some(0))
        })?;
        self.unstored.clear();
        // The rounds to two replicas may do this at once.
        let new = path.with_extension(format!("{:016x}", disk::random()?));
        let written = disk::open_rw(&new)?.write_all(&current);
        written
            .and_then(|()| disk::sync(&new))
            .and_then(|()| disk::rename(&new, &path))
            .inspect_err(|_| drop(disk::remove_file(&new)))
            .on("write", &path)
    }

    /// Witnesses what a replica's `index` says of the primary that was just built from it. The first
    /// round then notices what had rotted in that replica, and spares the others.
    pub(crate) fn add_tree(&mut self, data: &Path, index: &Index) -> io::Result<()> {
        let file_system = skep_tree::ctime::FileSystem::of(disk::open(data)?)?;
        if file_system.tracks_mapped_stores() != Some(true) {
            return Ok(());
        }
        walk(data, &mut |entry| {
            let id = entry.id_in(index);
            // With whole seconds, a task's first write could keep the ctime.
            let is_fine = entry.stat.stx_ctime.tv_nsec != 0;
            if let Some(id) = id.filter(|_| entry.file_type() == FileType::RegularFile && is_fine) {
                self.add(self.version(&entry.stat), index.get(id).state.content);
            }
            Ok(id)
        })?;
        std::thread::sleep(TICK);
        if let Some(dir) = self.path.as_deref().and_then(Path::parent) {
            disk::create_dir(dir)?;
        }
        self.store(data, index.inodes.len() as u64)
    }
}
