//! Makes a stream's chunk list, and checks a stream against one.
//!
//! A list that was made from the same bytes as a verified digest stands in for that digest: bytes
//! that match the list are the blob. So SHA-256 reads a layer once, and BLAKE3 does every later check.

use super::chunks::{Chunk, ChunkList};
use crate::chunker::{Algorithm, Chunker, truncate};
use crate::compression::{MAGIC_BYTES, format_name};
use crate::error::Result;
use crate::pipeline::for_each_block;
use std::borrow::Borrow;
use std::io::{self, Read};

/// Makes the chunk list of the bytes that are passed to it.
pub(crate) struct ChunkLister {
    chunker: Chunker,
    list: ChunkList,
}

impl ChunkLister {
    pub(crate) fn new(algorithm: Algorithm) -> Self {
        Self {
            chunker: Chunker::default(),
            list: ChunkList {
                algorithm,
                chunks: Vec::new(),
            },
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.chunker
            .update(bytes, &mut |offset, chunk| self.list.push(offset, chunk));
    }

    pub(crate) fn finish(mut self) -> ChunkList {
        self.chunker
            .finish(&mut |offset, chunk| self.list.push(offset, chunk));
        self.list
    }
}

/// Lists the chunks of an arriving blob, unless it is compressed: only a plain tar is rebuilt from
/// its unpacked files.
pub(crate) struct TarLister {
    /// The blob's first bytes, up to `MAGIC_BYTES`.
    head: Vec<u8>,
    lister: ChunkLister,
}

impl TarLister {
    pub(crate) fn new() -> Self {
        Self {
            head: Vec::new(),
            lister: ChunkLister::new(Algorithm::Blake3),
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        let lacking = MAGIC_BYTES - self.head.len();
        self.head.extend(bytes.iter().take(lacking));
        if self.is_plain() {
            self.lister.update(bytes);
        }
    }

    pub(crate) fn finish(self) -> Option<ChunkList> {
        self.is_plain().then(|| self.lister.finish())
    }

    fn is_plain(&self) -> bool {
        format_name(&self.head).is_none()
    }
}

/// Passes what is read through it to a lister, if there is one.
pub(crate) struct ListingReader<R> {
    pub(crate) inner: R,
    pub(crate) lister: Option<ChunkLister>,
}

impl<R: Read> Read for ListingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buf)?;
        if let Some(lister) = &mut self.lister {
            lister.update(buf.get(..count).unwrap_or_default());
        }
        Ok(count)
    }
}

/// Compares the bytes that are passed to it with a BLAKE3 chunk list.
pub(crate) struct ListChecker<L> {
    list: L,
    /// The number of chunks that have matched.
    matched: usize,
    /// Has the bytes of the next chunk so far.
    hasher: blake3::Hasher,
    has_differed: bool,
}

impl<L: Borrow<ChunkList>> ListChecker<L> {
    pub(crate) fn new(list: L) -> Self {
        Self {
            list,
            matched: 0,
            hasher: blake3::Hasher::new(),
            has_differed: false,
        }
    }

    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.has_differed {
            let Some(chunk) = self.list.borrow().chunks.get(self.matched) else {
                self.has_differed = true;
                return;
            };
            let lacking = (u64::from(chunk.length) - self.hasher.count()) as usize;
            let (part, rest) = bytes.split_at(lacking.min(bytes.len()));
            self.hasher.update(part);
            bytes = rest;
            if part.len() == lacking {
                self.has_differed = truncate(self.hasher.finalize().as_bytes()) != chunk.hash;
                self.hasher.reset();
                self.matched += 1;
            }
        }
    }

    /// Returns true if the bytes so far are all chunks of the list, and no more.
    pub(crate) fn has_matched_all(&self) -> bool {
        !self.has_differed && self.matched == self.list.borrow().count()
    }
}

impl ChunkList {
    /// Reads a stream to its end, and returns its chunk list.
    pub(crate) fn compute(algorithm: Algorithm, stream: &mut dyn Read) -> Result<Self> {
        let mut lister = ChunkLister::new(algorithm);
        for_each_block(stream, &mut |block| {
            lister.update(block);
            Ok(())
        })?;
        Ok(lister.finish())
    }

    /// Reads a stream to its end, and returns true if it is what this BLAKE3 list describes.
    pub(crate) fn matches(&self, stream: &mut dyn Read) -> Result<bool> {
        let mut checker = ListChecker::new(self);
        for_each_block(stream, &mut |block| {
            checker.update(block);
            Ok(())
        })?;
        Ok(checker.has_matched_all())
    }

    fn push(&mut self, offset: u64, chunk: &[u8]) {
        self.chunks.push(Chunk {
            hash: self.algorithm.hash(chunk),
            offset,
            length: u32::try_from(chunk.len()).unwrap_or(u32::MAX),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunker::CHUNK_BYTES;
    use crate::limits::COPY_BUFFER_BYTES;
    use crate::oci::digest::Digest;
    use fastcdc::v2020::StreamCDC;

    fn content() -> Vec<u8> {
        let noise = (0_u32..20_000).flat_map(|number| *Digest::of(&number.to_be_bytes()).bytes());
        let mut bytes: Vec<u8> = noise.collect();
        // Zeros give chunks of the maximum size.
        bytes[200_000..400_000].fill(0);
        bytes
    }

    /// Older nodes have the chunks of `StreamCDC`, and a prefix of each one's SHA-256.
    #[test]
    fn lists_the_same_chunks_as_the_released_version() {
        let bytes = content();
        let [min, avg, max] = CHUNK_BYTES;
        for length in [0, 1, min, max, COPY_BUFFER_BYTES, 300_001, bytes.len()] {
            let bytes = &bytes[..length];
            let released = StreamCDC::new(bytes, min, avg, max).flat_map(|chunk| {
                let chunk = chunk.unwrap();
                let length = u32::try_from(chunk.length).unwrap().to_be_bytes();
                [&Digest::of(&chunk.data).bytes()[..16], &length].concat()
            });
            let released: Vec<u8> = released.collect();
            for step in [511, COPY_BUFFER_BYTES] {
                let mut lister = ChunkLister::new(Algorithm::Sha256);
                bytes.chunks(step).for_each(|part| lister.update(part));
                assert_eq!(lister.finish().to_bytes(), released);
            }
        }
    }

    #[test]
    fn a_list_matches_only_the_bytes_that_it_was_made_from() {
        let bytes = content();
        let list = ChunkList::compute(Algorithm::Blake3, &mut bytes.as_slice()).unwrap();
        let list = ChunkList::parse(&list.to_bytes(), bytes.len() as u64).unwrap();
        assert!(list.matches(&mut bytes.as_slice()).unwrap());
        let flipped = [0, 300_000, bytes.len() - 1].map(|offset| {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            changed
        });
        let last_start = list.chunks.last().unwrap().offset as usize;
        let shorter = [0, last_start, bytes.len() - 1].map(|length| bytes[..length].to_vec());
        let longer = [&bytes[..], &[0]].concat();
        for other in flipped.into_iter().chain(shorter).chain([longer]) {
            assert!(!list.matches(&mut other.as_slice()).unwrap());
        }
    }
}
