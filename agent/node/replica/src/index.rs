//! A manifest's current state in memory, at about 85 bytes a file. Names and attributes stay on
//! disk. An index lives for one round.
//!
//! Invariant: every record is validated here, whether it comes from a disk or from a peer.

use crate::attributes::{Attributes, kind_of};
use crate::blocks::{FILE_BYTES_MAX, Hasher};
use crate::disk::{Context, ensure, invalid};
use crate::manifest::{self, Id, LinkKey, Mark, Origin, ROOT, Record, State};
use rustix::fs::FileType;
use std::{collections::HashMap, fs::File, io, path::Path};

/// The most inodes, and the most names, of a volume. Their index takes about 130 MB.
const FILES_MAX: usize = 1_000_000;
const TOO_MANY: &str = "a replicated volume holds at most 1,000,000 files; split it";

#[derive(Clone, Copy, Default)]
pub(crate) struct Inode {
    pub(crate) state: State,
    pub(crate) origin: Origin,
    /// The hash of its attributes, and the offset of their record.
    pub(crate) attributes: [u8; 8],
    pub(crate) offset: u32,
    /// `None` if it does not exist.
    pub(crate) kind: Option<FileType>,
    /// It exists in the committed round, so its ID is taken even if its removal is staged.
    pub(crate) is_committed: bool,
    /// It has a staged `State`, or is new.
    pub(crate) is_staged: bool,
}

impl Inode {
    pub(crate) fn is_file(&self) -> bool {
        self.kind == Some(FileType::RegularFile)
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind == Some(FileType::Directory)
    }

    pub(crate) fn is_free(&self) -> bool {
        self.kind.is_none() && !self.is_committed
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) child: Id,
    /// The offset of its record.
    pub(crate) offset: u32,
    /// On the primary: the current pass has found it.
    pub(crate) is_seen: bool,
}

pub(crate) struct Index {
    pub(crate) hasher: Hasher,
    pub(crate) inodes: Vec<Inode>,
    pub(crate) links: HashMap<LinkKey, Link>,
    /// How many records led to this state.
    pub(crate) records: usize,
}

impl Index {
    pub(crate) fn new(lineage: u64) -> Self {
        Self {
            hasher: Hasher::new(lineage),
            inodes: Vec::new(),
            links: HashMap::new(),
            records: 0,
        }
    }

    /// Reads the committed part of a manifest. Fails with `InvalidData` if that is damaged.
    pub(crate) fn load(path: &Path, lineage: u64, committed: Mark) -> io::Result<Self> {
        let mut index = Self::new(lineage);
        let apply = &mut |record, offset| index.apply(&record, offset);
        let end = manifest::scan(path, Mark::default(), committed.offset, apply)?;
        ensure(
            end == committed,
            "it is damaged; the next round rebuilds it",
        )
        .on("read", path)?;
        for inode in &mut index.inodes {
            inode.is_committed = inode.kind.is_some();
            inode.is_staged = false;
        }
        Ok(index)
    }

    /// Reads the rest of the manifest, and returns its end.
    pub(crate) fn load_staged(&mut self, path: &Path, committed: Mark) -> io::Result<Mark> {
        manifest::scan(path, committed, u32::MAX, &mut |record, offset| {
            self.apply(&record, offset)
        })
    }

    pub(crate) fn get(&self, id: Id) -> Inode {
        self.inodes.get(id as usize).copied().unwrap_or_default()
    }

    pub(crate) fn ids(&self) -> std::ops::Range<Id> {
        0..self.inodes.len() as Id
    }

    pub(crate) fn link_key(&self, parent: Id, name: &[u8]) -> LinkKey {
        self.hasher.hash(&[&parent.to_le_bytes(), name].concat())
    }

    pub(crate) fn hash_attributes(&self, attributes: &Attributes) -> io::Result<[u8; 8]> {
        Ok(self
            .hasher
            .hash(&postcard::to_vec(attributes).map_err(io::Error::other)?))
    }

    /// Returns the ID that a name in the directory `parent` has.
    pub(crate) fn child(&self, parent: Id, name: &[u8]) -> Option<Id> {
        let link = self.links.get(&self.link_key(parent, name))?;
        Some(link.child)
    }

    /// Reads an inode's attributes from the manifest that this index was loaded from.
    pub(crate) fn attributes(&self, manifest: &File, id: Id) -> io::Result<Attributes> {
        match manifest::read_at(manifest, self.get(id).offset)? {
            Record::Attributes(found, attributes) if found == id => Ok(attributes),
            _ => Err(invalid("the manifest is damaged")),
        }
    }

