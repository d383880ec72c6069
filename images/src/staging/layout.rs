//! Where the bodies of a tar are.
//!
//! Invariant: bodies are in order, do not overlap, and are bounded in number.

use crate::store::Blob;
use skep_tree::{BLOCK_BYTES, RawHeader};
use std::io;

/// The smallest body. A smaller file takes a whole block in the layer anyway.
const BODY_BYTES_MIN: u64 = 4 << 10;
/// No body ends within this many bytes of the start, so a small blob is one plain file.
const PLAIN_BYTES: u64 = 256 << 10;
/// Maximum bodies of a blob, which take 3 MB of memory. Further files are copied.
const BODIES_MAX: usize = 1 << 17;

#[derive(Clone, Copy)]
struct Body {
    start: u64,
    end: u64,
    /// Bytes before it that are in no body.
    rest_before: u64,
}

#[derive(Default)]
pub(crate) struct Layout {
    bodies: Vec<Body>,
}

/// Where a byte of the blob is kept.
pub(super) struct Place {
    /// The start of its body, if it is in one.
    pub(super) body: Option<u64>,
    /// Its offset in that file.
    pub(super) offset: u64,
    /// How many of the blob's bytes follow one another from there.
    pub(super) length: u64,
}

impl Layout {
    /// Reads the headers of a blob. Anything but a tar has no bodies.
    pub(crate) fn of(blob: &Blob) -> io::Result<Self> {
        let mut layout = Self::default();
        let mut header = [0; BLOCK_BYTES as usize];
        let mut next = Some(BLOCK_BYTES);
        while let Some(end) = next.filter(|end| *end <= blob.size()) {
            blob.read_exact_at(&mut header, end - BLOCK_BYTES)?;
            next = layout.add_entry(&header, end);
        }
        Ok(layout)
    }

    /// Parses an untrusted layout for a blob of `size` bytes, and skips what is invalid.
    pub(super) fn parse(bytes: &[u8], size: u64) -> Self {
        let mut layout = Self::default();
        for pair in bytes.as_chunks::<8>().0.as_chunks::<2>().0 {
            let [start, length] = pair.map(u64::from_be_bytes);
            if let Some(end) = start.checked_add(length).filter(|end| *end <= size) {
                layout.add(start, end);
            }
        }
        layout
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let numbers = self
            .bodies
            .iter()
            .flat_map(|body| [body.start, body.end - body.start]);
        numbers.flat_map(u64::to_be_bytes).collect()
    }

    /// Adds the entry whose header ends at `start`. Returns where the next header ends, or `None`
    /// if this is no header.
    pub(super) fn add_entry(
        &mut self,
        header: &[u8; BLOCK_BYTES as usize],
        start: u64,
    ) -> Option<u64> {
        let header = RawHeader::parse(header)?;
        let end = start.checked_add(header.size)?;
        if header.is_file {
            self.add(start, end);
        }
        end.checked_next_multiple_of(BLOCK_BYTES)?
            .checked_add(BLOCK_BYTES)
    }

    fn add(&mut self, start: u64, end: u64) {
        let follows = self.bodies.last().is_none_or(|last| last.end <= start);
        let is_worthwhile = end - start >= BODY_BYTES_MIN && end > PLAIN_BYTES;
        if follows && is_worthwhile && self.bodies.len() < BODIES_MAX {
            let rest_before = self.rest_bytes(start);
            self.bodies.push(Body {
                start,
                end,
                rest_before,
            });
        }
    }

    /// Ends the layout at `size`, because a tar may end in the middle of its last entry.
    pub(super) fn truncate(&mut self, size: u64) {
        if let Some(last) = self.bodies.last_mut() {
            last.end = last.end.min(size);
        }
        self.bodies.pop_if(|last| last.end <= last.start);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bodies.is_empty()
    }

    /// Returns how many bytes of a blob of `size` bytes are in no body.
    pub(super) fn rest_bytes(&self, size: u64) -> u64 {
        self.bodies.last().map_or(size, |last| {
            last.rest_before + size.saturating_sub(last.end)
        })
    }

    /// Returns the total length of the bodies.
    pub(super) fn body_bytes(&self) -> u64 {
        self.bodies
            .last()
            .map_or(0, |last| last.end - last.rest_before)
    }

    pub(super) fn locate(&self, at: u64) -> Place {
        let (body, offset, end) = match self
            .bodies
            .get(self.bodies.partition_point(|body| body.end <= at))
        {
            Some(body) if body.start <= at => (Some(body.start), at - body.start, body.end),
            Some(next) => (None, next.rest_before - (next.start - at), next.start),
            None => (None, self.rest_bytes(at), u64::MAX),
        };
        Place {
            body,
            offset,
            length: end - at,
        }
    }
}
