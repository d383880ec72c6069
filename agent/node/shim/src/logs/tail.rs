//! Reads a log file backwards from its end, and distinguishes complete records from one torn by a
//! crash.

use super::Entry;
use super::format::{TRAILER_BYTES, data_length, decode, record_size};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Bytes per read when searching backwards.
const SEARCH_CHUNK_BYTES: u64 = 16 * 1024;

/// Iterates over records and their start offsets, newest first. Ends at the first invalid record.
pub(super) struct Backwards<'a> {
    file: &'a File,
    /// The end offset of the next record.
    end: u64,
    /// The bytes that precede `end`.
    buffer: Vec<u8>,
    /// The smallest read, in bytes.
    read_bytes: u64,
}

impl<'a> Backwards<'a> {
    /// Starts with the record that ends at `end`.
    pub(super) fn new(file: &'a File, end: u64) -> Self {
        Self {
            file,
            end,
            buffer: Vec::new(),
            read_bytes: SEARCH_CHUNK_BYTES,
        }
    }

    /// Returns the `length` bytes that precede `end`.
    fn last_bytes(&mut self, length: usize) -> Option<&[u8]> {
        if self.buffer.len() < length {
            let start = self.end.saturating_sub(self.read_bytes.max(length as u64));
            let mut bytes = vec![0; (self.end - start) as usize];
            self.file.read_exact_at(&mut bytes, start).ok()?;
            self.buffer = bytes;
        }
        self.buffer.get(self.buffer.len().checked_sub(length)?..)
    }
}

impl Iterator for Backwards<'_> {
    type Item = (Entry<()>, u64);

    fn next(&mut self) -> Option<Self::Item> {
        let length = record_size(data_length(self.last_bytes(TRAILER_BYTES)?)?);
        let entry = decode(self.last_bytes(length)?)?.0.with_data(());
        self.buffer.truncate(self.buffer.len() - length);
        self.end -= length as u64;
        Some((entry, self.end))
    }
}

/// Returns whether a complete record ends at `end`. Reads only that record.
fn is_record_end(file: &File, end: u64) -> bool {
    let mut records = Backwards {
        read_bytes: 0,
        ..Backwards::new(file, end)
    };
    records.next().is_some()
}

/// Returns the end offset of the last complete record. This is the file size unless a crash or a
/// write in progress left a partial record. Searches backwards, because a power failure may also
/// have left a hole earlier in the file.
pub(super) fn valid_length(file: &File) -> u64 {
    let mut end = file.metadata().map_or(0, |m| m.len());
    if is_record_end(file, end) {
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
            is_record_end(file, end).then_some(end)
        });
        if let Some(end) = found {
            return end;
        }
        // Overlap the chunks to find trailers that span `start`.
        end = start + TRAILER_BYTES as u64 - 1;
    }
    0
}
