//! Describes the files of a tree that a bundle or a container controls, by their content.

use serde::{Deserialize, Serialize};
use skep_images::Digest;
use skep_tree::{Inode, Kind};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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

impl Entry {
    /// Returns `None` for a socket, a pipe or a device.
    pub(super) fn of(inode: &Inode) -> io::Result<Option<Self>> {
        let content = match inode.kind() {
            Kind::Directory => Content::Dir,
            Kind::Symlink => {
                Content::Link(String::from_utf8_lossy(&inode.link()?).into_owned().into())
            }
            Kind::File => {
                let file = inode.read()?;
                let head = head_of(&file)?;
                Content::File {
                    size: inode.metadata.len(),
                    digest: Digest::of_reader(head.as_slice().chain(file))?,
                    is_binary: head.contains(&0),
                }
            }
            _ => return Ok(None),
        };
        Ok(Some(Self {
            content,
            mode: mode_of(inode),
            owner: owner_of(inode),
        }))
    }
}

fn head_of(file: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.take(SNIFF_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

pub(super) fn is_binary_file(inode: &Inode) -> io::Result<bool> {
    Ok(matches!(inode.kind(), Kind::File) && head_of(inode.read()?)?.contains(&0))
}

pub(super) fn mode_of(inode: &Inode) -> u32 {
    inode.metadata.mode()
        & if inode.metadata.is_dir() {
            0o3777
        } else {
            0o777
        }
}

pub(super) fn owner_of(inode: &Inode) -> (u32, u32) {
    (inode.metadata.uid(), inode.metadata.gid())
}

/// Returns true if `path` below `top` is an empty directory, and the release has something else there.
/// skep makes such a directory for a mount whose source is missing, and it holds nothing to lose.
pub(super) fn gives_way(top: &Inode, path: &Path, new: Option<&Entry>) -> io::Result<bool> {
    let is_file = new.is_some_and(|entry| entry.content != Content::Dir);
    match top.find_dir(path)? {
        Some(dir) if is_file && path.file_name().is_some() => {
            Ok(std::fs::read_dir(dir.path())?.next().is_none())
        }
        _ => Ok(false),
    }
}

/// Returns true if `path` below `top` has the content of `expected`, or both are absent.
pub(super) fn has(top: &Inode, path: &Path, expected: Option<&Entry>) -> io::Result<bool> {
    let Some(found) = top.find(path)? else {
        return Ok(expected.is_none());
    };
    let Some(Entry { content, .. }) = expected else {
        return Ok(false);
    };
    let has_size = matches!(content, Content::File { size, .. } if *size == found.metadata.len());
    Ok((has_size || !found.metadata.is_file())
        && Entry::of(&found)?.is_some_and(|entry| entry.content == *content))
}
