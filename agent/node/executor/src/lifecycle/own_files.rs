//! Finds the [`OwnFiles`] of lasting containers for a backup, and gives restored ones to a container. Calls block.
//!
//! Invariant: files that restored ones displace are in a volume before they leave their container.

use super::Executor;
use super::takeover::is_being_removed;
use crate::container::Container;
use crate::disks::is_empty;
use crate::volumes::copy_layer;
use skep_base::disk;
use skep_base::error::Result;
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::Mounts;
use skep_model::{KEPT_INFIX, Labels, OWN_FILES_IMAGE_LABEL, OwnFiles};
use skep_oci::task::{SERVICE_NAME_LABEL, TASK_NAME_LABEL};
use skep_replica::Selection;
use skep_tree::{Found, Kind, Order};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Programs expect that these do not outlast a boot.
const TEMPORARY: [&str; 2] = ["run", "tmp"];
/// The runtime makes this mount point in a container with an init process.
const INIT: &str = "sbin/docker-init";

/// Returns the name under which a backup has a container's own files, if it is a lasting one.
pub(super) fn volume_name(container: &Container) -> Option<String> {
    let inner = container.lock();
    let record = Some(&inner.record).filter(|record| record.is_lasting())?;
    let labels = &record.create.config.labels;
    let service = labels.get(SERVICE_NAME_LABEL)?;
    // The name of a global service's task has its node in place of a slot.
    let slot = labels.get(TASK_NAME_LABEL)?.rsplit('.').nth(1)?;
    let slot = slot.parse().unwrap_or(0);
    Some(OwnFiles { service, slot }.volume())
}

/// Returns the part of a container's upper directory that a backup has. `without` has `SERVICE/PATH` for any service.
pub(super) fn selection(container: &Container, without: &[String]) -> Selection {
    let inner = container.lock();
    let service = inner.record.create.config.labels.get(SERVICE_NAME_LABEL);
    let excluded = without
        .iter()
        .filter_map(|path| Path::new(path).strip_prefix(service?).ok());
    let paths = excluded.chain(TEMPORARY.map(Path::new));
    Selection {
        only: None,
        without: paths.map(PathBuf::from).collect(),
    }
}

/// Returns false if the selected part has only directories and mount points, which each start makes again.
pub(super) fn has_any(container: &Container, selection: &Selection) -> bool {
    // `/` excludes all.
    if selection.without.contains(&PathBuf::new()) {
        return false;
    }
    let record = container.lock().record.clone();
    let targets = record
        .mounts
        .iter()
        .map(|mount| Path::new(&mount.destination));
    let targets = targets.chain(record.files.iter().map(PathBuf::as_path));
    // A symlink of the image may lead a mount into another directory.
    let mount_points: Vec<_> = targets
        .chain([Path::new(INIT)])
        .map(Path::file_name)
        .collect();
    let mut visit = |found: &Found<'_, ()>| {
        if selection.without.iter().any(|path| path == found.path) {
            return Ok(None);
        }
        match found.kind() {
            Kind::Directory | Kind::Socket => Ok(Some(())),
            Kind::File if found.size() == 0 && mount_points.contains(&found.path.file_name()) => {
                Ok(None)
            }
            _ => Err(io::ErrorKind::AlreadyExists.into()),
        }
    };
    match File::open(container.upper_dir()) {
        // A directory that cannot be read counts too, so that the backup fails, and does not lack it in silence.
        Ok(top) => skep_tree::walk(&top, Path::new("."), Order::Listed, &mut visit).is_err(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Returns the digest of an image's reference, or all of it if it has none.
fn version_of(image: &str) -> &str {
    image.split_once('@').map_or(image, |(_, digest)| digest)
}

impl Executor {
    /// Returns the current container whose own files have this name, unless restored ones wait to replace them.
    pub(super) fn container_with_files(&self, name: &str) -> Option<Arc<Container>> {
        if OwnFiles::of(name).is_none() || self.inner.mounts.volumes.get(name).is_ok() {
            return None;
        }
        self.inner.containers.all().into_iter().find(|container| {
            volume_name(container).is_some_and(|own| own == name)
                && self.has_its_compose_name(container)
                && !is_being_removed(container)
        })
    }

    /// Returns true if `name` stands for a container that has own files.
    pub(super) fn has_own_files(&self, name: &str) -> bool {
        self.container_with_files(name)
            .is_some_and(|container| has_any(&container, &selection(&container, &[])))
    }

    /// Gives a container that is about to start the files that a restore has left for its slot. After a power cut,
    /// the next start goes on with that.
    pub(super) fn take_restored_files(&self, container: &Container) -> Result<()> {
        let volumes = &self.inner.mounts.volumes;
        let Some(volume) = volume_name(container).and_then(|name| volumes.get(&name).ok()) else {
            return Ok(());
        };
        let name = &volume.name;
        let restored = volumes.path(name);
        let image = container.lock().record.create.config.image.clone();
        let saved_image = volume.labels.get(OWN_FILES_IMAGE_LABEL);
        if is_empty(&restored) {
            // An earlier start has moved them.
        } else if saved_image.is_some_and(|saved| version_of(saved) != version_of(&image)) {
            // A new image would have got a new container, and those files may hide parts of it.
            let aside = self.set_files_aside(name, &restored)?;
            log::warn!(
                "container {} has another image than in the backup, so its restored files stay in volume {aside}",
                container.name()
            );
        } else {
            let upper = container.upper_dir();
            if has_any(container, &Selection::default()) {
                self.set_files_aside(name, &upper)?;
            }
            let replace = || {
                // With its option `index`, overlayfs refuses an upper directory that it has not seen with these layers.
                let _ = rustix::fs::removexattr(&restored, "trusted.overlay.origin");
                for dir in [&upper, &container.dir.join("index")] {
                    if dir.exists() {
                        disk::remove_tree(dir)?;
                    }
                }
                fs::create_dir(&upper)
            };
            replace().map_err(|error| disk::io_error("replace", &upper, &error))?;
            if self.is_beside_volumes(&upper) {
                volumes.exchange(name, &upper)?;
            } else {
                copy_layer(&restored, &upper)?;
            }
        }
        self.primaries().delete(name)
    }

    fn is_beside_volumes(&self, dir: &Path) -> bool {
        let mounts = Mounts::read();
        let volumes = resolve_symlinks(&self.inner.paths.data_dir().join("volumes"));
        mounts.mount_point_of(&resolve_symlinks(dir)) == mounts.mount_point_of(&volumes)
    }

    /// Returns the new volume that has the files of `dir`.
    fn set_files_aside(&self, name: &str, dir: &Path) -> Result<String> {
        let volumes = &self.inner.mounts.volumes;
        let primaries = self.primaries();
        let aside = primaries.free_name(&format!("{name}{KEPT_INFIX}"), &[]);
        primaries.install(&aside, None, &Labels::new(), |data| fs::create_dir(data))?;
        if self.is_beside_volumes(dir) {
            volumes.exchange(&aside, dir)?;
        } else {
            // A start that fails again and again must not leave a volume each time.
            copy_layer(dir, &volumes.path(&aside))
                .inspect_err(|_| drop(primaries.delete(&aside)))?;
        }
        Ok(aside)
    }
}
