//! Rewrites a manifest without its outdated records. What is staged stays staged.

use super::replica::{Head, Replica};
use crate::manifest::{self, Appender, Mark, Record};
use crate::{disk, index::Index};
use std::io;

/// A manifest may have this many times the records that it needs, and `SLACK_RECORDS` more.
const GROWTH_MAX: usize = 3;
const SLACK_RECORDS: usize = if cfg!(test) { 16 } else { 4096 };

pub(super) fn is_due(index: &Index) -> bool {
    let inodes = index.inodes.iter().filter(|inode| !inode.is_free()).count();
    index.records > GROWTH_MAX * (2 * inodes + index.links.len()) + SLACK_RECORDS
}

pub(super) fn run(replica: &mut Replica) -> io::Result<()> {
    let old = replica.manifest();
    let head = replica.head;
    let manifest = head.manifest ^ 1;
    let path = replica.dir.join(format!("manifest-{manifest}"));
    // A manifest that an interrupted compaction left there is also a restore point's.
    disk::remove_file(&path)?;
    let mut new = Appender::open(path, Mark::default())?;
    let copy_current = |index: &Index, new: &mut Appender, from, to| {
        manifest::scan(&old, from, to, &mut |record, offset| {
            if index.is_current(&record, offset) {
                new.append(&record)
            } else {
                Ok(())
            }
        })
        .and_then(|end| {
            disk::ensure(
                end.offset == to,
                "the manifest changed while it was read; check the disk",
            )
        })
    };

    let mut index = replica.index()?;
    copy_current(&index, &mut new, Mark::default(), head.committed.offset)?;
    for (id, inode) in (0..)
        .zip(&index.inodes)
        .filter(|(_, inode)| inode.is_committed)
    {
        new.append(&Record::State(id, inode.state, inode.origin))?;
    }
    let committed = new.end;
    let links: Vec<_> = index.links.keys().copied().collect();

    let end = index.load_staged(&old, head.committed)?;
    copy_current(&index, &mut new, head.committed, end.offset)?;
    for (id, inode) in (0..).zip(&index.inodes) {
        if inode.is_staged {
            new.append(&Record::State(id, inode.state, inode.origin))?;
        } else if inode.is_committed && inode.kind.is_none() {
            new.append(&Record::Remove(id))?;
        }
    }
    for key in links
        .into_iter()
        .filter(|key| !index.links.contains_key(key))
    {
        new.append(&Record::Unlink(key))?;
    }
    new.sync()?;
    disk::sync(&replica.dir)?;
    replica.set_head(Head {
        manifest,
        committed,
        ..head
    })?;
    disk::remove_file(&old)
}
