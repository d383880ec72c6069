//! Remembers on which disks containers have had their data, and notices one that is missing.
//!
//! Invariant: no container starts on what the mount point of such a disk shows without it, be that
//! an empty directory or an older copy. The same holds for any disk in `/etc/fstab`. The restart
//! policy retries a rejected start, so a disk that is mounted late only delays it.

use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use skep_base::error::{Error, Result};
use skep_base::mirror;
use skep_base::mutex::lock;
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_units::shell_word;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The file in the data directory that lists the mount points on which containers have had sources.
const DISKS_FILE: &str = "node/disks";
/// The file that lists those of them whose disk hides other files.
const COVERING_FILE: &str = "node/covering-disks";
/// With this file in such a mount point, the owner chooses the files that the disk used to hide.
pub(crate) const CONSENT_FILE: &str = ".skep-without-disk";
/// Maximum number of recorded mount points.
const DISKS_MAX: usize = 256;
/// Virtual file systems that are recreated at boot. Mount points under them are not recorded.
const VOLATILE: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];

pub(crate) struct Disks {
    data_dir: PathBuf,
    known: Mutex<Known>,
}

#[derive(Clone, Default)]
struct Known {
    all: BTreeSet<PathBuf>,
    covering: BTreeSet<PathBuf>,
}

impl Known {
    /// Returns the mount point above `source` that lacks its disk, and how to do without that disk.
    fn missing<'a>(
        &self,
        mounts: &'a Mounts,
        source: &'a Path,
        is_new: bool,
    ) -> Option<(&'a Path, String)> {
        if let Some(mount_point) = mounts.missing_mount(source) {
            return Some((mount_point, "remove its line from /etc/fstab".to_owned()));
        }
        let gone = source
            .ancestors()
            .filter(|above| self.all.contains(*above) && !mounts.is_mounted(above));
        for mount_point in gone.filter(|_| !is_new) {
            if self.covering.contains(mount_point) && !mount_point.join(CONSENT_FILE).exists() {
                let remedy = format!("create the file {CONSENT_FILE} among the older files there");
                return Some((mount_point, remedy));
            }
            if is_empty(mount_point) {
                return Some((mount_point, "create a file in that directory".to_owned()));
            }
        }
        None
    }
}

impl Disks {
    pub(crate) fn open(data_dir: &Path) -> Self {
        let remedy = "a container may start before a disk that /etc/fstab does not list is \
            mounted: mount all disks, and remove this file";
        let read = |file: &str| mirror::read_or_report(&data_dir.join(file), remedy);
        Self {
            data_dir: data_dir.to_owned(),
            known: Mutex::new(Known {
                all: read(DISKS_FILE).unwrap_or_default(),
                covering: read(COVERING_FILE).unwrap_or_default(),
            }),
        }
    }

    /// Returns the mount point above a resolved path that lacks its disk. It records nothing.
    pub(crate) fn missing(&self, mounts: &Mounts, source: &Path) -> Option<PathBuf> {
        let known = lock(&self.known).clone();
        let (mount_point, _) = known.missing(mounts, source, false)?;
        Some(mount_point.to_owned())
    }

    /// Fails if `source` is on a disk that is not mounted. It records nothing.
    pub(crate) fn check_mounted(&self, source: &Path) -> Result<()> {
        let source = resolve_symlinks(source);
        let mounts = Mounts::read();
        let known = lock(&self.known).clone();
        match known.missing(&mounts, &source, false) {
            Some((mount_point, remedy)) => Err(not_mounted(&source, mount_point, &remedy)),
            None => Ok(()),
        }
    }

    /// Fails if the disk of the volumes' directory is not mounted.
    pub(crate) fn check_volumes(&self) -> Result<()> {
        let volumes = self.data_dir.join("volumes");
        let own_disk = Mounts::read()
            .mount_point_of(&resolve_symlinks(&self.data_dir))
            .map(Path::to_owned);
        // The list is on the data directory's disk, so it cannot show that this disk is missing.
        self.check_except(vec![volumes], false, own_disk.as_deref())
    }

    /// Fails if one of `sources` is on a disk that is not mounted, and records their mount points.
    /// `is_new` accepts the paths as they are, unless `/etc/fstab` lists their disk.
    pub(crate) fn check(&self, sources: Vec<PathBuf>, is_new: bool) -> Result<()> {
        self.check_except(sources, is_new, None)
    }

