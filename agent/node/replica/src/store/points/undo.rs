//! Adds blocks and files to a point.
//!
//! Invariants: a block that a point has is never replaced. Its data is durable before its action,
//! so a call that a power cut has interrupted can be repeated.

use super::catalog::{Point, UNDO_DIR, WHOLE_DIR};
use crate::blocks::{self, BLOCK, CHUNK, CHUNK_BLOCKS, CHUNK_BYTES, KEEP, PUNCH, UNKNOWN, WRITE};
use crate::disk::{self, Context};
use crate::index::Index;
use crate::manifest::Id;
use crate::store::data::{self, Actions};
use crate::store::replica::{FSYNCS_MAX, Replica, ids_in};
use skep_tree::Writeback;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// Fills a buffer with a chunk's earlier content, and returns which of its blocks are replaced.
type Replaced<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> io::Result<[bool; CHUNK_BLOCKS]>;

/// The blocks that are being added to one point.
struct Additions<'a> {
    point: &'a Point,
    /// The actions that are still to be written, by file and chunk.
    pending: Vec<(Id, Vec<(u64, Actions)>)>,
    writeback: Writeback,
    written: u64,
}

impl<'a> Additions<'a> {
    fn new(point: &'a Point) -> Self {
        Self {
            point,
            pending: Vec::new(),
            writeback: Writeback::default(),
            written: 0,
        }
    }

