//! A layer that is coming: a file as long as the layer, in which chunks appear
//! as they come, and beside it the list that they are checked by. A chunk that is in
//! the layer several times is asked for once, and put in all its places.
//!
//! ```text
//! blobs/partial/HEX         what is here of the blob, each chunk at its place
//! blobs/partial/HEX.chunks  its list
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

/// Layers that are coming, for those who want them, too.
#[derive(Default)]
pub(crate) struct Partials(Mutex<BTreeMap<Digest, Weak<Partial>>>);

impl Partials {
    pub(super) fn find(&self, digest: &Digest) -> Option<Arc<Partial>> {
        lock(&self.0).get(digest).and_then(Weak::upgrade)
    }

    /// Nothing is coming.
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

/// A layer that is coming.
pub struct Partial {
    digest: Digest,
    size: u64,
    path: PathBuf,
    file: File,
    chunks: Chunks,
    /// By the first of some chunks that are the same, the others.
    repeated: BTreeMap<usize, Vec<usize>>,
    /// All these others.
    repeats: BTreeSet<usize>,
    /// Which chunks are here.
    has: Mutex<Vec<bool>>,
}

impl Partial {
    /// Goes on with what there is of the blob, or begins.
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

    /// A power cut may have left a chunk in any of its places only.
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

    /// Bytes that are here.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        let has = lock(&self.has);
        let chunks = self.chunks.all().iter().zip(&*has);
        let kept = chunks.filter(|(_, has)| **has);
        kept.map(|(chunk, _)| u64::from(chunk.length)).sum()
    }

    /// Parts of which something is to be asked for.
    #[must_use]
    pub fn lacking(&self) -> Vec<u32> {
        let parts = 0..parts_of(self.size);
        parts
            .filter(|part| !self.absent(*part).is_empty())
            .collect()
    }

    /// Whether all of a part is here.
    #[must_use]
    pub fn has_part(&self, part: u32) -> bool {
        let has = lock(&self.has);
        has.get(self.chunks.of_part(part))
            .is_some_and(|chunks| chunks.iter().all(|has| *has))
    }

    /// What lacks of a part: where it begins, and how many bytes.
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

    /// Takes in the bytes that lacked of a part. `false`: some are wrong, and
    /// from there on none was kept.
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

    /// What lacks now, to be looked for in other blobs.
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

    /// Writes a chunk wherever it lacks; `first` is its first number.
    fn put(&self, first: usize, bytes: &[u8]) -> Result<()> {
        let within = |e: io::Error| Error::from(e).within(self.path.display());
        // The first one last: it is asked for as long as any place lacks.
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

    /// Whether these bytes are here.
    fn covers(&self, at: u64, length: u64) -> bool {
        let has = lock(&self.has);
        let chunks = has.get(self.chunks.around(at, length));
        at.saturating_add(length) <= self.size
            && chunks.is_some_and(|chunks| chunks.iter().all(|has| *has))
    }

    /// Whether it is the blob. If not, its list was a lie, and nothing of it is
    /// believed any more.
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

/// The chunks that lack of a layer.
pub(super) struct Sought<'a> {
    partial: &'a Partial,
    /// Their numbers, by name and length.
    absent: BTreeMap<(Name, usize), usize>,
}

impl Sought<'_> {
    /// Takes what a blob with these chunks has of them, and reads no more of it.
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

    /// Takes what a blob has of them, all of which is read.
    pub(super) fn take_cut(&mut self, blob: impl Read) -> Result<()> {
        cut(blob).try_for_each(|piece| self.take(&piece.map_err(io::Error::from)?.data))
    }

    /// By what the bytes are, not by what they were: the card may have spoilt them.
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

/// Bytes that a layer that was coming takes on the disk already.
pub(super) fn bytes_on_disk(blobs: &Blobs, digest: &Digest) -> u64 {
    const BLOCK: u64 = 512;
    let about = fs::metadata(blobs.partial(digest));
    about.map_or(0, |about| about.blocks() * BLOCK)
}

/// What there is of a blob.
#[derive(Clone)]
pub enum Offer {
    /// All of it.
    Whole(Arc<Blob>),
    /// It is coming.
    Partly(Arc<Partial>),
}

impl Offer {
    pub(super) fn of(blobs: &Blobs, partials: &Partials, digest: &Digest) -> Option<Self> {
        if let Ok(blob) = blobs.reader(digest) {
            return Some(Self::Whole(Arc::new(blob)));
        }
        partials.find(digest).map(Self::Partly)
    }

    /// Parts that the blob has.
    #[must_use]
    pub fn parts(&self) -> u32 {
        match self {
            Self::Whole(blob) => parts_of(blob.size()),
            Self::Partly(partial) => parts_of(partial.size),
        }
    }

    /// Reads bytes of one part; refuses those that are not here.
    pub fn read(&self, part: u32, at: u64, buffer: &mut [u8]) -> Result<()> {
        let start = u64::from(part) * PART_BYTES;
        let end = start + PART_BYTES + super::CHUNK_BYTES_MAX as u64;
        let length = buffer.len() as u64;
        let absent = || Error::not_found("these bytes are not in that part");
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
