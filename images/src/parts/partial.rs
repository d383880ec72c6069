//! A partly downloaded layer: a file of the layer's full size that is filled chunk by chunk,
//! and the chunk list used to verify it. A chunk that occurs several times is requested once
//! and written to all its offsets.
//!
//! ```text
//! blobs/partial/HEX         the chunks received so far, each at its offset
//! blobs/partial/HEX.chunks  the chunk list
//! ```

use super::chunks::{Chunk, Chunks, Name, PART_BYTES, cut, name, parts_of};
use crate::{
    digest::{Digest, HashingReader},
    error::{Error, Result},
    store::{Blob, Blobs, lock},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions},
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
};

/// The layer downloads in progress, so that they can be served to other nodes.
#[derive(Default)]
pub(crate) struct Partials(Mutex<BTreeMap<Digest, Weak<Partial>>>);

impl Partials {
    pub(super) fn find(&self, digest: &Digest) -> Option<Arc<Partial>> {
        lock(&self.0).get(digest).and_then(Weak::upgrade)
    }

    /// Returns true if no download is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        let all = lock(&self.0);
        all.values().all(|partial| partial.strong_count() == 0)
    }

    pub(super) fn insert(&self, partial: &Arc<Partial>) {
        let mut all = lock(&self.0);
        all.retain(|_, partial| partial.strong_count() > 0);
        all.insert(partial.digest, Arc::downgrade(partial));
    }
}

/// A layer being downloaded.
pub struct Partial {
    digest: Digest,
    size: u64,
    path: PathBuf,
    file: File,
    chunks: Chunks,
    /// Maps the index of a duplicate chunk's first occurrence to the indexes of the others.
    repeated: BTreeMap<usize, Vec<usize>>,
    /// All values of `repeated`.
    repeats: BTreeSet<usize>,
    /// Whether each chunk has been stored.
    has: Mutex<Vec<bool>>,
}

impl Partial {
    /// Opens or creates the partial file, and verifies any chunks that it already has.
    pub(super) fn open(blobs: &Blobs, digest: Digest, size: u64, list: &[u8]) -> Result<Self> {
        let chunks = Chunks::read(list, size)?;
        let path = blobs.partial(&digest);
        let within = |e: io::Error| Error::from(e).within(path.display());
        fs::write(list_path(&path), list).map_err(within)?;
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(&path).map_err(within)?;
        let is_new = file.metadata().map_err(within)?.len() == 0;
        file.set_len(size).map_err(within)?;
        let mut has = vec![false; chunks.all().len()];
        if !is_new {
            let mut buffer = Vec::new();
            for (chunk, has) in chunks.all().iter().zip(&mut has) {
                buffer.resize(chunk.length as usize, 0);
                file.read_exact_at(&mut buffer, chunk.at).map_err(within)?;
                *has = name(&buffer) == chunk.name;
            }
        }
        let repeated = chunks.repeated();
        let partial = Self {
            digest,
            size,
            path,
            file,
            chunks,
            repeats: repeated.values().flatten().copied().collect(),
            repeated,
            has: Mutex::new(has),
        };
        partial.repeat_kept()?;
        Ok(partial)
    }

