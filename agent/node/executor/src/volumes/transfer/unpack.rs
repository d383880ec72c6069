//! Builds an archive's tree in an empty directory that no other process uses.
//!
//! Invariant: a path with `..` or through a symlink is rejected, and an existing name is replaced,
//! never written through. So nothing outside the directory is changed or linked.

use super::list::DiskList;
use super::{DEPTH_MAX, Scratch, invalid, too_deep};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use skep_tree::{Entry, Kind, Member, TarReader, Unsupported, at, create_special, set_metadata};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The mode of a directory that has no entry in the archive.
const IMPLIED_MODE: Mode = Mode::from_raw_mode(0o755);
/// Attributes in other namespaces, such as those of macOS, have no meaning on Linux.
const XATTR_NAMESPACES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];

pub(super) fn unpack(archive: &mut dyn Read, root: &File, scratch: &mut Scratch) -> io::Result<()> {
    let mut unpacker = Unpacker {
        directories: DiskList::create(&scratch.path("list"))?,
        root,
        scratch,
    };
    let mut tar = TarReader::strict(archive);
    while let Some(mut member) = tar.next_member()? {
        let created = adapt(&mut member).and_then(|()| unpacker.create(&mut member));
        created.map_err(|error| at(&member.entry.path, &error))?;
    }
    unpacker.directories.for_each(|entry| {
        let set = Place::find(root, &entry.path)
            .and_then(|place| set_metadata(&place.path, entry, Unsupported::Fail));
        set.map_err(|error| at(&entry.path, &error))
    })?;
    scratch.finish_writes()
}

/// Makes of an entry what GNU tar would on this machine, where that differs from Docker.
fn adapt(member: &mut Member<'_>) -> io::Result<()> {
    member.resolve_acls()?;
    let entry = &mut member.entry;
    let is_for_linux = |name: &[u8]| XATTR_NAMESPACES.iter().any(|known| name.starts_with(known));
    entry.xattrs.retain(|xattr| is_for_linux(&xattr.name));
    if entry.kind == Kind::File && entry.size == 0 && entry.path.ends_with(b"/") {
        entry.kind = Kind::Directory;
    }
    Ok(())
}

struct Unpacker<'a> {
    root: &'a File,
    scratch: &'a mut Scratch,
    /// Their metadata comes last: new files would change their times, and inherit their ACLs.
    directories: DiskList<Entry>,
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
            .split(|byte| *byte == b'/')
            .filter(|name| !matches!(*name, b"" | b"."));
        let mut names: Vec<_> = names.take(DEPTH_MAX + 1).collect();
        if names.len() > DEPTH_MAX {
            return Err(too_deep());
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
    fn create(&mut self, Member { entry, body, .. }: &mut Member<'_>) -> io::Result<()> {
        self.scratch.check_room(body.data_bytes())?;
        let place = Place::find(self.root, &entry.path)?;
        let path = &place.path;
        let source = (entry.kind == Kind::HardLink)
            .then(|| Place::find(self.root, &entry.link))
            .transpose()?;
        let linked = source
            .as_ref()
            .map(|source| source.path.symlink_metadata())
            .transpose();
        let linked = linked.map_err(|_| invalid("the archive lacks this hard link's target"))?;
        let is_dir = entry.kind == Kind::Directory;
        match path.symlink_metadata() {
            Ok(old) if old.is_dir() && is_dir => return self.directories.push(entry),
            Ok(old) if old.is_dir() => return Err(invalid("a directory has the same name")),
            // tar stores a file that it was given twice as a link to itself.
            Ok(old) if linked.is_some_and(|linked| linked.ino() == old.ino()) => return Ok(()),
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
        match entry.kind {
            Kind::Directory => {
                return fs::create_dir(path).and_then(|()| self.directories.push(entry));
            }
            Kind::File => {
                let file = Arc::new(File::create_new(path)?);
                file.set_len(entry.size)?;
                body.for_each_data(|offset, bytes| self.scratch.write_at(&file, bytes, offset))?;
            }
            _ => create_special(path, entry)?,
        }
        set_metadata(path, entry, Unsupported::Fail)
    }
}
