//! One volume's inodes and names, which a recording may change until its end.

use super::metadata::Created;
use super::{Summary, Totals, invalid};
use skep_tree::{Entry, Kind};
use std::collections::{HashMap, HashSet};
use std::io;

pub(crate) type Id = u32;
/// The hash of a directory's ID and a name in it.
pub(super) type LinkKey = [u8; 12];

const ROOT: Id = 0;
/// The most inodes, and the most names, of a volume. A replica takes no more.
const FILES_MAX: usize = 1_000_000;

struct Link {
    parent: Id,
    name: Vec<u8>,
    child: Id,
}

/// What a recording says of a regular file, after its content.
#[derive(Clone, Copy)]
pub(crate) struct FileState {
    pub(crate) size: u64,
    /// While the file has it on its board, it is unchanged. 0 means unknown.
    pub(crate) stamp: u64,
}

/// One name of an inode that is no directory.
pub(crate) struct Leaf<'a> {
    pub(crate) id: Id,
    pub(crate) name: &'a [u8],
    pub(crate) entry: &'a Entry,
    /// How many names the inode has.
    pub(crate) names: u32,
    pub(crate) is_last_name: bool,
}

/// Takes the content of a volume's files in any order, and then its directories from the root down. A `length` is that
/// of a file before the call.
pub(crate) trait Store {
    type Directory;

