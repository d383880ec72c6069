//! Blocks and their hashes.
//!
//! A file counts as followed by zeros without end, and a block of zeros as a hole. So truncation
//! is a change of blocks like any other.

use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

/// The unit of change, in bytes: a page of SQLite, and half a page of PostgreSQL.
pub(crate) const BLOCK: usize = 4096;
/// The blocks that are read at once. A file of one chunk is *small*, and is sent whole.
pub(crate) const CHUNK_BLOCKS: usize = 64;
pub(crate) const CHUNK: usize = BLOCK * CHUNK_BLOCKS;
pub(crate) const CHUNK_BYTES: u64 = CHUNK as u64;
/// The largest file, as on ext4.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 44;

pub(crate) type Hash = [u8; 16];
pub(crate) type ChunkHashes = [Hash; CHUNK_BLOCKS];
/// The hash of a block or a file that has only zeros.
pub(crate) const HOLE: Hash = [0; 16];
pub(crate) const HOLES: ChunkHashes = [HOLE; CHUNK_BLOCKS];
/// Differs from the hash of all data.
pub(crate) const UNKNOWN: Hash = [0xff; 16];
pub(crate) static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// BLAKE3, keyed with the volume's random ID so that a container cannot search for collisions.
#[derive(Clone, Copy)]
pub(crate) struct Hasher {
    key: [u8; 32],
}

impl Hasher {
    pub(crate) fn new(lineage: u64) -> Self {
        Self {
            key: blake3::derive_key("skep replica 1", &lineage.to_le_bytes()),
        }
    }

    pub(crate) fn hash<const N: usize>(&self, bytes: &[u8]) -> [u8; N] {
        prefix(blake3::keyed_hash(&self.key, bytes))
    }

    /// Hashes the whole blocks of one chunk.
    pub(crate) fn chunk(&self, data: &[u8]) -> ChunkHashes {
        let mut hashes = HOLES;
        for (hash, block) in hashes.iter_mut().zip(data.chunks(BLOCK)) {
            if block != ZEROS {
                *hash = self.hash(block);
            }
        }
        hashes
    }

    /// Hashes the first `size` bytes of a file. `progress` gets the length of each chunk.
    pub(crate) fn file(
        &self,
        file: &File,
        size: u64,
        buffer: &mut [u8],
        progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<Hash> {
        let mut content = HOLE;
        let mut from = 0;
        while let Some(chunk) =
            next_data(file, from, CHUNK_BYTES)?.filter(|chunk| chunk * CHUNK_BYTES < size)
        {
            let length = (size - chunk * CHUNK_BYTES).min(CHUNK_BYTES) as usize;
            let padded = &mut buffer[..length.next_multiple_of(BLOCK)];
            read_padded(file, &mut padded[..length], chunk * CHUNK_BYTES)?;
            padded[length..].fill(0);
            content = extend(content, chunk, &self.chunk(padded));
            progress(length as u64)?;
            from = chunk + 1;
        }
        Ok(content)
    }
}

fn prefix<const N: usize>(hash: blake3::Hash) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&hash.as_bytes()[..N]);
    bytes
}

/// Hashes the concatenation of `parts`, without a key.
pub(crate) fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    prefix(hasher.finalize())
}

/// Adds the next chunk to the hash of a file, which starts as `HOLE`.
pub(crate) fn extend(content: Hash, chunk: u64, hashes: &ChunkHashes) -> Hash {
    if *hashes == HOLES {
        content
    } else {
        digest(&[&content, &chunk.to_le_bytes(), hashes.as_flattened()])
    }
}

/// What happens to a block. The numbers are stored in journals.
pub(crate) const KEEP: u8 = 0;
pub(crate) const WRITE: u8 = 1;
pub(crate) const PUNCH: u8 = 2;

/// Returns the runs of equal actions other than `KEEP`, as ranges of bytes in their chunk.
pub(crate) fn runs(actions: &[u8]) -> impl Iterator<Item = (u8, Range<usize>)> {
    let mut end = 0;
    actions.chunk_by(|a, b| a == b).filter_map(move |run| {
        let start = end;
        end += run.len() * BLOCK;
        (run[0] != KEEP).then_some((run[0], start..end))
    })
}

/// Fills `buffer`, with zeros beyond the end of the file.
pub(crate) fn read_padded(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        match rustix::io::retry_on_intr(|| rustix::io::pread(file, &mut *buffer, offset))? {
            0 => break,
            count => {
                buffer = &mut buffer[count..];
                offset += count as u64;
            }
        }
    }
    buffer.fill(0);
    Ok(())
}

/// Divides a file into units of `bytes`, and returns the first at or after `unit` that is no hole.
pub(crate) fn next_data(file: &File, unit: u64, bytes: u64) -> io::Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(unit * bytes)) {
        Err(Errno::NXIO) => Ok(None),
        other => Ok(Some(other? / bytes)),
    }
}

/// Turns whole blocks into zeros.
pub(crate) fn punch(file: &File, offset: u64, bytes: usize) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(file, flags, offset, bytes as u64) {
        Err(Errno::OPNOTSUPP) => file.write_all_at(&vec![0; bytes], offset),
        other => Ok(other?),
    }
}
