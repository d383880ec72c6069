//! The binary format of a log record.
//!
//! ```text
//! length u32 │ checksum u32 │ time i64 │ flags u8 │ data … │ length u32
//! ```
//!
//! All integers are little-endian. `length` and the checksum cover time, flags and data. The
//! length is stored at both ends, so that the log can be read backwards, and so that a tail
//! truncated by a crash is detected.

use super::Entry;

/// Maximum data bytes per record. Docker splits lines at the same size.
pub(crate) const LINE_BYTES_MAX: usize = 16 * 1024;

/// Bytes before the data: length, checksum, time and flags.
pub(super) const HEADER_BYTES: usize = 4 + 4 + 8 + 1;
/// Bytes after the data: the length.
pub(super) const TRAILER_BYTES: usize = 4;
/// Bytes that `length` covers besides the data: time and flags.
const META_BYTES: usize = 9;

const FLAG_STDERR: u8 = 1;
const FLAG_PARTIAL: u8 = 2;

/// Returns the total size of a record with `data` bytes of data.
pub(super) fn record_size(data: usize) -> usize {
    HEADER_BYTES + data + TRAILER_BYTES
}

/// Computes the FNV-1a checksum that detects a torn or stale tail.
fn checksum(time: [u8; 8], flags: u8, data: &[u8]) -> u32 {
    let mut sum: u32 = 0x811c_9dc5;
    for part in [&time[..], &[flags], data] {
        for byte in part {
            sum = (sum ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    }
    sum
}

/// Appends a record.
pub(super) fn encode(out: &mut Vec<u8>, time: i64, stderr: bool, partial: bool, data: &[u8]) {
    let flags = if stderr { FLAG_STDERR } else { 0 } | if partial { FLAG_PARTIAL } else { 0 };
    let length = ((data.len() + META_BYTES) as u32).to_le_bytes();
    let time = time.to_le_bytes();
    out.extend(length);
    out.extend(checksum(time, flags, data).to_le_bytes());
    out.extend(time);
    out.push(flags);
    out.extend(data);
    out.extend(length);
}

/// Returns the data length encoded in a record's length field, or `None` if the field is invalid.
pub(super) fn data_length(field: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(field.get(..4)?.try_into().ok()?) as usize;
    let data = length.checked_sub(META_BYTES)?;
    (data <= LINE_BYTES_MAX).then_some(data)
}

/// Decodes the record at the start of `bytes`, and returns it with its size. Returns `None` if it
/// is truncated or corrupt.
pub(super) fn decode(bytes: &[u8]) -> Option<(Entry<&[u8]>, usize)> {
    let data = data_length(bytes)?;
    let sum = u32::from_le_bytes(bytes.get(4..8)?.try_into().ok()?);
    let time: [u8; 8] = bytes.get(8..16)?.try_into().ok()?;
    let flags = *bytes.get(16)?;
    let payload = bytes.get(HEADER_BYTES..HEADER_BYTES + data)?;
    let trailer = bytes.get(HEADER_BYTES + data..record_size(data))?;
    if trailer != bytes.get(..4)? || sum != checksum(time, flags, payload) {
        return None;
    }
    let entry = Entry {
        time: i64::from_le_bytes(time),
        stderr: flags & FLAG_STDERR != 0,
        partial: flags & FLAG_PARTIAL != 0,
        data: payload,
    };
    Some((entry, record_size(data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_corruption_is_detected() {
        let mut bytes = Vec::new();
        encode(&mut bytes, -5, true, true, b"half a line");
        let (entry, length) = decode(&bytes).unwrap();
        assert_eq!(length, bytes.len());
        assert_eq!((entry.time, entry.stderr, entry.partial), (-5, true, true));
        assert_eq!(entry.data, b"half a line");
        for cut in 0..bytes.len() {
            assert!(decode(&bytes[..cut]).is_none());
        }
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 0x40;
            assert!(decode(&corrupt).is_none(), "byte {at}");
        }
    }
}
