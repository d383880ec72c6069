//! Content-defined chunking of blobs. Chunk boundaries depend on the content, so chunks still match
//! after an insertion or deletion.

use super::sample::Sample;
use crate::chunker::{CHUNK_BYTES, CHUNK_BYTES_MAX, HASH_BYTES, for_each_chunk};
pub(super) use crate::chunker::{ChunkHash, chunk_hash};
use crate::error::{Error, Result};
use crate::limits::COPY_BUFFER_BYTES;
use crate::oci::digest::{Digest, HashingReader};
use crate::store::Blob;
use std::collections::BTreeMap;
use std::io::Read;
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
    let chunks = size / min as u64 + 2;
    (chunks * ENTRY_BYTES as u64).min(LIST_BYTES_MAX)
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

/// Returns how many of `chunks`, from the first on, are found one after the other in `bytes`.
pub(super) fn count_matching(chunks: impl Iterator<Item = Chunk>, mut bytes: &[u8]) -> usize {
    let mut count = 0;
    for chunk in chunks {
        match bytes.split_at_checked(chunk.length as usize) {
            Some((data, rest)) if chunk_hash(data) == chunk.hash => bytes = rest,
            _ => break,
        }
        count += 1;
    }
    count
}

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
    chunks: Vec<Chunk>,
}

impl ChunkList {
    /// Computes a blob's digest and chunk list. A chunk that `known` has at the same place is not
    /// hashed again, so the result holds only if the digest is that of the blob that `known` lists.
    pub(crate) fn compute(blob: impl Read, known: Option<&Self>) -> Result<(Digest, Self)> {
        let mut bytes = HashingReader::new(blob);
        let mut chunks = Vec::new();
        for_each_chunk(&mut bytes, &mut |offset, data| {
            let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
            let same = known.and_then(|known| known.chunks.get(chunks.len()));
            let same = same.filter(|same| (same.offset, same.length) == (offset, length));
            chunks.push(Chunk {
                hash: same.map_or_else(|| chunk_hash(data), |same| same.hash),
                offset,
                length,
            });
            Ok(())
        })?;
        Ok((bytes.finish().0, Self { chunks }))
    }

    /// Returns true if `blob` has each chunk at its offset.
    pub(super) fn matches(&self, blob: &Blob) -> Result<bool> {
        let block = |chunk: &Chunk| chunk.offset / COPY_BUFFER_BYTES as u64;
        let mut bytes = Vec::new();
        let mut offset = 0;
        for run in self.chunks.chunk_by(|one, next| block(one) == block(next)) {
            bytes.resize(run.iter().map(|chunk| chunk.length as usize).sum(), 0);
            blob.read_exact_at(&mut bytes, offset)?;
            if count_matching(run.iter().copied(), &bytes) < run.len() {
                return Ok(false);
            }
            offset += bytes.len() as u64;
        }
        Ok(true)
    }

    /// Computes a blob's chunk list and verifies the blob against `digest`.
    pub(super) fn compute_verified(digest: &Digest, blob: impl Read) -> Result<Self> {
        match Self::compute(blob, None)? {
            (actual, chunks) if actual == *digest => Ok(chunks),
            (actual, _) => Err(Error::internal(format!(
                "blob {digest} is damaged on disk, its content has the digest {actual}: load its \
                 image again"
            ))),
        }
    }

    /// Parses and validates an untrusted chunk list for a blob of `size` bytes.
    pub(crate) fn parse(list: &[u8], size: u64) -> Result<Self> {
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
        match offset == size {
            true => Ok(Self { chunks }),
            false => Err(invalid_list_error()),
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let entries = self.chunks.iter();
        let bytes = entries.flat_map(|chunk| {
            let length = chunk.length.to_be_bytes();
            chunk.hash.into_iter().chain(length)
        });
        bytes.collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use fastcdc::v2020::StreamCDC;

    /// Stored chunk lists and older nodes have the chunks of `StreamCDC`.
    #[test]
    fn cuts_the_same_chunks_as_the_released_version() {
        let noise = (0_u32..20_000).flat_map(|n| *Digest::of(&n.to_be_bytes()).bytes());
        let mut bytes: Vec<u8> = noise.collect();
        // Zeros give chunks of the maximum size.
        bytes[200_000..400_000].fill(0);
        let [min, avg, max] = CHUNK_BYTES;
        for length in [0, 1, min, max, COPY_BUFFER_BYTES, 300_001, bytes.len()] {
            let bytes = &bytes[..length];
            let expected = StreamCDC::new(bytes, min, avg, max).map(|chunk| {
                let chunk = chunk.unwrap();
                Chunk {
                    hash: chunk_hash(&chunk.data),
                    offset: chunk.offset,
                    length: u32::try_from(chunk.length).unwrap(),
                }
            });
            let expected = (
                Digest::of(bytes),
                ChunkList {
                    chunks: expected.collect(),
                },
            );
            assert_eq!(ChunkList::compute(bytes, None).unwrap(), expected);
            let known = Some(&expected.1);
            assert_eq!(ChunkList::compute(bytes, known).unwrap(), expected);
        }
        // Another node may cut elsewhere.
        let fixed = bytes.chunks(avg).flat_map(|chunk| {
            let length = u32::try_from(chunk.len()).unwrap().to_be_bytes();
            chunk_hash(chunk).into_iter().chain(length)
        });
        let fixed = ChunkList::parse(&fixed.collect::<Vec<u8>>(), bytes.len() as u64).unwrap();
        let compute = |known| ChunkList::compute(bytes.as_slice(), known).unwrap();
        assert_eq!(compute(Some(&fixed)), compute(None));
    }
}
