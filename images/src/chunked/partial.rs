//! A partly downloaded layer: a staged file that is filled chunk by chunk,
//! and the chunk list used to verify it. A chunk that occurs several times is requested once
//! and written to all its offsets.
//!
//! ```text
//! blobs/partial/HEX         the chunks received so far, with `HEX.files/` (see `staging`)
//! blobs/partial/HEX.chunks  the chunk list
//! ```

use super::chunks::{Chunk, ChunkHash, ChunkList, PART_BYTES, part_count};
use crate::chunker::for_each_chunk;
use crate::error::{Error, Result};
use crate::oci::digest::{Digest, HashingReader};
use crate::staging::{self, StagedFile};
use crate::store::{Blob, BlobStore, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
};

/// The layer downloads in progress, so that they can be served to other nodes.
#[derive(Default)]
pub(crate) struct PartialRegistry {
    by_digest: Mutex<BTreeMap<Digest, Weak<Partial>>>,
}

impl PartialRegistry {
    pub(super) fn find(&self, digest: &Digest) -> Option<Arc<Partial>> {
        lock(&self.by_digest).get(digest).and_then(Weak::upgrade)
    }

    /// Returns true if no download is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        let all = lock(&self.by_digest);
        all.values().all(|partial| partial.strong_count() == 0)
    }

    pub(super) fn insert(&self, partial: &Arc<Partial>) {
        let mut all = lock(&self.by_digest);
        all.retain(|_, partial| partial.strong_count() > 0);
        all.insert(partial.digest, Arc::downgrade(partial));
    }
}

/// A layer being downloaded.
pub struct Partial {
    digest: Digest,
    size: u64,
    path: PathBuf,
    file: Arc<StagedFile>,
    chunks: ChunkList,
    /// Maps the index of a duplicate chunk's first occurrence to the indexes of the others.
    duplicates: BTreeMap<usize, Vec<usize>>,
    /// All values of `duplicates`.
    duplicate_indexes: BTreeSet<usize>,
    /// Whether each chunk has been stored.
    present: Mutex<Vec<bool>>,
}

impl Partial {
    /// Opens or creates the partial file, and verifies any chunks that it already has.
    pub(super) fn open(
        blobs: &BlobStore,
        digest: Digest,
        size: u64,
        list: &[u8],
        layout: &[u8],
    ) -> Result<Self> {
        let chunks = ChunkList::parse(list, size)?;
        let path = blobs.partial_path(&digest);
        let add_context = |e: io::Error| Error::from(e).within(path.display());
        fs::write(chunk_list_path(&path), list).map_err(add_context)?;
        let is_new = !path.exists();
        let file = Arc::new(StagedFile::with_layout(&path, size, layout).map_err(add_context)?);
        let mut present = vec![false; chunks.as_slice().len()];
        if !is_new {
            let mut buffer = Vec::new();
            for (chunk, present) in chunks.as_slice().iter().zip(&mut present) {
                buffer.resize(chunk.length as usize, 0);
                match file.read_exact_at(&mut buffer, chunk.offset) {
                    Ok(()) => *present = chunks.algorithm.hash(&buffer) == chunk.hash,
                    Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {}
                    Err(e) => return Err(add_context(e)),
                }
            }
        }
        let duplicates = chunks.duplicates();
        let partial = Self {
            digest,
            size,
            path,
            file,
            chunks,
            duplicate_indexes: duplicates.values().flatten().copied().collect(),
            duplicates,
            present: Mutex::new(present),
        };
        partial.restore_duplicates()?;
        Ok(partial)
    }