    /// Copies each duplicate chunk to all its offsets. After a power failure, only some of them may
    /// have it.
    fn repeat_kept(&self) -> Result<()> {
        for (first, others) in &self.repeated {
            let kept = {
                let has = lock(&self.has);
                let mut all = others.iter().chain([first]);
                all.find(|number| has.get(**number) == Some(&true))
            };
            if let Some(chunk) = kept.and_then(|number| self.chunks.all().get(*number)) {
                let mut bytes = vec![0; chunk.length as usize];
                self.file.read_exact_at(&mut bytes, chunk.at)?;
                self.put(*first, &bytes)?;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes stored so far.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        let has = lock(&self.has);
        let chunks = self.chunks.all().iter().zip(&*has);
        let kept = chunks.filter(|(_, has)| **has);
        kept.map(|(chunk, _)| u64::from(chunk.length)).sum()
    }

    /// Returns the parts that still have chunks to request.
    #[must_use]
    pub fn lacking(&self) -> Vec<u32> {
        let parts = 0..parts_of(self.size);
        parts
            .filter(|part| !self.absent(*part).is_empty())
            .collect()
    }

    /// Returns true if all chunks of `part` are stored.
    #[must_use]
    pub fn has_part(&self, part: u32) -> bool {
        let has = lock(&self.has);
        has.get(self.chunks.of_part(part))
            .is_some_and(|chunks| chunks.iter().all(|has| *has))
    }

    /// Returns the missing ranges of `part`, as offset and length in bytes.
    #[must_use]
    pub fn wanted(&self, part: u32) -> Vec<(u64, u32)> {
        let mut ranges: Vec<(u64, u32)> = Vec::new();
        for (_, chunk) in self.absent(part) {
            match ranges.last_mut() {
                Some((at, length)) if *at + u64::from(*length) == chunk.at => {
                    *length += chunk.length;
                }
                _ => ranges.push((chunk.at, chunk.length)),
            }
        }
        ranges
    }

    /// Verifies and stores the missing bytes of `part`. Returns `false` if the data is wrong;
    /// chunks from the first bad one onward are not stored.
    pub fn keep(&self, part: u32, mut bytes: &[u8]) -> Result<bool> {
        for (number, chunk) in self.absent(part) {
            let Some((own, rest)) = bytes.split_at_checked(chunk.length as usize) else {
                return Ok(false);
            };
            if name(own) != chunk.name {
                return Ok(false);
            }
            self.put(number, own)?;
            bytes = rest;
        }
        Ok(bytes.is_empty())
    }

    pub(super) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    /// Returns the currently missing chunks, for lookup in other blobs.
    pub(super) fn seek(&self) -> Sought<'_> {
        let parts = 0..parts_of(self.size);
        let absent = parts.flat_map(|part| self.absent(part));
        let absent = absent.map(|(number, chunk)| ((chunk.name, chunk.length as usize), number));
        Sought {
            partial: self,
            absent: absent.collect(),
        }
    }

    fn absent(&self, part: u32) -> Vec<(usize, Chunk)> {
        let has = lock(&self.has);
        let numbers = self.chunks.of_part(part);
        let absent = numbers.filter(|number| has.get(*number) == Some(&false));
        absent
            .filter(|number| !self.repeats.contains(number))
            .filter_map(|number| Some((number, *self.chunks.all().get(number)?)))
            .collect()
    }

    /// Writes a chunk to every offset that lacks it. `first` is the index of its first occurrence.
    fn put(&self, first: usize, bytes: &[u8]) -> Result<()> {
        let within = |e: io::Error| Error::from(e).within(self.path.display());
        // Write the first occurrence last, so that the chunk is requested again while any copy is
        // missing.
        let others = self.repeated.get(&first).into_iter().flatten().copied();
        for number in others.chain([first]) {
            let lacks = lock(&self.has).get(number) == Some(&false);
            let Some(chunk) = self.chunks.all().get(number).filter(|_| lacks) else {
                continue;
            };
            self.file.write_all_at(bytes, chunk.at).map_err(within)?;
            if let Some(has) = lock(&self.has).get_mut(number) {
                *has = true;
            }
        }
        Ok(())
    }

    /// Returns true if the entire byte range is stored.
    fn covers(&self, at: u64, length: u64) -> bool {
        let has = lock(&self.has);
        let chunks = has.get(self.chunks.around(at, length));
        at.saturating_add(length) <= self.size
            && chunks.is_some_and(|chunks| chunks.iter().all(|has| *has))
    }

    /// Returns true if the file matches the blob's digest and size. If not, the chunk list was
    /// wrong and none of the data can be trusted.
    pub(super) fn is_whole(&self) -> Result<bool> {
        let mut bytes = HashingReader::new(At {
            file: &self.file,
            at: 0,
        });
        io::copy(&mut bytes, &mut io::sink())?;
        Ok(bytes.finish() == (self.digest, self.size))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn digest(&self) -> Digest {
        self.digest
    }
}

/// The missing chunks of a layer.
pub(super) struct Sought<'a> {
    partial: &'a Partial,
    /// Chunk indexes by name and length.
    absent: BTreeMap<(Name, usize), usize>,
}

impl Sought<'_> {
    /// Copies missing chunks from a blob whose chunk list is known, reading only those chunks.
    pub(super) fn take_listed(
        &mut self,
        chunks: &Chunks,
        open: impl FnOnce() -> Result<Blob>,
    ) -> Result<()> {
        let key = |chunk: &Chunk| (chunk.name, chunk.length as usize);
        if !chunks
            .all()
            .iter()
            .any(|chunk| self.absent.contains_key(&key(chunk)))
        {
            return Ok(());
        }
        let (blob, mut bytes) = (open()?, Vec::new());
        for chunk in chunks.all() {
            if self.absent.contains_key(&key(chunk)) {
                bytes.resize(chunk.length as usize, 0);
                blob.read_exact_at(&mut bytes, chunk.at)?;
                self.take(&bytes)?;
            }
        }
        Ok(())
    }

