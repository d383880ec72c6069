//! Keeps the files that a release is about to take out of a project volume, in volumes of their own.
//!
//! A file that skep has written may be the only copy of a photo, since the next checkout need not
//! have it. The files are hard links, so they need no room, and stay in place until the update.
//!
//! Invariants: such a volume appears whole by one rename, and skep deletes none of its files.

use super::tree::{Content, has, mode_of, owner_of};
use super::{Changes, Entries, Update, list, set_access};
use crate::volumes::{Volume, Volumes};
use skep_base::disk;
use skep_base::error::Result;
use skep_model::Labels;
use skep_model::SET_ASIDE_INFIX;
use skep_tree::Inode;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The most numbered volumes of one project volume and cause. A node can report only 1,024 volumes.
pub(super) const VOLUMES_MAX: usize = 20;
/// Ends the name of a file whose place a directory has taken, or the reverse. `cp` replaces neither.
pub(crate) const DISPLACED_SUFFIX: &str = ".before-release";

/// Each has its own volumes, so that the owner can put photos back without undoing an edit of code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Removed,
    Replaced,
}

impl Cause {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Removed => "removed",
            Self::Replaced => "replaced",
        }
    }
}

/// The files that one update has set aside for one cause.
#[derive(Debug)]
pub(crate) struct SetAside {
    pub(crate) cause: Cause,
    pub(crate) project_volume: String,
    /// The volume that has them now.
    pub(crate) volume: String,
    /// The project's directory that the root of `volume` stands for.
    pub(crate) dir: PathBuf,
    /// Their paths within the project.
    pub(crate) files: Vec<PathBuf>,
    /// The mount was or has become a single file, which no `cp` can replace.
    pub(crate) is_file_mount: bool,
    /// A name has got [`DISPLACED_SUFFIX`].
    pub(crate) has_displaced: bool,
}

impl Update<'_> {
    /// Durably keeps all that `changes` would destroy. `is_resumed`: they are the rest of an
    /// update that was interrupted.
    pub(super) fn set_aside(
        &self,
        changes: &Changes,
        is_resumed: bool,
    ) -> io::Result<Vec<SetAside>> {
        let is_file_mount =
            self.data.find_dir(self.top)?.is_none() || self.is_displaced(changes, self.top);
        let dir = if is_file_mount {
            self.top.parent().unwrap_or(self.top)
        } else {
            self.top
        };
        let mut all = Vec::new();
        for (cause, entries) in self.losses(changes)? {
            let kept_path = |path: &Path| self.kept_path(changes, dir, path);
            let files = entries
                .iter()
                .filter(|(_, entry)| entry.content != Content::Dir);
            let kept: Entries = files
                .clone()
                .map(|(path, entry)| (kept_path(path), entry.clone()))
                .collect();
            if kept.is_empty() {
                continue;
            }
            let series = Series::of(self.volumes, self.name, cause);
            let volume = match series.find(&kept, is_resumed) {
                Some(volume) => volume,
                None => series
                    .add(|root| self.link(&entries, dir, &|path| root.join(kept_path(path))))
                    .map_err(|error| {
                        io::Error::other(format!(
                            "no file was changed, because the old ones cannot be set aside: {error}"
                        ))
                    })?,
            };
            let files: Vec<PathBuf> = files.map(|(path, _)| path.clone()).collect();
            all.push(SetAside {
                cause,
                project_volume: self.name.to_owned(),
                volume,
                dir: dir.to_owned(),
                is_file_mount,
                has_displaced: files.iter().any(|path| dir.join(kept_path(path)) != *path),
                files,
            });
        }
        Ok(all)
    }

    /// Returns the entries whose content the volume has now, and would lack after `changes`.
    fn losses(&self, changes: &Changes) -> io::Result<BTreeMap<Cause, Entries>> {
        let mut losses = BTreeMap::<Cause, Entries>::new();
        for (path, new) in changes {
            let Some(old) = self.ledger.written.get(path) else {
                continue;
            };
            let cause = match new {
                Some(new) if new.content == old.content => continue,
                Some(_) if !self.is_displaced(changes, path) => Cause::Replaced,
                _ => Cause::Removed,
            };
            if has(&self.data, path, Some(old))? {
                losses
                    .entry(cause)
                    .or_default()
                    .insert(path.clone(), old.clone());
            }
        }
        Ok(losses)
    }

    /// Returns true if `path` becomes a directory, or ceases to be one.
    fn is_displaced(&self, changes: &Changes, path: &Path) -> bool {
        match (self.ledger.written.get(path), changes.get(path)) {
            (Some(old), Some(Some(new))) => {
                (old.content == Content::Dir) != (new.content == Content::Dir)
            }
            _ => false,
        }
    }

    /// Returns where `path` goes in a volume that stands for `dir`.
    fn kept_path(&self, changes: &Changes, dir: &Path, path: &Path) -> PathBuf {
        let mut original = dir.to_owned();
        let mut kept = PathBuf::new();
        for name in path.trim_prefix(dir) {
            original.push(name);
            kept.push(name);
            if self.is_displaced(changes, &original) {
                kept.as_mut_os_string().push(DISPLACED_SUFFIX);
                // The project itself may have a file of that name.
                while self.ledger.written.contains_key(&dir.join(&kept)) {
                    kept.as_mut_os_string().push(DISPLACED_SUFFIX);
                }
            }
        }
        kept
    }

    /// Links the entries to their `target`, below copies of their directories from `top` down.
    fn link(
        &self,
        entries: &Entries,
        top: &Path,
        target: &dyn Fn(&Path) -> PathBuf,
    ) -> io::Result<()> {
        let open_dir = |path: &Path| -> io::Result<Inode> {
            Ok(self.data.find_dir(path)?.ok_or(io::ErrorKind::NotFound)?)
        };
        let mut dirs = BTreeSet::new();
        for (path, entry) in entries {
            let ancestors = path
                .ancestors()
                .skip(usize::from(entry.content != Content::Dir));
            dirs.extend(ancestors.take_while(|dir| dir.starts_with(top)));
        }
        for dir in &dirs {
            // The way back gives the application's directories the owners and modes of these.
            let original = open_dir(dir)?;
            fs::create_dir(target(dir))?;
            set_access(&target(dir), mode_of(&original), owner_of(&original))?;
        }
        for path in entries.keys().filter(|path| !dirs.contains(path.as_path())) {
            let parent = open_dir(path.parent().unwrap_or(top))?;
            fs::hard_link(
                parent.path().join(path.file_name().unwrap_or_default()),
                target(path),
            )?;
        }
        dirs.iter().try_for_each(|dir| disk::sync_dir(&target(dir)))
    }
}

