//! Measures a value by encoding it without keeping the bytes.

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use std::convert::Infallible;

/// Estimates the memory that a value takes, in bytes: its encoded size, and a word
/// for each field, as an empty string is encoded in one byte.
pub(crate) fn estimated_size(value: &impl Serialize) -> u64 {
    postcard::serialize_with_flavor(value, SizeEstimator { bytes: 0 }).unwrap_or(u64::MAX)
}

struct SizeEstimator {
    bytes: u64,
}

impl Flavor for SizeEstimator {
    type Output = u64;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.bytes += 8 + bytes.len() as u64;
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        // A varint arrives byte by byte, and only its last byte lacks the high bit.
        self.bytes += if byte < 0x80 { 8 + 1 } else { 1 };
        Ok(())
    }

    fn finalize(self) -> Result<u64, Infallible> {
        Ok(self.bytes)
    }
}
