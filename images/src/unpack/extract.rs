//! Extracts an untrusted tar stream into an existing directory tree, for `cp` in both directions.
//! Unlike in a layer, whiteouts have no meaning here.
//!
//! Invariant: nothing outside the root is created or changed, whatever the names and link targets
//! in the archive, and even if another process changes the tree meanwhile. Only device nodes and
//! changes of owner need privileges.

pub use super::entry::Overwrite;
pub use super::safe_root::Symlinks;

use super::apply::set_xattrs;
use super::entry::{Access, Target, node_type};
use super::safe_root::{PathComponents, RootDir};
use rustix::{fs::Mode, io::Errno};
use skep_tree::{Entry, Kind, Member, TarReader, Time, Writeback};
use std::sync::Arc;
use std::{
    io::{self, Read},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Component, Path, PathBuf},
};

/// Mode of a parent directory that has no entry in the archive.
const IMPLIED_MODE: u32 = 0o755;
/// The permissions that a directory's owner needs in order to fill it.
const OWNER_RWX: u32 = 0o700;

/// The owner of the extracted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The user and group in the archive.
    Archive,
    /// The owner of the directory that receives the entry.
    ParentDir,
    /// The user who extracts the archive.
    Process,
}

/// Where and how an archive is extracted.
pub struct Options<'a> {
    /// The destination, as a path inside the root. It must exist, and its own metadata is not
    /// changed.
    pub dir: &'a Path,
    /// Maps the name of an entry or of a hard link's source to a path relative to `dir`. `None`
    /// rejects the archive.
    pub map_name: &'a dyn Fn(&Path) -> Option<PathBuf>,
    pub symlinks: Symlinks,
    pub overwrite: Overwrite,
    pub owner: Owner,
    /// If set, devices and FIFOs are not created, and this receives their names.
    pub skip_nodes: Option<&'a dyn Fn(&Path)>,
    /// Maximum number of entries, as a guard against tar bombs.
    pub entries_max: usize,
}

/// A failed extraction. The entries before the failure remain.
#[derive(Debug)]
pub enum ExtractError {
    /// The archive is unreadable, malformed or has too many entries.
    Archive(io::Error),
    /// The entry with this name in the archive was not written.
    Entry(PathBuf, EntryError),
}

/// The reason why an entry was not written.
#[derive(Debug)]
pub enum EntryError {
    /// Its name is outside the destination.
    NameOutside,
    /// Its path has a symlink that [`Symlinks::Beneath`] forbids.
    SymlinkOutside,
    /// It is a hard link whose source is missing or outside the destination.
    NoLinkSource,
    Io(io::Error),
}

impl From<io::Error> for EntryError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Extracts `archive` below the directory `root`, which may be open with `O_PATH`.
///
/// # Errors
/// Stops at the first entry that cannot be read or written.
pub fn extract(
    root: BorrowedFd<'_>,
    archive: &mut dyn Read,
    options: &Options<'_>,
) -> Result<(), ExtractError> {
    extract_for(root, archive, options, None)
}

/// Like [`extract`], but the IDs of a `user` and its group take the place of [`Options::owner`].
///
/// # Errors
/// Stops at the first entry that cannot be read or written.
pub fn extract_for(
    root: BorrowedFd<'_>,
    archive: &mut dyn Read,
    options: &Options<'_>,
    user: Option<(u32, u32)>,
) -> Result<(), ExtractError> {
    let root = root.try_clone_to_owned().map_err(ExtractError::Archive)?;
    let mut writer = TreeWriter {
        root: RootDir::new(root, options.symlinks),
        options,
        user,
        dirs: Vec::new(),
        writeback: Writeback::default(),
    };
    let mut tar = TarReader::new(archive);
    let mut count = 0;
    while let Some(mut member) = tar.next_member().map_err(ExtractError::Archive)? {
        if count >= options.entries_max {
            let message = format!("more than {} entries", options.entries_max);
            return Err(ExtractError::Archive(io::Error::other(message)));
        }
        count += 1;
        let written = writer.write_entry(&mut member);
        written.map_err(|error| ExtractError::Entry(member.entry.os_path().into(), error))?;
    }
    for dir in writer.dirs.iter().rev() {
        // A later entry or another process may have replaced the directory.
        let _ = writer.finish_dir(dir);
    }
    let finished = writer.writeback.finish();
    finished.map_err(|e| ExtractError::Entry(".".into(), e.into()))
}

