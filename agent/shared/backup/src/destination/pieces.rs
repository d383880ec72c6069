//! Turns a volume into blobs and trees. A file is cut at each multiple of [`PIECE_BYTES`], so a changed page of a
//! database costs one piece.

use super::writer::Writer;
use crate::unpack::{Created, FileState, Leaf, Store, invalid};
use skep_model::backup::{BASIS_ENTRIES_MAX, PIECE_BYTES, RecordingBasis};
use skep_restic::{Id, Node, Repository};
use skep_tree::{Entry, Kind};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::io;

const PIECE: u64 = PIECE_BYTES as u64;
/// A later pass of a recording changes single blocks, and may do so again. This many bytes of them wait in memory.
const CHANGED_BYTES_MAX: usize = 8 << 20;
/// The most bytes of a file. Its holes need pieces too, so its list has 128 MB then.
const SAVED_FILE_BYTES_MAX: u64 = 1 << 40;

type Inode = u32;

/// What the last backup of some volumes has, and the repository still has too.
#[derive(Default)]
pub struct Parent {
    /// The pieces of each file, by its stamp.
    files: HashMap<u64, Box<[Id]>>,
    /// The pieces of all files, sorted.
    pieces: Vec<Id>,
}

impl Parent {
    pub(super) fn add(&mut self, repository: &mut Repository, tree: Id) -> io::Result<()> {
        let walked = repository.walk(tree, (), |repository, (), mut node| {
            let count = node.content.len();
            node.content
                .retain(|id| repository.length_of(*id).is_some());
            self.pieces.extend(&node.content);
            if node.stamp != 0
                && node.content.len() == count
                && self.files.len() < BASIS_ENTRIES_MAX
            {
                self.files.insert(node.stamp, node.content.into());
            }
            Ok(Some(()))
        });
        self.pieces.sort_unstable();
        self.pieces.dedup();
        self.pieces.truncate(BASIS_ENTRIES_MAX);
        self.pieces.shrink_to_fit();
        walked
    }

    /// Returns what the board need not read, or need not send.
    pub fn basis(&self) -> RecordingBasis {
        let mut stamps: Vec<u64> = self.files.keys().copied().collect();
        stamps.sort_unstable();
        RecordingBasis {
            stamps,
            pieces: self
                .pieces
                .iter()
                .map(|id| RecordingBasis::shorten(&id.bytes))
                .collect(),
        }
    }
}

#[derive(Default)]
struct File {
    /// Zeros follow a blob that is shorter than its piece, and fill a piece without one.
    pieces: Vec<Option<Id>>,
    length: u64,
    stamp: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    inode: Inode,
    piece: usize,
}

struct Change {
    /// Within its piece.
    offset: usize,
    bytes: Vec<u8>,
}

pub(super) struct Pieces<'a, 'w> {
    writer: &'a RefCell<&'w mut Writer>,
    parent: &'a Parent,
    files: HashMap<Inode, File>,
    /// What is yet to be applied to the pieces, each in its order.
    changes: BTreeMap<Place, Vec<Change>>,
    changed_bytes: usize,
    /// It keeps the inode numbers of hard links apart from those of the backup's other volumes.
    name: String,
    /// What the trees call each file with several names.
    linked: HashMap<Inode, u64>,
    /// The root and its entries, once the volume is built.
    pub(super) root: Entry,
    pub(super) nodes: Vec<Node>,
}

impl<'a, 'w> Pieces<'a, 'w> {
    pub(super) fn new(
        writer: &'a RefCell<&'w mut Writer>,
        parent: &'a Parent,
        name: String,
    ) -> Self {
        Self {
            writer,
            parent,
            files: HashMap::new(),
            changes: BTreeMap::new(),
            changed_bytes: 0,
            name,
            linked: HashMap::new(),
            root: Entry::default(),
            nodes: Vec::new(),
        }
    }

    /// Returns a file that has at least this length.
    fn grown(&mut self, inode: Inode, length: u64) -> io::Result<&mut File> {
        if length > SAVED_FILE_BYTES_MAX {
            return Err(io::Error::other(
                "a file has more than 1 TiB: name its mount in the label skep.no-backup",
            ));
        }
        let file = self.files.entry(inode).or_default();
        file.length = file.length.max(length);
        let count = file.length.div_ceil(PIECE) as usize;
        if file.pieces.is_empty() {
            // Most files have one piece, and the default is room for four.
            file.pieces.reserve_exact(count);
        }
        file.pieces.resize(count, None);
        Ok(file)
    }

