//! The crate's only source of randomness: a generator seeded at construction.

use crate::{ID_LEN, base36};
use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// Generates ids and secrets. Cryptographically strong if the seed is secret.
#[derive(Debug)]
pub struct Random {
    generator: ChaCha20Rng,
}

impl Random {
    /// Creates a generator whose output is fully determined by `seed`.
    pub fn new(seed: [u8; 32]) -> Self {
        Self {
            generator: ChaCha20Rng::from_seed(seed),
        }
    }

    /// Returns a new id for a cluster object.
    pub fn id(&mut self) -> String {
        self.digits(ID_LEN)
    }

    /// Returns `len` random base 36 digits.
    pub fn digits(&mut self, len: usize) -> String {
        base36(|| self.generator.next_u32(), len)
    }

    /// Returns 32 random bytes for a key or a seed.
    pub fn key(&mut self) -> [u8; 32] {
        let mut bytes = [0; 32];
        self.generator.fill_bytes(&mut bytes);
        bytes
    }

    pub fn next_u64(&mut self) -> u64 {
        self.generator.next_u64()
    }

    /// Returns a number below `bound`. The modulo bias is negligible as long as `bound` is much
    /// smaller than 2^64.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound.max(1) as u64) as usize
    }
}
