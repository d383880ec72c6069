//! Content-defined chunking of blobs. Chunk boundaries depend on the content, so chunks still match
//! after an insertion or deletion.

use super::sample::Sample;
pub(super) use crate::chunker::ChunkHash;
use crate::chunker::{Algorithm, CHUNK_BYTES, CHUNK_BYTES_MAX, HASH_BYTES};
use crate::error::{Error, Result};
use std::collections::BTreeMap;
use std::ops::Range;

/// Size of a part, the range of a blob that one request covers. A chunk belongs to the part in
/// which it starts.
pub const PART_BYTES: u64 = 1 << 20;
/// Size of a chunk list entry: the hash and the length.
const ENTRY_BYTES: usize = HASH_BYTES + 4;

/// Returns the number of parts in a blob of `size` bytes.
pub(super) fn part_count(size: u64) -> u32 {
    u32::try_from(size.div_ceil(PART_BYTES)).unwrap_or(u32::MAX)
}

/// Returns the maximum size of the chunk list for a blob of `size` bytes.
#[must_use]
pub fn chunks_bytes_max(size: u64) -> u64 {
    let [min, ..] = CHUNK_BYTES;
    // The last chunk may be shorter, and the list may have a header.
    let entries = size / min as u64 + 2;
    (entries * ENTRY_BYTES as u64).min(LIST_BYTES_MAX)
}

/// Returns the blob size that a chunk list claims.
#[must_use]
pub fn listed_bytes(list: &[u8]) -> u64 {
    let lengths = list.chunks(ENTRY_BYTES).filter_map(<[u8]>::last_chunk);
    lengths
        .map(|length| u64::from(u32::from_be_bytes(*length)))
        .sum()
}

/// Maximum size of a chunk list, which stays in memory during the download. Enough for a blob of
/// about 25 GB.
const LIST_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) hash: ChunkHash,
    /// Byte offset in the blob.
    pub(super) offset: u64,
    pub(super) length: u32,
}

/// A blob's chunk list, in order and without gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkList {
    pub(super) algorithm: Algorithm,
    pub(super) chunks: Vec<Chunk>,
}

impl ChunkList {
    pub(crate) fn is_blake3(&self) -> bool {
        self.algorithm == Algorithm::Blake3
    }

    /// Returns the number of chunks.
    pub(crate) fn count(&self) -> usize {
        self.chunks.len()
    }

    /// Returns how many of `chunks`, from the first on, are found one after the other in `bytes`.
    pub(super) fn count_matching(
        &self,
        chunks: impl Iterator<Item = Chunk>,
        mut bytes: &[u8],
    ) -> usize {
        let mut count = 0;
        for chunk in chunks {
            match bytes.split_at_checked(chunk.length as usize) {
                Some((data, rest)) if self.algorithm.hash(data) == chunk.hash => bytes = rest,
                _ => break,
            }
            count += 1;
        }
        count
    }

    /// Parses and validates an untrusted chunk list for a blob of `size` bytes.
    pub(crate) fn parse(list: &[u8], size: u64) -> Result<Self> {
        let (algorithm, list) = Algorithm::split_list(list);
        let mut chunks = Vec::with_capacity(list.len() / ENTRY_BYTES);
        let mut offset = 0_u64;
        for entry in list.chunks(ENTRY_BYTES) {
            let entry = entry.split_first_chunk::<HASH_BYTES>();
            let (hash, length) = entry.ok_or_else(invalid_list_error)?;
            let length = u32::from_be_bytes(length.try_into().map_err(|_| invalid_list_error())?);
            if length == 0 || length as usize > CHUNK_BYTES_MAX {
                return Err(invalid_list_error());
            }
            chunks.push(Chunk {
                hash: *hash,
                offset,
                length,
            });
            offset += u64::from(length);
        }
        if offset == size {
            Ok(Self { algorithm, chunks })
        } else {
            Err(invalid_list_error())
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let entries = self.chunks.iter();
        let bytes = entries.flat_map(|chunk| {
            let length = chunk.length.to_be_bytes();
            chunk.hash.into_iter().chain(length)
        });
        let header = self.algorithm.list_header().iter().copied();
        header.chain(bytes).collect()
    }

    /// Returns the sample used to find blobs that share many of these chunks.
    pub(crate) fn sample(&self) -> Sample {
        Sample::from_chunks(&self.chunks)
    }

    pub(super) fn as_slice(&self) -> &[Chunk] {
        &self.chunks
    }

    /// Returns the duplicate chunks, as a map from the index of the first occurrence to the indexes
    /// of the others.
    pub(super) fn duplicates(&self) -> BTreeMap<usize, Vec<usize>> {
        let key = |index: &usize| {
            self.chunks
                .get(*index)
                .map(|chunk| (chunk.hash, chunk.length))
        };
        let mut indexes: Vec<usize> = (0..self.chunks.len()).collect();
        indexes.sort_unstable_by_key(|index| (key(index), *index));
        let groups = indexes.chunk_by(|one, other| key(one) == key(other));
        groups
            .filter_map(<[usize]>::split_first)
            .filter(|(_, others)| !others.is_empty())
            .map(|(first, others)| (*first, others.to_vec()))
            .collect()
    }

    /// Returns the indexes of the chunks that start in `part`.
    pub(super) fn in_part(&self, part: u32) -> Range<usize> {
        let start = u64::from(part) * PART_BYTES;
        let index_at = |offset: u64| self.chunks.partition_point(|chunk| chunk.offset < offset);
        index_at(start)..index_at(start.saturating_add(PART_BYTES))
    }

    /// Returns the indexes of the chunks that overlap a byte range.
    pub(super) fn overlapping(&self, offset: u64, length: u64) -> Range<usize> {
        let end = offset.saturating_add(length);
        let first = self
            .chunks
            .partition_point(|chunk| chunk.offset + u64::from(chunk.length) <= offset);
        first
            ..self
                .chunks
                .partition_point(|chunk| chunk.offset < end)
                .max(first)
    }
}

fn invalid_list_error() -> Error {
    Error::invalid("received a list of chunks that is malformed or does not match the blob's size")
}
