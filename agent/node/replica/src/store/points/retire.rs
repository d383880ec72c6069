//! Keeps the points of a replica that is promoted or released.
//!
//! A promotion links the replica's files into the primary, so the points need copies of their own.
//! The tasks wait only for the files that they are likely to overwrite.

use super::catalog::{self, Chain, UNDO_DIR};
use super::retention::Kind;
use super::{RETIRED_DIR, exist};
use crate::disk::{self, Context};
use crate::index::IdSet;
use crate::manifest::Id;
use crate::store::replica::{Replica, ids_in};
use crate::store::{Store, data, space::Space};
use crate::witness::Witnesses;
use crate::{Epoch, index::Index};
use skep_tree::Writeback;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A smaller volume is copied whole before its tasks start. A card writes that in a few seconds.
const WHOLE_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// The copies that share one sync of the file system.
const BATCH_FILES: usize = 1024;
const BATCH_BYTES: u64 = 64 << 20;
const COPIES_PREFIX: &str = "copies-";

impl Store {
    /// Removes a replica that the leader has released. Its points stay until they expire.
    pub fn release(&self, name: &str) -> io::Result<()> {
        self.retire(self.lock(name)?, false).map(drop)
    }

    /// Like `release`, for a replica from which a volume has been built that stays local.
    pub fn release_built(&self, name: &str) -> io::Result<()> {
        self.retire_built(self.lock(name)?)
    }

    /// Like `release`, for the replica from which the primary `data` of `epoch` has been built. The
    /// primary's `witnesses` learn its files. Nothing may have written to it yet.
    pub fn release_promoted(
        &self,
        name: &str,
        data: &Path,
        epoch: Epoch,
        witnesses: &Path,
    ) -> io::Result<()> {
        let mut replica = self.lock(name)?;
        let index = replica.recover().and_then(|()| replica.index());
        self.retire_built(replica)?;
        let witness = |index: Index| Witnesses::load(witnesses, epoch)?.add_tree(data, &index);
        if let Err(error) = index.and_then(witness) {
            log::warn!(
                "volume {name}: damage in the promoted replica would pass unnoticed: {error}"
            );
        }
        Ok(())
    }

    fn retire_built(&self, replica: Replica) -> io::Result<()> {
        let name = replica.name.clone();
        if let Some(mut chain) = self.retire(replica, true)?
            && let Err(error) = unshare_likely(self, &chain)
        {
            log::warn!("volume {name}: its restore points on this node are deleted: {error}");
            let mut points = self.points.lock();
            points.discard(&chain.dir)?;
            chain.points.clear();
            chain.remove_if_empty()?;
        }
        Ok(())
    }

    fn retire(&self, mut replica: Replica, is_promoted: bool) -> io::Result<Option<Chain>> {
        let retired = self.move_to_retired(&mut replica, is_promoted);
        if let Err(error) = &retired {
            log::warn!(
                "volume {}: its restore points on this node are deleted: {error}",
                replica.name
            );
        }
        replica.remove()?;
        self.points.lock().count();
        Ok(retired.ok().flatten())
    }

    fn move_to_retired(
        &self,
        replica: &mut Replica,
        is_promoted: bool,
    ) -> io::Result<Option<Chain>> {
        if !exist(&replica.dir) || self.points.keep_ms(&replica.name) == 0 {
            return Ok(None);
        }
        replica.recover()?;
        let index = replica.index()?;
        // What was staged belongs to no point.
        replica.remove_unlisted(&index)?;
        disk::remove_tree(&replica.journals())?;
        let bytes = catalog::bytes_in(&replica.files())?;
        let space = Space::of(&replica.dir)?;
        let copied = if is_promoted { bytes } else { 0 };
        disk::ensure(
            bytes < space.points_bytes_max() && space.has_room_for_points(copied),
            "the disk has no room for them beside the volume",
        )?;
        let mut points = self.points.lock();
        let cause = if is_promoted {
            "promoted"
        } else {
            "last round"
        };
        points.add_if_due(&[replica], Kind::Ordered, cause, &|_, _| true)?;
        let parent = self.root.join(RETIRED_DIR).join(&replica.name);
        let dir = parent.join(format!("{:016x}", disk::random()?));
        disk::create_dir(&parent)?;
        points.state.generation += 1;
        disk::rename(&replica.dir, &dir)?;
        disk::sync(&self.root)?;
        Chain::read(&replica.name, dir, true).map(Some)
    }

