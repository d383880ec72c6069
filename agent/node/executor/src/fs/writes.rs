//! Tracks what may write to a directory of the host, other than a running container: a container's
//! creation, start or unpause, `cp`, and an import.
//!
//! Invariant: a [`Watch`] is intact only if no [`Writing`] has touched its directories since it
//! began.

use crate::container::Container;
use crate::container::record::MountRecord;
use skep_base::mutex::lock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Interval between checks for the end of an exclusive write, which is a rename and a sync.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Some directories, with all that is below them.
#[derive(Clone)]
pub(crate) struct Trees {
    pub(crate) roots: Vec<PathBuf>,
    /// A mount of a directory above one counts too.
    pub(crate) with_parents: bool,
}

impl Trees {
    pub(crate) fn reached_by(&self, path: &Path) -> bool {
        let mut roots = self.roots.iter();
        roots.any(|root| path.starts_with(root) || self.with_parents && root.starts_with(path))
    }

    pub(crate) fn mounted_by(&self, mount: &MountRecord) -> bool {
        mount.kind != "tmpfs" && self.reached_by(mount.source.as_ref())
    }
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Writes {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    /// The paths of each [`Writing`], and what it does.
    writers: BTreeMap<u64, (Vec<PathBuf>, &'static str)>,
    exclusive: BTreeMap<u64, Trees>,
    /// The watches that are intact.
    watches: BTreeMap<u64, Trees>,
}

/// A write in progress.
pub(crate) struct Writing {
    writes: Writes,
    id: u64,
}

pub(crate) struct Watch {
    writes: Writes,
    id: u64,
}

impl State {
    fn add_writer(&mut self, paths: Vec<PathBuf>, what: &'static str) -> u64 {
        let watches = &mut self.watches;
        watches.retain(|_, trees| !paths.iter().any(|it| trees.reached_by(it)));
        self.last_id += 1;
        self.writers.insert(self.last_id, (paths, what));
        self.last_id
    }
}

/// Copy-up also fills a read-only volume.
fn written_sources(mounts: &[MountRecord]) -> Vec<PathBuf> {
    let is_written = |it: &&MountRecord| it.kind == "volume" || it.kind == "bind" && it.writable;
    let written = mounts.iter().filter(is_written);
    written.map(|it| PathBuf::from(&it.source)).collect()
}

impl Writes {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Announces a write through a container's mounts.
    pub(crate) fn begin(
        &self,
        mounts: &[MountRecord],
        what: &'static str,
    ) -> impl Future<Output = Writing> + use<> {
        self.begin_at(written_sources(mounts), what)
    }

    /// Like [`Self::begin`], also for the container's own files.
    pub(crate) fn begin_in(
        &self,
        container: &Container,
        what: &'static str,
    ) -> impl Future<Output = Writing> + use<> {
        let mut paths = written_sources(&container.lock().record.mounts);
        paths.push(container.upper_dir());
        self.begin_at(paths, what)
    }

    fn begin_at(
        &self,
        paths: Vec<PathBuf>,
        what: &'static str,
    ) -> impl Future<Output = Writing> + use<> {
        let writes = self.clone();
        async move {
            loop {
                if let Some(writing) = writes.try_begin(&paths, what) {
                    return writing;
                }
                smol::Timer::after(POLL_INTERVAL).await;
            }
        }
    }

    fn try_begin(&self, paths: &[PathBuf], what: &'static str) -> Option<Writing> {
        let mut state = self.state();
        let is_reached = |trees: &Trees| paths.iter().any(|it| trees.reached_by(it));
        let is_free = !state.exclusive.values().any(is_reached);
        is_free.then(|| Writing {
            writes: self.clone(),
            id: state.add_writer(paths.to_vec(), what),
        })
    }

    /// Starts to watch `trees`. The error names a write that is in progress.
    pub(crate) fn watch(&self, trees: &Trees) -> Result<Watch, &'static str> {
        let mut state = self.state();
        for (paths, what) in state.writers.values() {
            if paths.iter().any(|it| trees.reached_by(it)) {
                return Err(what);
            }
        }
        state.last_id += 1;
        let id = state.last_id;
        state.watches.insert(id, trees.clone());
        Ok(Watch {
            writes: self.clone(),
            id,
        })
    }
}

impl Watch {
    /// If the watch is intact, begins a write for which all others wait.
    pub(crate) fn into_exclusive(self, what: &'static str) -> Option<Writing> {
        let mut state = self.writes.state();
        let trees = state.watches.remove(&self.id)?;
        let id = state.add_writer(trees.roots.clone(), what);
        state.exclusive.insert(id, trees);
        Some(Writing {
            writes: self.writes.clone(),
            id,
        })
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.writes.state().watches.contains_key(&self.id)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.writes.state().watches.remove(&self.id);
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let mut state = self.writes.state();
        state.writers.remove(&self.id);
        state.exclusive.remove(&self.id);
    }
}
