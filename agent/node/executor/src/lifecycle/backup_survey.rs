//! Measures what a backup is about to copy, and finds the files that containers have outside their volumes.
//! Calls block.
//!
//! Invariant: each call ends after about [`TIME_MAX`]. What it has not finished is marked as partial.

use super::{Executor, own_files};
use crate::container::Container;
use crate::disks::is_empty;
use skep_model::{STACK_LABEL, WallTime, is_ordinary_path};
use skep_tree::{Found, Order};
use skep_types::backup::{ContainerFiles, Measured};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const TIME_MAX: Duration = Duration::from_secs(2);
/// A tree of this many entries is listed also after the time is up.
const ENTRIES_MIN: usize = 200;
/// The most containers that are described, and the most places of one.
const CONTAINERS_MAX: usize = 256;
const PLACES_MAX: usize = 32;
/// A place is the start of a file's path, with at most this many names.
const PLACE_DEPTH: usize = 4;
/// Caches and logs count only if a container has more of them.
const CACHE_BYTES_MAX: u64 = 10_000_000;
/// An entrypoint has written its settings by then, and writes them again in a new container.
const START_SECONDS: i64 = 2;
const TEMPORARY_DIRECTORIES: [&str; 6] = ["dev", "run", "tmp", "var/lock", "var/run", "var/tmp"];
const TEMPORARY_EXTENSIONS: [&str; 4] = ["lock", "pid", "pyc", "tmp"];
const CACHE_NAMES: [&str; 6] = [
    ".ash_history",
    ".bash_history",
    ".cache",
    "cache",
    "log",
    "logs",
];

#[derive(Debug, PartialEq, Eq)]
enum Worth {
    Temporary,
    Cache,
    Data,
}

/// Judges a file of a container's writable layer by its path, which is relative to the root.
fn worth(path: &Path, is_from_start: bool) -> Worth {
    let extension = path.extension().unwrap_or_default();
    if TEMPORARY_DIRECTORIES
        .iter()
        .any(|dir| path.starts_with(dir))
        || TEMPORARY_EXTENSIONS.iter().any(|known| extension == *known)
        || is_from_start && path.starts_with("etc")
    {
        Worth::Temporary
    } else if extension == "log"
        || path
            .iter()
            .any(|name| CACHE_NAMES.iter().any(|known| name == *known))
    {
        Worth::Cache
    } else {
        Worth::Data
    }
}

/// Shares [`TIME_MAX`] among several walks.
struct Budget {
    end: Instant,
    walks_left: u32,
}

impl Budget {
    fn new(walks: usize) -> Self {
        Self {
            end: Instant::now() + TIME_MAX,
            walks_left: u32::try_from(walks).unwrap_or(u32::MAX),
        }
    }

    /// Visits the entries of `dir`, and below those for which `visit` returns true. Returns false
    /// unless it has seen them all.
    fn walk(&mut self, dir: &Path, mut visit: impl FnMut(&Found<'_, ()>) -> bool) -> bool {
        let now = Instant::now();
        let end = now + self.end.saturating_duration_since(now) / self.walks_left.max(1);
        self.walks_left = self.walks_left.saturating_sub(1);
        let mut count = 0;
        let mut visit = |found: &Found<'_, ()>| {
            count += 1;
            if count > ENTRIES_MIN && Instant::now() > end {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Ok((!found.is_mount() && visit(found)).then_some(()))
        };
        File::open(dir).is_ok_and(|top| {
            skep_tree::walk(&top, Path::new("."), Order::Listed, &mut visit).is_ok()
        })
    }
}

/// Some files of a writable layer.
#[derive(Default)]
struct Written {
    bytes: u64,
    is_partial: bool,
    places: BTreeSet<String>,
}

impl Written {
    fn add(&mut self, found: &Found<'_, ()>) {
        self.bytes = self.bytes.saturating_add(found.size());
        if self.places.len() < PLACES_MAX {
            let place: PathBuf = found.path.iter().take(PLACE_DEPTH).collect();
            self.places.insert(format!("/{}", place.display()));
        }
    }
}

fn measure_own_files(container: &Container, without: &[PathBuf], budget: &mut Budget) -> Written {
    let mut own = Written::default();
    own.is_partial = !budget.walk(&container.upper_dir(), |found| {
        let is_taken = without.iter().all(|path| path != found.path);
        if is_taken {
            own.bytes = own.bytes.saturating_add(found.size());
        }
        is_taken
    });
    own
}

/// Returns what a new container would miss of one whose files no backup has.
fn find_unsaved(container: &Container, budget: &mut Budget) -> Written {
    let inner = container.lock();
    let starts = [inner.record.created, inner.state.started_at].map(WallTime::seconds);
    drop(inner);
    let mut data = Written::default();
    let mut cache = Written::default();
    let upper = container.upper_dir();
    // A container that has never started may have no layer yet.
    let is_whole = matches!(upper.try_exists(), Ok(false))
        || budget.walk(&upper, |found| {
            let ages = starts.map(|start| found.stat.stx_mtime.tv_sec.saturating_sub(start));
            let is_from_start = ages.iter().any(|age| (0..=START_SECONDS).contains(age));
            match worth(found.path, is_from_start) {
                Worth::Data if found.size() > 0 => data.add(found),
                Worth::Cache if found.size() > 0 => cache.add(found),
                _ => {}
            }
            !TEMPORARY_DIRECTORIES.map(Path::new).contains(&found.path)
        });
    if cache.bytes > CACHE_BYTES_MAX {
        data.bytes = data.bytes.saturating_add(cache.bytes);
        data.places.extend(cache.places);
    }
    data.is_partial = !is_whole;
    data
}

impl Executor {
    /// Measures the volumes and paths with these `titles`, without the `excluded` ones.
    pub fn measure_data(
        &self,
        mut titles: BTreeSet<String>,
        excluded: &BTreeSet<String>,
    ) -> BTreeMap<String, Measured> {
        titles.retain(|title| !excluded.contains(title));
        let mut budget = Budget::new(titles.len());
        let mut sizes = BTreeMap::new();
        for title in titles {
            let dir = if title.starts_with('/') {
                let Ok(Some(dir)) = self.resolve_data_path(&title) else {
                    continue;
                };
                dir
            } else {
                self.inner.mounts.volumes.path(&title)
            };
            let mut size = Measured::default();
            match dir.metadata() {
                Ok(found) if found.is_dir() => {
                    let skipped: Vec<&Path> = excluded
                        .iter()
                        .filter_map(|path| Path::new(path).strip_prefix(&title).ok())
                        .collect();
                    size.is_partial = !budget.walk(&dir, |found| {
                        let is_taken = !skipped.contains(&found.path);
                        if is_taken {
                            size.bytes = size.bytes.saturating_add(found.size());
                        }
                        is_taken
                    });
                }
                Ok(found) => size.bytes = found.len(),
                Err(_) => continue,
            }
            sizes.insert(title, size);
        }
        sizes
    }

