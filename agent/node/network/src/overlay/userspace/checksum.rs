//! The Internet checksum of RFC 1071.

/// A running one's complement sum. Its words have the CPU's byte order, which yields the same bytes
/// as a big-endian sum.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Checksum {
    sum: u128,
}

impl Checksum {
    pub(super) fn of(bytes: &[u8]) -> Self {
        Self::default().with(bytes)
    }

    /// Adds bytes that start at an even offset of the packet.
    pub(super) fn with(self, bytes: &[u8]) -> Self {
        let value = |word: &[u8; 8]| u128::from(u64::from_ne_bytes(*word));
        let (words, tail) = bytes.as_chunks::<8>();
        let (blocks, words) = words.as_chunks::<8>();
        let mut sum = self.sum;
        // Unrolled by hand, because this crate is optimised for size.
        for [a, b, c, d, e, f, g, h] in blocks {
            sum += value(a) + value(b) + value(c) + value(d);
            sum += value(e) + value(f) + value(g) + value(h);
        }
        for word in words {
            sum += value(word);
        }
        let (pairs, odd) = tail.as_chunks::<2>();
        for pair in pairs {
            sum += u128::from(u16::from_ne_bytes(*pair));
        }
        if let [last] = odd {
            sum += u128::from(u16::from_ne_bytes([*last, 0]));
        }
        Self { sum }
    }

    /// Adds a 16-bit field.
    pub(super) fn with_field(self, field: u16) -> Self {
        Self {
            sum: self.sum + u128::from(field.to_be()),
        }
    }

    /// Returns the sum without the final complement, as the kernel stores a partial checksum.
    pub(super) fn partial(self) -> u16 {
        let (sum, carry) = (self.sum as u64).overflowing_add((self.sum >> 64) as u64);
        let sum = sum + u64::from(carry);
        let (sum, carry) = (sum as u32).overflowing_add((sum >> 32) as u32);
        let sum = sum + u32::from(carry);
        let (sum, carry) = (sum as u16).overflowing_add((sum >> 16) as u16);
        u16::from_be(sum + u16::from(carry))
    }

    /// Returns the value for the checksum field. It is 0 if the sum includes a correct checksum.
    pub(super) fn finish(self) -> u16 {
        !self.partial()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equals_the_sum_of_big_endian_words_at_every_length() {
        let mixed: Vec<u8> = (0..200_u32).map(|at| (at * 151 % 256) as u8).collect();
        for bytes in [mixed, vec![0xff; 200]] {
            let mut expected = 0_u32;
            for (at, byte) in bytes.iter().enumerate() {
                expected += u32::from(*byte) << if at % 2 == 0 { 8 } else { 0 };
                expected = (expected & 0xffff) + (expected >> 16);
                assert_eq!(u32::from(Checksum::of(&bytes[..=at]).partial()), expected);
            }
        }
        assert_eq!(Checksum::of(&[1, 2]).with_field(0x0304).finish(), !0x0406);
    }
}
