//! Reads a log file backwards from its end, and distinguishes complete records from one torn by a
//! crash.

use super::Entry;
use super::format::{TRAILER_BYTES, data_length, decode, record_size};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The chunk size in bytes when searching for the end of a record.
const SEARCH_CHUNK_BYTES: u64 = 16 * 1024;

/// Returns the record that ends at `end`, and its start offset.
pub(super) fn record_before(file: &File, end: u64) -> Option<(Entry, u64)> {
    let mut field = [0; TRAILER_BYTES];
    file.read_exact_at(&mut field, end.checked_sub(TRAILER_BYTES as u64)?)
        .ok()?;
    let length = record_size(data_length(&field)?);
    let start = end.checked_sub(length as u64)?;
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, start).ok()?;
    decode(&bytes).map(|(entry, _)| (entry, start))
}

/// Returns the end offset of the last complete record. This is the file size unless a crash or a
/// write in progress left a partial record. Searches backwards, because a power failure may also
/// have left a hole earlier in the file.
pub(super) fn valid_length(file: &File) -> u64 {
    let mut end = file.metadata().map_or(0, |m| m.len());
    if record_before(file, end).is_some() {
        return end;
    }
    let mut bytes = Vec::new();
    while end >= TRAILER_BYTES as u64 {
        let start = end.saturating_sub(SEARCH_CHUNK_BYTES);
        bytes.clear();
        bytes.resize((end - start) as usize, 0);
        if file.read_exact_at(&mut bytes, start).is_err() {
            // Treat an unreadable range as containing no records.
            bytes.fill(0);
        }
        let mut fields = bytes.windows(TRAILER_BYTES).enumerate().rev();
        let found = fields.find_map(|(at, field)| {
            data_length(field)?;
            let end = start + (at + TRAILER_BYTES) as u64;
            record_before(file, end).map(|_| end)
        });
        if let Some(end) = found {
            return end;
        }
        // Overlap the chunks to find trailers that span `start`.
        end = start + TRAILER_BYTES as u64 - 1;
    }
    0
}
