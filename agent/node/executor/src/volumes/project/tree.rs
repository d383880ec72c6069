//! Reads a directory tree that a bundle or a container controls.
//!
//! Invariant: no symbolic link is followed and no path leaves the tree, even while it changes.

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use skep_images::Digest;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// A file is binary if this many bytes at its start include a zero, as for Git.
const SNIFF_BYTES: u64 = 8000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Content {
    Dir,
    File {
        size: u64,
        digest: Digest,
        is_binary: bool,
    },
    Link(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) content: Content,
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
}

/// A file, directory or link, held by an `O_PATH` descriptor.
pub(super) struct Inode {
    fd: File,
    pub(super) metadata: Metadata,
}

impl Inode {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let fd = File::from(rustix::fs::open(
            path,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        Ok(Self {
            metadata: fd.metadata()?,
            fd,
        })
    }

    /// Returns a path that names it while it is open.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd()).into()
    }

    /// Returns what is at `path` below it, if only directories lead there.
    pub(super) fn find(&self, path: &Path) -> io::Result<Option<Self>> {
        let mut found = Self {
            fd: self.fd.try_clone()?,
            metadata: self.fd.metadata()?,
        };
        for part in path.components() {
            let Component::Normal(name) = part else {
                return Err(io::Error::other("the path must stay within the volume"));
            };
            if !found.metadata.is_dir() {
                return Ok(None);
            }
            found = match Self::open(&found.path().join(name)) {
                Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
                next => next?,
            };
        }
        Ok(Some(found))
    }

    pub(super) fn find_dir(&self, path: &Path) -> io::Result<Option<Self>> {
        Ok(self.find(path)?.filter(|it| it.metadata.is_dir()))
    }

    /// Returns `None` for a socket, a pipe or a device.
    pub(super) fn entry(&self) -> io::Result<Option<Entry>> {
        let content = match self.metadata.file_type() {
            it if it.is_dir() => Content::Dir,
            it if it.is_symlink() => {
                let target = rustix::fs::readlinkat(&self.fd, "", Vec::new())?;
                Content::Link(target.to_string_lossy().into_owned().into())
            }
            it if it.is_file() => {
                let (file, mut head) = (fs::File::open(self.path())?, Vec::new());
                (&file).take(SNIFF_BYTES).read_to_end(&mut head)?;
                let digest = Digest::of_reader(head.as_slice().chain(file))?;
                Content::File {
                    size: self.metadata.len(),
                    digest,
                    is_binary: head.contains(&0),
                }
            }
            _ => return Ok(None),
        };
        Ok(Some(Entry {
            content,
            mode: self.mode(),
            owner: self.owner(),
        }))
    }

    pub(super) fn mode(&self) -> u32 {
        self.metadata.mode()
            & if self.metadata.is_dir() {
                0o3777
            } else {
                0o777
            }
    }

    pub(super) fn owner(&self) -> (u32, u32) {
        (self.metadata.uid(), self.metadata.gid())
    }

    /// Returns true if `path` has the content of `expected`, or both are absent.
    pub(super) fn has(&self, path: &Path, expected: Option<&Entry>) -> io::Result<bool> {
        let (found, expected) = match (self.find(path)?, expected) {
            (Some(found), Some(expected)) => (found, &expected.content),
            (found, expected) => return Ok(found.is_none() && expected.is_none()),
        };
        let has_size =
            matches!(expected, Content::File { size, .. } if *size == found.metadata.len());
        Ok((has_size || !found.metadata.is_file())
            && found.entry()?.is_some_and(|it| it.content == *expected))
    }
}
