//! A node's image store: blobs by digest, unpacked layers by chain ID, and the table of images and
//! tags. `Store` is cheap to clone and thread-safe. Only one process at a time can open a store.
//!
//! Crash safety: an image is either complete or absent. Blobs and layers are renamed into place
//! first, then the file system is synced, and then the table that references them is renamed into
//! place. Opening the store deletes everything that the table does not reference, because it may
//! not have been synced. It also deletes layers that were recorded early for an image that was
//! never completed.
//!
//! Locks: `changing` is held across writes to the disk, and `state` never is. Looking up an image
//! and holding it take only `state`, so a task starts while the table waits for a slow disk.

mod blob;
mod blobs;
mod copies;
mod digest_lock;
mod download;
mod gc;
mod layers;
mod lease;
mod lru;
mod metadata;
mod pinned_blob;
mod query;
mod recovery;
mod remove;
mod tar_split;
mod types;
mod verify;

use crate::chunked::PartialRegistry;
use crate::error::{Error, Result};
use crate::limits::Limits;
use crate::oci::digest::Digest;
use download::Downloads;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic::Ordering},
    time::{Duration, SystemTime},
};

pub use blob::Blob;
pub(crate) use blobs::{BlobStore, StoredBlob};
pub use gc::InUse;
pub(crate) use layers::{LayerRef, chain_ids};
pub(crate) use lease::Lease;
pub(crate) use metadata::{ImageRecord, ImageTable, Variant};
pub use pinned_blob::PinnedBlob;
pub(crate) use query::{find_by_id, find_image, image_id, select_variant};
pub use types::{
    DiskUsage, Distribution, Image, ImageSummary, ImageUse, ImportOptions, LayerStep, LoadProgress,
    LoadedImage, PruneReport, Removed,
};
pub use verify::{Damage, Verified};

/// The wait for the store's lock is longer than a process takes to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's images.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<StoreInner>,
}

/// Protects an image and its layers from removal until dropped.
pub struct Hold {
    inner: Arc<StoreInner>,
    id: Digest,
}

impl Drop for Hold {
    fn drop(&mut self) {
        lock(&self.inner.state).unpin(&self.id);
    }
}

/// Proof that the caller holds `StoreInner::changing`.
type Changing<'a> = MutexGuard<'a, ()>;

pub(crate) struct StoreInner {
    pub(crate) blobs: BlobStore,
    /// Partial downloads from registries.
    pub(crate) downloads: Downloads,
    /// Partial layer uploads from clients. They are separate from `downloads` so that a pull never
    /// waits for a slow client, and because their leftovers are deleted sooner.
    pub(crate) uploads: Downloads,
    pub(crate) layers: layers::LayerStore,
    /// Layers being downloaded from other nodes.
    pub(crate) partials: PartialRegistry,
    gc_policy: OnceLock<gc::GcPolicy>,
    must_keep_when_full: OnceLock<gc::MustKeep>,
    pub(crate) findings: Mutex<verify::Findings>,
    pub(crate) limits: Limits,
    /// Serializes changes of the table, deletions and the pins of leases. Taken before `state`.
    changing: Mutex<()>,
    pub(crate) state: Mutex<State>,
    /// Directory of the table and the lock file.
    dir: PathBuf,
    /// Locked for as long as the store is open.
    lock: File,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) table: ImageTable,
    pub(crate) pins: lease::Pins,
    /// Blobs that ran out of disk space while being unpacked: the estimated bytes needed beyond the
    /// blob's size, and when the failure occurred.
    size_corrections: BTreeMap<Digest, (u64, std::time::Instant)>,
    /// Layers unpacked since the store was opened, with their sizes in bytes. They are durable only
    /// once they are also in the table.
    pub(crate) unpacked: BTreeMap<Digest, u64>,
    /// Blobs whose only copy is a layer that is not in the table yet, each with that layer's chain
    /// ID. A lease that pins such a blob also keeps the layer, and the table gets both at once.
    stand_ins: BTreeMap<Digest, Digest>,
}

/// The result of a sweep.
#[derive(Default)]
struct SweepResult {
    /// Chain IDs of the removed layers.
    layers: Vec<Digest>,
    /// Bytes freed, including blobs.
    freed: u64,
    /// Trash directories to delete after releasing the locks.
    trash: Vec<PathBuf>,
}

impl Store {
    /// Opens or creates the store in a node's data directory, and removes anything that a crash
    /// left unfinished. Fails if another process has it open.
    pub fn open(data_dir: &Path) -> Result<Self> {
        Self::open_with(data_dir, Limits::default())
    }