/// The numbered volumes of one project volume and cause.
struct Series<'a> {
    volumes: &'a Volumes,
    /// Their names without the number.
    stem: String,
    members: BTreeMap<u64, Volume>,
}

impl<'a> Series<'a> {
    fn of(volumes: &'a Volumes, project_volume: &str, cause: Cause) -> Self {
        let project = skep_model::project_stem(project_volume);
        let stem = format!("{project}{SET_ASIDE_INFIX}{}-", cause.as_str());
        let numbered =
            |volume: Volume| Some((volume.name.strip_prefix(&stem)?.parse().ok()?, volume));
        let members = volumes.list().into_iter().filter_map(numbered).collect();
        Self {
            volumes,
            stem,
            members,
        }
    }

    /// Returns a volume that has these files already. Two services with different releases of one
    /// directory would otherwise add a volume at each start.
    fn find(&self, files: &Entries, may_have_more: bool) -> Option<String> {
        let has_files = |name: &str| -> io::Result<bool> {
            let root = Inode::open(&self.volumes.path(name))?;
            for (path, entry) in files {
                if !has(&root, path, Some(entry))? {
                    return Ok(false);
                }
            }
            Ok(may_have_more
                || list(&root, Path::new(""))?
                    .iter()
                    .all(|(path, entry)| entry.content == Content::Dir || files.contains_key(path)))
        };
        let mut names = self.members.values().rev().map(|volume| &volume.name);
        // A volume that cannot be read does not count as a copy.
        names.find(|name| has_files(name).unwrap_or(false)).cloned()
    }

    /// Creates the next volume from the directory that `build` makes, and returns its name.
    fn add(&self, build: impl FnOnce(&Path) -> io::Result<()>) -> Result<String> {
        let last = self.members.keys().next_back().unwrap_or(&0);
        let name = format!("{}{}", self.stem, last.saturating_add(1));
        self.volumes
            .create_from(&name, None, &Labels::new(), build)?;
        for (number, old) in self.members.iter().rev().skip(VOLUMES_MAX - 1) {
            if let Err(error) = self.retire(*number, old) {
                log::warn!("volume {} stays a volume of its own: {error}", old.name);
            }
        }
        Ok(name)
    }

    /// Turns a volume into a directory of the one volume for all older files.
    fn retire(&self, number: u64, old: &Volume) -> Result<()> {
        let volumes = self.volumes;
        if !volumes.users(&old.name).is_empty() {
            return Ok(());
        }
        let older = volumes.create(Volume {
            name: format!("{}older", self.stem),
            created: crate::time::now(),
            ..Volume::default()
        })?;
        // The numbers begin again once the owner has removed all numbered volumes.
        let mut dir = volumes.path(&older.name).join(number.to_string());
        while fs::exists(&dir)? {
            dir.as_mut_os_string().push("+");
        }
        fs::create_dir(&dir)?;
        // The exchange leaves an empty volume, where a rename would leave one that counts as lost.
        volumes.exchange(&old.name, &dir)?;
        volumes.remove(&old.name)
    }
}