fn write_xattrs(fd: BorrowedFd<'_>, entry: &Entry) -> io::Result<()> {
    set_xattrs(fd, entry).map_err(|(name, errno)| skep_tree::at(name, &errno.into()))
}

/// A path inside the root, split before its last component.
struct EntryPath {
    parent: PathComponents,
    name: Vec<u8>,
}

/// A directory whose metadata is completed after the last entry. Creating entries in it changes its
/// mtime, and its mode may forbid an unprivileged process to create them.
struct DeferredDir {
    path: EntryPath,
    mode: u32,
    mtime: Time,
}

struct TreeWriter<'a> {
    root: RootDir,
    options: &'a Options<'a>,
    user: Option<(u32, u32)>,
    dirs: Vec<DeferredDir>,
    writeback: Writeback,
}

impl TreeWriter<'_> {
    fn write_entry(
        &mut self,
        Member { entry, body, .. }: &mut Member<'_>,
    ) -> Result<(), EntryError> {
        let Some(path) = self.entry_path(&entry.os_path())? else {
            return Ok(());
        };
        if node_type(entry.kind).is_some()
            && let Some(skip) = self.options.skip_nodes
        {
            skip(&entry.os_path());
            return Ok(());
        }
        let parent = self.create_parent(&path.parent)?;
        let target = self.target(&parent, &path);
        let access = Access {
            owner: self.owner(entry, &parent)?,
            mode: entry.mode,
        };
        match (entry.kind, node_type(entry.kind)) {
            (Kind::Directory, _) => {
                self.write_dir(target, &path, access)?;
                if self.takes_xattrs(entry) {
                    write_xattrs(target.open_dir()?.as_fd(), entry)?;
                }
                self.dirs.push(DeferredDir {
                    path,
                    mode: entry.mode,
                    mtime: entry.mtime,
                });
                return Ok(());
            }
            (Kind::File, _) => target.write_file(|file| {
                let file = Arc::new(file);
                body.write_to(&file, &mut self.writeback)?;
                access.apply(file.as_fd())?;
                if self.takes_xattrs(entry) {
                    write_xattrs(file.as_fd(), entry)?;
                }
                Ok::<(), EntryError>(())
            })?,
            (Kind::Symlink, _) if entry.link.is_empty() => {
                return Err(EntryError::Io(io::ErrorKind::InvalidData.into()));
            }
            (Kind::Symlink, _) => target.create_symlink(&entry.link, access.owner)?,
            (Kind::HardLink, _) if entry.link.is_empty() => return Err(EntryError::NoLinkSource),
            (Kind::HardLink, _) => return self.write_hard_link(target, &entry.os_link()),
            (_, Some(node)) => target.create_node(node, entry.device, access)?,
            // Skip other entry types, which hold other programs' metadata.
            (_, None) => return Ok(()),
        }
        Ok(target.set_mtime(entry.mtime)?)
    }

    /// A container gets the attributes that a layer may have. A user's own directory gets none,
    /// because a container must not choose the capabilities of a file there.
    fn takes_xattrs(&self, entry: &Entry) -> bool {
        self.options.symlinks == Symlinks::InRoot && !entry.xattrs.is_empty()
    }

    /// Returns the path for a name in the archive, or `None` if it is the destination itself.
    fn entry_path(&self, name: &Path) -> Result<Option<EntryPath>, EntryError> {
        let relative = (self.options.map_name)(name).ok_or(EntryError::NameOutside)?;
        let dir = self.options.dir;
        let dir = dir.trim_prefix("/");
        let mut parent = PathComponents::new();
        for component in dir.components().chain(relative.components()) {
            match component {
                Component::Normal(name) => parent.push(name.as_bytes().to_vec()),
                _ => return Err(EntryError::NameOutside),
            }
        }
        let name = parent.pop().filter(|_| relative.file_name().is_some());
        Ok(name.map(|name| EntryPath { parent, name }))
    }

    fn target<'t>(&self, parent: &'t OwnedFd, path: &'t EntryPath) -> Target<'t> {
        Target {
            parent: parent.as_fd(),
            name: &path.name,
            overwrite: self.options.overwrite,
        }
    }

    fn owner(&self, entry: &Entry, parent: &OwnedFd) -> io::Result<Option<(u32, u32)>> {
        if self.user.is_some() {
            return Ok(self.user);
        }
        Ok(match self.options.owner {
            Owner::Archive => Some((entry.uid, entry.gid)),
            Owner::ParentDir => {
                let stat = rustix::fs::fstat(parent)?;
                Some((stat.st_uid, stat.st_gid))
            }
            Owner::Process => None,
        })
    }

    /// Opens an entry's parent directory, creating it and its ancestors if needed.
    fn create_parent(&self, path: &[Vec<u8>]) -> Result<OwnedFd, EntryError> {
        match self.root.open_dir_path(path) {
            Err(Errno::NOENT) => {}
            result => return result.map_err(lookup_error),
        }
        let mut dir = self.root.open_dir_path(&[]).map_err(lookup_error)?;
        for (depth, name) in path.iter().enumerate() {
            match rustix::fs::mkdirat(&dir, name.as_slice(), Mode::from_raw_mode(IMPLIED_MODE)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(e) => return Err(EntryError::Io(e.into())),
            }
            let current = path.get(..=depth).unwrap_or(path);
            dir = self.root.open_dir_path(current).map_err(lookup_error)?;
        }
        Ok(dir)
    }

    fn write_dir(
        &self,
        target: Target<'_>,
        path: &EntryPath,
        access: Access,
    ) -> Result<(), EntryError> {
        let is_new = match target.create_dir() {
            // The user's symlink to another directory of the destination is kept and used.
            Err(error) if self.options.symlinks == Symlinks::Beneath => {
                let full = [&path.parent, std::slice::from_ref(&path.name)].concat();
                return match self.root.open_dir_path(&full) {
                    Ok(_) => Ok(()),
                    Err(Errno::XDEV) => Err(EntryError::SymlinkOutside),
                    Err(_) => Err(error.into()),
                };
            }
            result => result?,
        };
        let mode = access.mode | OWNER_RWX;
        let applied =
            (target.open_dir()).and_then(|dir| Access { mode, ..access }.apply(dir.as_fd()));
        // A user may fill an existing directory of another owner, but cannot change its mode.
        let is_optional = !is_new && access.owner.is_none();
        match applied {
            Err(e) if is_optional && e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            result => Ok(result?),
        }
    }

    fn finish_dir(&self, deferred: &DeferredDir) -> io::Result<()> {
        let parent = self.root.open_dir_path(&deferred.path.parent)?;
        let dir = self.target(&parent, &deferred.path).open_dir()?;
        if deferred.mode & OWNER_RWX != OWNER_RWX {
            rustix::fs::fchmod(&dir, Mode::from_raw_mode(deferred.mode))?;
        }
        Ok(rustix::fs::futimens(&dir, &deferred.mtime.into())?)
    }

    fn write_hard_link(&self, target: Target<'_>, source: &Path) -> Result<(), EntryError> {
        let source = self.entry_path(source).ok().flatten();
        let source = source.ok_or(EntryError::NoLinkSource)?;
        let parent = match self.root.open_dir_path(&source.parent) {
            Err(Errno::NOENT | Errno::XDEV) => return Err(EntryError::NoLinkSource),
            result => result.map_err(lookup_error)?,
        };
        match target.create_hard_link(self.target(&parent, &source)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Err(EntryError::NoLinkSource),
            result => Ok(result?),
        }
    }
}

fn lookup_error(errno: Errno) -> EntryError {
    match errno {
        Errno::XDEV => EntryError::SymlinkOutside,
        other => EntryError::Io(other.into()),
    }
}
