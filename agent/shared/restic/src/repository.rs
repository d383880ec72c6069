//! Opens a repository, and adds blobs, index files and snapshots to it.

use crate::blobs::{Blobs, Handle, IndexFile, IndexedPack, index_paths, pack_path};
use crate::key::random;
use crate::node::time_text;
use crate::packer::{COMPRESSION_LEVEL, NewBlob, Packer};
use crate::reading::PackCache;
use crate::{Files, Id, Key, Node};
use ring::digest::{Context, SHA256};
use serde::Serialize;
use skep_tree::Time;
use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

/// An index file ends with the pack that gives it this many blobs. It then has about 450 kB.
pub(crate) const INDEX_BLOBS: usize = 10_000;
/// The first byte of a compressed index file or snapshot.
const COMPRESSED: u8 = 2;
/// restic needs an irreducible polynomial of degree 53 to cut files, and only if it writes to the repository.
const CHUNKER_POLYNOMIAL: &str = "3da3358b4dc173";

pub struct Repository {
    pub(crate) files: Arc<dyn Files>,
    pub(crate) key: Key,
    pub(crate) blobs: Blobs,
    pub(crate) cache: PackCache,
    /// The index files of which a copy is missing or altered.
    pub(crate) damaged_index_files: Vec<Id>,
    lost_index_files: usize,
    /// False from when blobs have left the index until they are in a new pack. It must not be written meanwhile.
    pub(crate) is_index_whole: bool,
    packer: Option<Packer>,
    /// The blobs that the packer has, each with its plain length.
    pub(crate) unwritten: HashMap<Handle, u32>,
    /// The bytes of the blobs that this process has written.
    written_bytes: u64,
}

/// What restic shows of a backup.
pub struct Snapshot<'a> {
    pub time: Time,
    pub tree: Id,
    pub hostname: &'a str,
    pub tags: &'a [&'a str],
}

pub const CONFIG_PATH: &str = "config";

pub fn key_path(id: Id) -> String {
    format!("keys/{id}")
}

pub fn snapshot_path(id: Id) -> String {
    format!("snapshots/{id}")
}

impl Repository {
    /// Returns true if the configuration and this key file, which restic needs, are intact.
    pub fn opens_with(&self, key_file: Option<Id>) -> bool {
        let Some(id) = key_file else {
            return false;
        };
        // Rewriting both files is harmless, so any read error counts as damage.
        let read = |path: &str| self.files.get(path).ok().flatten();
        read(&key_path(id)).is_some_and(|bytes| Id::of(&bytes) == id)
            && read(CONFIG_PATH).is_some_and(|sealed| self.key.open(&sealed).is_some())
    }

    /// Writes the configuration and a key file for the passphrase, and returns the ID of that.
    pub fn write_config(&self, passphrase: &str, time: Time) -> io::Result<Id> {
        let config = serde_json::json!({
            "version": 2,
            "id": Id { bytes: random()? },
            "chunker_polynomial": CHUNKER_POLYNOMIAL,
        });
        self.files
            .put(CONFIG_PATH, &self.key.seal(&serde_json::to_vec(&config)?)?)?;
        let key_file = self.key.to_file(passphrase, &time_text(time))?;
        let id = Id::of(&key_file);
        self.files.put(&key_path(id), &key_file).map(|()| id)
    }

    /// Reads the index. It lacks the blobs of an index file of which both copies are damaged.
    pub fn open(files: Arc<dyn Files>, key: Key, index_files: &BTreeSet<Id>) -> io::Result<Self> {
        let mut repository = Self {
            files,
            key,
            blobs: Blobs::default(),
            cache: PackCache::default(),
            damaged_index_files: Vec::new(),
            lost_index_files: 0,
            is_index_whole: true,
            packer: None,
            unwritten: HashMap::new(),
            written_bytes: 0,
        };
        for id in index_files {
            for pack in repository.read_index_file(*id)?.packs {
                repository.blobs.add(&pack, Some(*id));
            }
        }
        Ok(repository)
    }

