//! Finds the packs that are unused or damaged, and takes them out of the index. The caller deletes the files that
//! have become obsolete, once it has stored the result of [`Repository::write_index`].

use crate::blobs::{Handle, index_paths, pack_path};
use crate::packer::NewBlob;
use crate::reading::Span;
use crate::repository::INDEX_BLOBS;
use crate::{Id, Repository};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Each night adds a small index file and must read all. More than this many are merged.
const SMALL_INDEX_FILES_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub struct PackUse {
    pub number: u32,
    pub id: Id,
    pub bytes: u64,
    /// The bytes of its marked blobs.
    pub used_bytes: u64,
}

/// The blobs that outlast their pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// All that are not damaged.
    Intact,
    /// Damage to one of these is an error.
    Marked,
}

impl Repository {
    pub fn packs(&self) -> Vec<PackUse> {
        let mut used = vec![0; self.blobs.packs.len()];
        for location in self
            .blobs
            .locations
            .values()
            .filter(|location| location.is_used)
        {
            used[location.pack as usize] += u64::from(location.length);
        }
        let packs = self.blobs.live_packs().map(|(number, pack)| PackUse {
            number,
            id: pack.id,
            bytes: pack.bytes,
            used_bytes: used[number as usize],
        });
        packs.collect()
    }

    pub fn clear_marks(&mut self) {
        self.blobs
            .locations
            .values_mut()
            .for_each(|location| location.is_used = false);
    }

    /// Marks the blobs that this process was asked to store, so that another attempt finds them.
    pub fn mark_touched(&mut self) {
        self.blobs
            .locations
            .values_mut()
            .for_each(|location| location.is_used |= location.is_touched);
    }

    /// Marks a tree and all blobs below it, but enters no tree that is marked. Returns false if the index lacks a
    /// blob. It fails for a tree that it cannot read, because what is below that would look unused.
    pub fn mark(&mut self, tree: Id) -> io::Result<bool> {
        self.flush()?;
        let mut is_whole = true;
        let mut open = vec![tree];
        while let Some(tree) = open.pop() {
            let Some(location) = self.blobs.locations.get_mut(&Handle::tree(tree)) else {
                is_whole = false;
                continue;
            };
            if std::mem::replace(&mut location.is_used, true) {
                continue;
            }
            for node in self.read_tree(tree)? {
                open.extend(node.subtree);
                for id in node.content {
                    match self.blobs.locations.get_mut(&Handle::data(id)) {
                        Some(location) => location.is_used = true,
                        None => is_whole = false,
                    }
                }
            }
        }
        Ok(is_whole)
    }

    /// Reads a pack, and returns true if it is as it was written.
    pub fn is_intact(&self, pack: Id) -> io::Result<bool> {
        Ok(self
            .fetch(&pack_path(pack))?
            .is_some_and(|bytes| Id::of(&bytes) == pack))
    }

    /// Takes packs out of the index, after copying their `kept` blobs into new ones. Returns the obsolete files.
    /// After an error, the repository must be opened again.
    pub fn replace_packs(&mut self, numbers: &[u32], kept: Kept) -> io::Result<Vec<String>> {
        self.flush()?;
        let was_whole = std::mem::replace(&mut self.is_index_whole, false);
        let mut index_files = BTreeSet::new();
        let mut packs = Vec::new();
        for (number, mut blobs) in self.blobs.of_packs(numbers) {
            let pack = &mut self.blobs.packs[number as usize];
            pack.is_dropped = true;
            index_files.extend(pack.index_file);
            let pack = pack.id;
            blobs.retain(|blob| {
                let location = self.blobs.locations.remove(&blob.handle());
                kept == Kept::Intact || location.is_some_and(|location| location.is_used)
            });
            if blobs.is_empty() {
                packs.push(pack_path(pack));
                continue;
            }
            let bytes = self.fetch(&pack_path(pack))?;
            // A file that could not be read stays, in case it can be some day.
            packs.extend(bytes.is_some().then(|| pack_path(pack)));
            let span = Span {
                pack,
                offset: 0,
                bytes: &bytes.unwrap_or_default(),
            };
            for blob in blobs {
                match span.open(&self.key, &blob) {
                    Ok(bytes) => self.add(NewBlob {
                        handle: blob.handle(),
                        bytes,
                        uncompressed_length: None,
                    })?,
                    Err(_) if kept == Kept::Intact => {}
                    Err(damage) => return Err(damage),
                }
            }
        }
        self.flush()?;
        self.is_index_whole = was_whole;
        Ok([self.retire_index_files(&index_files), packs].concat())
    }

    /// Returns false after [`Self::replace_packs`] has failed.
    pub fn is_index_whole(&self) -> bool {
        self.is_index_whole
    }

    /// Has the damaged index files written anew, and the small ones as one. Returns the files that have become obsolete.
    pub fn renew_index(&mut self) -> Vec<String> {
        let mut counts: BTreeMap<Id, usize> = BTreeMap::new();
        for (_, pack) in self.blobs.live_packs() {
            if let Some(file) = pack.index_file {
                *counts.entry(file).or_default() += pack.blob_count;
            }
        }
        counts.retain(|_, count| *count < INDEX_BLOBS);
        let mut files: BTreeSet<Id> = self.damaged_index_files.drain(..).collect();
        if counts.len() > SMALL_INDEX_FILES_MAX {
            files.extend(counts.into_keys());
        }
        self.retire_index_files(&files)
    }

    fn retire_index_files(&mut self, files: &BTreeSet<Id>) -> Vec<String> {
        for pack in &mut self.blobs.packs {
            pack.index_file.take_if(|file| files.contains(file));
        }
        files.iter().copied().flat_map(index_paths).collect()
    }
}