    fn take_changes(&mut self, place: Place) -> Vec<Change> {
        let changes = self.changes.remove(&place).unwrap_or_default();
        self.changed_bytes -= changes
            .iter()
            .map(|change| change.bytes.len())
            .sum::<usize>();
        changes
    }

    fn changed_places(&self, inode: Inode, from: usize) -> Vec<Place> {
        let range = Place { inode, piece: from }..=Place {
            inode,
            piece: usize::MAX,
        };
        self.changes.range(range).map(|(place, _)| *place).collect()
    }

    fn set_piece(&mut self, place: Place, id: Id, length: u64) -> io::Result<()> {
        self.take_changes(place);
        self.grown(place.inode, place.piece as u64 * PIECE + length)?
            .pieces[place.piece] = Some(id);
        Ok(())
    }

    /// Returns the length of a piece, and the blob that it needs beside its changes.
    fn base_of(&self, place: Place) -> (usize, Option<Id>) {
        let file = &self.files[&place.inode];
        let length = (file.length - place.piece as u64 * PIECE).min(PIECE) as usize;
        let changes = self.changes.get(&place).into_iter().flatten();
        let covered = changes.fold(0, |end, change| {
            if change.offset <= end {
                end.max(change.offset + change.bytes.len())
            } else {
                end
            }
        });
        (
            length,
            file.pieces[place.piece].filter(|_| covered < length),
        )
    }

    /// Stores a piece as it is now.
    fn settle(&mut self, place: Place) -> io::Result<Id> {
        let (length, base) = self.base_of(place);
        let base = base
            .map(|id| self.writer.borrow_mut().read_piece(id))
            .transpose()?;
        let mut bytes = base.unwrap_or_default();
        for change in self.take_changes(place) {
            // Most pieces are a small file, which has arrived whole.
            if bytes.is_empty() && change.offset == 0 {
                bytes = change.bytes;
                continue;
            }
            let end = change.offset + change.bytes.len();
            bytes.resize(end.max(bytes.len()), 0);
            bytes[change.offset..end].copy_from_slice(&change.bytes);
        }
        // The file may have been cut or extended since.
        bytes.truncate(length);
        bytes.extend_from_slice(&vec![0; length - bytes.len()]);
        let id = self.writer.borrow_mut().store_piece(bytes.into())?;
        self.set_piece(place, id, length as u64).map(|()| id)
    }

    fn truncate(&mut self, inode: Inode, length: u64) -> io::Result<()> {
        let count = length.div_ceil(PIECE) as usize;
        for place in self.changed_places(inode, count) {
            self.take_changes(place);
        }
        let file = self.files.entry(inode).or_default();
        file.length = length;
        file.pieces.truncate(count);
        // If the file grows again, zeros must follow, and not what was cut off.
        if !length.is_multiple_of(PIECE) {
            self.settle(Place {
                inode,
                piece: count - 1,
            })?;
        }
        Ok(())
    }

    /// Returns the blobs of a file, each with exactly the length of its piece.
    fn content(&mut self, inode: Inode) -> io::Result<Vec<Id>> {
        let count = self.grown(inode, 0)?.pieces.len();
        let mut content = Vec::with_capacity(count);
        let mut hole = None;
        for place in (0..count).map(|piece| Place { inode, piece }) {
            let (length, base) = self.base_of(place);
            let is_hole = base.is_none() && length == PIECE_BYTES;
            let has_length = |id: &Id| self.writer.borrow().length_of(*id) == Some(length as u32);
            let id = match base.filter(has_length) {
                _ if self.changes.contains_key(&place) => self.settle(place)?,
                Some(id) => id,
                None if is_hole && let Some(id) = hole => id,
                None if is_hole => *hole.insert(self.settle(place)?),
                None => self.settle(place)?,
            };
            content.push(id);
        }
        Ok(content)
    }
}

impl Store for Pieces<'_, '_> {
    type Directory = Vec<Node>;

