//! Lists a container's file system changes by comparing its overlay upper directory with the
//! image's layers.

use super::ContainerFs;
use super::rootfs::{self, Root};
use rustix::fs::OFlags;
use skep_backend::{Change, ChangeKind};
use skep_base::disk;
use skep_base::error::{Error, Result};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum number of changes to list.
const CHANGES_MAX: usize = 1_000_000;

/// Mount points that the runtime creates. They do not count as changes.
const MOUNT_POINTS: [&str; 11] = [
    "/.dockerenv",
    "/dev",
    "/dev/console",
    "/dev/pts",
    "/dev/shm",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/mtab",
    "/etc/resolv.conf",
    "/proc",
    "/sys",
];

impl ContainerFs {
    /// Returns the paths that differ from the image, sorted by path.
    pub async fn changes(&self, name_or_id: &str) -> Result<Vec<Change>> {
        let container = self.containers.find(name_or_id)?;
        self.images.load_layers(&container).await?;
        let (layers, upper) = {
            let inner = container.lock();
            let mounts: Vec<String> = inner
                .record
                .mounts
                .iter()
                .map(|mount| mount.destination.clone())
                .collect();
            ((inner.layers.clone(), mounts), container.upper_dir())
        };
        skep_base::threads::unblock(move || {
            let lower = rootfs::open_image(&layers.0)?;
            list_changes(&upper, &lower, &layers.1)
        })
        .await
    }
}

/// Returns whether `dir` is an overlayfs opaque directory, which replaces the image's directory.
pub(super) fn is_opaque(dir: &Path) -> bool {
    let mut value = [0; 1];
    rustix::fs::lgetxattr(dir, "trusted.overlay.opaque", &mut value[..]).is_ok() && value == *b"y"
}

/// Records as deleted the image's entries that an opaque directory hides.
fn record_hidden(dir: &Path, lower: &Root, relative: &Path, changes: &mut Vec<Change>) {
    let old = lower.open_dir(relative);
    let entries = old.and_then(|old| fs::read_dir(old.path()).ok());
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name();
        if fs::symlink_metadata(dir.join(&name)).is_err() {
            changes.push(Change {
                path: format!("/{}", relative.join(name).display()),
                kind: ChangeKind::Deleted,
            });
        }
    }
}

fn list_changes(upper: &Path, lower: &Root, mounts: &[String]) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    // Directories that overlayfs copied up, perhaps only to create a mount point.
    let mut copied_up = Vec::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        let host_dir = upper.join(&dir);
        for entry in fs::read_dir(&host_dir).map_err(|e| disk::io_error("read", &host_dir, &e))? {
            let entry = entry.map_err(|e| disk::io_error("read", &host_dir, &e))?;
            let relative = dir.join(entry.file_name());
            let path = format!("/{}", relative.display());
            let meta = entry
                .metadata()
                .map_err(|e| disk::io_error("read", &host_dir, &e))?;
            let is_mount_point = MOUNT_POINTS.contains(&path.as_str()) || mounts.contains(&path);
            let existed = lower.open(&relative, OFlags::PATH | OFlags::NOFOLLOW).ok();
            if meta.is_dir() {
                if is_opaque(&entry.path()) {
                    record_hidden(&entry.path(), lower, &relative, &mut changes);
                }
                dirs.push(relative);
            }
            if is_mount_point {
                continue;
            }
            // An overlayfs whiteout marks a file that was deleted from the image.
            let whiteout = meta.file_type().is_char_device() && meta.rdev() == 0;
            let kind = match (whiteout, &existed) {
                (true, Some(_)) => ChangeKind::Deleted,
                (true, None) => continue,
                (false, Some(_)) => ChangeKind::Modified,
                (false, None) => ChangeKind::Added,
            };
            if let Some(old) = existed
                && meta.is_dir()
                && rustix::fs::fstat(&old).is_ok_and(|old| {
                    (old.st_mode, old.st_uid, old.st_gid) == (meta.mode(), meta.uid(), meta.gid())
                })
            {
                copied_up.push(path.clone());
            }
            changes.push(Change { path, kind });
            if changes.len() > CHANGES_MAX {
                return Err(Error::internal(format!("more than {CHANGES_MAX} changes")));
            }
        }
    }
    changes.sort_by(|one, other| one.path.cmp(&other.path));
    // Deepest first: such a directory counts only if something inside it changed.
    copied_up.sort_by(|one, other| other.cmp(one));
    for dir in copied_up {
        let inside = format!("{dir}/");
        let at = changes.partition_point(|change| change.path.as_str() < inside.as_str());
        if !changes
            .get(at)
            .is_some_and(|change| change.path.starts_with(&inside))
        {
            changes.retain(|change| change.path != dir);
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs root to set overlayfs attributes.
    #[test]
    #[ignore = "needs root"]
    fn an_opaque_directory_lists_hidden_files_as_deleted() {
        skep_compat::require_root();
        let base = std::env::temp_dir().join(format!("skep-changes-{}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        for file in [
            "image/data/old",
            "image/data/kept",
            "upper/data/kept",
            "upper/data/new",
        ] {
            let path = base.join(file);
            fs::create_dir_all(path.parent().expect("has one")).expect("makes");
            fs::write(path, file).expect("writes");
        }
        let image = [base.join("image")];
        let lower = rootfs::open_image(&image).expect("opens");
        let pairs = |changes: Vec<Change>| -> Vec<(String, ChangeKind)> {
            changes
                .into_iter()
                .map(|one| (one.path, one.kind))
                .collect()
        };
        let listed = list_changes(&base.join("upper"), &lower, &[]).expect("lists");
        assert!(!pairs(listed).iter().any(|(path, _)| path == "/data/old"));

        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::lsetxattr(
            base.join("upper/data"),
            "trusted.overlay.opaque",
            b"y",
            flags,
        )
        .expect("marks");
        let listed = list_changes(&base.join("upper"), &lower, &[]).expect("lists");
        let expected = [
            ("/data", ChangeKind::Modified),
            ("/data/kept", ChangeKind::Modified),
            ("/data/new", ChangeKind::Added),
            ("/data/old", ChangeKind::Deleted),
        ];
        assert_eq!(
            pairs(listed),
            expected.map(|(path, kind)| (path.to_owned(), kind))
        );
        let _ = fs::remove_dir_all(&base);
    }
}
