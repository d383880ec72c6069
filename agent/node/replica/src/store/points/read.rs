//! Reads a point, or a replica's last round, as a tar archive. Rounds go on meanwhile.
//!
//! Invariant: each file is checked against its hash in the manifest, so an archive that ends has
//! the bytes that the primary had.

use super::catalog::{Chain, UNDO_DIR, WHOLE_DIR};
use super::retention::Kind;
use super::{Locked, new_label};
use crate::blocks::{self, CHUNK, CHUNK_BYTES, HOLE, Hash, UNKNOWN};
use crate::disk::{self, Context, ensure, invalid};
use crate::index::Index;
use crate::manifest::{self, Id, Mark, ROOT, Record};
use crate::store::replica::ids_in;
use crate::store::{Store, data};
use rustix::fs::FileType;
use skep_model::replication::RestorePoint;
use skep_tree::{Entry, Format, TarWriter};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

/// Where the parts of one file are.
#[derive(Clone, Default)]
struct Parts {
    whole: Option<PathBuf>,
    /// The oldest is first.
    journals: Vec<PathBuf>,
}

/// One instant of a volume, whose point stays until this is dropped.
pub struct PointReader<'a> {
    store: &'a Store,
    /// The replica's directory, which a promotion renames.
    dir: File,
    /// `None` if the disk took no point. A round that changes a file then fails the archive.
    point: Option<String>,
    manifest: File,
    committed: Mark,
    index: Index,
    /// The generation for which `parts` is true.
    generation: Option<u64>,
    parts: HashMap<Id, Parts>,
}

impl Store {
    /// Opens the point with this name.
    pub fn open_point(&self, volume: &str, name: &str) -> io::Result<PointReader<'_>> {
        let mut points = self.points.lock();
        for chain in points
            .chains()?
            .iter()
            .filter(|chain| chain.volume == volume)
        {
            if let Some(place) = chain.find(name) {
                return PointReader::open(self, &mut points, chain, place);
            }
        }
        Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("volume {volume} has no restore point {name:?}: see `skep volume points`"),
        ))
    }

    /// Reads every byte of a volume's points. Returns each point's name, and its damage if it has any.
    pub fn verify_points(&self, volume: &str) -> io::Result<Vec<(String, Option<io::Error>)>> {
        let chains = self.points.lock().chains()?;
        let mut results = Vec::new();
        for chain in chains.iter().filter(|chain| chain.volume == volume) {
            let mut intact = HashSet::new();
            for point in chain.listed() {
                let name = &point.stored.label.name;
                let opened = self.open_point(volume, name);
                let error = opened
                    .and_then(|mut reader| reader.verify(&mut intact))
                    .err();
                // A point that has expired meanwhile is no damage.
                let is_listed = |listed: &RestorePoint| listed.label.name == *name;
                if error.is_none() || self.points(volume)?.iter().any(is_listed) {
                    results.push((name.clone(), error));
                }
            }
        }
        Ok(results)
    }

    /// Opens the last round of a replica. It waits for a round that is under way until `deadline`.
    pub fn open_replica(&self, volume: &str, deadline: Instant) -> io::Result<PointReader<'_>> {
        let mut replica = self.lock_all_until(&[volume], Some(deadline))?.remove(0);
        replica.recover()?;
        ensure(
            replica.head.position.is_some(),
            "the replica is not complete",
        )?;
        let mut points = self.points.lock();
        let read = || Chain::read(volume, replica.dir.clone(), false);
        let is_current = |chain: &Chain| {
            let newest = chain.points.last();
            newest.is_some_and(|point| point.stored.serial == replica.head.serial)
        };
        if !is_current(&read()?) {
            // A replica on a full or read-only disk may be the last copy, so it is read all the same.
            drop(points.add(&[&replica], Kind::Reading, &new_label("export")?));
        }
        let chain = read()?;
        if is_current(&chain) {
            return PointReader::open(self, &mut points, &chain, chain.points.len() - 1);
        }
        Ok(PointReader {
            store: self,
            dir: disk::open(&replica.dir)?,
            point: None,
            manifest: disk::open(&replica.manifest())?,
            committed: replica.head.committed,
            index: Index::load(
                &replica.manifest(),
                replica.head.lineage,
                replica.head.committed,
            )?,
            generation: None,
            parts: HashMap::new(),
        })
    }
}

impl Drop for PointReader<'_> {
    fn drop(&mut self) {
        let open = &mut self.store.points.lock().state.open;
        if let Some(place) = open
            .iter()
            .position(|name| Some(name) == self.point.as_ref())
        {
            open.swap_remove(place);
        }
    }
}

impl<'a> PointReader<'a> {
    fn open(
        store: &'a Store,
        points: &mut Locked,
        chain: &Chain,
        place: usize,
    ) -> io::Result<Self> {
        let point = &chain.points[place];
        let name = &point.stored.label.name;
        let reader = Self {
            store,
            dir: disk::open(&chain.dir)?,
            point: Some(name.clone()),
            manifest: disk::open(&point.manifest())?,
            committed: point.stored.committed,
            index: point.index()?,
            generation: None,
            parts: HashMap::new(),
        };
        points.state.open.push(name.clone());
        Ok(reader)
    }