    /// Copies missing chunks from a blob without a chunk list, reading all of it.
    pub(super) fn take_cut(&mut self, blob: impl Read) -> Result<()> {
        cut(blob).try_for_each(|piece| self.take(&piece.map_err(io::Error::from)?.data))
    }

    /// Stores `bytes` if they are a missing chunk. Hashes them again instead of trusting a list,
    /// because the disk may have corrupted them.
    fn take(&mut self, bytes: &[u8]) -> Result<()> {
        match self.absent.remove(&(name(bytes), bytes.len())) {
            Some(number) => self.partial.put(number, bytes),
            None => Ok(()),
        }
    }
}

struct At<'a> {
    file: &'a File,
    at: u64,
}

impl Read for At<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buf, self.at)?;
        self.at += count as u64;
        Ok(count)
    }
}

pub(super) fn list_path(partial: &Path) -> PathBuf {
    partial.with_extension("chunks")
}

/// Returns the disk space in bytes that a partial download already uses.
pub(super) fn bytes_on_disk(blobs: &Blobs, digest: &Digest) -> u64 {
    const BLOCK: u64 = 512;
    let about = fs::metadata(blobs.partial(digest));
    about.map_or(0, |about| about.blocks() * BLOCK)
}

/// A blob that can be served to other nodes.
#[derive(Clone)]
pub enum Offer {
    /// The complete blob.
    Whole(Arc<Blob>),
    /// A blob that is still being downloaded.
    Partly(Arc<Partial>),
}

impl Offer {
    pub(super) fn of(blobs: &Blobs, partials: &Partials, digest: &Digest) -> Option<Self> {
        if let Ok(blob) = blobs.reader(digest) {
            return Some(Self::Whole(Arc::new(blob)));
        }
        partials.find(digest).map(Self::Partly)
    }

    /// Returns the total number of parts in the blob.
    #[must_use]
    pub fn parts(&self) -> u32 {
        match self {
            Self::Whole(blob) => parts_of(blob.size()),
            Self::Partly(partial) => parts_of(partial.size),
        }
    }

    /// Reads a byte range of one part. Fails if the range is outside the part or not stored yet.
    pub fn read(&self, part: u32, at: u64, buffer: &mut [u8]) -> Result<()> {
        let start = u64::from(part) * PART_BYTES;
        let end = start + PART_BYTES + super::CHUNK_BYTES_MAX as u64;
        let length = buffer.len() as u64;
        let absent = || {
            Error::not_found("the requested byte range is not stored in this segment of the blob")
        };
        if at < start || at.saturating_add(length) > end {
            return Err(absent());
        }
        match self {
            Self::Whole(blob) => Ok(blob.read_exact_at(buffer, at)?),
            Self::Partly(partial) if partial.covers(at, length) => {
                Ok(partial.file.read_exact_at(buffer, at)?)
            }
            Self::Partly(_) => Err(absent()),
        }
    }
}
