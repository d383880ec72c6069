//! The store of one node: blobs by digest, unpacked layers by chain id, and
//! the table of images and tags. `Store` is cheap to clone and may be used
//! from any thread; one process at a time has a store open.
//!
//! How a crash leaves either a whole image or none: blobs and layers appear
//! under their names first, then the file system is synced, then the table
//! that makes them an image is renamed into place. What a table does not
//! mention when a store is opened is thrown away, as nobody knows whether it
//! reached the disk; so are layers that it has early, for an image that did
//! not come.

mod blob;
mod blobs;
mod download;
mod face;
mod history;
mod husks;
mod layers;
mod lease;
mod query;
mod remove;
mod rescue;
mod room;
mod table;
mod turns;

use crate::{
    digest::Digest,
    error::{Error, Result},
    limits::Limits,
    parts::Partials,
    registry::Registries,
};
use rustix::fs::FlockOperation;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic::Ordering},
    time::{Duration, SystemTime},
};

pub use blob::Blob;
pub(crate) use blobs::{Blobs, Stored};
use download::Downloads;
pub use face::{
    Distribution, Image, ImportOptions, LayerStep, LoadProgress, Loaded, Pruned, Removed, Summary,
    Usage, Use,
};
pub(crate) use layers::{Place, chain_ids};
pub(crate) use lease::Lease;
pub(crate) use query::{choose, find_id, id_of};
pub use room::InUse;
pub(crate) use table::{Record, Table, Variant};

/// A second in all: longer than a process takes to end.
const LOCK_ATTEMPTS: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// A node's images.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<Inner>,
}

/// Keeps an image and its layers from being removed while it lives.
pub struct Hold {
    _lease: Lease,
}

pub(crate) struct Inner {
    pub(crate) blobs: Blobs,
    /// Blobs that are coming from registries.
    pub(crate) downloads: Downloads,
    /// Layers that clients are sending. Apart, as a pull is not to wait for a slow
    /// client, and as what is left of them goes earlier.
    pub(crate) arrivals: Downloads,
    pub(crate) layers: layers::Layers,
    /// Layers that are coming from other nodes.
    pub(crate) partials: Partials,
    /// Who is asked for what is not here.
    pub(crate) registries: OnceLock<Registries>,
    keeper: OnceLock<room::Keeper>,
    pub(crate) limits: Limits,
    pub(crate) state: Mutex<State>,
    /// Folder of the table and of the lock.
    folder: PathBuf,
    /// Locked for as long as the store is open.
    lock: File,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) table: Table,
    pub(crate) pins: lease::Pins,
    /// Blobs whose folders did not fit: bytes that they need more than they have, and
    /// when that was seen.
    outgrown: BTreeMap<Digest, (u64, std::time::Instant)>,
    /// Layers unpacked since the store was opened, with their bytes; durable
    /// only once the table has them too.
    pub(crate) unpacked: BTreeMap<Digest, u64>,
}

/// What was removed.
#[derive(Default)]
struct Swept {
    /// Chain ids.
    layers: Vec<Digest>,
    /// Bytes of those and of blobs.
    freed: u64,
    /// Folders out of sight, to be emptied once the state is not locked any more.
    trash: Vec<PathBuf>,
}

impl Store {
    /// Opens (or makes) the store in a node's data folder, removing what a
    /// crash left half made. Fails if another process has it open.
    pub fn open(data_dir: &Path) -> Result<Self> {
        Self::open_with(data_dir, Limits::default())
    }

