//! Serializes a `Vec<u8>` as one byte string: `#[serde(with = "crate::serde_bytes")]`.
//!
//! By default serde processes a `Vec<u8>` element by element, at every step from a request to the
//! managers' disks. For a large config that takes half of the leader's time, and a slow leader
//! loses its leadership.
//!
//! **Invariant:** the encoded bytes are the same either way.

use serde::de::{Error, Visitor};
use serde::{Deserializer, Serializer};
use std::fmt;

pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    deserializer.deserialize_byte_buf(BytesVisitor)
}

struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum AsSeq {
        One(Vec<u8>),
        Two { first: Vec<u8>, second: u32 },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum AsBytes {
        One(#[serde(with = "super")] Vec<u8>),
        Two {
            #[serde(with = "super")]
            first: Vec<u8>,
            second: u32,
        },
    }

    #[test]
    fn the_encoding_equals_that_of_a_plain_vec() {
        for length in [0, 1, 200, 70_000] {
            let bytes: Vec<u8> = (0..length).map(|number: u32| number as u8).collect();
            let first = bytes.clone();
            let second = 7;
            let as_seq = [AsSeq::One(bytes.clone()), AsSeq::Two { first, second }];
            let first = bytes.clone();
            let as_bytes = [AsBytes::One(bytes), AsBytes::Two { first, second }];
            let written = postcard::to_vec(&as_seq).unwrap();
            assert_eq!(postcard::to_vec(&as_bytes).unwrap(), written);
            assert_eq!(postcard::from_bytes(&written), Ok(as_bytes));
        }
    }
}