    fn read_index_file(&mut self, id: Id) -> io::Result<IndexFile> {
        for path in index_paths(id) {
            let sealed = self.fetch(&path)?.filter(|sealed| Id::of(sealed) == id);
            let plain = sealed.and_then(|sealed| self.key.open(&sealed));
            if let Some([COMPRESSED, compressed @ ..]) = plain.as_deref() {
                return Ok(serde_json::from_slice(&zstd::decode_all(compressed)?)?);
            }
            self.damaged_index_files.push(id);
        }
        self.lost_index_files += 1;
        Ok(IndexFile::default())
    }

    /// Returns the length of a piece of a file, if the repository has it or is writing it.
    pub fn length_of(&self, id: Id) -> Option<u32> {
        let handle = Handle::data(id);
        let written = self
            .blobs
            .locations
            .get(&handle)
            .map(|location| location.plain_length());
        written.or_else(|| self.unwritten.get(&handle).copied())
    }

    pub fn blob_count(&self) -> usize {
        self.blobs.locations.len()
    }

    /// Returns the bytes that it would take to store `plain` bytes of data like that which it has.
    pub fn estimate_stored(&self, plain: u64) -> u64 {
        let locations = || self.blobs.locations.values();
        let all_stored: u128 = locations()
            .map(|location| u128::from(location.length))
            .sum();
        let all_plain: u128 = locations()
            .map(|location| u128::from(location.plain_length()))
            .sum();
        (u128::from(plain) * all_stored)
            .checked_div(all_plain)
            .unwrap_or(0) as u64
    }

    /// Counts the packs that it has had since it was opened.
    pub fn pack_count(&self) -> usize {
        self.blobs.packs.len()
    }

    /// Counts the index files of which both copies were damaged.
    pub fn lost_index_files(&self) -> usize {
        self.lost_index_files
    }

    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Stores a piece of a file, unless the repository has it.
    pub fn store(&mut self, bytes: Cow<'_, [u8]>) -> io::Result<Id> {
        let handle = Handle::data(Id::of(&bytes));
        if !self.touch(handle) {
            self.add(NewBlob {
                handle,
                bytes: bytes.into_owned(),
                uncompressed_length: None,
            })?;
        }
        Ok(handle.id)
    }

    /// Stores the entries of a directory, unless the repository has such a tree.
    pub fn store_tree(&mut self, mut nodes: Vec<Node>) -> io::Result<Id> {
        nodes.sort_unstable_by(|one, other| one.name().cmp(other.name()));
        // Most trees are stored already, and the JSON of a large one must not be in memory as a whole.
        let mut hashing = Hashing {
            context: Context::new(&SHA256),
            length: 0,
        };
        write_tree(&nodes, &mut hashing)?;
        let handle = Handle::tree(hashing.context.finish().into());
        if !self.touch(handle) {
            let length = u32::try_from(hashing.length)
                .map_err(|_| io::Error::other("a directory has too much data for one backup"))?;
            let mut encoder = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
            encoder.set_pledged_src_size(Some(hashing.length))?;
            write_tree(&nodes, &mut encoder)?;
            self.add(NewBlob {
                handle,
                bytes: encoder.finish()?,
                uncompressed_length: Some(length),
            })?;
        }
        Ok(handle.id)
    }

    /// Returns true if the blob needs no storing.
    fn touch(&mut self, handle: Handle) -> bool {
        match self.blobs.locations.get_mut(&handle) {
            Some(location) => {
                location.is_touched = true;
                true
            }
            None => self.unwritten.contains_key(&handle),
        }
    }

    pub(crate) fn add(&mut self, blob: NewBlob) -> io::Result<()> {
        let length = blob.uncompressed_length.unwrap_or(blob.bytes.len() as u32);
        self.unwritten.insert(blob.handle, length);
        let packer = self
            .packer
            .get_or_insert_with(|| Packer::start(self.files.clone(), self.key.clone()));
        if !packer.add(blob) {
            return self.flush();
        }
        let written = packer.written().collect();
        self.note_written(written);
        Ok(())
    }

