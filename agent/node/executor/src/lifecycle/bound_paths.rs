//! Looks at the paths of the node in which services have data. Calls block.

use super::Executor;
use crate::disks::is_volatile;
use crate::volumes::transfer::check_room;
use crate::volumes::tree_size;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_model::identity::DataCopy;
use skep_model::{SECOND, WallTime, is_ordinary_path};
use skep_tree::{Inode, Kind};
use skep_types::backup::{FoundPath, FoundSource};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

/// A larger YAML file is taken for no Compose file.
const COMPOSE_FILE_BYTES_MAX: u64 = 1 << 20;
/// Many programs share these directories, so a Compose file does not make one a project.
const SHARED_DIRECTORIES: [&str; 4] = ["/", "/etc", "/tmp", "/var/tmp"];

/// Returns the YAML files in `dir` that define or include services.
fn compose_files(dir: &Path) -> Vec<String> {
    let is_compose_key = |line: &str| {
        let key = line.trim_start_matches(['\u{feff}', '{']);
        key.starts_with("services:") || key.starts_with("include:")
    };
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let extension = path.extension().unwrap_or_default();
        let is_small =
            |found: fs::Metadata| found.is_file() && found.len() <= COMPOSE_FILE_BYTES_MAX;
        if (extension == "yaml" || extension == "yml")
            && path.metadata().is_ok_and(is_small)
            && fs::read_to_string(&path).is_ok_and(|text| text.lines().any(is_compose_key))
        {
            files.extend(path.to_str().map(str::to_owned));
        }
    }
    files
}

/// Returns true if a container has data at `target`, below its `root`, that is no longer at `source`.
fn has_parted(source: &Path, root: &Path, target: &str, started_at: WallTime) -> bool {
    let target = Path::new(target.trim_start_matches('/'));
    let mounted = Inode::open(root).and_then(|root| root.find(target));
    let Ok(Some(mounted)) = mounted else {
        return false;
    };
    // Each editor replaces a file. That loses nothing unless the container has written to the old one.
    let is_written = || {
        let found = mounted.path().metadata();
        found.is_ok_and(|found| {
            WallTime(
                found
                    .mtime()
                    .saturating_mul(SECOND)
                    .saturating_add(found.mtime_nsec()),
            ) >= started_at
        })
    };
    let has_data = match mounted.kind() {
        Kind::Directory => true,
        Kind::File => is_written(),
        _ => false,
    };
    has_data && Inode::open(source).is_ok_and(|source| source.id() != mounted.id())
}

impl Executor {
    pub fn find_source(&self, path: &str) -> FoundSource {
        let found = self.find_path(path);
        let path = Path::new(path);
        // No spec names its project's directory, so the nearest one with a Compose file counts as that.
        let project = path
            .ancestors()
            .take_while(|dir| !SHARED_DIRECTORIES.map(Path::new).contains(dir))
            .map(compose_files)
            .find(|files| !files.is_empty());
        FoundSource {
            is_empty: path.is_dir() && crate::disks::is_empty(path),
            compose_files: project.unwrap_or_default(),
            found,
        }
    }

    pub fn find_path(&self, path: &str) -> FoundPath {
        let resolved = match self.resolve_data_path(path) {
            Ok(Some(resolved)) => resolved,
            Ok(None) => return FoundPath::NoData,
            Err(error) => return FoundPath::Unavailable(error.message),
        };
        let relative = |below: &Path| {
            let rest = below.strip_prefix(&resolved).ok()?;
            Some(rest.to_string_lossy().into_owned()).filter(|rest| !rest.is_empty())
        };
        // A recording fails as a whole, so a failed disk must not get into that of the project's other data.
        if let Err(errno) = disk::check_writable(&resolved)
            && errno != rustix::io::Errno::ROFS
        {
            return FoundPath::Unavailable(format!("its disk is out of order: {errno}"));
        }
        // A backup of what is there now would lack what that container has written.
        if let Some((container, source)) = self.replaced_source(&resolved) {
            let (noun, remedy) = if Path::new(&source).is_dir() {
                ("directory", "put that back, or")
            } else {
                ("file", "copy that out with `skep cp`, and")
            };
            return FoundPath::Unavailable(format!(
                "container {container} still writes to the {noun} that was {source} when it started: \
                 {remedy} restart the container on the present one"
            ));
        }
        match resolved.metadata() {
            Ok(found) if found.is_file() => FoundPath::File,
            Ok(found) if found.is_dir() => {
                let data_dir = resolve_symlinks(self.inner.paths.data_dir());
                let table = Mounts::read();
                let disk = table.mount_point_of(&resolved);
                let disk = disk.filter(|point| point.parent().is_some() && !is_volatile(point));
                let mounts = table.points().filter(|point| !point.starts_with(&data_dir));
                FoundPath::Directory {
                    mounts: mounts.filter_map(relative).collect(),
                    data_dir: relative(&data_dir),
                    disk: disk
                        .map(|point| point.display().to_string())
                        .unwrap_or_default(),
                }
            }
            Ok(_) => FoundPath::NoData,
            Err(error) if error.kind() == io::ErrorKind::NotFound => FoundPath::Missing,
            Err(error) => FoundPath::Unavailable(disk::io_error("stat", &resolved, &error).message),
        }
    }