    fn write(&mut self, inode: Inode, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        self.grown(inode, offset.saturating_add(bytes.len() as u64))?;
        while !bytes.is_empty() {
            let place = Place {
                inode,
                piece: (offset / PIECE) as usize,
            };
            let within = (offset % PIECE) as usize;
            let part;
            (part, bytes) = bytes.split_at(bytes.len().min(PIECE_BYTES - within));
            offset += part.len() as u64;
            if part.len() == PIECE_BYTES {
                let id = self.writer.borrow_mut().store_piece(part.into())?;
                self.set_piece(place, id, PIECE)?;
            } else {
                self.changed_bytes += part.len();
                self.changes.entry(place).or_default().push(Change {
                    offset: within,
                    bytes: part.to_vec(),
                });
            }
        }
        while self.changed_bytes > CHANGED_BYTES_MAX
            && let Some(place) = self.changes.keys().next().copied()
        {
            self.settle(place)?;
        }
        Ok(())
    }

    fn reuse(&mut self, inode: Inode, offset: u64, position: u32) -> io::Result<u64> {
        let id = self
            .parent
            .pieces
            .get(position as usize)
            .filter(|_| offset.is_multiple_of(PIECE) && offset < SAVED_FILE_BYTES_MAX);
        let known = id.and_then(|id| Some((*id, self.writer.borrow().length_of(*id)?)));
        let (id, length) = known.ok_or_else(|| invalid("the recording names an unknown piece"))?;
        let place = Place {
            inode,
            piece: (offset / PIECE) as usize,
        };
        self.set_piece(place, id, length.into())
            .map(|()| length.into())
    }

    fn set_state(&mut self, inode: Inode, state: FileState, length: u64) -> io::Result<()> {
        // The board has not read such a file.
        if let Some(pieces) = self.parent.files.get(&state.stamp) {
            self.truncate(inode, 0)?;
            if pieces.len() as u64 != state.size.div_ceil(PIECE) {
                return Err(invalid(
                    "the recording has another size for an unchanged file",
                ));
            }
            self.grown(inode, state.size)?.pieces = pieces.iter().copied().map(Some).collect();
        } else if state.size < length {
            self.truncate(inode, state.size)?;
        }
        self.grown(inode, state.size)?.stamp = state.stamp;
        // A piece that needs its earlier content costs a request, so it waits until the recording has ended.
        for place in self.changed_places(inode, 0) {
            if let (_, None) = self.base_of(place) {
                self.settle(place)?;
            }
        }
        Ok(())
    }

    fn remove(&mut self, inode: Inode, _: u64) -> io::Result<()> {
        self.truncate(inode, 0)?;
        self.files.remove(&inode);
        Ok(())
    }

    fn enter_root(&mut self, _: &Entry) -> io::Result<Vec<Node>> {
        Ok(Vec::new())
    }

    fn enter(&mut self, _: &Vec<Node>, _: &[u8], _: &Entry) -> io::Result<Vec<Node>> {
        Ok(Vec::new())
    }

    fn add(&mut self, directory: &mut Vec<Node>, leaf: &Leaf<'_>) -> io::Result<Created> {
        let mut node = named(leaf.name, leaf.entry);
        if leaf.entry.kind == Kind::File {
            node.content = self.content(leaf.id)?;
            node.stamp = self.files[&leaf.id].stamp;
            if leaf.names > 1 {
                // An inode's number differs in each recording, and the tree must stay the same.
                let ordinal = self.linked.len();
                let hash = blake3::hash(format!("{ordinal} {}", self.name).as_bytes());
                let number =
                    u64::from_le_bytes(std::array::from_fn(|place| hash.as_bytes()[place]));
                node.inode = *self.linked.entry(leaf.id).or_insert(number);
                node.links = leaf.names.into();
            }
            if leaf.is_last_name {
                self.files.remove(&leaf.id);
            }
        }
        directory.push(node);
        Ok(Created::Whole)
    }

    fn leave(
        &mut self,
        nodes: Vec<Node>,
        name: &[u8],
        entry: &Entry,
        parent: Option<&mut Vec<Node>>,
    ) -> io::Result<Created> {
        match parent {
            Some(parent) => parent.push(Node {
                subtree: Some(self.writer.borrow_mut().store_tree(nodes)?),
                ..named(name, entry)
            }),
            None => {
                self.root = entry.clone();
                self.nodes = nodes;
            }
        }
        Ok(Created::Whole)
    }
}

pub(super) fn named(name: &[u8], entry: &Entry) -> Node {
    let mut entry = Entry {
        path: name.to_vec(),
        ..entry.clone()
    };
    // The backup's index has the identity. It changes each night, and a restore by restic must not copy it.
    entry
        .xattrs
        .retain(|xattr| xattr.name != skep_model::identity::XATTR.as_bytes());
    Node {
        entry,
        ..Node::default()
    }
}