    /// Returns the sum of the files' sizes.
    pub fn bytes(&self) -> u64 {
        let sizes = self.index.inodes.iter().map(|inode| inode.state.size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Writes the archive that `volume export` makes of a primary.
    pub fn write_tar(&mut self, output: &mut dyn Write) -> io::Result<()> {
        let path = disk::path_of(&self.manifest);
        let links = self.index.sorted_links(&path, self.committed)?;
        let mut names_left: HashMap<Id, usize> = HashMap::new();
        for link in self.index.links.values() {
            *names_left.entry(link.child).or_default() += 1;
        }
        names_left.retain(|_, names| *names > 1);
        let mut first_names: HashMap<Id, Vec<u8>> = HashMap::new();
        let mut tar = TarWriter::new(output, Format::Pax);
        let mut path = b"./".to_vec();
        tar.append(&self.entry(ROOT, &path)?, io::empty())?;
        // Each level has a directory, the place of its next link, and the length of its path.
        let mut levels = vec![(ROOT, 0, path.len())];
        while let Some((dir, next, length)) = levels.pop() {
            let Some((_, offset)) = links.get(next).filter(|(parent, _)| *parent == dir) else {
                continue;
            };
            levels.push((dir, next + 1, length));
            let Record::Link { name, child, .. } = manifest::read_at(&self.manifest, *offset)?
            else {
                return Err(invalid("the manifest is damaged"));
            };
            path.truncate(length);
            path.extend(name);
            let inode = self.index.get(child);
            if inode.is_dir() {
                path.push(b'/');
                let first = links.partition_point(|(parent, _)| *parent < child);
                levels.push((child, first, path.len()));
            }
            let mut entry = self.entry(child, &path)?;
            if let Some(first) = first_names.get(&child) {
                entry.kind = skep_tree::Kind::HardLink;
                entry.link.clone_from(first);
            } else if names_left.contains_key(&child) {
                first_names.insert(child, path.clone());
            }
            match inode.kind {
                Some(FileType::Socket) => {}
                _ if entry.kind == skep_tree::Kind::File => self
                    .append_file(&mut tar, entry, child)
                    .map_err(|error| skep_tree::at(&path, &error))?,
                _ => tar.append(&entry, io::empty())?,
            }
        }
        tar.finish().map(drop)
    }

    /// Checks the files that are not among `intact`, and adds them. Most files are the same in all
    /// points of a chain, and so are read once.
    fn verify(&mut self, intact: &mut HashSet<(Id, Hash, Vec<PathBuf>)>) -> io::Result<()> {
        let mut sink = io::sink();
        let mut tar = TarWriter::new(&mut sink as &mut dyn Write, Format::Pax);
        let own_dir = disk::path_of(&self.dir);
        for id in self.index.ids() {
            let inode = self.index.get(id);
            if !inode.is_file() {
                continue;
            }
            let layers = self.layers(&self.store.points.lock(), id)?;
            let Parts { whole, journals } = self.parts.get(&id).cloned().unwrap_or_default();
            let parts = whole.iter().chain(&journals);
            let parts = parts.filter_map(|part| Some(part.strip_prefix(&own_dir).ok()?.to_owned()));
            let key = (id, inode.state.content, parts.collect());
            if intact.contains(&key) {
                continue;
            }
            // The page cache may still have what the disk has lost.
            for file in layers.journals.iter().chain([&layers.file]) {
                rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
            }
            self.append_file(&mut tar, Entry::file("file", 0), id)?;
            intact.insert(key);
        }
        Ok(())
    }

    fn entry(&self, id: Id, path: &[u8]) -> io::Result<Entry> {
        Ok(Entry {
            path: path.to_vec(),
            ..self.index.attributes(&self.manifest, id)?.to_entry()
        })
    }

    fn append_file(
        &mut self,
        tar: &mut TarWriter<&mut dyn Write>,
        mut entry: Entry,
        id: Id,
    ) -> io::Result<()> {
        let state = self.index.get(id).state;
        entry.size = state.size;
        let mut content = Content {
            reader: self,
            id,
            layers: None,
            offset: 0,
            buffer: Vec::new(),
            buffered: None,
            hash: HOLE,
        };
        let extents = content.extents(state.size)?;
        let find_data = |within: Range<u64>| {
            let place = extents.partition_point(|extent| extent.end <= within.start);
            let found = extents.get(place);
            Ok(found.map(|extent| extent.start.max(within.start)..extent.end))
        };
        tar.append_extents(&entry, &mut content, &find_data)?;
        // A replica that was a primary a moment ago has no hashes yet.
        ensure(
            content.hash == state.content || state.content == UNKNOWN,
            "this node's copy of the file is damaged: choose another point or node",
        )
    }

    /// Opens the parts of a file, as they are while the mutex is held.
    fn layers(&mut self, points: &Locked, id: Id) -> io::Result<Layers> {
        let dir = disk::path_of(&self.dir);
        let generation = points.state.generation;
        if let Some(name) = self
            .point
            .as_ref()
            .filter(|_| self.generation != Some(generation))
        {
            let chain = Chain::read("", dir.clone(), false)?;
            let place = chain.find(name).ok_or_else(|| {
                io::Error::other("the restore point has been deleted meanwhile: try again")
            })?;
            self.parts.clear();
            for point in &chain.points[place..] {
                for id in ids_in(&point.dir.join(UNDO_DIR))? {
                    let parts = self.parts.entry(id).or_default();
                    if parts.whole.is_none() {
                        parts.journals.push(point.undo(id));
                    }
                }
                for id in ids_in(&point.dir.join(WHOLE_DIR))? {
                    let parts = self.parts.entry(id).or_default();
                    parts.whole.get_or_insert_with(|| point.whole(id));
                }
            }
            self.generation = Some(generation);
        }
        let Parts { whole, journals } = self.parts.get(&id).cloned().unwrap_or_default();
        let file = whole.unwrap_or_else(|| dir.join(format!("files/{id}")));
        let journals = journals.iter().rev().map(|path| disk::open(path));
        Ok(Layers {
            generation,
            file: File::open(&file).on("open", "this node's copy".as_ref())?,
            journals: journals.collect::<io::Result<_>>()?,
        })
    }
}

struct Layers {
    generation: u64,
    file: File,
    /// In the order in which they are laid over the file.
    journals: Vec<File>,
}

/// One file's content, which must be read in the order of its offsets.
struct Content<'r, 'a> {
    reader: &'r mut PointReader<'a>,
    id: Id,
    layers: Option<Layers>,
    offset: u64,
    buffer: Vec<u8>,
    /// The chunk that the buffer holds.
    buffered: Option<u64>,
    /// Of the chunks so far.
    hash: Hash,
}

impl Content<'_, '_> {
    /// Runs `work` while no commit is being applied.
    fn with_layers<T>(&mut self, work: impl FnOnce(&Layers) -> io::Result<T>) -> io::Result<T> {
        let points = self.reader.store.points.lock();
        let layers = match self.layers.take() {
            Some(layers) if layers.generation == points.state.generation => layers,
            _ => self.reader.layers(&points, self.id)?,
        };
        work(self.layers.insert(layers))
    }

    /// Returns the runs of chunks that may have data.
    fn extents(&mut self, size: u64) -> io::Result<Vec<Range<u64>>> {
        self.with_layers(|layers| {
            let mut extents: Vec<Range<u64>> = Vec::new();
            let mut from = 0;
            loop {
                let mut next = blocks::next_data(&layers.file, from, CHUNK_BYTES)?;
                for journal in &layers.journals {
                    if next != Some(from) {
                        let journaled = data::next_in_journal(journal, from)?;
                        next = next.into_iter().chain(journaled).min();
                    }
                }
                let Some(chunk) = next.filter(|chunk| chunk * CHUNK_BYTES < size) else {
                    return Ok(extents);
                };
                from = chunk + 1;
                let end = size.min(from * CHUNK_BYTES);
                match extents.last_mut() {
                    Some(last) if last.end == chunk * CHUNK_BYTES => last.end = end,
                    _ => extents.push(chunk * CHUNK_BYTES..end),
                }
            }
        })
    }

    fn load(&mut self, chunk: u64) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let size = self.reader.index.get(self.id).state.size;
        let length = size.saturating_sub(chunk * CHUNK_BYTES).min(CHUNK_BYTES) as usize;
        let padded = length.next_multiple_of(blocks::BLOCK);
        self.with_layers(|layers| {
            buffer.resize(
                if layers.journals.is_empty() {
                    padded
                } else {
                    CHUNK
                },
                0,
            );
            blocks::read_padded(&layers.file, &mut buffer, chunk * CHUNK_BYTES)?;
            let mut journals = layers.journals.iter();
            journals.try_for_each(|journal| data::overlay(journal, chunk, &mut buffer).map(drop))
        })?;
        // The file may have grown since the point.
        buffer[length..].fill(0);
        let hashes = self.reader.index.hasher.chunk(&buffer[..padded]);
        self.hash = blocks::extend(self.hash, chunk, &hashes);
        self.buffer = buffer;
        self.buffered = Some(chunk);
        Ok(())
    }
}

impl Read for Content<'_, '_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let chunk = self.offset / CHUNK_BYTES;
        if self.buffered != Some(chunk) {
            self.load(chunk)?;
        }
        let start = (self.offset % CHUNK_BYTES) as usize;
        let count = self.buffer.get(start..).unwrap_or_default().read(bytes)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for Content<'_, '_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(offset) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.offset = offset;
        Ok(offset)
    }
}
