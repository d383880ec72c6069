//! Walks a tree that a container owns and may be changing.
//!
//! Invariants: no link is followed, and nothing is opened for I/O before its type is known. Neither
//! the stack nor the number of descriptors grows with the depth.

use crate::inode::open_quietly;
use crate::{Inode, Kind};
use rustix::fs::{AtFlags, Dir, OFlags, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The levels whose directories stay open. Deeper ones are found again through `..`.
const OPEN_LEVELS_MAX: usize = 32;

/// The order in which the names in a directory are visited. Either way, the directory comes first,
/// and all that is below it follows without a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// As the file system lists them, with the subdirectories last. Only their names take memory.
    Listed,
    /// By their bytes, so that equal trees give equal archives.
    Sorted,
}

/// A name in the tree. `T` is what the visitor returns for a directory.
pub struct Found<'a, T> {
    dir: &'a File,
    /// What the visitor returned for the directory of this name. `None` for the top.
    pub parent: Option<T>,
    pub name: &'a Path,
    /// Relative to the top, for which it is empty.
    pub path: &'a Path,
    /// The number of components in `path`.
    pub depth: usize,
    pub stat: Statx,
}

impl<T> Found<'_, T> {
    pub fn kind(&self) -> Kind {
        kind_of(&self.stat)
    }

    /// The size of a regular file, and otherwise 0.
    pub fn size(&self) -> u64 {
        match self.kind() {
            Kind::File => self.stat.stx_size,
            _ => 0,
        }
    }

    /// Returns true if something is mounted at this name, below the top.
    pub fn is_mount(&self) -> bool {
        self.parent.is_some() && is_mount_root(&self.stat)
    }

    /// The inode's device, number, type and birth time. The last tells apart the uses of one number.
    pub fn inode_key(&self) -> [u64; 5] {
        key_of(&self.stat)
    }

    /// Opens the inode that `stat` describes, unless the name has ceased to lead to it.
    pub fn pin(&self) -> io::Result<Option<Inode>> {
        let handle = open_same(self.dir, self.name, OFlags::PATH, self.inode_key())?;
        handle.map(Inode::new).transpose()
    }

    /// Opens whatever has the name now, which may be a newer file than `stat` describes.
    pub fn open(&self) -> io::Result<Option<Inode>> {
        match Inode::open_at(self.dir, self.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }
}

/// A failure of the walk or of its visitor.
#[derive(Debug)]
pub struct WalkError {
    /// Relative to the top.
    pub path: PathBuf,
    pub error: io::Error,
}

impl From<WalkError> for io::Error {
    fn from(WalkError { path, error }: WalkError) -> Self {
        crate::at(Path::new(".").join(path).as_os_str().as_bytes(), &error)
    }
}

/// Returns `None` to leave out what is below a directory.
type Visitor<'a, T> = &'a mut dyn FnMut(&Found<'_, T>) -> io::Result<Option<T>>;

/// Visits the name `top` in `dir`, which may be `.`, and all that is below it. Returns false if it
/// saw the tree change.
pub fn walk<T: Copy>(
    dir: &File,
    top: &Path,
    order: Order,
    visit: Visitor<'_, T>,
) -> Result<bool, WalkError> {
    let mut walk = Walk {
        visit,
        order,
        path: PathBuf::new(),
        is_complete: true,
    };
    match walk.run(dir, top) {
        Ok(()) => Ok(walk.is_complete),
        Err(error) => Err(WalkError {
            path: walk.path,
            error,
        }),
    }
}

/// A directory on the way from the top to the current name.
struct Level<T> {
    dir: Option<File>,
    key: [u64; 5],
    value: T,
    /// The names still to visit, last first, each after a slash.
    pending: Vec<u8>,
}

struct Walk<'a, T> {
    visit: Visitor<'a, T>,
    order: Order,
    path: PathBuf,
    is_complete: bool,
}

