//! Walks a tree that a container owns and may be changing.
//!
//! Invariants: no link is followed, and nothing is opened for I/O before its type is known. Neither
//! the stack nor the number of descriptors grows with the depth. A mounted directory counts as
//! empty, and a mounted file as absent.

use crate::attributes::kind_of;
use crate::blocks::digest;
use crate::disk::{self, Context};
use crate::manifest::Id;
use rustix::fs::{AtFlags, CWD, FileType, OFlags, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::{ffi::OsStr, fs::File, io, os::unix::ffi::OsStrExt};

/// The levels whose directories stay open. Deeper ones are found again through `..`.
const OPEN_LEVELS_MAX: usize = 32;

pub(crate) struct Entry<'a> {
    dir: &'a File,
    /// What the visitor returned for the directory. `None` for the root.
    pub(crate) parent: Option<Id>,
    pub(crate) name: &'a Path,
    /// Relative to the root, for messages.
    pub(crate) path: &'a Path,
    pub(crate) stat: Statx,
    /// Equal for the names of one inode.
    pub(crate) identity: u64,
}

impl Entry<'_> {
    pub(crate) fn kind(&self) -> FileType {
        kind_of(self.stat.stx_mode)
    }

    /// The size of a regular file, and otherwise 0.
    pub(crate) fn size(&self) -> u64 {
        if self.kind() == FileType::RegularFile {
            self.stat.stx_size
        } else {
            0
        }
    }

    /// Returns an `O_PATH` descriptor, unless the name has ceased to lead to this inode.
    pub(crate) fn pin(&self) -> io::Result<Option<File>> {
        open_same(self.dir, self.name, OFlags::PATH, inode_of(&self.stat))
    }
}

fn stat_at(dir: &File, name: &Path) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH | AtFlags::NO_AUTOMOUNT;
    rustix::fs::statx(
        dir,
        name,
        flags,
        StatxFlags::BASIC_STATS | StatxFlags::BTIME,
    )
}

/// The device, number, type and birth time. The last tells apart the uses of one number.
fn inode_of(stat: &Statx) -> [u64; 5] {
    let device = rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor);
    let born = stat.stx_btime;
    [
        device,
        stat.stx_ino,
        (stat.stx_mode >> 12).into(),
        born.tv_sec as u64,
        born.tv_nsec.into(),
    ]
}

fn open_same(dir: &File, name: &Path, flags: OFlags, inode: [u64; 5]) -> io::Result<Option<File>> {
    let file = match disk::open_at(dir, name, flags | OFlags::NOFOLLOW) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        other => other?,
    };
    Ok((inode_of(&stat_at(&file, Path::new(""))?) == inode).then_some(file))
}

/// Returns the ID of an entry, or `None` to leave out what is below it.
type Visitor<'a> = &'a mut dyn FnMut(&Entry) -> io::Result<Option<Id>>;

struct Level {
    dir: Option<File>,
    inode: [u64; 5],
    id: Id,
    /// The subdirectories still to visit, each after a slash.
    pending: Vec<u8>,
}

struct Walk<'a> {
    visit: Visitor<'a>,
    path: PathBuf,
    device: u64,
    is_complete: bool,
}

/// Visits each entry, parents first. Returns false if it saw the tree change.
pub(crate) fn walk(root: &Path, visit: Visitor) -> io::Result<bool> {
    let dir = disk::open_at(CWD, root, OFlags::DIRECTORY).on("open", root)?;
    let device = inode_of(&stat_at(&dir, Path::new("")).on("stat", root)?)[0];
    let mut walk = Walk {
        visit,
        path: PathBuf::new(),
        device,
        is_complete: true,
    };
    walk.run(&dir).on("copy", &root.join(&walk.path))?;
    Ok(walk.is_complete)
}

impl Walk<'_> {
    fn run(&mut self, root: &File) -> io::Result<()> {
        let mut levels = Vec::from_iter(self.enter(root, None, Path::new("."))?);
        while let Some(mut level) = levels.pop() {
            let next = level.pending.iter().rposition(|byte| *byte == b'/');
            match (&level.dir, next) {
                (Some(dir), Some(start)) => {
                    let name = level.pending.split_off(start);
                    let name = Path::new(OsStr::from_bytes(&name[1..]));
                    self.path.push(name);
                    let child = self.enter(dir, Some(level.id), name)?;
                    if child.is_none() {
                        self.path.pop();
                    } else if levels.len() >= OPEN_LEVELS_MAX {
                        level.dir = None;
                    }
                    levels.push(level);
                    levels.extend(child);
                    continue;
                }
                (Some(dir), None) => {
                    if let Some(parent) = levels.last_mut().filter(|parent| parent.dir.is_none()) {
                        parent.dir =
                            open_same(dir, Path::new(".."), OFlags::DIRECTORY, parent.inode)?;
                    }
                }
                (None, _) => self.is_complete = false,
            }
            self.path.pop();
        }
        Ok(())
    }

    /// Visits a directory, and all in it but its subdirectories.
    fn enter(
        &mut self,
        above: &File,
        parent: Option<Id>,
        name: &Path,
    ) -> io::Result<Option<Level>> {
        let Some(stat) = self.stat(above, name)? else {
            return Ok(None);
        };
        let Some(id) = self.report(above, parent, name, stat)? else {
            return Ok(None);
        };
        let inode = inode_of(&stat);
        let Some(dir) = open_same(above, name, OFlags::DIRECTORY, inode)? else {
            self.is_complete = false;
            return Ok(None);
        };
        let mut pending = Vec::new();
        disk::each_name(&dir, |name| {
            self.path.push(name);
            match self.stat(&dir, name)? {
                Some(stat) if kind_of(stat.stx_mode) == FileType::Directory => {
                    pending.push(b'/');
                    pending.extend_from_slice(name.as_os_str().as_bytes());
                }
                Some(stat) => drop(self.report(&dir, Some(id), name, stat)?),
                None => {}
            }
            self.path.pop();
            Ok(())
        })?;
        Ok(Some(Level {
            dir: Some(dir),
            inode,
            id,
            pending,
        }))
    }

    fn stat(&mut self, dir: &File, name: &Path) -> io::Result<Option<Statx>> {
        let stat = disk::if_found(stat_at(dir, name).map_err(Into::into))?;
        self.is_complete &= stat.is_some();
        Ok(stat)
    }

    fn report(
        &mut self,
        dir: &File,
        parent: Option<Id>,
        name: &Path,
        stat: Statx,
    ) -> io::Result<Option<Id>> {
        let is_mount =
            parent.is_some() && stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
        if is_mount && kind_of(stat.stx_mode) != FileType::Directory {
            return Ok(None);
        }
        let mut inode = inode_of(&stat);
        // The root's device can have another number after a reboot.
        inode[0] ^= self.device;
        let identity = u64::from_le_bytes(match is_mount {
            true => digest(&[self.path.as_os_str().as_bytes()]),
            false => digest(&[inode.map(u64::to_le_bytes).as_flattened()]),
        });
        let entry = Entry {
            dir,
            parent,
            name,
            path: &self.path,
            stat,
            identity,
        };
        Ok((self.visit)(&entry)?.filter(|_| !is_mount))
    }
}
