//! What a blob is made of: chunks that end where their content says so, and are
//! thus found again behind something that was put in or taken out.

use super::sample::Sample;
use crate::{
    digest::{Digest, HashingReader},
    error::{Error, Result},
};
use fastcdc::v2020::StreamCDC;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;

/// Bytes of a chunk at most.
pub const CHUNK_BYTES_MAX: usize = 64 << 10;
/// Bytes of a chunk, at least, about and at most: a small file of a package is
/// one or two, and a chunk costs some 20 bytes to name.
pub(super) const CHUNK_BYTES: [usize; 3] = [2 << 10, 8 << 10, CHUNK_BYTES_MAX];
/// Bytes of a blob that are asked for at once; a chunk belongs to the part in
/// which it begins.
pub const PART_BYTES: u64 = 1 << 20;
/// Bytes by which a list knows a chunk, the start of its digest: nobody finds
/// another chunk with the same.
const NAME_BYTES: usize = 16;
/// A chunk in a list: its name and its length.
const ENTRY_BYTES: usize = NAME_BYTES + 4;

/// Cuts a stream into chunks.
pub(crate) fn cut<R: Read>(from: R) -> StreamCDC<R> {
    let [least, about, most] = CHUNK_BYTES;
    StreamCDC::new(from, least, about, most)
}

/// How many parts a blob of so many bytes has.
pub(super) fn parts_of(size: u64) -> u32 {
    u32::try_from(size.div_ceil(PART_BYTES)).unwrap_or(u32::MAX)
}

/// How many bytes the list of a blob of so many bytes has at most.
#[must_use]
pub fn chunks_bytes_max(size: u64) -> u64 {
    let [least, ..] = CHUNK_BYTES;
    let chunks = size / least as u64 + 2;
    (chunks * ENTRY_BYTES as u64).min(LIST_BYTES_MAX)
}

/// How many bytes the blob has that a list is of, if the list is right.
#[must_use]
pub fn listed_bytes(list: &[u8]) -> u64 {
    let lengths = list.chunks(ENTRY_BYTES).filter_map(<[u8]>::last_chunk);
    lengths
        .map(|length| u64::from(u32::from_be_bytes(*length)))
        .sum()
}

/// Bytes of any list, which is in memory while its blob comes: one of 25 GB has
/// so many.
const LIST_BYTES_MAX: u64 = 64 << 20;

pub(super) type Name = [u8; NAME_BYTES];

pub(super) fn name(bytes: &[u8]) -> Name {
    let mut name = Name::default();
    let digest = Digest::of(bytes);
    name.iter_mut()
        .zip(digest.bytes())
        .for_each(|(to, from)| *to = *from);
    name
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) name: Name,
    /// From the blob's start.
    pub(super) at: u64,
    pub(super) length: u32,
}

/// A blob's chunks, in order and without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chunks(Vec<Chunk>);

impl Chunks {
    /// Cuts a blob; gives its digest, too.
    pub(crate) fn cut(blob: impl Read) -> io::Result<(Digest, Self)> {
        let mut bytes = HashingReader::new(blob);
        let mut chunks = Vec::new();
        for chunk in cut(&mut bytes) {
            let chunk = chunk.map_err(io::Error::from)?;
            chunks.push(Chunk {
                name: name(&chunk.data),
                at: chunk.offset,
                length: u32::try_from(chunk.length).unwrap_or(u32::MAX),
            });
        }
        Ok((bytes.finish().0, Self(chunks)))
    }

    /// The same of a blob that is to have that digest.
    pub(super) fn of(digest: &Digest, blob: impl Read) -> Result<Self> {
        match Self::cut(blob)? {
            (found, chunks) if found == *digest => Ok(chunks),
            (found, _) => Err(Error::internal(format!(
                "blob {digest} is damaged on disk, its content has the digest {found}: load its \
                 image again"
            ))),
        }
    }

    /// Reads a list that somebody else made.
    pub(crate) fn read(list: &[u8], size: u64) -> Result<Self> {
        let mut chunks = Vec::with_capacity(list.len() / ENTRY_BYTES);
        let mut at = 0_u64;
        for entry in list.chunks(ENTRY_BYTES) {
            let entry = entry.split_first_chunk::<NAME_BYTES>();
            let (name, length) = entry.ok_or_else(wrong)?;
            let length = u32::from_be_bytes(length.try_into().map_err(|_| wrong())?);
            if length == 0 || length as usize > CHUNK_BYTES_MAX {
                return Err(wrong());
            }
            chunks.push(Chunk {
                name: *name,
                at,
                length,
            });
            at += u64::from(length);
        }
        match at == size {
            true => Ok(Self(chunks)),
            false => Err(wrong()),
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let entries = self.0.iter();
        let bytes = entries.flat_map(|chunk| {
            let length = chunk.length.to_be_bytes();
            chunk.name.into_iter().chain(length)
        });
        bytes.collect()
    }

    /// By which others are found that have much of them.
    pub(crate) fn sample(&self) -> Sample {
        Sample::of(&self.0)
    }

    pub(super) fn all(&self) -> &[Chunk] {
        &self.0
    }

    /// Chunks that are in it more than once: by the number of the first, the others'.
    pub(super) fn repeated(&self) -> BTreeMap<usize, Vec<usize>> {
        let what = |number: &usize| self.0.get(*number).map(|of| (of.name, of.length));
        let mut numbers: Vec<usize> = (0..self.0.len()).collect();
        numbers.sort_unstable_by_key(|number| (what(number), *number));
        let same = numbers.chunk_by(|one, other| what(one) == what(other));
        same.filter_map(<[usize]>::split_first)
            .filter(|(_, others)| !others.is_empty())
            .map(|(first, others)| (*first, others.to_vec()))
            .collect()
    }

    /// The numbers of the chunks that begin in a part.
    pub(super) fn of_part(&self, part: u32) -> Range<usize> {
        let start = u64::from(part) * PART_BYTES;
        let number = |at: u64| self.0.partition_point(|chunk| chunk.at < at);
        number(start)..number(start.saturating_add(PART_BYTES))
    }

    /// The numbers of the chunks that have some of these bytes.
    pub(super) fn around(&self, at: u64, length: u64) -> Range<usize> {
        let end = at.saturating_add(length);
        let first = self
            .0
            .partition_point(|chunk| chunk.at + u64::from(chunk.length) <= at);
        first..self.0.partition_point(|chunk| chunk.at < end).max(first)
    }
}

fn wrong() -> Error {
    Error::invalid("a list of chunks that fits no such blob")
}