    pub(crate) fn open_with(data_dir: &Path, limits: Limits) -> Result<Self> {
        let folder = data_dir.join("images");
        blobs::make_folder(&folder)?;
        let path = folder.join("lock");
        let (lock, is_read_only) = match File::create(&path) {
            // What is there is still of use.
            Err(e) if e.kind() == ErrorKind::ReadOnlyFilesystem => (File::open(&path), true),
            made => (made, false),
        };
        let lock = lock.map_err(|e| blobs::at(&folder, e))?;
        take_lock(&lock).map_err(|e| e.within(data_dir.display()))?;
        let blobs = Blobs::open(data_dir, is_read_only)?;
        let layers = layers::Layers::open(data_dir)?;
        let table = Table::read(&folder).unwrap_or_else(|why| {
            let mut table = Table::before(&folder);
            rescue::complete(&mut table, &blobs, &layers);
            log::error!("{why}: {} images were found again", table.records.len());
            // Else the next start has to do it again.
            if let Err(e) = table.write(&folder) {
                log::warn!("{e}");
            }
            table
        });
        let state = State {
            table,
            ..State::default()
        };
        let inner = Inner {
            blobs,
            layers,
            partials: Partials::default(),
            downloads: Downloads::new(data_dir.join("blobs/download")),
            arrivals: Downloads::new(data_dir.join("blobs/arriving")),
            registries: OnceLock::new(),
            keeper: OnceLock::new(),
            limits,
            state: Mutex::new(state),
            folder,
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

    /// Says how registries are reached, before any is asked; the first word
    /// counts.
    pub fn reach(&self, registries: Registries) {
        let _ = self.inner.registries.set(registries);
    }

    /// Says whether new layers share every file that another has, too, or only programs
    /// and what packages install. Containers see that such a file has several links.
    pub fn share_all_files(&self, all: bool) {
        self.inner.layers.shares_all.store(all, Ordering::Relaxed);
    }

    /// How registries are reached.
    #[must_use]
    pub fn registries(&self) -> &Registries {
        self.inner.registries.get_or_init(Registries::default)
    }

    /// Keeps the image and its layers in place until the hold is dropped; by what its
    /// tags point to, only from going by itself.
    /// Take one between resolving an image and recording its use.
    #[must_use]
    pub fn hold(&self, id: &Digest) -> Hold {
        let mut lease = Lease::new(&self.inner);
        lease.pin(*id);
        Hold { _lease: lease }
    }

    /// Where the image's layers are or will be, bottom first, unpacked or not.
    #[must_use]
    pub fn layer_folders(&self, image: &Image) -> Vec<PathBuf> {
        image
            .chain
            .iter()
            .map(|chain| self.inner.layers.path(chain))
            .collect()
    }

    /// Gives an image one more name; gives the image that had it until now.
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
        let (target, name) = (found.target.digest, reference.tagged().to_string());
        let before = self.inner.commit(|table, _| {
            table
                .records
                .contains_key(&target)
                .then(|| table.tag(name, target, now()))
        })?;
        let before = before.ok_or_else(|| Error::not_found(format!("No such image: {image}")))?;
        let state = lock(&self.inner.state);
        Ok(before.and_then(|before| query::id_of(&state.table, &before)))
    }

    /// Removes what no image, no hold and none of `used` (image ids) needs;
    /// gives the bytes freed. Images removed by force while in use go here
    /// once their last container is gone.
    pub fn gc(&self, used: &BTreeSet<Digest>) -> Result<u64> {
        let is_due = {
            let state = lock(&self.inner.state);
            state
                .table
                .records
                .values()
                .any(|record| state.is_forgotten(record, used))
        };
        // Called at each container's end: most leave nothing to do.
        if !is_due {
            return Ok(0);
        }
        self.inner.collect(used).map(|(_, freed)| freed)
    }
}

impl State {
    /// Removed by force, and its last container is gone.
    fn is_forgotten(&self, record: &Record, used: &BTreeSet<Digest>) -> bool {
        let is_used = |v: &Variant| used.contains(&v.id) || self.pins.contains_key(&v.id);
        record.is_removed && !record.variants.iter().any(is_used)
    }
}

impl Inner {
    /// Makes what was written so far durable: before a table speaks of it.
    /// Takes no lock, as a slow card must not hold up those who only read.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(&self.lock)?)
    }

    /// Applies a change to the table and makes it durable. Nothing is written
    /// when nothing changes. New blobs and layers must be synced before.
    pub(crate) fn commit<T>(
        &self,
        change: impl FnOnce(&mut Table, &BTreeMap<Digest, u64>) -> T,
    ) -> Result<T> {
        let mut state = lock(&self.state);
        let mut table = state.table.clone();
        let result = change(&mut table, &state.unpacked);
        if table != state.table {
            table.write(&self.folder)?;
            let has_unpacked = table.layers != state.table.layers;
            state.table = table;
            if has_unpacked {
                self.blobs.husks.unpack_only(&state.table.layers);
            }
        }
        Ok(result)
    }

    /// Has the packed ones of some layers go that are folders now, although their image
    /// is still coming: else the card would have to hold all of it twice.
    pub(crate) fn settle(&self, layers: &[Digest]) -> Result<()> {
        self.sync()?;
        self.commit(|table, unpacked| {
            note_layers(table, unpacked, layers);
            let needed = table.chains();
            let early = layers.iter().filter(|layer| !needed.contains(layer));
            table.early.extend(early);
        })
    }

    /// Removes layers that the table has early, unless somebody still works on their
    /// image, or another try would need them.
    fn drop_early(&self, state: &mut State) -> Swept {
        let early = state.table.early.clone();
        if early.iter().all(|layer| state.pins.contains_key(layer)) {
            return Swept::default();
        }
        let table = state.table.clone();
        let swept = self.sweep(state, table, &|layer| early.contains(layer));
        swept.unwrap_or_else(|e| {
            log::debug!("layers of an image that did not come stay for now: {e}");
            Swept::default()
        })
    }

