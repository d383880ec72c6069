//! A sample of a layer's chunks, used to find similar layers regardless of image names. Chunks are
//! selected by their length, so the others need no hashing.

use super::chunks::{CHUNK_BYTES, Chunk, Name};
use crate::digest::Digest;
use std::collections::BTreeSet;

/// About one in this many chunks is sampled.
const ONE_OF: usize = 16;
/// Minimum number of shared sample chunks that makes a layer worth reading. It corresponds to about
/// half a megabyte.
const COMMON_MIN: usize = 4;
/// A layer is read only if it is at most this many times the size of the shared data. A small node
/// reads and hashes about 20 MB/s, and a slow network transfers 2 MB/s.
pub(super) const LARGER_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Sample(BTreeSet<Name>);

impl Sample {
    /// Builds the sample of a chunk list.
    pub(super) fn of(chunks: &[Chunk]) -> Self {
        let own = chunks.iter().filter(|chunk| is_in(chunk.length as usize));
        Self(own.map(|chunk| chunk.name).collect())
    }

    pub(crate) fn read(bytes: &[u8]) -> Self {
        let names = bytes.chunks(size_of::<Name>());
        Self(names.filter_map(|name| name.try_into().ok()).collect())
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flatten().copied().collect()
    }

    /// Returns true if the sample is too small to match any other.
    pub(crate) fn is_small(&self) -> bool {
        self.0.len() < COMMON_MIN
    }

    /// Estimates the size of the sampled blob.
    pub(super) fn bytes(&self) -> u64 {
        let [_, about, _] = CHUNK_BYTES;
        self.0.len() as u64 * (ONE_OF * about) as u64
    }

    /// Returns the number of chunks shared with `other`, or `None` if there are too few to justify
    /// reading its layer.
    pub(crate) fn common(&self, other: &Self) -> Option<usize> {
        let common = self.0.intersection(&other.0).count();
        let is_enough = common >= COMMON_MIN.max(other.0.len() / LARGER_MAX);
        is_enough.then_some(common)
    }

    /// Greedily selects up to `most` layers to read, each adding many chunks that the earlier ones
    /// lack. Removes the covered chunks from this sample.
    pub(super) fn choose<'a>(
        &mut self,
        others: impl Iterator<Item = &'a (Digest, Self)> + Clone,
        most: usize,
    ) -> Vec<Digest> {
        let mut chosen = Vec::new();
        while chosen.len() < most {
            let alike = others.clone();
            let alike = alike.filter_map(|(blob, other)| Some((self.common(other)?, blob, other)));
            let Some((_, blob, other)) = alike.max_by_key(|(common, ..)| *common) else {
                break;
            };
            self.0.retain(|name| !other.0.contains(name));
            chosen.push(*blob);
        }
        chosen
    }
}

/// Selects by remainder 1 to exclude maximum-length chunks, because all-zero chunks have that
/// length and occur in many layers.
fn is_in(length: usize) -> bool {
    length % ONE_OF == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn sample(names: Range<u8>) -> Sample {
        Sample(names.map(|name| [name; size_of::<Name>()]).collect())
    }

    #[test]
    fn chooses_only_layers_that_add_many_missing_chunks() {
        // The second contains all of the first. The last two add too little or are too large.
        let others = [0..20, 0..40, 30..50, 48..52, 95..200];
        let others = others.map(|names| (Digest::of(&[names.start, names.end]), sample(names)));
        let mut new = sample(0..100);
        let chosen = new.choose(others.iter(), others.len());
        assert_eq!(chosen, [others[1].0, others[2].0]);
        assert_eq!(new.0, sample(50..100).0);
    }
}