    pub(crate) fn open_with(data_dir: &Path, limits: Limits) -> Result<Self> {
        let dir = data_dir.join("images");
        blobs::create_private_dir(&dir)?;
        let path = dir.join("lock");
        let (lock, is_read_only) = match File::create(&path) {
            // The existing images are still usable on a read-only file system.
            Err(e) if e.kind() == ErrorKind::ReadOnlyFilesystem => (File::open(&path), true),
            created => (created, false),
        };
        let lock = lock.map_err(|e| blobs::path_error(&dir, e))?;
        acquire_lock(&lock).map_err(|e| e.within(data_dir.display()))?;
        let blobs = BlobStore::open(data_dir, is_read_only)?;
        let layers = layers::LayerStore::open(data_dir)?;
        let mut findings = verify::Findings::default();
        let table = ImageTable::read(&dir).unwrap_or_else(|error| {
            let mut table = ImageTable::read_backup(&dir);
            recovery::rebuild_table(&mut table, &blobs, &layers);
            log::error!(
                "{error}: recovered {} images, which are available again",
                table.records.len()
            );
            // Save it, or the next start would have to rebuild it again.
            if let Err(e) = table.repair_files(&dir) {
                log::warn!("{e}");
            }
            findings.note_repair(dir.join(metadata::TABLE_FILE));
            table
        });
        let state = State {
            table,
            ..State::default()
        };
        let inner = StoreInner {
            blobs,
            layers,
            partials: PartialRegistry::default(),
            downloads: Downloads::new(data_dir.join("blobs/download")),
            uploads: Downloads::new(data_dir.join("blobs/arriving")),
            gc_policy: OnceLock::new(),
            must_keep_when_full: OnceLock::new(),
            findings: Mutex::new(findings),
            limits,
            changing: Mutex::default(),
            state: Mutex::new(state),
            dir,
            lock,
        };
        let store = Self {
            inner: Arc::new(inner),
        };
        // On a full disk the store must still open, so that images can be removed.
        if !is_read_only && let Err(e) = store.inner.recover() {
            log::error!("image store: cannot remove unfinished files: {e}");
        }
        Ok(store)
    }

    /// Sets whether new layers hard-link every file that another layer also has, or only programs
    /// and files installed by packages. Containers can see the higher link count of such files.
    pub fn share_all_files(&self, all: bool) {
        self.inner
            .layers
            .dedup_all_files
            .store(all, Ordering::Relaxed);
    }

    /// Protects the image with this ID and its layers until the hold is dropped. Given a target
    /// digest instead, it prevents only automatic eviction. Take a hold between resolving an image
    /// and recording its use.
    #[must_use]
    pub fn hold(&self, id: &Digest) -> Hold {
        *lock(&self.inner.state).pins.entry(*id).or_insert(0) += 1;
        Hold {
            inner: Arc::clone(&self.inner),
            id: *id,
        }
    }

    /// Returns the paths of the image's layer directories, bottom first, whether or not they are
    /// unpacked yet.
    #[must_use]
    pub fn layer_folders(&self, image: &Image) -> Vec<PathBuf> {
        image
            .chain
            .iter()
            .map(|chain| self.inner.layers.path(chain))
            .collect()
    }

    /// Adds a tag to an image. Returns the ID of the image that previously had the tag.
    pub fn tag(&self, image: &str, name: &str) -> Result<Option<Digest>> {
        let reference: crate::Reference = name.parse().map_err(|e: Error| {
            e.within(format_args!(
                "Error parsing reference: {name:?} is not a valid repository/tag"
            ))
        })?;
        if reference.digest.is_some() {
            return Err(Error::invalid(
                "refusing to create a tag with a digest reference",
            ));
        }
        let found = self.resolve(image, None)?;
        let target = found.target.digest;
        let name = reference.tagged().to_string();
        let previous = self.inner.commit(|table, _| {
            table
                .records
                .contains_key(&target)
                .then(|| table.tag(name, target, now()))
        })?;
        let previous =
            previous.ok_or_else(|| Error::not_found(format!("No such image: {image}")))?;
        let state = lock(&self.inner.state);
        Ok(previous.and_then(|previous| query::image_id(&state.table, &previous)))
    }

    /// Removes data that no image, hold or image ID in `used` needs, and returns the bytes freed.
    /// This deletes a force-removed image once its last container is gone.
    pub fn gc(&self, used: &BTreeSet<Digest>) -> Result<u64> {
        let is_due = {
            let state = lock(&self.inner.state);
            state
                .table
                .records
                .values()
                .any(|record| state.is_collectable(record, used))
        };
        // This runs whenever a container ends, and usually there is nothing to do.
        if !is_due {
            return Ok(0);
        }
        self.inner.collect_garbage(used).map(|(_, freed)| freed)
    }
}

