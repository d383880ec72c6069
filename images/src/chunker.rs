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

/// Length of a chunk's hash, which is a prefix of its digest. It is long enough that finding
/// another chunk with the same hash is infeasible.
pub(crate) const HASH_BYTES: usize = 16;

pub(crate) type ChunkHash = [u8; HASH_BYTES];

pub(crate) fn chunk_hash(bytes: &[u8]) -> ChunkHash {
    let mut hash = ChunkHash::default();
    let digest = Digest::of(bytes);
    hash.iter_mut()
        .zip(digest.bytes())
        .for_each(|(to, from)| *to = *from);
    hash
}

/// Receives a chunk's byte offset and its content.
type ChunkVisitor<'a> = dyn FnMut(u64, &[u8]) -> Result<()> + Send + 'a;

/// Splits a stream into chunks, and passes them to `visit` in order.
///
/// The crate's `StreamCDC` finds the same chunks, but it allocates each one, and then moves the
/// rest of its 64 kB buffer.
pub(crate) fn for_each_chunk(reader: &mut dyn Read, visit: &mut ChunkVisitor<'_>) -> Result<()> {
    let [min, avg, max] = CHUNK_BYTES;
    let mut pending: Vec<u8> = Vec::with_capacity(COPY_BUFFER_BYTES + max);
    let mut offset = 0_u64;
    // Appends `block`, and cuts off chunks while at least `lookahead` bytes remain.
    let mut cut = |block: &[u8], lookahead: usize| -> Result<()> {
        pending.extend_from_slice(block);
        let mut start = 0;
        while pending.len() - start >= lookahead {
            let (_, end) = FastCDC::new(&pending, min, avg, max).cut(start, pending.len() - start);
            let chunk = pending.get(start..end).unwrap_or_default();
            visit(offset + start as u64, chunk)?;
            start = end;
        }
        pending.drain(..start);
        offset += start as u64;
        Ok(())
    };
    for_each_block(reader, &mut |block| cut(block, max))?;
    cut(&[], 1)
}
