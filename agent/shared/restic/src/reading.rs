//! Reads blobs and trees. Each is checked against its ID, so a server cannot pass one off as another.

use crate::blobs::{Handle, PackedBlob, pack_path};
use crate::{CONFIG_PATH, Id, Key, Node, Repository, damage};
use serde::Deserialize;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::mpsc::sync_channel;

/// The packs that were read last stay in memory, up to this many bytes.
const CACHE_BYTES_MAX: usize = 12 << 20;

#[derive(Default)]
pub(crate) struct PackCache {
    /// The one that was used last comes last.
    packs: VecDeque<(Id, Vec<u8>)>,
}

/// Some bytes of a pack.
pub(crate) struct Span<'a> {
    pub(crate) pack: Id,
    pub(crate) offset: u64,
    pub(crate) bytes: &'a [u8],
}

impl Span<'_> {
    /// Returns the plain content of a blob.
    pub(crate) fn open(&self, key: &Key, blob: &PackedBlob) -> io::Result<Vec<u8>> {
        let range =
            (u64::from(blob.offset) - self.offset) as usize..(blob.end() - self.offset) as usize;
        let opened = self.bytes.get(range).and_then(|sealed| key.open(sealed));
        let plain = match blob.uncompressed_length {
            Some(length) => {
                opened.and_then(|bytes| zstd::bulk::decompress(&bytes, length as usize).ok())
            }
            None => opened,
        };
        let plain = plain.filter(|plain| Id::of(plain) == blob.id);
        plain.ok_or_else(|| {
            damage(format!(
                "its file {} is missing or damaged",
                pack_path(self.pack)
            ))
        })
    }
}

impl Repository {
    /// Reads a file. One that cannot be read while the destination works, as on a bad sector, counts as missing.
    pub(crate) fn fetch(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.files
            .get(path)
            .or_else(|error| match self.files.get(CONFIG_PATH) {
                Ok(Some(_)) => self.files.get(path).or_else(|_| {
                    // An outage may have begun again.
                    self.files.get(CONFIG_PATH).map(|_| None)
                }),
                _ => Err(error),
            })
    }

    fn locate(&mut self, handle: Handle) -> io::Result<(Id, PackedBlob)> {
        if self.unwritten.contains_key(&handle) {
            self.flush()?;
        }
        let location = self.blobs.locations.get(&handle);
        let location = location
            .ok_or_else(|| damage("some of its data was in a file that was damaged".to_owned()))?;
        Ok((
            self.blobs.packs[location.pack as usize].id,
            location.packed(handle),
        ))
    }

    /// Reads a piece of a file. The pieces after it usually follow in its pack, which therefore stays in memory.
    pub fn read_next(&mut self, id: Id) -> io::Result<Vec<u8>> {
        self.read_cached(Handle::data(id))
    }

    fn read_cached(&mut self, handle: Handle) -> io::Result<Vec<u8>> {
        let (pack, blob) = self.locate(handle)?;
        let mut packs = std::mem::take(&mut self.cache.packs);
        let cached = packs
            .iter()
            .rposition(|(id, _)| *id == pack)
            .and_then(|place| packs.remove(place));
        let bytes = match cached {
            Some((_, bytes)) => bytes,
            None => {
                let mut bytes = self.fetch(&pack_path(pack))?.unwrap_or_default();
                bytes.shrink_to_fit();
                while packs.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > CACHE_BYTES_MAX {
                    packs.pop_front();
                }
                bytes
            }
        };
        let plain = Span {
            pack,
            offset: 0,
            bytes: &bytes,
        }
        .open(&self.key, &blob)?;
        // Only a pack that has proved good is kept, because the next read may get what this one has not.
        packs.push_back((pack, bytes));
        self.cache.packs = packs;
        Ok(plain)
    }

    /// Reads a piece of a file, and nothing else of its pack.
    pub fn read_alone(&mut self, id: Id) -> io::Result<Vec<u8>> {
        let (pack, blob) = self.locate(Handle::data(id))?;
        let offset = blob.offset.into();
        let bytes = self
            .files
            .get_part(&pack_path(pack), offset, blob.length.into())?
            .unwrap_or_default();
        Span {
            pack,
            offset,
            bytes: &bytes,
        }
        .open(&self.key, &blob)
    }

    /// Gives each of these distinct pieces to `visit`, in the order that needs one request for each pack.
    pub fn read_all(
        &mut self,
        ids: &mut dyn Iterator<Item = Id>,
        visit: &mut dyn FnMut(Id, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.flush()?;
        // The packs' numbers follow the order in which they were written, as the pieces of a file do.
        let mut by_pack: BTreeMap<u32, Vec<PackedBlob>> = BTreeMap::new();
        for handle in ids.map(Handle::data) {
            let (_, blob) = self.locate(handle)?;
            by_pack
                .entry(self.blobs.locations[&handle].pack)
                .or_default()
                .push(blob);
        }
        let Self {
            files, blobs, key, ..
        } = self;
        let packs = &blobs.packs;
        std::thread::scope(|scope| {
            let (fetched, arrivals) = sync_channel(0);
            scope.spawn(move || {
                by_pack.into_iter().try_for_each(|(number, mut blobs)| {
                    blobs.sort_unstable_by_key(|blob| blob.offset);
                    let pack = packs[number as usize].id;
                    let offset = u64::from(blobs[0].offset);
                    let bytes = files.get_part(
                        &pack_path(pack),
                        offset,
                        blobs[blobs.len() - 1].end() - offset,
                    );
                    fetched.send((pack, blobs, bytes)).ok()
                })
            });
            for (pack, blobs, bytes) in arrivals {
                let span = Span {
                    pack,
                    offset: blobs[0].offset.into(),
                    bytes: &bytes?.unwrap_or_default(),
                };
                for blob in &blobs {
                    visit(blob.id, &span.open(key, blob)?)?;
                }
            }
            Ok(())
        })
    }

    /// Returns the entries of a directory, in the order of their names.
    pub fn read_tree(&mut self, id: Id) -> io::Result<Vec<Node>> {
        #[derive(Deserialize)]
        struct Tree {
            nodes: Vec<Node>,
        }
        let tree: Tree = serde_json::from_slice(&self.read_cached(Handle::tree(id))?)?;
        Ok(tree.nodes)
    }

    /// Returns what these names lead to from the directory with the tree `top`.
    pub fn find<'a>(
        &mut self,
        top: Id,
        names: impl IntoIterator<Item = &'a [u8]>,
    ) -> io::Result<Option<Node>> {
        let mut found = Some(Node::directory("", top));
        for name in names {
            let Some(tree) = found.and_then(|node| node.subtree) else {
                return Ok(None);
            };
            found = self
                .read_tree(tree)?
                .into_iter()
                .find(|node| node.name() == name);
        }
        Ok(found)
    }

    /// Visits all below a tree, each directory before its entries. `visit` gets what it has returned for the entry's
    /// directory, and returns `None` to leave a directory out.
    pub fn walk<T>(
        &mut self,
        tree: Id,
        top: T,
        mut visit: impl FnMut(&mut Self, &T, Node) -> io::Result<Option<T>>,
    ) -> io::Result<()> {
        let mut open = vec![(tree, top)];
        while let Some((tree, directory)) = open.pop() {
            for node in self.read_tree(tree)? {
                let subtree = node.subtree;
                if let Some(entered) = visit(self, &directory, node)?
                    && let Some(subtree) = subtree
                {
                    open.push((subtree, entered));
                }
            }
        }
        Ok(())
    }
}