impl State {
    fn unpin(&mut self, digest: &Digest) {
        match self.pins.get_mut(digest) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.pins.remove(digest)),
        }
    }

    /// Replaces the table, and keeps the uses that were noted since it was copied.
    fn set_table(&mut self, mut table: ImageTable) {
        table.history = std::mem::take(&mut self.table.history);
        table.trim_history();
        self.table = table;
    }

    /// Adds the layers to `table` that stand in for blobs that it needs.
    fn record_stand_ins(&self, table: &mut ImageTable) {
        if self.stand_ins.is_empty() {
            return;
        }
        let needed = table.blobs_to_keep();
        for (blob, chain) in &self.stand_ins {
            if needed.contains(blob)
                && let Some(size) = self.unpacked.get(chain)
            {
                table.layers.insert(*chain, *size);
            }
        }
    }

    /// Returns true if the record is marked as removed and no container or hold uses it any more.
    fn is_collectable(&self, record: &ImageRecord, used: &BTreeSet<Digest>) -> bool {
        let is_used = |v: &Variant| used.contains(&v.id) || self.pins.contains_key(&v.id);
        record.is_removed && !record.variants.iter().any(is_used)
    }
}

impl StoreInner {
    /// Syncs the file system. Must be called before the table references new data. Takes no lock,
    /// so that a slow disk does not block readers.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(&self.lock)?)
    }

    /// Applies a change to the table and makes it durable. Nothing is written
    /// when nothing changes. New blobs and layers must be synced before.
    pub(crate) fn commit<T>(
        &self,
        change: impl FnOnce(&mut ImageTable, &BTreeMap<Digest, u64>) -> T,
    ) -> Result<T> {
        let _changing = lock(&self.changing);
        let state = lock(&self.state);
        let mut table = state.table.clone();
        let result = change(&mut table, &state.unpacked);
        state.record_stand_ins(&mut table);
        if table == state.table {
            return Ok(result);
        }
        let has_unpacked = table.layers != state.table.layers;
        drop(state);
        table.write(&self.dir)?;
        if has_unpacked {
            self.blobs.tar_splits.remove_redundant_blobs(&table.layers);
        }
        let mut state = lock(&self.state);
        state
            .stand_ins
            .retain(|_, chain| !table.layers.contains_key(chain));
        state.set_table(table);
        Ok(result)
    }

    /// Writes a table that lacks what `state` showed to be unused. Readers see it before it is
    /// durable, so that none takes a hold on an image that is about to go.
    fn commit_removal(
        &self,
        _: &Changing<'_>,
        mut state: MutexGuard<'_, State>,
        mut table: ImageTable,
    ) -> Result<()> {
        if table == state.table {
            return Ok(());
        }
        let previous = std::mem::replace(&mut state.table, table.clone());
        drop(state);
        let written = table.write(&self.dir);
        lock(&self.state).set_table(if written.is_ok() { table } else { previous });
        written
    }

    /// Commits unpacked layers before their image is complete, so that their blob files can be
    /// deleted. Otherwise the disk would have to hold the entire image twice.
    pub(crate) fn commit_layers_early(&self, layers: &[Digest]) -> Result<()> {
        self.sync()?;
        self.commit(|table, unpacked| {
            record_layers(table, unpacked, layers);
            let needed = table.referenced_layers();
            let early = layers.iter().filter(|layer| !needed.contains(layer));
            table.early_layers.extend(early);
        })
    }

    /// Removes the layers that were committed early, unless an operation still uses them or a retry
    /// would need them.
    fn sweep_early_layers(&self, changing: &Changing<'_>) -> SweepResult {
        let state = lock(&self.state);
        let early = state.table.early_layers.clone();
        if early.iter().all(|layer| state.pins.contains_key(layer)) {
            return SweepResult::default();
        }
        let table = state.table.clone();
        let swept = self.sweep(changing, state, table, &|layer| early.contains(layer));
        swept.unwrap_or_else(|e| {
            log::debug!("failed to remove the layers of an incomplete image: {e}");
            SweepResult::default()
        })
    }

    /// Removes everything that the table does not reference. Runs at startup.
    fn recover(&self) -> Result<()> {
        let mut state = lock(&self.state);
        // A manually deleted directory is unpacked again on demand. If its existence cannot be
        // checked, keep the entry, because the directory may be the only copy.
        let layers = &self.layers;
        let count_before = state.table.layers.len();
        state
            .table
            .layers
            .retain(|chain, _| layers.path(chain).try_exists().unwrap_or(true));
        // Write the table before the layer is unpacked again, or a power failure could leave a
        // partial layer that counts as complete.
        if state.table.layers.len() < count_before
            && let Err(e) = state.table.write(&self.dir)
        {
            log::warn!("{e}");
        }
        let keep: BTreeSet<Digest> = state.table.layers.keys().copied().collect();
        let tar_splits = &self.blobs.tar_splits;
        tar_splits.remove(|_, chain| !keep.contains(chain));
        tar_splits.remove_redundant_blobs(&state.table.layers);
        let mut freed = self.blobs.sweep(&state.table.blobs_to_keep())?;
        let mut trash = self.layers.discard_all_but(&keep, true)?;
        drop(state);
        let early = self.sweep_early_layers(&lock(&self.changing));
        freed += early.freed;
        trash.extend(early.trash);
        if freed > 0 || !trash.is_empty() {
            log::info!(
                "image store: removed {freed} bytes of blobs and {} layers left unfinished",
                trash.len()
            );
        }
        layers::empty_trash(trash);
        Ok(())
    }

    /// Drops the removed records that are no longer used, then sweeps. Returns the chain IDs of the
    /// deleted layers and the bytes freed.
    pub(crate) fn collect_garbage(&self, used: &BTreeSet<Digest>) -> Result<(Vec<Digest>, u64)> {
        let changing = lock(&self.changing);
        let state = lock(&self.state);
        let mut table = state.table.clone();
        table
            .records
            .retain(|_, record| !state.is_collectable(record, used));
        let swept = self.sweep(&changing, state, table, &|_| true)?;
        drop(changing);
        layers::empty_trash(swept.trash);
        Ok((swept.layers, swept.freed))
    }

    /// Replaces the current table with `table`, and deletes the blobs and layers that are neither
    /// referenced nor pinned. Layers are deleted only if `may_delete` allows it.
    fn sweep(
        &self,
        changing: &Changing<'_>,
        state: MutexGuard<'_, State>,
        mut table: ImageTable,
        may_delete: &dyn Fn(&Digest) -> bool,
    ) -> Result<SweepResult> {
        let needed = table.referenced_layers();
        let must_keep = |chain: &Digest| {
            !may_delete(chain) || needed.contains(chain) || state.pins.contains_key(chain)
        };
        let pinned = state.pins.keys().copied();
        let keep: BTreeSet<Digest> = table.blobs_to_keep().into_iter().chain(pinned).collect();
        // Keep the layers that are the only source of a blob that is still needed.
        let tar_splits = &self.blobs.tar_splits;
        let backing_layers = tar_splits.required_layers(&table.layers, &keep, &must_keep)?;
        let removed: Vec<(Digest, u64)> = table
            .layers
            .iter()
            .filter(|(chain, _)| !must_keep(chain) && !backing_layers.contains(chain))
            .map(|(chain, size)| (*chain, *size))
            .collect();
        for (chain, _) in &removed {
            table.layers.remove(chain);
        }
        let layers = &table.layers;
        table
            .early_layers
            .retain(|chain| layers.contains_key(chain));
        // Write the table first, because everything that it references must exist at all times.
        self.commit_removal(changing, state, table)?;
        let state = lock(&self.state);
        lock(&self.findings).retain(&state.table);
        drop(state);
        let mut freed = self.blobs.sweep(&keep)?;
        let mut trash = Vec::new();
        for (chain, size) in &removed {
            lock(&self.state).unpacked.remove(chain);
            tar_splits.remove(|_, chain_id| chain_id == chain);
            trash.extend(self.layers.discard(chain)?);
            freed += size;
        }
        Ok(SweepResult {
            layers: removed.into_iter().map(|(chain, _)| chain).collect(),
            freed,
            trash,
        })
    }
}

/// Locks the store, retrying briefly. During an upgrade, the new agent starts while the old one is
/// still exiting.
fn acquire_lock(lock: &File) -> Result<()> {
    skep_tree::lock_file(lock, LOCK_TIMEOUT)
        .map_err(|_| Error::conflict("image store is open in another process"))
}

/// Records an image's unpacked and synced layers in the table.
pub(crate) fn record_layers(
    table: &mut ImageTable,
    unpacked: &BTreeMap<Digest, u64>,
    chain: &[Digest],
) {
    for layer in chain {
        if let Some(size) = unpacked.get(layer) {
            table.layers.insert(*layer, *size);
        }
        table.early_layers.remove(layer);
    }
}

/// Locks a mutex, ignoring poisoning. The state is replaced atomically, so a panic cannot leave it
/// inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the time in Unix seconds. It is for display only, and no decision depends on it.
pub(crate) fn now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| {
        i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
    })
}
