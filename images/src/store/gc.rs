//! Disk space management. Above a usage threshold, unused images that were fetched automatically
//! for tasks are evicted, least recently used first. Images that a user pulled or loaded are never
//! evicted. Leftovers of interrupted transfers are deleted when their space is needed. An image
//! that cannot fit is rejected before it is downloaded.

use crate::{
    digest::Digest,
    error::{Error, Result},
    manifest::Descriptor,
    reference::Reference,
    store::{Inner, Record, State, Store, chain_ids, layers::empty_trash, lock},
};
use std::{
    cmp::Reverse,
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// Estimated ratio of unpacked to compressed size. Most layers compress to half their size, and
/// none shrinks when unpacked.
const UNPACKED: u64 = 2;
/// Maximum number of unused images listed in a "no space left" error.
const NAMED_MAX: usize = 3;

/// The current users of images on this node.
#[derive(Clone, Debug, Default)]
pub struct InUse {
    /// Image ids of all containers.
    pub images: BTreeSet<Digest>,
    /// Users whose previous image must be kept, as well as their current one.
    pub users: BTreeSet<String>,
}

/// The image GC policy.
pub(super) struct Keeper {
    /// Disk usage threshold in percent.
    mark: u8,
    in_use: Box<dyn Fn() -> InUse + Send + Sync>,
    is_missed: Box<dyn Fn(Digest) -> bool + Send + Sync>,
}

impl Store {
    /// Enables automatic eviction when more than `mark` percent of the disk is used. Only the first
    /// call has an effect, and without one no image is evicted. `is_missed` gets an image's target
    /// digest and returns true if it must stay although it is unused on this node. It may block.
    pub fn keep_below(
        &self,
        mark: u8,
        in_use: Box<dyn Fn() -> InUse + Send + Sync>,
        is_missed: Box<dyn Fn(Digest) -> bool + Send + Sync>,
    ) {
        let _ = self.inner.keeper.set(Keeper {
            mark,
            in_use,
            is_missed,
        });
    }

    /// Records that a container was created from `image`. `user` identifies the container's owner,
    /// which may roll back to its previous image.
    pub fn note_use(&self, image: &Digest, user: &str) {
        lock(&self.inner.state).table.history.note(*image, user);
    }

    /// Marks the image `target` as fetched automatically for a task, which makes it evictable. Must
    /// not be called for images that a user pulled or loaded.
    pub fn came_by_itself(&self, target: &Digest) -> Result<()> {
        self.inner.commit(|table, _| {
            if let Some(record) = table.records.get_mut(target) {
                record.came_by_itself = true;
            }
        })
    }

    /// Returns whether the image `target` was fetched for a task from the registry in `name`, or
    /// `None` if it is not in the store.
    #[must_use]
    pub fn is_cached(&self, target: &Digest, name: &Reference) -> Option<bool> {
        let state = lock(&self.inner.state);
        Some(state.table.records.get(target)?.is_cached_of(name))
    }

    /// Records that an image received from another node originates from the repository in `name`.
    pub fn note_registry(&self, target: &Digest, name: &Reference) -> Result<()> {
        self.inner.commit(|table, _| {
            if let Some(record) = table.records.get_mut(target) {
                record.repositories.insert(name.repository());
            }
        })
    }

    /// Like [`Store::came_by_itself`], for an image pulled from the registry in `name`. Also moves
    /// the tag to it, unless the tag is on an image that a user pulled or loaded.
    pub fn came_from_registry(&self, target: &Digest, name: &Reference) -> Result<()> {
        let tag = Reference {
            digest: None,
            ..name.clone()
        };
        self.inner.commit(|table, _| {
            let before = table.tags.get(&tag.to_string());
            let before = before.and_then(|tagged| table.records.get(&tagged.target));
            let may_move = tag.tag.is_some() && before.is_none_or(|it| it.came_by_itself);
            if may_move && table.records.contains_key(target) {
                table.tag(tag.to_string(), *target, super::now());
            }
            if let Some(record) = table.records.get_mut(target) {
                record.came_by_itself = true;
                record.repositories.insert(name.repository());
            }
        })
    }

    /// Returns true if the image `target` is in the store and a user pulled or loaded it.
    #[must_use]
    pub fn was_brought(&self, target: &Digest) -> bool {
        let state = lock(&self.inner.state);
        let record = state.table.records.get(target);
        record.is_some_and(|record| !record.is_removed && !record.came_by_itself)
    }

    /// Evicts images if disk usage is above the threshold. Returns the bytes freed.
    pub fn tidy(&self) -> Result<u64> {
        self.inner.make_room(0)
    }
}

/// Size and free space of the store's file system, in bytes, as `df` counts them.
struct Card {
    size: u64,
    free: u64,
    /// Inode usage in percent. Many small files exhaust the inodes first.
    files: u64,
}

/// How long a layer's increased size estimate applies. It expires because something else may have
/// filled the disk at the time.
const REMEMBERED: Duration = Duration::from_secs(3600);

impl Inner {
    /// Evicts what it can, then fails if the layers still do not fit. Failing early matters because
    /// a full disk breaks more than images. `coming` is the bytes to download, and `packed` the
    /// additional bytes needed to unpack them.
    pub(crate) fn check_room(&self, coming: u64, packed: u64) -> Result<()> {
        let needed = coming.saturating_add(packed);
        if needed == 0 {
            return Ok(());
        }
        // Evict nothing if the layers would not fit even on an empty disk.
        if needed <= self.card()?.size {
            self.make_room(coming.saturating_add(packed.saturating_mul(UNPACKED)))?;
            if needed > self.card()?.free {
                self.drop_leftovers()?;
            }
        }
        let free = self.card()?.free;
        if needed <= free {
            return Ok(());
        }
        let unused = match self.unused().as_slice() {
            [] => String::new(),
            names => format!("; no container needs {}", names.join(", ")),
        };
        Err(Error::conflict(format!(
            "no space left on device: the layers need {needed} bytes, and {free} are free: remove \
             images that are not used (\"image prune -a\"){unused}"
        )))
    }

    /// Returns true if `needed` bytes fit without evicting anything.
    pub(crate) fn has_room(&self, needed: u64) -> bool {
        self.card().is_ok_and(|card| needed <= card.free)
    }

    /// Estimates the bytes needed to unpack an image's layers, in addition to their blobs.
    /// Compressed blobs are kept, so their layers add up. Each uncompressed blob is deleted before
    /// the next is unpacked, so only the largest counts, except for blobs that exist only as
    /// another image's directory.
    pub(crate) fn packed(&self, layers: &[Descriptor], diff_ids: &[Digest]) -> u64 {
        let chain = chain_ids(diff_ids);
        let state = lock(&self.state);
        let is_packed = |layer: &Digest| {
            !state.table.layers.contains_key(layer) && !state.unpacked.contains_key(layer)
        };
        let layers = layers.iter().enumerate();
        let packed = layers.filter(|(depth, _)| chain.get(*depth).is_none_or(is_packed));
        let is_folder =
            |blob: &Digest| !self.blobs.husks.is_packed(blob) && self.blobs.size(blob).is_some();
        let (mut staying, mut largest) = (0_u64, 0);
        for (depth, layer) in packed {
            let more = state.outgrown.get(&layer.digest);
            let more = more.filter(|(_, at)| at.elapsed() < REMEMBERED);
            staying = staying.saturating_add(more.map_or(0, |(bytes, _)| *bytes));
            match diff_ids.get(depth) == Some(&layer.digest) && !is_folder(&layer.digest) {
                true => largest = layer.size.max(largest),
                false => staying = staying.saturating_add(layer.size),
            }
        }
        staying.saturating_add(largest)
    }

    /// Returns the free disk space in bytes.
    pub(crate) fn free(&self) -> Result<u64> {
        Ok(self.card()?.free)
    }

    /// Records that unpacking `layer` filled the disk, although there were `spare` bytes more than
    /// estimated. Tasks retry repeatedly, and this makes further attempts fail before they write
    /// anything.
    pub(crate) fn outgrew(&self, layer: &Descriptor, spare: u64) {
        let outgrown = &mut lock(&self.state).outgrown;
        outgrown.retain(|_, (_, at)| at.elapsed() < REMEMBERED);
        let (more, at) = outgrown.entry(layer.digest).or_insert((0, Instant::now()));
        (*more, *at) = (
            more.saturating_add(spare).saturating_add(layer.size),
            Instant::now(),
        );
    }

    fn card(&self) -> Result<Card> {
        let at = rustix::fs::fstatvfs(&self.lock)?;
        let bytes = |blocks: u64| blocks.saturating_mul(at.f_frsize);
        let used = at.f_blocks.saturating_sub(at.f_bfree);
        Ok(Card {
            size: bytes(used.saturating_add(at.f_bavail)),
            free: bytes(at.f_bavail),
            // Some file systems have no inode limit and report 0.
            files: (at.f_files.saturating_sub(at.f_ffree).saturating_mul(100))
                .checked_div(at.f_files)
                .unwrap_or(0),
        })
    }

    /// Deletes partial layer uploads from clients, except those that another upload is resuming.
    pub(crate) fn drop_arrivals(&self) {
        let state = lock(&self.state);
        self.arrivals
            .clear(&|layer| state.pins.contains_key(layer) && self.blobs.size(layer).is_none());
    }

    fn make_room(&self, needed: u64) -> Result<u64> {
        let Some(keeper) = self.keeper.get() else {
            return Ok(0);
        };
        let (mut freed, mut missed) = (0, BTreeSet::new());
        loop {
            let card = self.card()?;
            let mark = card.size / 100 * u64::from(keeper.mark);
            let fits = (card.size - card.free).saturating_add(needed) <= mark;
            if fits && card.files <= u64::from(keeper.mark) {
                return Ok(freed);
            }
            let in_use = (keeper.in_use)();
            let first = first_to_go(&lock(&self.state), &in_use, &missed);
            let Some(target) = first else {
                return Ok(freed);
            };
            if (keeper.is_missed)(target) {
                missed.insert(target);
                continue;
            }
            // Check again, because a container may have started to use the image meanwhile.
            let in_use = (keeper.in_use)();
            let Some(name) = self.let_go(target, &in_use, &missed)? else {
                continue;
            };
            freed += self.collect(&in_use.images)?.1;
            log::info!("removed unused image {name}: the disk is low on space");
        }
    }

    /// Deletes the leftovers of incomplete images, except those that an operation has pinned.
    fn drop_leftovers(&self) -> Result<()> {
        // An operation that resumes a transfer pins its blobs first, which waits for this lock.
        let mut state = lock(&self.state);
        let is_used = |blob: &Digest| state.pins.contains_key(blob);
        let mut freed = self.downloads.clear(&is_used)
            + self.arrivals.clear(&is_used)
            + self.blobs.drop_partial(&is_used);
        let mut table = state.table.clone();
        table.arrived.retain(is_used);
        if table.arrived != state.table.arrived {
            table.write(&self.folder)?;
            let kept = table.kept();
            let before = std::mem::replace(&mut state.table, table).arrived;
            let left = before.iter().filter(|layer| !kept.contains(layer));
            freed += left.map(|layer| self.blobs.remove(layer)).sum::<u64>();
        }
        // Some of their layers may have been unpacked already.
        let early = self.drop_early(&mut state);
        drop(state);
        freed += early.freed;
        empty_trash(early.trash);
        if freed > 0 {
            log::info!("removed {freed} bytes of incomplete images: the disk is low on space");
        }
        Ok(())
    }

    /// Removes `target` from the table if it is still the first eviction candidate. Returns its
    /// names or digest, for logging.
    fn let_go(
        &self,
        target: Digest,
        in_use: &InUse,
        missed: &BTreeSet<Digest>,
    ) -> Result<Option<String>> {
        let mut state = lock(&self.state);
        if first_to_go(&state, in_use, missed) != Some(target) {
            return Ok(None);
        }
        let mut table = state.table.clone();
        let names: Vec<String> = table.names_of(&target).cloned().collect();
        table.tags.retain(|_, tagged| tagged.target != target);
        table.records.remove(&target);
        table.write(&self.folder)?;
        state.table = table;
        Ok(Some(match names.is_empty() {
            true => target.to_string(),
            false => names.join(", "),
        }))
    }

    /// Returns the names of the largest images that no container uses.
    fn unused(&self) -> Vec<String> {
        let in_use = self.keeper.get().map(|keeper| (keeper.in_use)());
        let in_use = in_use.unwrap_or_default().images;
        let state = lock(&self.state);
        let size = |record: &&Record| {
            let chain = record.variants.iter().flat_map(|of| &of.chain);
            let sizes = chain.filter_map(|layer| state.table.layers.get(layer));
            sizes.sum::<u64>()
        };
        let records = state.table.records.values();
        let unused = records.filter(|record| !record.is_removed && !is_any(record, &in_use));
        let mut unused: Vec<&Record> = unused.collect();
        unused.sort_by_key(|record| Reverse(size(record)));
        let names = unused.iter().filter_map(|record| {
            let name = state.table.names_of(&record.target.digest).next()?;
            Some(name.parse::<Reference>().ok()?.familiar())
        });
        names.take(NAMED_MAX).collect()
    }
}

/// Picks the next image to evict among the automatically fetched ones that are unused and not in
/// `missed`. Images that no local service has used come first, then the least recently used.
fn first_to_go(state: &State, in_use: &InUse, missed: &BTreeSet<Digest>) -> Option<Digest> {
    let history = &state.table.history;
    let [needed, had] = history.images_of(&in_use.users);
    let is_held = |digest: &Digest| state.pins.contains_key(digest);
    let may_go = |record: &&Record| {
        record.came_by_itself
            && !missed.contains(&record.target.digest)
            && !is_any(record, &in_use.images)
            && !is_any(record, &needed)
            && !is_held(&record.target.digest)
            && !record.variants.iter().any(|of| is_held(&of.id))
    };
    let last = |record: &&Record| {
        let uses = record.variants.iter().map(|of| history.last(&of.id));
        (is_any(record, &had), uses.max())
    };
    let records = state.table.records.values().filter(may_go);
    records.min_by_key(last).map(|record| record.target.digest)
}

fn is_any(record: &Record, images: &BTreeSet<Digest>) -> bool {
    record.variants.iter().any(|of| images.contains(&of.id))
}