    /// Copies each duplicate chunk to all its offsets. After a power failure, only some of them may
    /// have it.
    fn restore_duplicates(&self) -> Result<()> {
        for (first, others) in &self.duplicates {
            let stored = {
                let present = lock(&self.present);
                let mut all = others.iter().chain([first]);
                all.find(|index| present.get(**index) == Some(&true))
            };
            if let Some(chunk) = stored.and_then(|index| self.chunks.as_slice().get(*index)) {
                let mut bytes = vec![0; chunk.length as usize];
                self.file.read_exact_at(&mut bytes, chunk.offset)?;
                self.write_chunk(*first, &bytes)?;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes stored so far.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        let present = lock(&self.present);
        let chunks = self.chunks.as_slice().iter().zip(&*present);
        let stored = chunks.filter(|(_, present)| **present);
        stored.map(|(chunk, _)| u64::from(chunk.length)).sum()
    }

    /// Returns the parts that still have chunks to request.
    #[must_use]
    pub fn lacking(&self) -> Vec<u32> {
        let parts = 0..part_count(self.size);
        parts
            .filter(|part| !self.missing_in_part(*part).is_empty())
            .collect()
    }

    /// Returns true if all chunks of `part` are stored.
    #[must_use]
    pub fn has_part(&self, part: u32) -> bool {
        let present = lock(&self.present);
        present
            .get(self.chunks.in_part(part))
            .is_some_and(|chunks| chunks.iter().all(|present| *present))
    }

    /// Returns the missing ranges of `part`, as offset and length in bytes.
    #[must_use]
    pub fn wanted(&self, part: u32) -> Vec<(u64, u32)> {
        let mut ranges: Vec<(u64, u32)> = Vec::new();
        for (_, chunk) in self.missing_in_part(part) {
            match ranges.last_mut() {
                Some((offset, length)) if *offset + u64::from(*length) == chunk.offset => {
                    *length += chunk.length;
                }
                _ => ranges.push((chunk.offset, chunk.length)),
            }
        }
        ranges
    }

    /// Verifies and stores the missing bytes of `part`. Returns `false` if the data is wrong;
    /// chunks from the first bad one onward are not stored.
    pub fn keep(&self, part: u32, mut bytes: &[u8]) -> Result<bool> {
        let mut chunks = self.missing_in_part(part);
        let valid = self
            .chunks
            .count_matching(chunks.iter().map(|(_, chunk)| *chunk), bytes);
        let is_all_valid = valid == chunks.len();
        chunks.truncate(valid);
        let is_unique = |index: &usize| !self.duplicates.contains_key(index);
        let runs = chunks
            .chunk_by(|(one, _), (next, _)| one + 1 == *next && is_unique(one) && is_unique(next));
        for run in runs {
            let length = run.iter().map(|(_, chunk)| chunk.length as usize).sum();
            let Some((data, rest)) = bytes.split_at_checked(length) else {
                return Ok(false);
            };
            self.write_run(run, data)?;
            bytes = rest;
        }
        Ok(is_all_valid && bytes.is_empty())
    }

    /// Writes either one chunk, or adjacent chunks without duplicates in one system call.
    fn write_run(&self, run: &[(usize, Chunk)], bytes: &[u8]) -> Result<()> {
        match run {
            [] => Ok(()),
            [(index, _)] => self.write_chunk(*index, bytes),
            [(first, chunk), .., (last, _)] => {
                let written = self.file.write_all_at(bytes, chunk.offset);
                written.map_err(|e| Error::from(e).within(self.path.display()))?;
                if let Some(present) = lock(&self.present).get_mut(*first..=*last) {
                    present.fill(true);
                }
                Ok(())
            }
        }
    }

    pub(super) fn chunks(&self) -> &ChunkList {
        &self.chunks
    }

    /// Returns the currently missing chunks, for lookup in other blobs.
    pub(super) fn missing_chunks(&self) -> MissingChunks<'_> {
        let parts = 0..part_count(self.size);
        let missing = parts.flat_map(|part| self.missing_in_part(part));
        let missing = missing.map(|(index, chunk)| ((chunk.hash, chunk.length as usize), index));
        MissingChunks {
            partial: self,
            indexes: missing.collect(),
        }
    }

    fn missing_in_part(&self, part: u32) -> Vec<(usize, Chunk)> {
        let present = lock(&self.present);
        let indexes = self.chunks.in_part(part);
        let missing = indexes.filter(|index| present.get(*index) == Some(&false));
        missing
            .filter(|index| !self.duplicate_indexes.contains(index))
            .filter_map(|index| Some((index, *self.chunks.as_slice().get(index)?)))
            .collect()
    }

    /// Writes a chunk to every offset that lacks it. `first` is the index of its first occurrence.
    fn write_chunk(&self, first: usize, bytes: &[u8]) -> Result<()> {
        let add_context = |e: io::Error| Error::from(e).within(self.path.display());
        // Write the first occurrence last, so that the chunk is requested again while any copy is
        // missing.
        let others = self.duplicates.get(&first).into_iter().flatten().copied();
        for index in others.chain([first]) {
            let is_missing = lock(&self.present).get(index) == Some(&false);
            let Some(chunk) = self.chunks.as_slice().get(index).filter(|_| is_missing) else {
                continue;
            };
            self.file
                .write_all_at(bytes, chunk.offset)
                .map_err(add_context)?;
            if let Some(present) = lock(&self.present).get_mut(index) {
                *present = true;
            }
        }
        Ok(())
    }

    /// Returns true if the entire byte range is stored.
    fn covers(&self, offset: u64, length: u64) -> bool {
        let present = lock(&self.present);
        let chunks = present.get(self.chunks.overlapping(offset, length));
        offset.saturating_add(length) <= self.size
            && chunks.is_some_and(|chunks| chunks.iter().all(|present| *present))
    }

    /// Returns true if the file has all chunks, and matches the blob's digest and size. If not, the
    /// chunk list was wrong and none of the data can be trusted.
    pub(super) fn verify(&self) -> Result<bool> {
        if self.kept_bytes() != self.size {
            return Ok(false);
        }
        let bytes = HashingReader::new(OffsetReader {
            file: &self.file,
            offset: 0,
        });
        Ok(bytes.read_to_digest()? == (self.digest, self.size))
    }

    pub(super) fn file(&self) -> &Arc<StagedFile> {
        &self.file
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn digest(&self) -> Digest {
        self.digest
    }
}

/// The missing chunks of a layer.
pub(super) struct MissingChunks<'a> {
    partial: &'a Partial,
    /// Chunk indexes by hash and length.
    indexes: BTreeMap<(ChunkHash, usize), usize>,
}

impl MissingChunks<'_> {
    /// Copies missing chunks from a blob whose chunk list is known, reading only those chunks.
    pub(super) fn copy_from_indexed(
        &mut self,
        chunks: &ChunkList,
        open: impl FnOnce() -> Result<Blob>,
    ) -> Result<()> {
        let candidates = self.candidates_in(chunks);
        if candidates.is_empty() {
            return Ok(());
        }
        let blob = open()?;
        let mut bytes = Vec::new();
        for chunk in candidates {
            bytes.resize(chunk.length as usize, 0);
            blob.read_exact_at(&mut bytes, chunk.offset)?;
            self.store_if_missing(&bytes)?;
        }
        Ok(())
    }

