//! Witnesses the files that a round has just copied. They were read in a pause or right after a
//! write, when a mapped page can change without the ctime. So each is written back and read again.

use super::{diff, sender::Sender, stamps::Stamps, volume::Volume};
use crate::blocks::CHUNK;
use crate::disk;
use crate::manifest::Id;
use crate::walk::Entry;
use crate::witness::{TICK, Version};
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags};
use skep_tree::{Inode, Kind};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The limits of this work. The next round witnesses the other files, if they stay as they are.
const FILES_MAX: usize = 4096;
const BYTES_MAX: u64 = 32 << 20;
const TIME_MAX: Duration = Duration::from_secs(1);

/// The files that the latest pass has read without a witness.
#[derive(Default)]
pub(super) struct Unsettled {
    files: Vec<(PathBuf, Id, Version)>,
    bytes: u64,
}

impl Unsettled {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn add(&mut self, entry: &Entry, id: Id, version: Version) {
        // With whole seconds, the next write could keep the ctime.
        let is_fine = entry.stat.stx_ctime.tv_nsec != 0;
        if is_fine && self.files.len() < FILES_MAX && self.bytes + entry.size() <= BYTES_MAX {
            self.files.push((entry.path.to_owned(), id, version));
            self.bytes += entry.size();
        }
    }
}

pub(super) fn run(volume: &mut Volume, sender: &mut Sender) -> io::Result<()> {
    let mut files = std::mem::take(&mut volume.unsettled).files;
    files.retain(|(_, _, version)| volume.witnesses.lacks(*version));
    if files.is_empty() {
        return Ok(());
    }
    std::thread::sleep(TICK);
    let start = Instant::now();
    let root = Inode::open(&volume.source.data)?;
    let mut stamps = Stamps::new(volume.source)?;
    let mut buffer = vec![0; CHUNK];
    for (path, id, version) in files {
        if start.elapsed() > TIME_MAX {
            break;
        }
        let has_version = |file: &File| {
            let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS);
            stat.is_ok_and(|stat| volume.witnesses.version(&stat) == version)
        };
        // The writers run again, so the file may be gone or have become something else.
        let inode = root.find(&path).ok().flatten();
        let file = inode
            .filter(|inode| inode.kind() == Kind::File)
            .and_then(|inode| disk::open_at(CWD, &inode.path(), OFlags::NONBLOCK).ok());
        let Some(file) = file.filter(has_version) else {
            continue;
        };
        let copied = volume.index.get(id).state;
        stamps.write_back(&file)?;
        let content = diff::hash(volume.index.hasher, sender, &file, copied.size, &mut buffer)?;
        if content == copied.content && has_version(&file) {
            volume.witnesses.add(version, content);
        }
    }
    Ok(())
}
