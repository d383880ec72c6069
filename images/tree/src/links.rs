//! Turns the later names of an inode into hard links to its first.

use crate::{Entry, Inode, Kind, invalid};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;

/// The memory for one inode, without its name.
const INODE_BYTES: usize = 96;

/// The inodes of a walk that have names still to come.
pub struct HardLinks {
    inodes: BTreeMap<[u64; 2], FirstName>,
    bytes: usize,
    bytes_max: usize,
}

struct FirstName {
    path: Vec<u8>,
    names_left: u64,
}

impl HardLinks {
    /// `bytes_max` limits its memory.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            inodes: BTreeMap::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Makes `entry` a hard link if an earlier entry had the same inode.
    pub fn apply(&mut self, entry: &mut Entry, inode: &Inode) -> io::Result<()> {
        // A file with one name may have the number of a file that was deleted meanwhile.
        if entry.kind == Kind::Directory || inode.metadata.nlink() < 2 {
            return Ok(());
        }
        let mut first = match self.inodes.remove(&inode.id()) {
            Some(first) => {
                self.bytes -= INODE_BYTES + first.path.len();
                entry.kind = Kind::HardLink;
                entry.link.clone_from(&first.path);
                entry.size = 0;
                first
            }
            None => FirstName {
                path: entry.path.clone(),
                names_left: inode.metadata.nlink(),
            },
        };
        first.names_left -= 1;
        if first.names_left > 0 {
            self.bytes += INODE_BYTES + first.path.len();
            self.inodes.insert(inode.id(), first);
        }
        if self.bytes > self.bytes_max {
            Err(invalid(
                "too many files have hard links: stop the containers, and run tar on the node",
            ))
        } else {
            Ok(())
        }
    }
}