    /// Copies what a promotion that a power cut has interrupted still had to copy. Call it before
    /// any task starts.
    pub(in crate::store) fn resume_retirements(&self) -> io::Result<()> {
        let chains = self.points.lock().chains()?;
        let mut retired = chains.iter().filter(|chain| chain.is_retired);
        retired.try_for_each(|chain| {
            let names = catalog::names_in(&chain.dir)?;
            let mut unfinished = names.iter().filter(|name| name.starts_with(COPIES_PREFIX));
            unfinished.try_for_each(|name| disk::remove_tree(&chain.dir.join(name)))?;
            unshare_likely(self, chain)
        })
    }
}

/// Unshares a small volume whole, and of a large one the files that rounds have overwritten.
fn unshare_likely(store: &Store, chain: &Chain) -> io::Result<()> {
    let is_small = catalog::bytes_in(&chain.dir.join("files"))? <= WHOLE_BYTES_MAX;
    let mut overwritten = IdSet::default();
    for point in &chain.points {
        for id in ids_in(&point.dir.join(UNDO_DIR))? {
            overwritten.insert(id);
        }
    }
    unshare(store, chain, &|id| is_small || overwritten.contains(id))
}

/// Gives a retired replica its own copy of each chosen file that it shares with the primary.
pub(super) fn unshare(
    store: &Store,
    chain: &Chain,
    is_chosen: &dyn Fn(Id) -> bool,
) -> io::Result<()> {
    let files = chain.dir.join("files");
    let mut shared = Vec::new();
    for id in ids_in(&files)?.into_iter().filter(|id| is_chosen(*id)) {
        let path = files.join(id.to_string());
        let found = path.metadata().on("stat", &path)?;
        if found.nlink() > 1 {
            shared.push((path, found.blocks() * 512));
        }
    }
    while !shared.is_empty() {
        // A directory of its own, because a promotion and the upkeep may copy at the same time.
        let copies = chain
            .dir
            .join(format!("{COPIES_PREFIX}{:016x}", disk::random()?));
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_FILES
            && bytes < BATCH_BYTES
            && let Some((path, size)) = shared.pop()
        {
            batch.push(path);
            bytes += size;
        }
        store.points.make_room(bytes)?;
        if !files.exists() {
            return Ok(());
        }
        let replaced = replace_with_copies(store, &batch, &copies);
        disk::remove_tree(&copies)?;
        replaced?;
    }
    Ok(())
}

fn replace_with_copies(
    store: &Store,
    files: &[std::path::PathBuf],
    copies: &Path,
) -> io::Result<()> {
    std::fs::create_dir(copies).on("create", copies)?;
    let mut writeback = Writeback::default();
    for (number, file) in files.iter().enumerate() {
        let copy = copies.join(number.to_string());
        if rustix::fs::ioctl_ficlone(disk::open_rw(&copy)?, disk::open(file)?).is_err() {
            data::copy(file, &copy, &mut writeback)?;
        }
    }
    writeback.finish().on("write to", copies)?;
    disk::sync_file_system(copies)?;
    let mut points = store.points.lock();
    points.state.generation += 1;
    for (number, file) in files.iter().enumerate() {
        disk::before_write(file);
        std::fs::rename(copies.join(number.to_string()), file).on("replace", file)?;
    }
    // The primary is about to overwrite the files that these names had.
    files
        .first()
        .and_then(|file| file.parent())
        .map_or(Ok(()), disk::sync)
}