    fn write(&mut self, id: Id, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Writes the piece at this position of the recording's basis, and returns its length.
    fn reuse(&mut self, _id: Id, _offset: u64, _position: u32) -> io::Result<u64> {
        Err(invalid("the recording has only the changes since another"))
    }
    /// Notes that the file has holes on its board.
    fn keep_holes(&mut self, _id: Id) {}
    fn set_state(&mut self, id: Id, state: FileState, length: u64) -> io::Result<()>;
    fn remove(&mut self, id: Id, length: u64) -> io::Result<()>;

    fn enter_root(&mut self, entry: &Entry) -> io::Result<Self::Directory>;
    fn enter(
        &mut self,
        parent: &Self::Directory,
        name: &[u8],
        entry: &Entry,
    ) -> io::Result<Self::Directory>;
    fn add(&mut self, directory: &mut Self::Directory, leaf: &Leaf<'_>) -> io::Result<Created>;
    /// The root has no `parent`.
    fn leave(
        &mut self,
        directory: Self::Directory,
        name: &[u8],
        entry: &Entry,
        parent: Option<&mut Self::Directory>,
    ) -> io::Result<Created>;
}

pub(crate) struct Tree<S> {
    link_key: [u8; 32],
    /// The `size` of each is the present length of its file in the store.
    inodes: HashMap<Id, Entry>,
    links: HashMap<LinkKey, Link>,
    /// What identifies each inode on the node's disk. A tar archive does not tell.
    identities: HashMap<Id, u64>,
    store: S,
}

impl<S: Store> Tree<S> {
    pub(super) fn new(lineage: u64, store: S) -> Self {
        Self {
            link_key: blake3::derive_key("skep replica 1", &lineage.to_le_bytes()),
            inodes: HashMap::new(),
            links: HashMap::new(),
            identities: HashMap::new(),
            store,
        }
    }

    pub(super) fn key(&self, parent: Id, name: &[u8]) -> LinkKey {
        let hash = blake3::keyed_hash(&self.link_key, &[&parent.to_le_bytes(), name].concat());
        std::array::from_fn(|place| hash.as_bytes()[place])
    }

    /// Creates an inode, or changes its metadata.
    pub(super) fn set_entry(&mut self, id: Id, mut entry: Entry) -> io::Result<()> {
        entry.size = self.inodes.get(&id).map_or(0, |known| known.size);
        self.inodes.insert(id, entry);
        self.check_count()
    }

    pub(super) fn link(&mut self, parent: Id, name: Vec<u8>, child: Id) -> io::Result<()> {
        if matches!(&name[..], b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
            return Err(invalid("the backup has an invalid file name"));
        }
        self.links.insert(
            self.key(parent, &name),
            Link {
                parent,
                name,
                child,
            },
        );
        self.check_count()
    }

    fn check_count(&self) -> io::Result<()> {
        if self.inodes.len().max(self.links.len()) > FILES_MAX {
            return Err(io::Error::other("a volume has more than 1,000,000 files"));
        }
        Ok(())
    }

    pub(super) fn unlink(&mut self, key: &LinkKey) {
        self.links.remove(key);
    }

    pub(super) fn remove(&mut self, id: Id) -> io::Result<()> {
        self.identities.remove(&id);
        let removed = self.inodes.remove(&id);
        // The recording may give its ID to another file.
        self.store.remove(id, removed.map_or(0, |entry| entry.size))
    }

    fn file_entry(&mut self, id: Id) -> io::Result<&mut Entry> {
        let entry = self
            .inodes
            .get_mut(&id)
            .filter(|entry| entry.kind == Kind::File);
        entry.ok_or_else(|| invalid("the backup has data for what is no file"))
    }

    pub(super) fn write(&mut self, id: Id, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let entry = self.file_entry(id)?;
        entry.size = entry.size.max(offset.saturating_add(bytes.len() as u64));
        self.store.write(id, offset, bytes)
    }

    pub(super) fn reuse(&mut self, id: Id, offset: u64, position: u32) -> io::Result<()> {
        self.file_entry(id)?;
        let length = self.store.reuse(id, offset, position)?;
        let entry = self.file_entry(id)?;
        entry.size = entry.size.max(offset.saturating_add(length));
        Ok(())
    }

    pub(super) fn keep_holes(&mut self, id: Id) {
        self.store.keep_holes(id);
    }

    /// Writes zeros over what the file has in this range.
    pub(super) fn clear(&mut self, id: Id, offset: u64, length: usize) -> io::Result<()> {
        let present = self.file_entry(id)?.size.saturating_sub(offset);
        match present.min(length as u64) as usize {
            0 => Ok(()),
            length => self.write(id, offset, &vec![0; length]),
        }
    }

    pub(super) fn set_state(&mut self, id: Id, state: FileState) -> io::Result<()> {
        let Some(entry) = self
            .inodes
            .get_mut(&id)
            .filter(|entry| entry.kind == Kind::File)
        else {
            return Ok(());
        };
        self.store
            .set_state(id, state, std::mem::replace(&mut entry.size, state.size))
    }

    pub(super) fn set_identity(&mut self, id: Id, identity: u64) {
        if self.inodes.contains_key(&id) {
            self.identities.insert(id, identity);
        }
    }

    pub(super) fn summarize(self) -> Summary {
        let files = self
            .identities
            .iter()
            .filter(|(id, _)| self.inodes[id].kind == Kind::File);
        Summary {
            files: files.map(|(_, identity)| *identity).collect(),
            bytes: self
                .inodes
                .values()
                .map(|entry| entry.size)
                .fold(0, u64::saturating_add),
        }
    }

    /// Adds the root, which a tar archive may leave out.
    pub(super) fn add_root(&mut self) {
        self.inodes.insert(ROOT, implied_directory());
    }

    /// Adds a member of a tar archive, and returns its inode.
    pub(super) fn add_entry(&mut self, entry: &Entry) -> io::Result<Id> {
        let mut names: Vec<&[u8]> = components(&entry.path).collect();
        let bare = Entry {
            path: Vec::new(),
            ..entry.clone()
        };
        let Some(last) = names.pop() else {
            return self.set_entry(ROOT, bare).map(|()| ROOT);
        };
        let mut parent = ROOT;
        for name in names {
            parent = match self.child(parent, name) {
                Some(child) => child,
                None => self.add_child(parent, name, implied_directory())?,
            };
        }
        let is_directory = |id: &Id| {
            self.inodes
                .get(id)
                .is_some_and(|known| known.kind == Kind::Directory)
        };
        match (entry.kind, self.child(parent, last).filter(is_directory)) {
            (Kind::Directory, Some(known)) => self.set_entry(known, bare).map(|()| known),
            (Kind::HardLink, _) => {
                let source =
                    components(&entry.link).try_fold(ROOT, |dir, name| self.child(dir, name));
                let source =
                    source.ok_or_else(|| invalid("the archive lacks a hard link's target"))?;
                self.link(parent, last.to_vec(), source).map(|()| source)
            }
            _ => self.add_child(parent, last, bare),
        }
    }

    fn child(&self, parent: Id, name: &[u8]) -> Option<Id> {
        self.links
            .get(&self.key(parent, name))
            .map(|link| link.child)
    }

    fn add_child(&mut self, parent: Id, name: &[u8], entry: Entry) -> io::Result<Id> {
        let id = self.inodes.len() as Id;
        self.set_entry(id, entry)?;
        self.link(parent, name.to_vec(), id).map(|()| id)
    }

    /// Gives its directories to the store, each with its entries in the order of their names.
    pub(crate) fn build(mut self) -> io::Result<(Totals, S)> {
        let mut links: Vec<Link> = std::mem::take(&mut self.links).into_values().collect();
        links.sort_unstable_by(|one, other| {
            (one.parent, &one.name).cmp(&(other.parent, &other.name))
        });
        let mut names: HashMap<Id, Names> = HashMap::new();
        for link in &links {
            names.entry(link.child).or_default().all += 1;
        }
        let root = self
            .inodes
            .get(&ROOT)
            .filter(|root| root.kind == Kind::Directory);
        let root = root.ok_or_else(|| invalid("a volume in the backup has no root"))?;
        let children = |id: Id| {
            let first = links.partition_point(|link| link.parent < id);
            links[first..]
                .iter()
                .take_while(move |link| link.parent == id)
        };
        let mut totals = Totals::default();
        let mut entered = HashSet::from([ROOT]);
        let mut unvisited = links.len();
        let mut levels = vec![Level {
            name: &[],
            entry: root,
            directory: self.store.enter_root(root)?,
            remaining: children(ROOT),
        }];
        while let Some(level) = levels.last_mut() {
            let Some(link) = level.remaining.next() else {
                if let Some(left) = levels.pop() {
                    let parent = levels.last_mut().map(|parent| &mut parent.directory);
                    totals.count(self.store.leave(
                        left.directory,
                        left.name,
                        left.entry,
                        parent,
                    )?);
                }
                continue;
            };
            unvisited -= 1;
            let entry = self.inodes.get(&link.child);
            let entry = entry.ok_or_else(|| invalid("a name in the backup has no file"))?;
            if entry.kind == Kind::Directory {
                if !entered.insert(link.child) {
                    return Err(invalid("a directory in the backup has two names"));
                }
                let directory = self.store.enter(&level.directory, &link.name, entry)?;
                levels.push(Level {
                    name: &link.name,
                    entry,
                    directory,
                    remaining: children(link.child),
                });
                continue;
            }
            let names = names.entry(link.child).or_default();
            names.visited += 1;
            let leaf = Leaf {
                id: link.child,
                name: &link.name,
                entry,
                names: names.all,
                is_last_name: names.visited == names.all,
            };
            if entry.kind == Kind::File && leaf.is_last_name {
                totals.files += 1;
                totals.bytes = totals.bytes.saturating_add(entry.size);
            }
            totals.count(self.store.add(&mut level.directory, &leaf)?);
        }
        if unvisited > 0 {
            return Err(invalid("the backup has files outside its directories"));
        }
        Ok((totals, self.store))
    }
}

/// Counts the names of one inode.
#[derive(Default)]
struct Names {
    all: u32,
    visited: u32,
}

/// A directory that is being built, with the links that it has yet to get.
struct Level<'a, D, I> {
    name: &'a [u8],
    entry: &'a Entry,
    directory: D,
    remaining: I,
}

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let all = path.split(|byte| *byte == b'/');
    all.filter(|name| !matches!(*name, b"" | b"."))
}

fn implied_directory() -> Entry {
    Entry {
        kind: Kind::Directory,
        mode: 0o755,
        ..Entry::default()
    }
}