    /// Writes the data of the blocks that `journal` covers and the point lacks.
    fn add(&mut self, id: Id, journal: &File, replaced: Replaced) -> io::Result<()> {
        let path = self.point.undo(id);
        disk::create_dir(&self.point.dir.join(UNDO_DIR))?;
        let undo = Arc::new(disk::open_rw(&path)?);
        let mut buffer = vec![0; CHUNK];
        let mut chunks = Vec::new();
        let mut from = 0;
        while let Some(chunk) = data::next_in_journal(journal, from)? {
            from = chunk + 1;
            let covered = data::actions(journal, chunk)?;
            let mut actions = data::actions(&undo, chunk)?;
            if (0..CHUNK_BLOCKS).all(|block| covered[block] == KEEP || actions[block] != KEEP) {
                continue;
            }
            let is_replaced = replaced(chunk, &mut buffer)?;
            let added: Actions = std::array::from_fn(|block| match () {
                () if !is_replaced[block] || actions[block] != KEEP => KEEP,
                () if buffer[block * BLOCK..][..BLOCK] == blocks::ZEROS => PUNCH,
                () => WRITE,
            });
            let (_, data_place) = data::places(chunk * CHUNK_BYTES);
            for (action, range) in blocks::runs(&added) {
                actions[range.start / BLOCK..range.end / BLOCK].fill(action);
                if action == WRITE {
                    disk::before_write(&path);
                    undo.write_all_at(&buffer[range.clone()], data_place + range.start as u64)
                        .and_then(|()| self.writeback.wrote(&undo, range.len()))
                        .on("write", &path)?;
                    self.written += range.len() as u64;
                }
            }
            if added != [KEEP; CHUNK_BLOCKS] {
                chunks.push((chunk, actions));
            }
        }
        if !chunks.is_empty() {
            self.pending.push((id, chunks));
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.written += self.pending.len().min(FSYNCS_MAX) as u64 * disk::SYNC_BYTES;
        if self.pending.len() > FSYNCS_MAX {
            return disk::sync_file_system(&self.point.dir);
        }
        let mut ids = self.pending.iter().map(|(id, _)| *id);
        ids.try_for_each(|id| disk::sync(&self.point.undo(id)))
    }

    /// Makes the blocks part of the point. Returns the bytes written.
    fn commit(mut self) -> io::Result<u64> {
        if self.pending.is_empty() {
            return Ok(0);
        }
        self.writeback.finish().on("write to", &self.point.dir)?;
        self.sync()?;
        for (id, chunks) in &self.pending {
            let path = self.point.undo(*id);
            let undo = disk::open_rw(&path)?;
            for (chunk, actions) in chunks {
                let (action_place, _) = data::places(chunk * CHUNK_BYTES);
                undo.write_all_at(actions, action_place)
                    .on("write", &path)?;
            }
        }
        self.sync()?;
        disk::sync(&self.point.dir.join(UNDO_DIR))?;
        Ok(self.written)
    }
}

/// Gives `point` those of the files `ids` that it has by name, and not yet as a whole.
fn link_whole(
    point: &Point,
    at_point: &Index,
    ids: impl Iterator<Item = Id>,
    path_of: impl Fn(Id) -> std::path::PathBuf,
) -> io::Result<()> {
    let dir = point.dir.join(WHOLE_DIR);
    let mut has_any = false;
    for id in ids.filter(|id| at_point.get(*id).is_file()) {
        has_any = true;
        if !point.whole(id).exists() {
            disk::create_dir(&dir)?;
            disk::link(&path_of(id), &point.whole(id))?;
        }
    }
    if has_any { disk::sync(&dir) } else { Ok(()) }
}

/// Returns true if the replica's file with this ID is still the one that `point` needs.
fn needs_blocks(point: &Point, at_point: &Index, id: Id) -> bool {
    at_point.get(id).is_file() && !point.whole(id).exists()
}

/// Saves in `point` what a commit takes from the replica. `index` is the commit's, and `journals`
/// has a journal for each of `ids`. Returns the bytes written.
pub(super) fn save(
    point: &Point,
    replica: &Replica,
    index: &Index,
    journals: &Path,
    ids: &[Id],
) -> io::Result<u64> {
    let at_point = point.index()?;
    let mut additions = Additions::new(point);
    let mut new = vec![0; CHUNK];
    for id in ids.iter().copied() {
        // A file that returns to the point's content is being repaired, and rot is not worth keeping.
        let content = index.get(id).state.content;
        let is_repair = content == at_point.get(id).state.content && content != UNKNOWN;
        let file = disk::if_found(disk::open(&replica.file(id)))?;
        let Some(file) = file.filter(|_| needs_blocks(point, &at_point, id) && !is_repair) else {
            continue;
        };
        let journal = disk::open(&journals.join(id.to_string()))?;
        additions.add(id, &journal, &mut |chunk, old| {
            match blocks::read_padded(&file, old, chunk * CHUNK_BYTES) {
                // A bad sector costs the points this file, and not the others.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                    return Ok([false; CHUNK_BLOCKS]);
                }
                other => other?,
            }
            new.copy_from_slice(old);
            data::overlay(&journal, chunk, &mut new)?;
            Ok(std::array::from_fn(|block| {
                old[block * BLOCK..][..BLOCK] != new[block * BLOCK..][..BLOCK]
            }))
        })?;
    }
    let written = additions.commit()?;
    let deleted = ids_in(&replica.files())?.into_iter();
    let deleted = deleted.filter(|id| !index.get(*id).is_file());
    link_whole(point, &at_point, deleted, |id| replica.file(id))?;
    Ok(written)
}

/// Gives `earlier` all that it needs of the next point, `later`.
pub(super) fn merge(later: &Point, earlier: &Point) -> io::Result<()> {
    let journaled = ids_in(&later.dir.join(UNDO_DIR))?;
    let deleted = ids_in(&later.dir.join(WHOLE_DIR))?;
    if journaled.is_empty() && deleted.is_empty() {
        return Ok(());
    }
    let at_point = earlier.index()?;
    let mut additions = Additions::new(earlier);
    for id in journaled {
        if !needs_blocks(earlier, &at_point, id) {
            continue;
        }
        let journal = disk::open(&later.undo(id))?;
        additions.add(id, &journal, &mut |chunk, buffer| {
            let actions = data::overlay(&journal, chunk, buffer)?;
            Ok(actions.map(|action| action != KEEP))
        })?;
    }
    additions.commit()?;
    // After the blocks, because a whole file hides the later point's journal.
    link_whole(earlier, &at_point, deleted.into_iter(), |id| {
        later.whole(id)
    })
}
