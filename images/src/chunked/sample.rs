//! A sample of a layer's chunks, used to find similar layers regardless of image names. Chunks are
//! selected by their length, so the others need no hashing.

use super::chunks::{Chunk, ChunkHash};
use crate::chunker::CHUNK_BYTES;
use crate::oci::digest::Digest;
use std::collections::BTreeSet;

/// About one in this many chunks is sampled.
const SAMPLE_RATE: usize = 16;
/// Minimum number of shared sample chunks that makes a layer worth reading. It corresponds to about
/// half a megabyte.
const SHARED_CHUNKS_MIN: usize = 4;
/// A layer is read only if it is at most this many times the size of the shared data. A small node
/// reads and hashes about 20 MB/s, and a slow network transfers 2 MB/s.
pub(super) const SIZE_RATIO_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Sample {
    hashes: BTreeSet<ChunkHash>,
}

impl Sample {
    /// Builds the sample of a chunk list.
    pub(super) fn from_chunks(chunks: &[Chunk]) -> Self {
        let sampled = chunks
            .iter()
            .filter(|chunk| is_sampled(chunk.length as usize));
        Self {
            hashes: sampled.map(|chunk| chunk.hash).collect(),
        }
    }

    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let hashes = bytes.chunks(size_of::<ChunkHash>());
        Self {
            hashes: hashes.filter_map(|hash| hash.try_into().ok()).collect(),
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.hashes.iter().flatten().copied().collect()
    }

    /// Returns true if the sample is too small to match any other.
    pub(crate) fn is_too_small(&self) -> bool {
        self.hashes.len() < SHARED_CHUNKS_MIN
    }

    /// Estimates the size of the sampled blob.
    pub(super) fn estimated_bytes(&self) -> u64 {
        let [_, avg, _] = CHUNK_BYTES;
        self.hashes.len() as u64 * (SAMPLE_RATE * avg) as u64
    }

    /// Returns the number of chunks shared with `other`, or `None` if there are too few to justify
    /// reading its layer.
    pub(crate) fn shared_count(&self, other: &Self) -> Option<usize> {
        let shared = self.hashes.intersection(&other.hashes).count();
        let is_enough = shared >= SHARED_CHUNKS_MIN.max(other.hashes.len() / SIZE_RATIO_MAX);
        is_enough.then_some(shared)
    }

    /// Greedily selects up to `limit` layers to read, each adding many chunks that the earlier ones
    /// lack. Removes the covered chunks from this sample.
    pub(super) fn select_layers<'a>(
        &mut self,
        others: impl Iterator<Item = &'a (Digest, Self)> + Clone,
        limit: usize,
    ) -> Vec<Digest> {
        let mut chosen = Vec::new();
        while chosen.len() < limit {
            let candidates = others.clone();
            let candidates = candidates
                .filter_map(|(blob, other)| Some((self.shared_count(other)?, blob, other)));
            let Some((_, blob, other)) = candidates.max_by_key(|(shared, ..)| *shared) else {
                break;
            };
            self.hashes.retain(|hash| !other.hashes.contains(hash));
            chosen.push(*blob);
        }
        chosen
    }
}

/// Selects by remainder 1 to exclude maximum-length chunks, because all-zero chunks have that
/// length and occur in many layers.
fn is_sampled(length: usize) -> bool {
    length % SAMPLE_RATE == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn sample(hashes: Range<u8>) -> Sample {
        Sample {
            hashes: hashes.map(|hash| [hash; size_of::<ChunkHash>()]).collect(),
        }
    }

    #[test]
    fn chooses_only_layers_that_add_many_missing_chunks() {
        // The second contains all of the first. The last two add too little or are too large.
        let others = [0..20, 0..40, 30..50, 48..52, 95..200];
        let others = others.map(|hashes| (Digest::of(&[hashes.start, hashes.end]), sample(hashes)));
        let mut new = sample(0..100);
        let chosen = new.select_layers(others.iter(), others.len());
        assert_eq!(chosen, [others[1].0, others[2].0]);
        assert_eq!(new.hashes, sample(50..100).hashes);
    }
}