    fn check_except(
        &self,
        sources: Vec<PathBuf>,
        is_new: bool,
        unrecorded: Option<&Path>,
    ) -> Result<()> {
        if sources.is_empty() {
            return Ok(());
        }
        let mounts = Mounts::read();
        let mut stored = lock(&self.known);
        let mut known = stored.clone();
        for source in sources.iter().map(|source| resolve_symlinks(source)) {
            if let Some((mount_point, remedy)) = known.missing(&mounts, &source, is_new) {
                return Err(not_mounted(&source, mount_point, &remedy));
            }
            let mount_point = mounts.mount_point_of(&source);
            let mount_point =
                mount_point.filter(|point| !is_volatile(point) && Some(*point) != unrecorded);
            if let Some(point) = mount_point.filter(|_| known.all.len() < DISKS_MAX) {
                known.all.insert(point.to_owned());
                if hides_files(point) {
                    known.covering.insert(point.to_owned());
                }
            }
        }
        let write = |file: &str, new: &BTreeSet<PathBuf>, old: &BTreeSet<PathBuf>| {
            if new == old {
                Ok(())
            } else {
                mirror::write(&self.data_dir.join(file), new)
            }
        };
        let written = write(COVERING_FILE, &known.covering, &stored.covering)
            .and_then(|()| write(DISKS_FILE, &known.all, &stored.all));
        match written {
            Ok(()) => *stored = known,
            Err(error) => log::warn!("cannot remember which disks containers use: {error}"),
        }
        Ok(())
    }
}

/// Fails if a backup has found `path` on a disk at `mount_point`, and this node has none there. The
/// disk would later hide the restored files, and all that is written to them.
pub(crate) fn check_former_disk(path: &Path, mount_point: &Path) -> Result<()> {
    let is_below = mount_point.is_absolute() && path.starts_with(mount_point);
    let mounts = Mounts::read();
    let has_disk = mounts
        .mount_point_of(path)
        .is_some_and(|point| point.starts_with(mount_point));
    if is_below && !has_disk && !mount_point.join(CONSENT_FILE).exists() {
        return Err(former_disk_error(path, mount_point));
    }
    Ok(())
}

/// Returns true if the directory of the volumes is on another disk than the data directory.
pub(crate) fn has_volumes_disk(data_dir: &Path) -> bool {
    let mounts = Mounts::read();
    let volumes = resolve_symlinks(&data_dir.join("volumes"));
    mounts.mount_point_of(&volumes) != mounts.mount_point_of(&resolve_symlinks(data_dir))
}

/// Like [`check_former_disk`], for volumes that a backup has found on a disk of their own.
pub(crate) fn check_former_volumes_disk(data_dir: &Path) -> Result<()> {
    let volumes = data_dir.join("volumes");
    if has_volumes_disk(data_dir) || volumes.join(CONSENT_FILE).exists() {
        return Ok(());
    }
    Err(former_disk_error(Path::new("the volumes"), &volumes))
}

fn former_disk_error(source: &Path, mount_point: &Path) -> Error {
    let point = shell_word(&mount_point.to_string_lossy());
    Error::invalid(format!(
        "the disk of {} is not mounted at {point}, and may have newer files than the backup. On that \
         board, do one of these, and restore again:\n  \
         use the disk as it is: `sudo mkdir -p {point} && sudo mount DEVICE {point}`, and add it to /etc/fstab\n  \
         do without it: `sudo mkdir -p {point} && sudo touch {point}/{CONSENT_FILE}`",
        source.display()
    ))
}

/// Returns true if the directory beneath a mount has entries.
fn hides_files(mount_point: &Path) -> bool {
    let look = || {
        // A copy of the parent's mount has none of the mounts below it.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let parent = open_tree(CWD, mount_point.parent()?, flags).ok()?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let hidden =
            rustix::fs::openat(&parent, mount_point.file_name()?, flags, Mode::empty()).ok()?;
        let mut names = rustix::fs::Dir::new(hidden).ok()?.flatten();
        Some(names.any(|entry| !matches!(entry.file_name().to_bytes(), b"." | b"..")))
    };
    look().unwrap_or(false)
}

/// Returns whether `mount_point` is under `VOLATILE`. `/run/media` is an exception, because udisks
/// mounts removable disks there.
pub(crate) fn is_volatile(mount_point: &Path) -> bool {
    VOLATILE.iter().any(|top| mount_point.starts_with(top))
        && !mount_point.starts_with("/run/media")
}

pub(crate) fn is_empty(directory: &Path) -> bool {
    match std::fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(_) => !directory.exists(),
    }
}

pub(crate) fn not_mounted(source: &Path, mount_point: &Path, remedy: &str) -> Error {
    Error::invalid(format!(
        "the disk of {} is not mounted at {}: mount it, or {remedy} to do without the disk",
        source.display(),
        mount_point.display()
    ))
}