    fn note_written(&mut self, packs: Vec<IndexedPack>) {
        for pack in packs {
            for blob in &pack.blobs {
                self.unwritten.remove(&blob.handle());
                self.written_bytes += u64::from(blob.length);
            }
            self.blobs.add(&pack, None);
        }
    }

    /// Writes all blobs that were stored. After an error of this or of a store, the repository may lack any of those.
    pub fn flush(&mut self) -> io::Result<()> {
        let Some(packer) = self.packer.take() else {
            return Ok(());
        };
        let (written, result) = packer.finish();
        self.note_written(written);
        self.unwritten.clear();
        result
    }

    /// Writes all blobs, and index files for the packs that are in none. Returns all index files.
    pub fn write_index(&mut self) -> io::Result<BTreeSet<Id>> {
        self.flush()?;
        if !self.is_index_whole {
            return Err(io::Error::other("a pack could not be copied"));
        }
        loop {
            let mut count = 0;
            let unindexed = self
                .blobs
                .live_packs()
                .filter(|(_, pack)| pack.index_file.is_none());
            let next = unindexed.take_while(|(_, pack)| {
                let has_room = count < INDEX_BLOBS;
                count += pack.blob_count;
                has_room
            });
            let numbers: Vec<u32> = next.map(|(number, _)| number).collect();
            if numbers.is_empty() {
                return Ok(self
                    .blobs
                    .live_packs()
                    .filter_map(|(_, pack)| pack.index_file)
                    .collect());
            }
            let packs = self.blobs.of_packs(&numbers).into_iter();
            let packs = packs.map(|(number, blobs)| IndexedPack {
                id: self.blobs.packs[number as usize].id,
                blobs,
            });
            let sealed = self.seal_json(&IndexFile {
                packs: packs.collect(),
            })?;
            let id = Id::of(&sealed);
            for path in index_paths(id) {
                self.files.put(&path, &sealed)?;
            }
            for number in numbers {
                self.blobs.packs[number as usize].index_file = Some(id);
            }
        }
    }

    /// Writes the file by which restic finds a backup. The index must have all of its blobs.
    pub fn write_snapshot(&self, snapshot: &Snapshot<'_>) -> io::Result<Id> {
        let sealed = self.seal_json(&serde_json::json!({
            "time": time_text(snapshot.time),
            "tree": snapshot.tree,
            "paths": ["/"],
            "hostname": snapshot.hostname,
            "username": "skep",
            "tags": snapshot.tags,
        }))?;
        let id = Id::of(&sealed);
        self.files.put(&snapshot_path(id), &sealed).map(|()| id)
    }

    fn seal_json(&self, value: &impl Serialize) -> io::Result<Vec<u8>> {
        let compressed = zstd::bulk::compress(&serde_json::to_vec(value)?, COMPRESSION_LEVEL)?;
        self.key.seal(&[&[COMPRESSED], &compressed[..]].concat())
    }

    /// Returns the paths of the packs and the index files.
    pub fn paths(&self) -> impl Iterator<Item = String> {
        self.blobs.live_packs().flat_map(|(_, pack)| {
            let index = pack.index_file.into_iter().flat_map(index_paths);
            index.chain([pack_path(pack.id)])
        })
    }
}

fn write_tree(nodes: &[Node], to: &mut dyn Write) -> io::Result<()> {
    #[derive(Serialize)]
    struct Tree<'a> {
        nodes: &'a [Node],
    }
    let mut to = BufWriter::new(to);
    serde_json::to_writer(&mut to, &Tree { nodes })?;
    to.write_all(b"\n")?;
    to.into_inner()
        .map(drop)
        .map_err(io::IntoInnerError::into_error)
}

struct Hashing {
    context: Context,
    length: u64,
}

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.context.update(bytes);
        self.length += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
