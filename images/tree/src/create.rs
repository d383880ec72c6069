//! Creates an entry in a volume, and gives it its metadata.
//!
//! Invariant: the last component of a path is never followed. The caller vouches for the others.

use crate::inode::xattr_names;
use crate::{Device, Entry, Inode, Kind, Xattr, at, invalid};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::io;
use std::path::Path;

/// What to do with an extended attribute that the file system does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsupported {
    Fail,
    Skip,
}

/// Creates a symlink, FIFO, socket or device that nobody may use yet.
pub fn create_special(path: &Path, entry: &Entry) -> io::Result<()> {
    let file_type = match entry.kind {
        Kind::Symlink => return Ok(rustix::fs::symlink(&entry.link[..], path)?),
        Kind::Fifo => FileType::Fifo,
        Kind::Socket => FileType::Socket,
        Kind::CharDevice => FileType::CharacterDevice,
        Kind::BlockDevice => FileType::BlockDevice,
        other => {
            let flag = char::from(other.flag().unwrap_or_default());
            return Err(invalid(format!("unsupported type {flag:?}")));
        }
    };
    let Device { major, minor } = entry.device.unwrap_or_default();
    let device = rustix::fs::makedev(major, minor);
    Ok(rustix::fs::mknodat(
        CWD,
        path,
        file_type,
        Mode::empty(),
        device,
    )?)
}

/// Sets the owner, the mode, the extended attributes and the times.
pub fn set_metadata(path: &Path, entry: &Entry, unsupported: Unsupported) -> io::Result<()> {
    // This clears setuid and capabilities, so it comes first.
    std::os::unix::fs::lchown(path, Some(entry.uid), Some(entry.gid))?;
    // chmod follows a symlink, which a container may have put in the entry's place.
    let inode = Inode::open(path)?;
    if inode.kind() != Kind::Symlink {
        rustix::fs::chmod(inode.path(), Mode::from_raw_mode(entry.mode))?;
    }
    // An ACL comes after the mode, which would replace its mask: bsdtar stores the group's rights there.
    for Xattr { name, value } in &entry.xattrs {
        match rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()) {
            Err(Errno::NOTSUP) if unsupported == Unsupported::Skip => {}
            // The disk is at fault, and callers tell that by the errno.
            Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::IO | Errno::ROFS)) => {
                return Err(error.into());
            }
            result => result.map_err(|error| at(name, &error.into()))?,
        }
    }
    let times = entry.mtime.into();
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

/// Removes all extended attributes that can be removed.
pub fn remove_xattrs(path: &Path) -> io::Result<()> {
    for name in xattr_names(|list| rustix::fs::llistxattr(path, list))? {
        match rustix::fs::lremovexattr(path, &name[..]) {
            // XFS lists an ACL under two names, and SELinux keeps its label.
            Err(Errno::NODATA | Errno::ACCESS) => {}
            result => result?,
        }
    }
    Ok(())
}

/// A tar has no access time, so it equals the modification time.
impl From<crate::Time> for Timestamps {
    fn from(mtime: crate::Time) -> Self {
        let time = Timespec {
            tv_sec: mtime.seconds,
            tv_nsec: mtime.nanos as _,
        };
        Self {
            last_access: time,
            last_modification: time,
        }
    }
}
