//! Puts staged files at a path of the node that services bind. Calls block.
//!
//! Invariants:
//! - What the path had is never deleted. It stays under a name of its own, with its identity.
//! - After a power cut, a second switch finishes the first.

use crate::disks::CONSENT_FILE;
use crate::identity;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::Mounts;
use skep_model::backup::{BoundPath, name_of_path};
use skep_model::project_files::OwnedDirectory;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::{Component, Path, PathBuf};

const STAGING: &str = ".skep-restore";
/// The same for local restore points, each of which has a directory in it.
pub(crate) const POINTS: &str = ".skep-point";
/// The root of an ext4 file system has this directory.
const LOST_AND_FOUND: &str = "lost+found";

pub(super) struct PathTarget {
    path: PathBuf,
    is_file: bool,
    /// A mount point cannot be renamed, so its entries are moved one by one.
    is_mount_point: bool,
    without: Vec<PathBuf>,
    project: Option<OwnedDirectory>,
    /// On the path's own disk, so that a rename puts the files in place.
    staging: PathBuf,
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != STAGING && name != POINTS && name != LOST_AND_FOUND && name != CONSENT_FILE {
            names.push(name.into());
        }
    }
    Ok(names)
}

fn has_files(path: &Path) -> bool {
    entries(path).map_or_else(|_| path.exists(), |names| !names.is_empty())
}

