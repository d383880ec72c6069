//! Reads a recording: the frames that a primary sends to an empty replica.
//!
//! Released backups hold version 1 of that protocol, so these types only gain variants. They are the
//! start of `skep-replica`'s, which builds only for Linux. postcard ignores what follows them.

use super::invalid;
use super::tree::{FileState, Id, LinkKey, Store, Tree};
use serde::{Deserialize, Serialize};
use skep_tree::{Device, Entry, Kind, Time, Xattr};
use std::io::{self, BufReader, Read};

pub(super) const VERSION: u32 = 1;
pub(super) const BLOCK_BYTES: usize = 4096;
/// The most bytes of a frame's message, and of its data.
pub(super) const PART_BYTES_MAX: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Version(u32),
    Hello(Vec<(String, Epoch)>),
    /// Concerns the volume at this place in `Hello`.
    Change(u8, Change),
    Manifest,
    Hashes,
    Ping,
    Freezing,
    Commit,
    Done,
    GiveUp,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Epoch {
    lineage: u64,
    _number: u64,
    _id: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Record(Record),
    /// The frame's data, padded with zeros to whole blocks.
    Write {
        id: Id,
        offset: u64,
    },
    Punch {
        id: Id,
        offset: u64,
        blocks: u8,
    },
    /// The piece at this position of the recording's basis. No stored recording has it.
    Known {
        id: Id,
        offset: u64,
        position: u32,
    },
    /// The source file is sparse. Only the recording of an export has this record.
    Sparse(Id),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    Attributes(Id, Attributes),
    State {
        id: Id,
        identity: u64,
        stamp: u64,
        size: u64,
    },
    Remove(Id),
    Link {
        parent: Id,
        name: Vec<u8>,
        child: Id,
    },
    Unlink(LinkKey),
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Attributes {
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) modified: Time,
    pub(super) device: Device,
    pub(super) target: Vec<u8>,
    pub(super) xattrs: Vec<Xattr>,
}

/// The values of Linux's `S_IFMT`.
const FILE_TYPES: [(u16, Kind); 7] = [
    (0o01, Kind::Fifo),
    (0o02, Kind::CharDevice),
    (0o04, Kind::Directory),
    (0o06, Kind::BlockDevice),
    (0o10, Kind::File),
    (0o12, Kind::Symlink),
    (0o14, Kind::Socket),
];

impl Attributes {
    pub(super) fn of(entry: &Entry) -> Self {
        let known = FILE_TYPES.into_iter().find(|(_, kind)| *kind == entry.kind);
        Self {
            mode: known.map_or(0, |(bits, _)| bits << 12) | (entry.mode & 0o7777) as u16,
            uid: entry.uid,
            gid: entry.gid,
            modified: entry.mtime,
            device: entry.device.unwrap_or_default(),
            target: entry.link.clone(),
            xattrs: entry.xattrs.clone(),
        }
    }

    fn into_entry(self) -> Entry {
        let known = FILE_TYPES
            .into_iter()
            .find(|(bits, _)| *bits == self.mode >> 12);
        let kind = known.map_or(Kind::Socket, |(_, kind)| kind);
        Entry {
            kind,
            link: self.target,
            mode: u32::from(self.mode) & 0o7777,
            uid: self.uid,
            gid: self.gid,
            mtime: self.modified,
            device: Some(self.device),
            xattrs: self.xattrs,
            ..Entry::default()
        }
    }
}

struct Frames<'a> {
    input: BufReader<&'a mut dyn Read>,
    /// The present frame's message and data. They are never cleared, which would take longer than to fill them.
    parts: [Vec<u8>; 2],
    data_length: usize,
}

impl Frames<'_> {
    fn next(&mut self) -> io::Result<Request> {
        loop {
            let mut lengths = [[0; 4]; 2];
            self.input.read_exact(lengths.as_flattened_mut())?;
            let lengths = lengths.map(|length| u32::from_le_bytes(length) as usize);
            for (length, part) in lengths.into_iter().zip(&mut self.parts) {
                let part = part.get_mut(..length);
                self.input.read_exact(
                    part.ok_or_else(|| invalid("a frame of the recording is too long"))?,
                )?;
            }
            let [message_length, data_length] = lengths;
            self.data_length = data_length;
            // A keep-alive has no message.
            if message_length > 0 {
                let request = postcard::from_bytes(&self.parts[0][..message_length]);
                return request.map_err(|_| invalid("a frame of the recording is malformed"));
            }
        }
    }
}

/// Returns the volumes as they were at the recording's instant. `store_of` gets the name of each.
pub(crate) fn read<S: Store>(
    input: &mut dyn Read,
    store_of: &mut dyn FnMut(&str) -> io::Result<S>,
) -> io::Result<Vec<(String, Tree<S>)>> {
    let mut frames = Frames {
        input: BufReader::new(input),
        parts: [(); 2].map(|()| vec![0; PART_BYTES_MAX]),
        data_length: 0,
    };
    let opening = [frames.next()?, frames.next()?];
    let [Request::Version(VERSION), Request::Hello(volumes)] = opening else {
        return Err(invalid(
            "the recording has an unknown version: use a newer skep",
        ));
    };
    let mut trees = Vec::new();
    for (name, epoch) in volumes {
        let tree = Tree::new(epoch.lineage, store_of(&name)?);
        trees.push((name, tree));
    }
    let mut is_committed = false;
    loop {
        match frames.next()? {
            Request::Change(place, change) if !is_committed => {
                let (_, tree) = trees
                    .get_mut(usize::from(place))
                    .ok_or_else(|| invalid("the recording changes an unknown volume"))?;
                apply(tree, change, &frames.parts[1][..frames.data_length])?;
            }
            Request::Manifest | Request::Hashes | Request::Ping | Request::Freezing => {}
            Request::Commit => is_committed = true,
            // A reader reports damage to its source only at the end.
            Request::Done if is_committed => {
                return io::copy(&mut frames.input, &mut io::sink()).map(|_| trees);
            }
            _ => return Err(invalid("the recording has no complete instant")),
        }
    }
}

fn apply(tree: &mut Tree<impl Store>, change: Change, data: &[u8]) -> io::Result<()> {
    match change {
        Change::Write { id, offset } => {
            // Zeros beyond the file's end need no write, and most files end within their last block.
            let padded = data.len().next_multiple_of(BLOCK_BYTES);
            tree.clear(
                id,
                offset.saturating_add(data.len() as u64),
                padded - data.len(),
            )?;
            tree.write(id, offset, data)
        }
        Change::Punch { id, offset, blocks } => {
            tree.clear(id, offset, usize::from(blocks) * BLOCK_BYTES)
        }
        Change::Known {
            id,
            offset,
            position,
        } => tree.reuse(id, offset, position),
        Change::Sparse(id) => {
            tree.keep_holes(id);
            Ok(())
        }
        Change::Record(Record::Attributes(id, attributes)) => {
            tree.set_entry(id, attributes.into_entry())
        }
        Change::Record(Record::State {
            id,
            identity,
            stamp,
            size,
        }) => {
            tree.set_identity(id, identity);
            tree.set_state(id, FileState { size, stamp })
        }
        Change::Record(Record::Remove(id)) => tree.remove(id),
        Change::Record(Record::Link {
            parent,
            name,
            child,
        }) => tree.link(parent, name, child),
        Change::Record(Record::Unlink(key)) => {
            tree.unlink(&key);
            Ok(())
        }
    }
}