    /// Returns the chunks of another blob that are probably missing ones.
    fn candidates_in<'list>(&self, other: &'list ChunkList) -> Vec<&'list Chunk> {
        let own = &self.partial.chunks;
        if other.algorithm == own.algorithm {
            let is_missing = |chunk: &&Chunk| {
                self.indexes
                    .contains_key(&(chunk.hash, chunk.length as usize))
            };
            return other.as_slice().iter().filter(is_missing).collect();
        }
        // An older version made one of the lists, so their hashes cannot be compared. Both cut at
        // the same content, and two neighbours rarely have the same lengths by chance.
        let lengths = |[first, second]: &[Chunk; 2]| (first.length, second.length);
        let own_pairs: BTreeSet<(u32, u32)> = own.as_slice().array_windows().map(lengths).collect();
        let pairs = other.as_slice().array_windows();
        let shared = pairs.filter(|pair| own_pairs.contains(&lengths(pair)));
        let mut candidates: Vec<&Chunk> = shared.flatten().collect();
        candidates.dedup();
        let missing_lengths: BTreeSet<usize> =
            self.indexes.keys().map(|(_, length)| *length).collect();
        candidates.retain(|chunk| missing_lengths.contains(&(chunk.length as usize)));
        candidates
    }

    /// Copies missing chunks from a blob without a chunk list, reading all of it.
    pub(super) fn copy_from_stream(&mut self, mut blob: impl Read) -> Result<()> {
        for_each_chunk(&mut blob, &mut |_, chunk| self.store_if_missing(chunk))
    }

    /// Stores `bytes` if they are a missing chunk. Hashes them again instead of trusting a list,
    /// because the disk may have corrupted them.
    fn store_if_missing(&mut self, bytes: &[u8]) -> Result<()> {
        let hash = self.partial.chunks.algorithm.hash(bytes);
        match self.indexes.remove(&(hash, bytes.len())) {
            Some(index) => self.partial.write_chunk(index, bytes),
            None => Ok(()),
        }
    }
}

struct OffsetReader<'a> {
    file: &'a StagedFile,
    offset: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buf, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

pub(super) fn chunk_list_path(partial: &Path) -> PathBuf {
    partial.with_extension("chunks")
}

/// Returns the disk space in bytes that a partial download already uses.
pub(super) fn bytes_on_disk(blobs: &BlobStore, digest: &Digest) -> u64 {
    staging::allocated_bytes(&blobs.partial_path(digest))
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
    pub(super) fn open(
        blobs: &BlobStore,
        partials: &PartialRegistry,
        digest: &Digest,
    ) -> Option<Self> {
        if let Ok(blob) = blobs.reader(digest) {
            return Some(Self::Whole(Arc::new(blob)));
        }
        partials.find(digest).map(Self::Partly)
    }

    /// Returns the total number of parts in the blob.
    #[must_use]
    pub fn parts(&self) -> u32 {
        match self {
            Self::Whole(blob) => part_count(blob.size()),
            Self::Partly(partial) => part_count(partial.size),
        }
    }

    /// Reads a byte range of one part. Fails if the range is outside the part or not stored yet.
    pub fn read(&self, part: u32, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let start = u64::from(part) * PART_BYTES;
        let end = start + PART_BYTES + super::CHUNK_BYTES_MAX as u64;
        let length = buffer.len() as u64;
        let missing = || {
            Error::not_found("the requested byte range is not stored in this segment of the blob")
        };
        if offset < start || offset.saturating_add(length) > end {
            return Err(missing());
        }
        match self {
            Self::Whole(blob) => Ok(blob.read_exact_at(buffer, offset)?),
            Self::Partly(partial) if partial.covers(offset, length) => {
                Ok(partial.file.read_exact_at(buffer, offset)?)
            }
            Self::Partly(_) => Err(missing()),
        }
    }
}
