//! Cuts a stream into content-defined chunks, for transfers between nodes and for delta bundles.

use crate::error::Result;
use crate::limits::COPY_BUFFER_BYTES;
use crate::oci::digest::Digest;
use crate::pipeline::for_each_block;
use fastcdc::v2020::FastCDC;
use std::io::Read;

/// Maximum chunk size.
pub const CHUNK_BYTES_MAX: usize = 64 << 10;
/// Minimum, average and maximum chunk size. A small file in a package spans one or two chunks, and
/// each chunk costs about 20 bytes in the chunk list.
pub(crate) const CHUNK_BYTES: [usize; 3] = [2 << 10, 8 << 10, CHUNK_BYTES_MAX];

/// Length of a chunk's hash, which is a prefix of the full hash. It is long enough that finding
/// another chunk with the same hash is infeasible.
pub(crate) const HASH_BYTES: usize = 16;

pub(crate) type ChunkHash = [u8; HASH_BYTES];

/// Starts a chunk list with BLAKE3 hashes. It has the form of an entry of length 0, so versions that
/// know only SHA-256 reject the list.
const BLAKE3_HEADER: &[u8; HASH_BYTES + 4] = b"blake3\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// The hash function of a blob's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    /// Several times faster on a CPU without SHA instructions, as in a Raspberry Pi 3 or 4.
    Blake3,
    /// What versions before 0.3.0 have stored with a layer.
    Sha256,
}

impl Algorithm {
    pub(crate) fn hash(self, bytes: &[u8]) -> ChunkHash {
        match self {
            Self::Blake3 => truncate(blake3::hash(bytes).as_bytes()),
            Self::Sha256 => truncate(Digest::of(bytes).bytes()),
        }
    }

    /// Returns the algorithm of an encoded chunk list, and the list's entries.
    pub(crate) fn split_list(list: &[u8]) -> (Self, &[u8]) {
        match list.strip_prefix(BLAKE3_HEADER) {
            Some(entries) => (Self::Blake3, entries),
            None => (Self::Sha256, list),
        }
    }

    /// Returns the bytes that precede the entries of an encoded chunk list.
    pub(crate) fn list_header(self) -> &'static [u8] {
        match self {
            Self::Blake3 => BLAKE3_HEADER,
            Self::Sha256 => &[],
        }
    }
}

pub(crate) fn truncate(full_hash: &[u8; 32]) -> ChunkHash {
    full_hash.first_chunk().copied().unwrap_or_default()
}

/// Splits a stream into chunks as its bytes are passed in.
///
/// The crate's `StreamCDC` finds the same chunks, but it allocates each one, and then moves the
/// rest of its 64 kB buffer.
#[derive(Default)]
pub(crate) struct Chunker {
    pending: Vec<u8>,
    /// The offset of `pending` in the stream.
    offset: u64,
}

impl Chunker {
    /// Appends bytes, and passes the offset and content of finished chunks to `visit`.
    pub(crate) fn update(&mut self, bytes: &[u8], visit: &mut dyn FnMut(u64, &[u8])) {
        self.pending.extend_from_slice(bytes);
        // Each cut ends by moving the rest, so small writes are collected first.
        if self.pending.len() >= COPY_BUFFER_BYTES {
            self.cut(CHUNK_BYTES_MAX, visit);
        }
    }

    /// Passes the remaining chunks to `visit`.
    pub(crate) fn finish(mut self, visit: &mut dyn FnMut(u64, &[u8])) {
        self.cut(1, visit);
    }

    /// Cuts off chunks while at least `lookahead` bytes remain.
    fn cut(&mut self, lookahead: usize, visit: &mut dyn FnMut(u64, &[u8])) {
        let [min, avg, max] = CHUNK_BYTES;
        let pending = self.pending.as_slice();
        let cutter = FastCDC::new(pending, min, avg, max);
        let mut start = 0;
        while pending.len() - start >= lookahead {
            let (_, end) = cutter.cut(start, pending.len() - start);
            let chunk = pending.get(start..end).unwrap_or_default();
            visit(self.offset + start as u64, chunk);
            start = end;
        }
        self.pending.drain(..start);
        self.offset += start as u64;
    }
}

/// Receives a chunk's byte offset and its content.
type ChunkVisitor<'a> = dyn FnMut(u64, &[u8]) -> Result<()> + Send + 'a;

/// Splits a stream into chunks, and passes them to `visit` in order until it fails.
pub(crate) fn for_each_chunk(reader: &mut dyn Read, visit: &mut ChunkVisitor<'_>) -> Result<()> {
    let mut chunker = Chunker::default();
    let mut visit_unless_failed = |result: &mut Result<()>, offset: u64, chunk: &[u8]| {
        if result.is_ok() {
            *result = visit(offset, chunk);
        }
    };
    for_each_block(reader, &mut |block| {
        let mut result = Ok(());
        chunker.update(block, &mut |offset, chunk| {
            visit_unless_failed(&mut result, offset, chunk)
        });
        result
    })?;
    let mut result = Ok(());
    chunker.finish(&mut |offset, chunk| visit_unless_failed(&mut result, offset, chunk));
    result
}
