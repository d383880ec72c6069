//! Builds an archive's tree in an empty directory that no other process uses.
//!
//! Invariant: a path with `..` or through a symlink is rejected, and an existing name is replaced,
//! never written through. So nothing outside the directory is changed or linked.

use super::Scratch;
use super::entry::{BUFFER_BYTES, DEPTH_MAX, Entry, EntryList, at, invalid};
use super::tar_reader::{Member, TarReader};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tar::EntryType;

/// The mode of a directory that has no entry in the archive.
const IMPLIED_MODE: Mode = Mode::from_raw_mode(0o755);
/// Attributes in other namespaces, such as those of macOS, have no meaning on Linux.
const XATTR_NAMESPACES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];

pub(super) fn unpack(archive: &mut dyn Read, root: &File, scratch: &mut Scratch) -> io::Result<()> {
    let mut unpacker = Unpacker {
        directories: EntryList::create(&scratch.path("list"))?,
        tar: TarReader::new(archive),
        buffer: vec![0; BUFFER_BYTES],
        root,
        scratch,
    };
    while let Some(member) = unpacker.tar.next()? {
        unpacker
            .create(&member)
            .map_err(|e| at(&member.entry.path, &e))?;
    }
    unpacker
        .directories
        .for_each(|entry| set_metadata(&Place::find(root, &entry.path)?.path, entry))?;
    scratch.finish_writes()
}

struct Unpacker<'a> {
    tar: TarReader<'a>,
    root: &'a File,
    scratch: &'a mut Scratch,
    /// Their metadata comes last: new files would change their times, and inherit their ACLs.
    directories: EntryList,
    buffer: Vec<u8>,
}

/// A name in an open directory.
struct Place {
    path: PathBuf,
    _parent: OwnedFd,
}

impl Place {
    /// Opens the parent of `path`, and creates the directories that are missing.
    fn find(root: &File, path: &[u8]) -> io::Result<Self> {
        let names = path
            .split(|it| *it == b'/')
            .filter(|it| !matches!(*it, b"" | b"."));
        let mut names = Vec::from_iter(names.take(DEPTH_MAX + 1));
        if names.len() > DEPTH_MAX {
            return Err(invalid(format!("more than {DEPTH_MAX} directories deep")));
        }
        if names.contains(&&b".."[..]) {
            return Err(invalid("a path with \"..\" could lead outside the volume"));
        }
        let last = OsStr::from_bytes(names.pop().unwrap_or(b"."));
        let mut dir = OwnedFd::from(root.try_clone()?);
        for name in names {
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let open = || rustix::fs::openat(&dir, name, flags, Mode::empty());
            dir = match open() {
                Err(Errno::NOENT) => {
                    rustix::fs::mkdirat(&dir, name, IMPLIED_MODE).and_then(|()| open())?
                }
                Err(Errno::NOTDIR | Errno::LOOP) => {
                    return Err(invalid(
                        "a path through a symlink or a file could lead outside the volume",
                    ));
                }
                opened => opened?,
            };
        }
        Ok(Self {
            path: Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(last),
            _parent: dir,
        })
    }
}

impl Unpacker<'_> {
    fn create(&mut self, member: &Member) -> io::Result<()> {
        self.scratch
            .check_room(member.extents().iter().map(|it| it[1]).sum())?;
        let (entry, kind) = (&member.entry, member.entry.kind());
        let place = Place::find(self.root, &entry.path)?;
        let path = &place.path;
        let source = kind
            .is_hard_link()
            .then(|| Place::find(self.root, &entry.link))
            .transpose()?;
        let linked = source
            .as_ref()
            .map(|it| it.path.symlink_metadata())
            .transpose();
        let linked = linked.map_err(|_| invalid("the archive lacks this hard link's target"))?;
        match path.symlink_metadata() {
            Ok(old) if old.is_dir() && kind.is_dir() => return self.directories.push(entry),
            Ok(old) if old.is_dir() => return Err(invalid("a directory has the same name")),
            // tar stores a file that it was given twice as a link to itself.
            Ok(old) if linked.is_some_and(|it| it.ino() == old.ino()) => return Ok(()),
            Ok(_) => fs::remove_file(path)?,
            Err(_) => {}
        }
        if let Some(source) = source {
            return Ok(rustix::fs::linkat(
                CWD,
                &source.path,
                CWD,
                path,
                AtFlags::empty(),
            )?);
        }
        let device = rustix::fs::makedev(entry.device.0, entry.device.1);
        let node = |kind| rustix::fs::mknodat(CWD, path, kind, Mode::empty(), device);
        match kind {
            EntryType::Directory => {
                return fs::create_dir(path).and_then(|()| self.directories.push(entry));
            }
            EntryType::Regular => self.write_file(path, member)?,
            EntryType::Symlink => symlink(OsStr::from_bytes(&entry.link), path)?,
            EntryType::Fifo => node(FileType::Fifo)?,
            EntryType::Char => node(FileType::CharacterDevice)?,
            EntryType::Block => node(FileType::BlockDevice)?,
            _ => {
                return Err(invalid(format!(
                    "unsupported type {:?}",
                    char::from(entry.kind)
                )));
            }
        }
        set_metadata(path, entry)
    }

    fn write_file(&mut self, path: &Path, member: &Member) -> io::Result<()> {
        let file = Arc::new(File::create_new(path)?);
        file.set_len(member.entry.size)?;
        for &[offset, length] in member.extents() {
            for done in (0..length).step_by(BUFFER_BYTES) {
                let part = &mut self.buffer[..(length - done).min(BUFFER_BYTES as u64) as usize];
                self.tar.fill(part)?;
                self.scratch.write_at(&file, part, offset + done)?;
            }
        }
        Ok(())
    }
}

/// The owner comes first, because changing it clears setuid and capabilities.
fn set_metadata(path: &Path, entry: &Entry) -> io::Result<()> {
    lchown(path, Some(entry.owner.0), Some(entry.owner.1))?;
    for (name, value) in &entry.xattrs {
        if XATTR_NAMESPACES.iter().any(|it| name.starts_with(it)) {
            rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty())
                .map_err(|e| at(name, &e.into()))?;
        }
    }
    if !entry.kind().is_symlink() {
        rustix::fs::chmod(path, Mode::from_raw_mode(entry.mode))?;
    }
    let time = Timespec {
        tv_sec: entry.mtime.0,
        tv_nsec: entry.mtime.1 as _,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
