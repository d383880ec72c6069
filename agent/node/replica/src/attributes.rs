//! All that is copied of an inode besides its data. Access times and `chattr` flags are not.

use rustix::fs::{FileType, Statx};
use serde::{Deserialize, Serialize};
use skep_tree::{Device, Entry, Inode, Kind, Time, Unsupported, Xattr};
use std::{io, path::Path};

/// The limit for all extended attributes of an inode, so that they fit a record.
const XATTRS_BYTES_MAX: usize = 192 << 10;

/// Manifests and the stream of a round hold it, so its fields keep their order and types.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) mode: u16,
    uid: u32,
    gid: u32,
    modified: Time,
    device: Device,
    target: Vec<u8>,
    /// Sorted by name. They include ACLs and capabilities.
    xattrs: Vec<Xattr>,
}

pub(crate) fn kind_of(mode: u16) -> FileType {
    FileType::from_raw_mode(mode.into())
}

impl Attributes {
    /// Reads those of `inode`, which had `stat` when its stamp was taken.
    pub(crate) fn read(inode: &Inode, stat: &Statx) -> io::Result<Self> {
        let mut xattrs = inode.xattrs(XATTRS_BYTES_MAX)?;
        xattrs.sort();
        Ok(Self {
            mode: stat.stx_mode,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            modified: Time {
                seconds: stat.stx_mtime.tv_sec,
                nanos: stat.stx_mtime.tv_nsec,
            },
            device: Device {
                major: stat.stx_rdev_major,
                minor: stat.stx_rdev_minor,
            },
            target: inode.link()?,
            xattrs,
        })
    }

    /// Leaves out the identity of a directory's data.
    pub(crate) fn drop_identity(&mut self) {
        let name = skep_model::identity::XATTR.as_bytes();
        self.xattrs.retain(|xattr| xattr.name != name);
    }

    /// Creates a symbolic link, FIFO, socket or device.
    pub(crate) fn create_special(&self, path: &Path) -> io::Result<()> {
        skep_tree::create_special(path, &self.to_entry())
    }

    /// Gives them to an inode of the same type, and removes its other extended attributes.
    pub(crate) fn apply(&self, path: &Path) -> io::Result<()> {
        skep_tree::remove_xattrs(path)?;
        skep_tree::set_metadata(path, &self.to_entry(), Unsupported::Fail)
    }

    pub(crate) fn to_entry(&self) -> Entry {
        Entry {
            kind: Kind::of_mode(self.mode.into()),
            link: self.target.clone(),
            mode: u32::from(self.mode) & 0o7777,
            uid: self.uid,
            gid: self.gid,
            mtime: self.modified,
            device: Some(self.device),
            xattrs: self.xattrs.clone(),
            ..Entry::default()
        }
    }
}
