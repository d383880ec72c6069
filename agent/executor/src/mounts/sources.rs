//! Checks the host paths of a container's mounts before each start.
//!
//! Invariant: no container starts on the empty mount point of a disk that is in `/etc/fstab`, or
//! that an earlier start found mounted there. The restart policy retries a rejected start, so a
//! disk that is mounted late only delays it.

use crate::container::record::Record;
use crate::{Executor, mounts};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::mount_check::{Mounts, resolve_symlinks};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The file in the data directory that lists the mount points on which containers have had sources.
const DISKS_FILE: &str = "node/disks";
/// Maximum number of recorded mount points.
const DISKS_MAX: usize = 256;
/// Virtual file systems that are recreated at boot. Mount points under them are not recorded.
const VOLATILE: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];

/// Serialises updates of [`DISKS_FILE`].
static DISKS_LOCK: Mutex<()> = Mutex::new(());

impl Executor {
    /// Checks the bind sources, and creates the missing ones that `-v` may create. `is_new` is set
    /// for a user's first start of the container, which accepts the paths in their current state.
    pub(crate) fn prepare_sources(&self, record: &Record, is_new: bool) -> Result<()> {
        let binds = record.mounts.iter().filter(|mount| mount.kind == "bind");
        let binds: Vec<_> = binds
            .map(|mount| (mount, self.bind_source(&mount.source)))
            .collect();
        self.check_disks(
            binds.iter().map(|(_, source)| source.clone()).collect(),
            is_new,
        )?;
        for (mount, source) in binds.into_iter().filter(|(_, source)| !source.exists()) {
            if mounts::must_exist(&record.create, &mount.destination) {
                return Err(mounts::missing_source(&source));
            }
            std::fs::create_dir_all(&source).map_err(|e| {
                let what = "error while creating mount source path";
                disk::io_error("mkdir", &source, &e)
                    .context(format_args!("{what} '{}'", source.display()))
            })?;
        }
        Ok(())
    }

    /// Checks the directories that the container's volumes bind (`o=bind`).
    pub(crate) fn check_volume_devices(&self, record: &Record, is_new: bool) -> Result<()> {
        let volumes = record.mounts.iter().filter(|mount| mount.kind == "volume");
        let devices = volumes.filter_map(|mount| self.0.volumes.bound_directory(&mount.name));
        self.check_disks(devices.collect(), is_new)
    }

    fn check_disks(&self, sources: Vec<PathBuf>, is_new: bool) -> Result<()> {
        if sources.is_empty() {
            return Ok(());
        }
        let sources: Vec<PathBuf> = sources
            .iter()
            .map(|source| resolve_symlinks(source))
            .collect();
        let (mounts, file) = (Mounts::read(), self.0.settings.data_dir.join(DISKS_FILE));
        let _guard = DISKS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known: BTreeSet<PathBuf> =
            disk::read_record(&file).ok().flatten().unwrap_or_default();
        let count = known.len();
        for source in &sources {
            if let Some(mount_point) = mounts.missing_mount(source) {
                return Err(not_mounted(
                    source,
                    mount_point,
                    "remove its line from /etc/fstab",
                ));
            }
            let is_gone = |mount_point: &&Path| {
                known.contains(*mount_point)
                    && !mounts.is_mounted(mount_point)
                    && is_empty(mount_point)
            };
            if let Some(mount_point) = source.ancestors().find(is_gone).filter(|_| !is_new) {
                return Err(not_mounted(
                    source,
                    mount_point,
                    "create a file in that directory",
                ));
            }
            let mount_point = mounts
                .mount_point_of(source)
                .filter(|mount_point| !is_volatile(mount_point));
            known.extend(
                mount_point
                    .filter(|_| count < DISKS_MAX)
                    .map(Path::to_owned),
            );
        }
        if known.len() > count
            && let Err(error) = disk::write_record(&file, &known, Durability::Synced)
        {
            log::warn!("cannot remember which disks containers use: {error}");
        }
        Ok(())
    }
}

/// Returns whether `mount_point` is under `VOLATILE`. `/run/media` is an exception, because udisks mounts
/// removable disks there.
fn is_volatile(mount_point: &Path) -> bool {
    VOLATILE.iter().any(|top| mount_point.starts_with(top))
        && !mount_point.starts_with("/run/media")
}

fn is_empty(directory: &Path) -> bool {
    match std::fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(_) => !directory.exists(),
    }
}

fn not_mounted(source: &Path, mount_point: &Path, remedy: &str) -> Error {
    Error::invalid(format!(
        "the disk of {} is not mounted at {}: mount it, or {remedy} to do without the disk",
        source.display(),
        mount_point.display()
    ))
}