    /// Returns the parent and the record's offset of each name, sorted.
    pub(crate) fn sorted_links(&self, path: &Path, committed: Mark) -> io::Result<Vec<(Id, u32)>> {
        let mut links = Vec::new();
        manifest::scan(
            path,
            Mark::default(),
            committed.offset,
            &mut |record, offset| {
                if let Record::Link { parent, .. } = record
                    && self.is_current(&record, offset)
                {
                    links.push((parent, offset));
                }
                Ok(())
            },
        )?;
        links.sort_unstable();
        Ok(links)
    }

    /// Returns whether a record of attributes or of a link is still in force.
    pub(crate) fn is_current(&self, record: &Record, offset: u32) -> bool {
        match record {
            Record::Attributes(id, _) => {
                self.get(*id).kind.is_some() && self.get(*id).offset == offset
            }
            Record::Link { parent, name, .. } => {
                let link = self.links.get(&self.link_key(*parent, name));
                link.is_some_and(|link| link.offset == offset)
            }
            _ => false,
        }
    }

    pub(crate) fn apply(&mut self, record: &Record, offset: u32) -> io::Result<()> {
        match record {
            Record::Attributes(id, attributes) => {
                let old = self.get(*id);
                let kind = kind_of(attributes.mode);
                ensure((*id as usize) < FILES_MAX, TOO_MANY)?;
                let fits =
                    kind != FileType::Unknown && (*id != ROOT || kind == FileType::Directory);
                ensure(
                    fits && (old.is_free() || old.kind == Some(kind)),
                    "an inode has the wrong type",
                )?;
                self.inodes
                    .resize(self.inodes.len().max(*id as usize + 1), Inode::default());
                self.inodes[*id as usize] = Inode {
                    // The stamp vouched for the old attributes.
                    state: State {
                        stamp: 0,
                        ..old.state
                    },
                    attributes: self.hash_attributes(attributes)?,
                    offset,
                    kind: Some(kind),
                    is_staged: old.is_staged || old.is_free(),
                    ..old
                };
            }
            Record::State(id, state, origin) => {
                ensure(state.size <= FILE_BYTES_MAX, "a file exceeds 16 TiB")?;
                let inode = self.existing(*id)?;
                inode.state = *state;
                inode.origin = *origin;
                inode.is_staged = true;
            }
            Record::Remove(id) => {
                let inode = self.existing(*id)?;
                *inode = Inode {
                    is_committed: inode.is_committed,
                    ..Inode::default()
                };
            }
            Record::Link {
                parent,
                name,
                child,
            } => {
                ensure(is_file_name(name), "a file name is invalid")?;
                ensure(self.links.len() < FILES_MAX, TOO_MANY)?;
                let link = Link {
                    child: *child,
                    offset,
                    is_seen: true,
                };
                self.links.insert(self.link_key(*parent, name), link);
            }
            Record::Unlink(key) => drop(self.links.remove(key)),
        }
        self.records += 1;
        Ok(())
    }

    fn existing(&mut self, id: Id) -> io::Result<&mut Inode> {
        let inode = self
            .inodes
            .get_mut(id as usize)
            .filter(|inode| inode.kind.is_some());
        inode.ok_or_else(|| invalid("a record refers to a missing inode"))
    }

    /// Checks that each inode is confirmed and has a name, and that no directory has two.
    pub(crate) fn check_complete(&self) -> io::Result<()> {
        let mut named = IdSet::default();
        let children = self.links.values().map(|link| link.child);
        let are_links_valid = children.chain([ROOT]).all(|id| {
            let inode = self.get(id);
            inode.origin == Origin::Primary && (named.insert(id) || !inode.is_dir())
        });
        let are_all_named = self
            .ids()
            .all(|id| self.get(id).kind.is_none() || named.contains(id));
        ensure(
            are_links_valid && are_all_named,
            "the round does not describe a complete tree",
        )
    }
}

pub(crate) fn is_file_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && name.len() <= 255
        && !name.contains(&b'/')
        && !name.contains(&0)
}

/// A set of an index's IDs.
#[derive(Default)]
pub(crate) struct IdSet {
    is_member: Vec<bool>,
}

impl IdSet {
    /// Returns whether the ID is new.
    pub(crate) fn insert(&mut self, id: Id) -> bool {
        self.is_member
            .resize(self.is_member.len().max(id as usize + 1), false);
        !std::mem::replace(&mut self.is_member[id as usize], true)
    }

    pub(crate) fn contains(&self, id: Id) -> bool {
        self.is_member.get(id as usize) == Some(&true)
    }
}