impl<T: Copy> Walk<'_, T> {
    fn run(&mut self, dir: &File, top: &Path) -> io::Result<()> {
        // A missing top is an error, and not a change.
        stat_at(dir, top)?;
        let mut levels = Vec::from_iter(self.enter(dir, None, top, 0)?);
        while let Some(mut level) = levels.pop() {
            let next = level.pending.iter().rposition(|byte| *byte == b'/');
            match (&level.dir, next) {
                (Some(dir), Some(start)) => {
                    let name = level.pending.split_off(start);
                    let name = Path::new(OsStr::from_bytes(&name[1..]));
                    self.path.push(name);
                    let child = self.enter(dir, Some(level.value), name, levels.len() + 1)?;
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
                            open_same(dir, Path::new(".."), OFlags::DIRECTORY, parent.key)?;
                    }
                }
                (None, _) => self.is_complete = false,
            }
            self.path.pop();
        }
        Ok(())
    }

    /// Visits a name. If it is a directory, also visits what in it need not wait.
    fn enter(
        &mut self,
        above: &File,
        parent: Option<T>,
        name: &Path,
        depth: usize,
    ) -> io::Result<Option<Level<T>>> {
        let Some(stat) = self.stat(above, name)? else {
            return Ok(None);
        };
        let value = self.report(above, parent, name, depth, stat)?;
        let Some(value) = value.filter(|_| kind_of(&stat) == Kind::Directory) else {
            return Ok(None);
        };
        let Some((dir, opened)) = open_and_stat(above, name, OFlags::DIRECTORY)? else {
            self.is_complete = false;
            return Ok(None);
        };
        // A copy-up gives a directory of an overlay another birth time, and must not hide its content.
        // But the visitor has not agreed to enter a new mount.
        if key_of(&opened) != key_of(&stat) {
            self.is_complete = false;
            if is_mount_root(&opened) && !is_mount_root(&stat) {
                return Ok(None);
            }
        }
        let pending = match self.order {
            Order::Listed => self.visit_non_directories(&dir, value, depth + 1)?,
            Order::Sorted => sorted_names(&dir)?,
        };
        Ok(Some(Level {
            dir: Some(dir),
            key: key_of(&opened),
            value,
            pending,
        }))
    }

    /// Returns the other names, as for `Level::pending`.
    fn visit_non_directories(&mut self, dir: &File, value: T, depth: usize) -> io::Result<Vec<u8>> {
        let mut pending = Vec::new();
        each_name(dir, |name| {
            self.path.push(name);
            match self.stat(dir, name)? {
                Some(stat) if kind_of(&stat) == Kind::Directory => {
                    pending.push(b'/');
                    pending.extend_from_slice(name.as_os_str().as_bytes());
                }
                Some(stat) => {
                    self.report(dir, Some(value), name, depth, stat)?;
                }
                None => {}
            }
            self.path.pop();
            Ok(())
        })?;
        Ok(pending)
    }

    fn stat(&mut self, dir: &File, name: &Path) -> io::Result<Option<Statx>> {
        match stat_at(dir, name) {
            Err(Errno::NOENT) => {
                self.is_complete = false;
                Ok(None)
            }
            stat => Ok(Some(stat?)),
        }
    }

    fn report(
        &mut self,
        dir: &File,
        parent: Option<T>,
        name: &Path,
        depth: usize,
        stat: Statx,
    ) -> io::Result<Option<T>> {
        (self.visit)(&Found {
            dir,
            parent,
            name,
            path: &self.path,
            depth,
            stat,
        })
    }
}

/// Calls `visit` with each name in an open directory.
pub fn each_name(dir: &File, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in Dir::new(dir.try_clone()?)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            visit(OsStr::from_bytes(name).as_ref())?;
        }
    }
    Ok(())
}

/// Returns all names, as for `Level::pending`.
fn sorted_names(dir: &File) -> io::Result<Vec<u8>> {
    let mut names = Vec::new();
    each_name(dir, |name| {
        names.push([b"/", name.as_os_str().as_bytes()].concat());
        Ok(())
    })?;
    names.sort_unstable_by(|one, other| other.cmp(one));
    Ok(names.concat())
}

fn stat_at(dir: &File, name: &Path) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH | AtFlags::NO_AUTOMOUNT;
    let fields = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
    rustix::fs::statx(dir, name, flags, fields)
}

fn kind_of(stat: &Statx) -> Kind {
    Kind::of_mode(stat.stx_mode.into())
}

fn is_mount_root(stat: &Statx) -> bool {
    stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
}

fn key_of(stat: &Statx) -> [u64; 5] {
    [
        rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
        stat.stx_ino,
        (stat.stx_mode >> 12).into(),
        stat.stx_btime.tv_sec as u64,
        stat.stx_btime.tv_nsec.into(),
    ]
}

fn open_and_stat(dir: &File, name: &Path, flags: OFlags) -> io::Result<Option<(File, Statx)>> {
    let file = match open_quietly(dir, name, flags | OFlags::NOFOLLOW) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        opened => opened?,
    };
    let stat = stat_at(&file, Path::new(""))?;
    Ok(Some((file, stat)))
}

fn open_same(dir: &File, name: &Path, flags: OFlags, key: [u64; 5]) -> io::Result<Option<File>> {
    let opened = open_and_stat(dir, name, flags)?;
    Ok(opened.and_then(|(file, stat)| (key_of(&stat) == key).then_some(file)))
}