    /// Gives a volume or a bound directory the mark of a backup. `title` is a name, or a path.
    pub fn mark_data(&self, title: &str) -> Option<DataCopy> {
        let dir = if title.starts_with('/') {
            self.resolve_data_path(title).ok()??
        } else {
            self.inner.mounts.volumes.path(title)
        };
        let identities = &self.inner.mounts.volumes.identities;
        // A container that writes to the directory that was here has the right data, and must run on.
        let is_in_use = dir.is_dir() && self.replaced_source(&dir).is_none();
        is_in_use.then(|| identities.mark(title, &dir))
    }

    /// Returns a running container and its writable source, at or below `dir`, whose place another
    /// directory or file has taken. The kernel's mount follows the earlier one.
    fn replaced_source(&self, dir: &Path) -> Option<(String, String)> {
        for container in self.inner.containers.all() {
            let inner = container.lock();
            if !inner.state.is_running() {
                continue;
            }
            let root = PathBuf::from(format!("/proc/{}/root/.", inner.state.pid));
            let started_at = inner.state.started_at;
            let mounts = inner.record.mounts.clone();
            drop(inner);
            let mut binds = mounts.into_iter().filter(|mount| mount.kind == "bind");
            let replaced = binds.find(|mount| {
                let source = resolve_symlinks(Path::new(&mount.source));
                mount.writable
                    && source.starts_with(dir)
                    && has_parted(&source, &root, &mount.destination, started_at)
            });
            if let Some(mount) = replaced {
                return Some((container.name(), mount.source));
            }
        }
        None
    }

    /// Returns a path without its symlinks, or `None` if it cannot be an application's data.
    ///
    /// # Errors
    /// Its disk is not mounted.
    pub(super) fn resolve_data_path(&self, path: &str) -> Result<Option<PathBuf>> {
        let resolved = resolve_symlinks(Path::new(path));
        let is_own = resolved.starts_with(resolve_symlinks(self.inner.paths.data_dir()));
        let goes_up = resolved
            .components()
            .any(|part| part == Component::ParentDir);
        if is_own || goes_up || !is_ordinary_path(&resolved.to_string_lossy()) {
            return Ok(None);
        }
        self.inner
            .mounts
            .disks()
            .check(vec![resolved.clone()], false)?;
        Ok(Some(resolved))
    }

    /// Returns the sources by which containers can mount a path.
    pub(super) fn aliases(&self, path: &Path) -> Vec<PathBuf> {
        let resolved = resolve_symlinks(path);
        let volumes = &self.inner.mounts.volumes;
        let binding = volumes.list().into_iter().filter(|volume| {
            let bound = volumes.bound_directory(&volume.name);
            bound.is_some_and(|bound| resolve_symlinks(&bound).starts_with(&resolved))
        });
        let mut all: Vec<PathBuf> = binding.map(|volume| volumes.path(&volume.name)).collect();
        all.extend([path.to_owned(), resolved.clone()]);
        all
    }

    /// Fails unless the paths can be read, and a copy of them fits beside the volumes.
    pub fn check_adoption<'a>(&self, paths: impl Iterator<Item = &'a String>) -> Result<()> {
        let mut paths: Vec<PathBuf> = paths
            .map(|path| resolve_symlinks(Path::new(path)))
            .collect();
        self.inner.mounts.disks().check(paths.clone(), false)?;
        paths.sort();
        paths.dedup_by(|below, above| below.starts_with(above));
        let size_of = |path: &PathBuf| match path.metadata() {
            Ok(found) if found.is_file() => found.len(),
            _ => tree_size(path),
        };
        let bytes: u64 = paths.iter().map(size_of).sum();
        let volumes = self.inner.paths.data_dir().join("volumes");
        check_room(&volumes, bytes).map_err(|error| {
            let shown: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
            Error::internal(format!(
                "cannot copy the {} MB of {} into a replicated volume: {error}: free space, and deploy again",
                bytes.div_ceil(1_000_000),
                shown.join(" and ")
            ))
        })
    }

    /// Returns true if the volumes are on a disk of their own.
    pub fn has_volumes_disk(&self) -> bool {
        crate::disks::has_volumes_disk(self.inner.paths.data_dir())
    }

    /// Resolves once a restore has found a disk that was mounted for the volumes after the agent's start.
    pub async fn volumes_remounted(&self) {
        self.inner.mounts.volumes.remounted().await;
    }

    /// Returns true once the volumes' disk is mounted, after this agent has started without it.
    pub fn has_disk_returned(&self) -> bool {
        let mounts = &self.inner.mounts;
        mounts.volumes.check_disk().is_err() && mounts.disks().check_volumes().is_ok()
    }
}
