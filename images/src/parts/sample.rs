//! Some of a layer's chunks, by which others are found that have much in common with
//! it, whatever their images are called. Lengths say which: the rest needs no names.

use super::chunks::{CHUNK_BYTES, Chunk, Name};
use crate::digest::Digest;
use std::collections::BTreeSet;

/// One of so many chunks is in a sample.
const ONE_OF: usize = 16;
/// Who has so many in common has some half a megabyte: worth reading a layer for,
const COMMON_MIN: usize = 4;
/// if that is not more than so many times as large: a small board reads and hashes some
/// 20 MB a second, and a slow network moves 2.
pub(super) const LARGER_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Sample(BTreeSet<Name>);

impl Sample {
    /// Of a blob with these chunks.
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

    /// Nothing is alike to so little.
    pub(crate) fn is_small(&self) -> bool {
        self.0.len() < COMMON_MIN
    }

    /// About how many bytes the blob has that it is of.
    pub(super) fn bytes(&self) -> u64 {
        let [_, about, _] = CHUNK_BYTES;
        self.0.len() as u64 * (ONE_OF * about) as u64
    }

    /// How many chunks another one has, too; `None`: not enough to read its layer.
    pub(crate) fn common(&self, other: &Self) -> Option<usize> {
        let common = self.0.intersection(&other.0).count();
        let is_enough = common >= COMMON_MIN.max(other.0.len() / LARGER_MAX);
        is_enough.then_some(common)
    }

    /// Of others those to read for it, as each has much that those before it lack. What
    /// none has is all that stays in this one.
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

/// The longest chunks are no multiple and one more: those of zeros are in many layers.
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
    fn a_layer_is_read_only_for_much_that_others_lack() {
        // The second has all of the first, and the last two have little more, or are large.
        let others = [0..20, 0..40, 30..50, 48..52, 95..200];
        let others = others.map(|names| (Digest::of(&[names.start, names.end]), sample(names)));
        let mut new = sample(0..100);
        let chosen = new.choose(others.iter(), others.len());
        assert_eq!(chosen, [others[1].0, others[2].0]);
        assert_eq!(new.0, sample(50..100).0);
    }
}