    /// Describes the standalone containers, and those of tasks that run or would start again. `without` is as
    /// for a recording.
    pub fn survey_containers(&self, without: &[String]) -> Vec<ContainerFiles> {
        let mut containers = self.inner.containers.all();
        containers.retain(|container| {
            let inner = container.lock();
            inner.record.task.is_none() || inner.state.is_running() || inner.record.is_lasting()
        });
        containers.sort_by_cached_key(|container| !container.lock().state.is_running());
        let is_lasting = |container: &mut Arc<Container>| container.lock().record.is_lasting();
        let mut lasting: Vec<_> = containers.extract_if(.., is_lasting).collect();
        lasting.retain(|container| self.has_its_compose_name(container));
        // A backup needs each lasting container, and only names the others.
        containers.truncate(CONTAINERS_MAX);
        containers.extend(lasting);
        let mut budget = Budget::new(containers.len());
        let all = containers.iter();
        all.map(|container| self.survey(container, without, &mut budget))
            .collect()
    }

    fn survey(
        &self,
        container: &Container,
        without: &[String],
        budget: &mut Budget,
    ) -> ContainerFiles {
        let record = container.lock().record.clone();
        let mut own_files = own_files::volume_name(container);
        let data = if own_files.is_some() {
            let selection = own_files::selection(container, without);
            own_files.take_if(|_| !own_files::has_any(container, &selection));
            measure_own_files(container, &selection.without, budget)
        } else {
            find_unsaved(container, budget)
        };
        let volumes = &self.inner.mounts.volumes;
        let writable = record.mounts.iter().filter(|mount| mount.writable);
        let anonymous = writable.clone().filter(|mount| {
            mount.kind == "volume"
                && volumes
                    .get(&mount.name)
                    .is_ok_and(|volume| volume.anonymous)
                && !is_empty(&volumes.path(&mount.name))
        });
        let bound =
            writable.filter(|mount| mount.kind == "bind" && is_ordinary_path(&mount.source));
        let stack = record.create.config.labels.get(STACK_LABEL);
        ContainerFiles {
            name: record
                .compose_name()
                .map_or_else(|| container.name(), str::to_owned),
            stack: stack.cloned().unwrap_or_default(),
            is_standalone: record.task.is_none(),
            is_lasting: record.is_lasting(),
            own_files,
            image: record.create.config.image.clone(),
            written: data.places.into_iter().collect(),
            size: Measured {
                bytes: data.bytes,
                is_partial: data.is_partial,
            },
            anonymous: anonymous.map(|mount| mount.destination.clone()).collect(),
            bound: bound.map(|mount| mount.source.clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_new_container_would_miss_is_data() {
        for (path, is_from_start, expected) in [
            ("var/lib/till/sales.db", true, Worth::Data),
            ("sales", false, Worth::Data),
            ("tmpl/page", false, Worth::Data),
            ("etc/till.conf", false, Worth::Data),
            ("etc/nginx/conf.d/default.conf", true, Worth::Temporary),
            ("tmp/upload", false, Worth::Temporary),
            ("var/lib/till/till.pid", false, Worth::Temporary),
            ("app/__pycache__/main.pyc", false, Worth::Temporary),
            ("root/.cache/pip/index", false, Worth::Cache),
            ("var/log/till", false, Worth::Cache),
        ] {
            assert_eq!(worth(Path::new(path), is_from_start), expected, "{path}");
        }
    }
}
