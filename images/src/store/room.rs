//! Room on the card. Above a mark, images that came by themselves and that
//! nobody uses go, the longest unused first; what a person brought stays. What
//! was left for another try of a transfer goes where something else would not
//! fit; what cannot fit at all is refused before any of it comes.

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

/// Most layers are packed to half their size; as a folder none is smaller.
const UNPACKED: u64 = 2;
/// Images that are named to who has to make room.
const NAMED_MAX: usize = 3;

/// Who uses images here.
#[derive(Clone, Debug, Default)]
pub struct InUse {
    /// Image ids of all containers.
    pub images: BTreeSet<Digest>,
    /// Who is not to lose the image before its present one.
    pub users: BTreeSet<String>,
}

/// When and for whom room is made.
pub(super) struct Keeper {
    /// Percent of the card in use.
    mark: u8,
    in_use: Box<dyn Fn() -> InUse + Send + Sync>,
    is_missed: Box<dyn Fn(Digest) -> bool + Send + Sync>,
}

impl Store {
    /// Has images go by themselves once more than `mark` percent of the card
    /// are in use; the first word counts. Without it none ever does. `is_missed`
    /// says of an image, by what its tags point to, whether it has to stay although
    /// nobody here uses it; it may take its time.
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

    /// Remembers that a container is made of an image, and whose: `user` is who
    /// may go back to the image that it had before.
    pub fn note_use(&self, image: &Digest, user: &str) {
        lock(&self.inner.state).table.history.note(*image, user);
    }

    /// Says of an image, by what its tags point to, that it came by itself, as
    /// a task needed it: so it may go by itself, too. Not for what a person
    /// has brought.
    pub fn came_by_itself(&self, target: &Digest) -> Result<()> {
        self.inner.commit(|table, _| {
            if let Some(record) = table.records.get_mut(target) {
                record.came_by_itself = true;
            }
        })
    }

    /// Whether an image, by what its tags point to, came for a task from the registry
    /// that the name says; `None`: it is not here.
    #[must_use]
    pub fn is_cached(&self, target: &Digest, name: &Reference) -> Option<bool> {
        let state = lock(&self.inner.state);
        Some(state.table.records.get(target)?.is_cached_of(name))
    }

    /// Says of one that another node gave that it is of that registry.
    pub fn note_registry(&self, target: &Digest, name: &Reference) -> Result<()> {
        self.inner.commit(|table, _| {
            if let Some(record) = table.records.get_mut(target) {
                record.repositories.insert(name.repository());
            }
        })
    }

    /// As [`Store::came_by_itself`], of one from the registry that the name says. The
    /// name's tag leads to it from now on, unless a person's image has that.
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

    /// Whether an image is here, by what its tags point to, and a person has
    /// brought it.
    #[must_use]
    pub fn was_brought(&self, target: &Digest) -> bool {
        let state = lock(&self.inner.state);
        let record = state.table.records.get(target);
        record.is_some_and(|record| !record.is_removed && !record.came_by_itself)
    }

    /// Makes room if the card is fuller than it should be; gives the bytes of
    /// what went.
    pub fn tidy(&self) -> Result<u64> {
        self.inner.make_room(0)
    }
}

/// Bytes of the file system that the store is on, as `df` counts them.
struct Card {
    size: u64,
    free: u64,
    /// Percent of its inodes that are taken: small files use these up first.
    files: u64,
}

/// For so long a layer is taken to be as large as it turned out: the card may have
/// been filled by another meanwhile.
const REMEMBERED: Duration = Duration::from_secs(3600);

impl Inner {
    /// A full card stops more than an image: what cannot fit is refused early,
    /// after what may go has gone. `coming`: bytes of layers that are to come;
    /// `packed`: what they need beside that to become folders.
    pub(crate) fn check_room(&self, coming: u64, packed: u64) -> Result<()> {
        let needed = coming.saturating_add(packed);
        if needed == 0 {
            return Ok(());
        }
        // For what no card of this size could hold nothing else has to go.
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

    /// Whether so many bytes fit, and nothing has to go for them.
    pub(crate) fn has_room(&self, needed: u64) -> bool {
        self.card().is_ok_and(|card| needed <= card.free)
    }

    /// Bytes that an image's packed layers need to become folders, beside what is or will
    /// be here of them: compressed ones stay, of plain ones each goes before the next
    /// becomes one, unless it is here only as another image's folder.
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

    /// Bytes that are free.
    pub(crate) fn free(&self) -> Result<u64> {
        Ok(self.card()?.free)
    }

    /// A layer filled the card, though `spare` bytes more were free than its image was
    /// thought to need. A task tries again and again: from now on that is refused
    /// before anything is written.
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
            // Some file systems have no such limit, and say 0.
            files: (at.f_files.saturating_sub(at.f_ffree).saturating_mul(100))
                .checked_div(at.f_files)
                .unwrap_or(0),
        })
    }

    /// Throws away what is here of layers that were cut off on their way from a
    /// client, but for what another one goes on with.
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
            // Somebody may have begun to use it meanwhile.
            let in_use = (keeper.in_use)();
            let Some(name) = self.let_go(target, &in_use, &missed)? else {
                continue;
            };
            freed += self.collect(&in_use.images)?.1;
            log::info!("image {name} goes: the card is full, and nobody uses it");
        }
    }

    /// Throws away what is here of images that did not come whole, but for what
    /// somebody works on.
    fn drop_leftovers(&self) -> Result<()> {
        // Who goes on with any of it pins it first, and waits for this lock.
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
        // Some of it may have been folders already.
        let early = self.drop_early(&mut state);
        drop(state);
        freed += early.freed;
        empty_trash(early.trash);
        if freed > 0 {
            log::info!("{freed} bytes of images that did not come whole go: the card is full");
        }
        Ok(())
    }

    /// Forgets an image if it is still the first to go; gives what to call it.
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

    /// Names of the largest images that no container uses.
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

/// Of what came by itself and nobody needs or misses: first what no service here
/// had, then the longest unused.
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