fn is_taken(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Returns a hidden directory on the disk of `path`.
fn beside(path: &Path, is_mount_point: bool, ending: &str) -> PathBuf {
    if is_mount_point {
        return path.join(ending);
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}{ending}"))
}

impl PathTarget {
    pub(super) fn new(path: PathBuf, bound: &BoundPath) -> Self {
        let is_mount_point = Mounts::read().is_mounted(&path);
        let staging = beside(&path, is_mount_point, STAGING);
        let is_plain = |path: &PathBuf| {
            path.components()
                .all(|part| matches!(part, Component::Normal(_)))
        };
        let without = bound.without.iter().map(PathBuf::from).filter(is_plain);
        Self {
            path,
            is_file: bound.is_file,
            is_mount_point,
            project: bound.project.clone(),
            without: without.chain([CONSENT_FILE.into()]).collect(),
            staging,
        }
    }

    /// Returns the target whose files are those of a local point. They are in the directory `session` if that
    /// is on their disk, because a point stays for a day, and must not be in the owner's way.
    pub(super) fn of_point(mut self, session: &Path) -> Self {
        let mounts = Mounts::read();
        self.staging = if mounts.mount_point_of(&self.path)
            == mounts.mount_point_of(&resolve_symlinks(session))
        {
            session.join(name_of_path(&self.path.to_string_lossy()))
        } else {
            beside(&self.path, self.is_mount_point, POINTS)
                .join(session.file_name().unwrap_or_default())
        };
        self
    }

    /// Returns the directory with the staged files.
    pub(super) fn tree(&self) -> PathBuf {
        self.staging.join("tree")
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn check_replaceable(&self) -> Result<()> {
        let mounts = Mounts::read();
        let mut points = mounts.points();
        match points.find(|point| point.starts_with(&self.path) && *point != self.path) {
            None => Ok(()),
            Some(below) => Err(Error::conflict(format!(
                "cannot replace {} while {} is mounted: unmount that, or take the files out with `skep backup extract`",
                self.path.display(),
                below.display()
            ))),
        }
    }

    pub(super) fn has_files(&self) -> bool {
        has_files(&self.path)
    }

    /// Returns the new directory into which the backup's files are to be unpacked.
    pub(super) fn prepare(&self) -> Result<PathBuf> {
        self.discard()?;
        let create = || {
            let missing = self
                .staging
                .ancestors()
                .skip(1)
                .take_while(|dir| !dir.exists());
            for dir in missing.collect::<Vec<_>>().into_iter().rev() {
                // A project in a user's home directory must stay that user's.
                let above = dir.parent().unwrap_or(dir).metadata()?;
                fs::create_dir(dir)?;
                match &self.project {
                    Some(project) if dir == resolve_symlinks(project.path.as_ref()) => {
                        chown(dir, Some(project.uid), Some(project.gid))?;
                    }
                    _ => chown(dir, Some(above.uid()), Some(above.gid()))?,
                }
            }
            DirBuilder::new().mode(0o700).create(&self.staging)
        };
        create().map_err(|error| disk::io_error("mkdir", &self.staging, &error))?;
        Ok(self.tree())
    }

    pub(super) fn discard(&self) -> Result<()> {
        if !self.staging.exists() {
            return Ok(());
        }
        disk::remove_tree(&self.staging)
            .map_err(|error| disk::io_error("remove", &self.staging, &error))?;
        let points = beside(&self.path, self.is_mount_point, POINTS);
        if self.staging.starts_with(&points) {
            // It stays if another point is in it.
            let _ = fs::remove_dir(points);
        }
        Ok(())
    }

    /// Returns the path that has the replaced files, if there were any. `kept` precedes its number.
    /// The file `intent` remembers that path for a second call.
    pub(super) fn switch(&self, kept: &str, intent: &Path) -> Result<Option<String>> {
        if !self.staging.exists() {
            return Err(super::lost());
        }
        let earlier: Option<PathBuf> = disk::read_record(intent)?;
        let aside = earlier.unwrap_or_else(|| self.free_name(kept));
        disk::write_record(intent, &aside, Durability::Synced)?;
        let switched = if self.is_mount_point {
            self.move_entries(&aside, kept)
        } else {
            self.rename(&aside)
        };
        switched
            .and_then(|()| self.finish(&aside))
            .map_err(|error| disk::io_error("replace", &self.path, &error))?;
        Ok(has_files(&aside).then(|| aside.display().to_string()))
    }

    fn free_name(&self, kept: &str) -> PathBuf {
        let mut candidates = (1..=u32::MAX).map(|number| {
            if self.is_mount_point {
                self.path.join(format!("{kept}{number}"))
            } else {
                PathBuf::from(format!("{}{kept}{number}", self.path.display()))
            }
        });
        candidates.find(|path| !is_taken(path)).unwrap_or_default()
    }

    fn rename(&self, aside: &Path) -> io::Result<()> {
        let tree = self.tree();
        if !tree.exists() {
            return Ok(());
        }
        let mut new = tree.clone();
        if self.is_file {
            match fs::read_dir(&tree)?.next() {
                Some(only) => new = only?.path(),
                None if is_taken(&self.path) => return Ok(()),
                None => return Err(io::Error::other("the backup lacks the file")),
            }
        }
        if is_taken(&self.path) && !is_taken(aside) {
            fs::rename(&self.path, aside)?;
        }
        fs::rename(new, &self.path)
    }

    fn move_entries(&self, aside: &Path, kept: &str) -> io::Result<()> {
        let tree = self.tree();
        // The tree takes this name once all old files are gone, so no new one is taken for an old one.
        let moving = self.staging.join("moving");
        if tree.exists() {
            fs::create_dir_all(aside)?;
            // A part of the files must not pass for the old data, or for the backup's.
            if let Some(old) = identity::read(&self.path) {
                identity::write(aside, &old)?;
                identity::remove(&self.path)?;
            }
            let is_kept = |name: &Path| name.to_string_lossy().starts_with(kept);
            for name in entries(&self.path)?.iter().filter(|name| !is_kept(name)) {
                fs::rename(self.path.join(name), aside.join(name))?;
            }
            fs::rename(&tree, &moving)?;
        }
        for name in entries(&moving)? {
            let target = self.path.join(&name);
            if !target.exists() {
                fs::rename(moving.join(name), target)?;
            }
        }
        if let Some(new) = identity::read(&moving) {
            identity::write(&self.path, &new)?;
        }
        let root = moving.metadata()?;
        chown(&self.path, Some(root.uid()), Some(root.gid()))?;
        fs::set_permissions(&self.path, root.permissions())
    }

    /// Puts back what the backup lacks on purpose, and makes all durable.
    fn finish(&self, aside: &Path) -> io::Result<()> {
        for relative in &self.without {
            let target = self.path.join(relative);
            let is_inside = |dir: &Path| {
                dir.canonicalize()
                    .is_ok_and(|dir| dir.starts_with(&self.path))
            };
            if aside.join(relative).symlink_metadata().is_ok()
                && target.parent().is_some_and(is_inside)
            {
                fs::rename(aside.join(relative), target)?;
            }
        }
        if !has_files(aside) {
            // It may still have `lost+found`, which does no harm.
            let _ = fs::remove_dir(aside);
        }
        Ok(rustix::fs::syncfs(fs::File::open(&self.staging)?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The renames of a switch, each from and to a path below the test's directory.
    const RENAMES: [(&str, &str); 2] = [("data", "data.old1"), ("staging/tree", "data")];
    const MOVES: [(&str, &str); 3] = [
        ("data/file", "data/.old1/file"),
        ("staging/tree", "staging/moving"),
        ("staging/moving/file", "data/file"),
    ];

    #[test]
    fn a_switch_that_is_cut_after_any_rename_is_finished_once() {
        for (renames, aside) in [(&RENAMES[..], "data.old1"), (&MOVES[..], "data/.old1")] {
            for done in 0..=renames.len() {
                let root = std::env::temp_dir().join(format!("skep-switch-{}", std::process::id()));
                let target = PathTarget {
                    path: root.join("data"),
                    is_file: false,
                    is_mount_point: renames == MOVES,
                    project: None,
                    without: Vec::new(),
                    staging: root.join("staging"),
                };
                for (dir, content) in [("data", "old"), ("staging/tree", "new")] {
                    fs::create_dir_all(root.join(dir)).unwrap();
                    fs::write(root.join(dir).join("file"), content).unwrap();
                }
                let intent = root.join("intent");
                let aside = root.join(aside);
                if done > 0 {
                    disk::write_record(&intent, &aside, Durability::Cached).unwrap();
                }
                for (from, to) in &renames[..done] {
                    fs::create_dir_all(root.join(to).parent().unwrap()).unwrap();
                    fs::rename(root.join(from), root.join(to)).unwrap();
                }
                for _ in 0..2 {
                    let kept = target.switch(".old", &intent).unwrap();
                    assert_eq!(kept, Some(aside.display().to_string()));
                    let read = |dir: &Path| fs::read_to_string(dir.join("file")).unwrap();
                    assert_eq!([read(&target.path), read(&aside)], ["new", "old"]);
                }
                fs::remove_dir_all(root).unwrap();
            }
        }
    }
}
