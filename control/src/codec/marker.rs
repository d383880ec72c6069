//! The version marker of Raft entries and snapshots.
//!
//! A follower that skipped data it cannot read would diverge from the other managers. Data that
//! needs more than the first version therefore starts with a marker. Every later version
//! recognizes the marker, and the first version fails to decode it.
//!
//! Invariant: an entry or snapshot is read completely or not at all.

/// The version of data without a marker.
pub const FIRST_VERSION: u16 = 1;

/// No postcard varint begins like this, and version 1 entries and snapshots both begin with a varint.
const MARKER: [u8; 10] = [0xff; 10];

/// Prefixes `bytes` with the marker and version, unless it is the first version.
pub(super) fn add_marker(version: u16, bytes: Vec<u8>) -> Vec<u8> {
    match version {
        ..=FIRST_VERSION => bytes,
        _ => [&MARKER[..], &version.to_le_bytes(), &bytes].concat(),
    }
}

/// Splits `bytes` into the version and the payload.
pub(crate) fn split_marker(bytes: &[u8]) -> (u16, &[u8]) {
    let marked = bytes.strip_prefix(&MARKER);
    match marked.and_then(<[u8]>::split_first_chunk) {
        Some((version, rest)) => (u16::from_le_bytes(*version).max(FIRST_VERSION), rest),
        None => (FIRST_VERSION, bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};
    use skep_model::WallTime;

    #[test]
    fn version_1_has_no_marker_and_cannot_decode_marked_data() {
        let entry = (WallTime(7), Vec::<u8>::new());
        let bytes = encode(&entry);
        assert_eq!(add_marker(FIRST_VERSION, bytes.clone()), bytes);
        assert_eq!(split_marker(&bytes), (FIRST_VERSION, &bytes[..]));
        let marked = add_marker(3, bytes.clone());
        assert_eq!(split_marker(&marked), (3, &bytes[..]));
        assert!(decode::<(WallTime, Vec<u8>)>(&marked).is_err());
        assert!(decode::<u64>(&marked).is_err());
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::bytes("raft-version-mark", &super::add_marker(2, vec![7]));
    }
}