    /// At the start: what the table does not vouch for goes.
    fn recover(&self) -> Result<()> {
        let mut state = lock(&self.state);
        // A folder someone removed by hand is unpacked again when needed. One that
        // cannot be looked at is none of those: it may be all that there is.
        let layers = &self.layers;
        let known = state.table.layers.len();
        state
            .table
            .layers
            .retain(|chain, _| layers.path(chain).try_exists().unwrap_or(true));
        // Before it is unpacked again: after a power cut then, half of it would count.
        if state.table.layers.len() < known
            && let Err(e) = state.table.write(&self.folder)
        {
            log::warn!("{e}");
        }
        let keep: BTreeSet<Digest> = state.table.layers.keys().copied().collect();
        let husks = &self.blobs.husks;
        husks.remove(|_, chain| !keep.contains(chain));
        husks.unpack_only(&state.table.layers);
        let mut freed = self.blobs.sweep(&state.table.kept())?;
        let mut trash = self.layers.discard_all_but(&keep, true)?;
        let early = self.drop_early(&mut state);
        drop(state);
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

    /// Forgets removed records that are no longer used, then sweeps. Gives
    /// the layers (chain ids) that went, and the bytes freed.
    pub(crate) fn collect(&self, used: &BTreeSet<Digest>) -> Result<(Vec<Digest>, u64)> {
        let mut state = lock(&self.state);
        let mut table = state.table.clone();
        table
            .records
            .retain(|_, record| !state.is_forgotten(record, used));
        let swept = self.sweep(&mut state, table, &|_| true)?;
        drop(state);
        layers::empty_trash(swept.trash);
        Ok((swept.layers, swept.freed))
    }

    /// Puts `table` in the place of the one that was, and removes what nothing in it needs
    /// and nobody works on; of layers only those that may go.
    fn sweep(
        &self,
        state: &mut State,
        mut table: Table,
        may_go: &dyn Fn(&Digest) -> bool,
    ) -> Result<Swept> {
        let needed = table.chains();
        let stays = |chain: &Digest| {
            !may_go(chain) || needed.contains(chain) || state.pins.contains_key(chain)
        };
        let pinned = state.pins.keys().copied();
        let keep: BTreeSet<Digest> = table.kept().into_iter().chain(pinned).collect();
        // Some are still of use to make a blob again that others need.
        let husks = &self.blobs.husks;
        let borne = husks.needed(&table.layers, &keep, &stays)?;
        let gone: Vec<(Digest, u64)> = table
            .layers
            .iter()
            .filter(|(chain, _)| !stays(chain) && !borne.contains(chain))
            .map(|(chain, size)| (*chain, *size))
            .collect();
        for (chain, _) in &gone {
            table.layers.remove(chain);
        }
        let layers = &table.layers;
        table.early.retain(|chain| layers.contains_key(chain));
        if table != state.table {
            // The table first: what it mentions must be there at every moment.
            table.write(&self.folder)?;
            state.table = table;
        }
        let mut freed = self.blobs.sweep(&keep)?;
        let mut trash = Vec::new();
        for (chain, size) in &gone {
            state.unpacked.remove(chain);
            husks.remove(|_, of| of == chain);
            trash.extend(self.layers.discard(chain)?);
            freed += size;
        }
        Ok(Swept {
            layers: gone.into_iter().map(|(chain, _)| chain).collect(),
            freed,
            trash,
        })
    }
}

/// The one who had it may be about to end: an upgrade starts the new agent
/// while the old one still goes.
fn take_lock(lock: &File) -> Result<()> {
    for attempt in 0.. {
        match rustix::fs::flock(lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(_) if attempt < LOCK_ATTEMPTS => std::thread::sleep(LOCK_PAUSE),
            Err(_) => return Err(Error::conflict("image store is open in another process")),
        }
    }
    Ok(())
}

/// Puts an image's layers that are unpacked and synced into the table.
pub(crate) fn note_layers(table: &mut Table, unpacked: &BTreeMap<Digest, u64>, chain: &[Digest]) {
    for layer in chain {
        if let Some(size) = unpacked.get(layer) {
            table.layers.insert(*layer, *size);
        }
        table.early.remove(layer);
    }
}

/// A panic elsewhere does not make the state wrong: it is changed whole.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Unix seconds, for people only: nothing is decided by it.
pub(crate) fn now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| {
        i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
    })
}
