//! What is replicated of a tree, and how its inodes are recognised in the next round.
//!
//! Invariant: a mounted directory counts as empty, and a mounted file as absent.

use crate::blocks::digest;
use crate::disk::{self, Context};
use crate::index::Index;
use crate::manifest::{Id, ROOT};
use rustix::fs::{CWD, FileType, OFlags};
use skep_tree::{Found, Order};
use std::os::unix::{ffi::OsStrExt, fs::MetadataExt};
use std::{io, ops::Deref, path::Path};

pub(crate) struct Entry<'a> {
    found: &'a Found<'a, Id>,
    /// Equal for the names of one inode.
    pub(crate) identity: u64,
}

impl Entry<'_> {
    pub(crate) fn file_type(&self) -> FileType {
        crate::attributes::kind_of(self.stat.stx_mode)
    }

    /// Returns the ID that this name has in `index`, if the visitor has returned its parent's.
    pub(crate) fn id_in(&self, index: &Index) -> Option<Id> {
        let id = match self.parent {
            Some(parent) => index.child(parent, self.name.as_os_str().as_bytes())?,
            None => ROOT,
        };
        (index.get(id).kind == Some(self.file_type())).then_some(id)
    }
}

impl<'a> Deref for Entry<'a> {
    type Target = Found<'a, Id>;

    fn deref(&self) -> &Self::Target {
        self.found
    }
}

/// Returns the ID of an entry, or `None` to leave out what is below it.
type Visitor<'a> = &'a mut dyn FnMut(&Entry) -> io::Result<Option<Id>>;

/// Visits each entry, parents first. Returns false if it saw the tree change.
pub(crate) fn walk(root: &Path, visit: Visitor) -> io::Result<bool> {
    let dir = disk::open_at(CWD, root, OFlags::DIRECTORY).on("open", root)?;
    let device = dir.metadata().on("stat", root)?.dev();
    let walked = skep_tree::walk(&dir, Path::new("."), Order::Listed, &mut |found| {
        let is_mount = found.is_mount();
        if is_mount && found.kind() != skep_tree::Kind::Directory {
            return Ok(None);
        }
        let mut inode = found.inode_key();
        // The root's device can have another number after a reboot.
        inode[0] ^= device;
        let identity = u64::from_le_bytes(if is_mount {
            digest(&[found.path.as_os_str().as_bytes()])
        } else {
            digest(&[inode.map(u64::to_le_bytes).as_flattened()])
        });
        Ok(visit(&Entry { found, identity })?.filter(|_| !is_mount))
    });
    walked.or_else(|failure| Err(failure.error).on("copy", &root.join(failure.path)))
}
