//! The metadata of one name in a tree, as a tar stores it.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fs::Metadata;
use std::path::Path;

/// One name in a tree. In an entry that a tar supplied, every field is untrusted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub path: Vec<u8>,
    pub kind: Kind,
    /// The target of a symlink, or the path of the earlier entry that a hard link shares.
    pub link: Vec<u8>,
    /// Permission, set-id and sticky bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Time,
    /// The numbers of a device node.
    pub device: Option<Device>,
    /// A regular file's length, with its holes.
    pub size: u64,
    /// They include ACLs and capabilities.
    pub xattrs: Vec<Xattr>,
}

impl Entry {
    /// Returns a regular file of root that all may read, dated 1970.
    pub fn file(path: impl Into<Vec<u8>>, size: u64) -> Self {
        Self {
            path: path.into(),
            mode: 0o644,
            size,
            ..Self::default()
        }
    }

    /// Describes a file, without the target of a symlink and without extended attributes.
    #[cfg(target_os = "linux")]
    pub fn of_metadata(path: impl Into<Vec<u8>>, metadata: &Metadata) -> Self {
        use std::os::unix::fs::MetadataExt;
        let kind = Kind::of_mode(metadata.mode());
        Self {
            path: path.into(),
            kind,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime: Time {
                seconds: metadata.mtime(),
                nanos: metadata.mtime_nsec().try_into().unwrap_or(0),
            },
            device: kind.is_device().then(|| Device {
                major: rustix::fs::major(metadata.rdev()),
                minor: rustix::fs::minor(metadata.rdev()),
            }),
            size: if metadata.is_file() {
                metadata.len()
            } else {
                0
            },
            ..Self::default()
        }
    }

    /// Describes a file, without the target of a symlink and without extended attributes. For
    /// Windows, the tar crate derives a mode. A device of this system means nothing to Linux, so it
    /// counts as a socket, as does a FIFO.
    #[cfg(not(target_os = "linux"))]
    pub fn of_metadata(path: impl Into<Vec<u8>>, metadata: &Metadata) -> Self {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(metadata);
        let id = |id: std::io::Result<u64>| u32::try_from(id.unwrap_or(0)).unwrap_or(0);
        Self {
            path: path.into(),
            kind: match Kind::of_flag(header.entry_type().as_byte()) {
                kind @ (Kind::File | Kind::Directory | Kind::Symlink) => kind,
                _ => Kind::Socket,
            },
            mode: header.mode().unwrap_or(0) & 0o7777,
            uid: id(header.uid()),
            gid: id(header.gid()),
            mtime: Time {
                seconds: header.mtime().unwrap_or(0).cast_signed(),
                nanos: 0,
            },
            size: if metadata.is_file() {
                metadata.len()
            } else {
                0
            },
            ..Self::default()
        }
    }

    pub fn os_path(&self) -> Cow<'_, Path> {
        os_path(&self.path)
    }

    pub fn os_link(&self) -> Cow<'_, Path> {
        os_path(&self.link)
    }
}

/// Returns a path of this system as an entry has it, with slashes.
pub fn tar_path(path: &Path) -> Vec<u8> {
    if cfg!(windows) {
        path.to_string_lossy().replace('\\', "/").into_bytes()
    } else {
        path.as_os_str().as_encoded_bytes().to_vec()
    }
}

/// On Windows, this replaces what is not UTF-8.
fn os_path(bytes: &[u8]) -> Cow<'_, Path> {
    #[cfg(unix)]
    {
        use std::os::unix::ffi::OsStrExt;
        Cow::Borrowed(Path::new(std::ffi::OsStr::from_bytes(bytes)))
    }
    #[cfg(not(unix))]
    Cow::Owned(String::from_utf8_lossy(bytes).into_owned().into())
}

/// The type of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A regular file, sparse or not.
    #[default]
    File,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Directory,
    Fifo,
    /// A tar cannot store one.
    Socket,
    /// Any other type flag of a tar header.
    Other(u8),
}

impl Kind {
    pub(crate) fn of_flag(flag: u8) -> Self {
        match flag {
            // The last two are a contiguous file and GNU tar's sparse file.
            0 | b'0' | b'7' | b'S' => Self::File,
            b'1' => Self::HardLink,
            b'2' => Self::Symlink,
            b'3' => Self::CharDevice,
            b'4' => Self::BlockDevice,
            b'5' => Self::Directory,
            b'6' => Self::Fifo,
            other => Self::Other(other),
        }
    }

    pub(crate) fn is_device(self) -> bool {
        matches!(self, Self::CharDevice | Self::BlockDevice)
    }

    /// Returns the type flag of a tar header.
    pub fn flag(self) -> Option<u8> {
        Some(match self {
            Self::File => b'0',
            Self::HardLink => b'1',
            Self::Symlink => b'2',
            Self::CharDevice => b'3',
            Self::BlockDevice => b'4',
            Self::Directory => b'5',
            Self::Fifo => b'6',
            Self::Socket => return None,
            Self::Other(flag) => flag,
        })
    }
}

/// A time since 1970, as in `struct timespec`. Replicas store it, so its fields are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Time {
    pub seconds: i64,
    pub nanos: u32,
}

/// Replicas store it, so its fields are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub major: u32,
    pub minor: u32,
}

/// An extended attribute. Replicas store it, so its fields are fixed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Xattr {
    pub name: Vec<u8>,
    pub value: Vec<u8>,
}
