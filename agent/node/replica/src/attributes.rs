//! All that is copied of an inode besides its data. Access times and `chattr` flags are not.

use crate::disk::{ensure, path_of};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, Statx, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::{fs::File, io, path::Path};

/// The kernel's limit for one extended attribute, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The limit for all extended attributes of an inode, so that they fit a record.
const XATTRS_BYTES_MAX: usize = 192 << 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) mode: u16,
    owner: (u32, u32),
    modified: (i64, u32),
    device: (u32, u32),
    target: Vec<u8>,
    /// Sorted by name. They include ACLs and capabilities.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

pub(crate) fn kind_of(mode: u16) -> FileType {
    FileType::from_raw_mode(mode.into())
}

impl Attributes {
    /// Reads those of `inode`, which may be an `O_PATH` descriptor.
    pub(crate) fn read(inode: &File, stat: &Statx) -> io::Result<Self> {
        let path = path_of(inode);
        let (mut xattrs, mut total) = (Vec::new(), 0);
        for name in xattr_names(|list| fs::listxattr(&path, list))? {
            let mut value = vec![0; XATTR_BYTES_MAX];
            let length = match fs::getxattr(&path, &name[..], &mut value[..]) {
                Err(Errno::NODATA) => continue,
                other => other?,
            };
            total += name.len() + length;
            ensure(
                total <= XATTRS_BYTES_MAX,
                "its extended attributes exceed 192 KiB; remove some",
            )?;
            xattrs.push((name, value[..length].to_vec()));
        }
        xattrs.sort();
        Ok(Self {
            mode: stat.stx_mode,
            owner: (stat.stx_uid, stat.stx_gid),
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            device: (stat.stx_rdev_major, stat.stx_rdev_minor),
            target: match kind_of(stat.stx_mode) {
                FileType::Symlink => fs::readlinkat(inode, "", Vec::new())?.into_bytes(),
                _ => Vec::new(),
            },
            xattrs,
        })
    }

    /// Creates a symbolic link, FIFO, socket or device.
    pub(crate) fn create_special(&self, path: &Path) -> io::Result<()> {
        let device = fs::makedev(self.device.0, self.device.1);
        Ok(match kind_of(self.mode) {
            FileType::Symlink => fs::symlink(&self.target[..], path),
            kind => fs::mknodat(CWD, path, kind, Mode::empty(), device),
        }?)
    }

    /// Gives them to an inode of the same type, and removes its other extended attributes.
    pub(crate) fn apply(&self, path: &Path) -> io::Result<()> {
        // This clears setuid and capabilities, so it comes first.
        std::os::unix::fs::lchown(path, Some(self.owner.0), Some(self.owner.1))?;
        for name in xattr_names(|list| fs::llistxattr(path, list))? {
            match fs::lremovexattr(path, &name[..]) {
                // XFS lists an ACL under two names, and SELinux keeps its label.
                Err(Errno::NODATA | Errno::ACCESS) => {}
                other => other?,
            }
        }
        for (name, value) in &self.xattrs {
            fs::lsetxattr(path, &name[..], value, XattrFlags::empty())?;
        }
        if kind_of(self.mode) != FileType::Symlink {
            fs::chmod(path, Mode::from_raw_mode(self.mode.into()))?;
        }
        let time = Timespec {
            tv_sec: self.modified.0,
            tv_nsec: self.modified.1.into(),
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        Ok(fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

fn xattr_names(list: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Vec<Vec<u8>>> {
    // Most inodes have none, and any name overflows one byte.
    if matches!(list(&mut [0]), Ok(0) | Err(Errno::OPNOTSUPP)) {
        return Ok(Vec::new());
    }
    let mut bytes = vec![0; XATTR_BYTES_MAX];
    let length = list(&mut bytes)?;
    let names = bytes[..length].split(|byte| *byte == 0);
    Ok(names
        .filter(|name| !name.is_empty())
        .map(Vec::from)
        .collect())
}
