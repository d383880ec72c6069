//! Tar-split metadata: the parts of a layer's tar that its unpacked directory lacks,
//! namely headers, padding and entry order. Together with the directory, it reproduces the
//! exact tar at any offset, so the layer's blob need not be stored as well.
//!
//! ```text
//! independently compressed blocks, containing segments in tar order:
//!   0  u32 length, bytes             literal tar data
//!   1  u64 length, u16 length, path  the content of a file in the directory
//! the tar's chunk list
//! a sample of its chunk hashes, if it has many chunks
//! for each block: u64 offset in the tar, u64 offset in this file
//! u64 size of the tar, u64 offset of that block index
//! ```
//!
//! Numbers are big-endian. The chunk list and the sample are each indexed as a block that
//! starts at the end of the tar, so older agents never read them. Files written by older
//! agents lack the chunk list, or both, or have SHA-256 hashes in them.
//!
//! The file is saved only after it has reproduced the entire tar once, because a tar that
//! writes a path twice cannot be rebuilt. Later changes to a file's content are detected
//! only by the chunk list or the digest.

use super::safe_root::{RootDir, normalize_name};
use crate::chunked::{ChunkList, Sample};
use crate::compression::invalid;
use crate::error::Result;
use crate::store::lock;
use flate2::{Compression, read::ZlibDecoder, write::ZlibEncoder};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Mutex,
};

/// Uncompressed size at which a block ends. Any read decompresses a full block.
const BLOCK_BYTES: usize = 64 << 10;
/// Maximum size of a compressed block. The last segment may take a block beyond `BLOCK_BYTES`.
const COMPRESSED_BLOCK_MAX: u64 = 1 << 20;
/// Size of a pair of `u64` values.
const PAIR_BYTES: u64 = 16;
const TAG_LITERAL: u8 = 0;
const TAG_FILE: u8 = 1;

/// Tar-split metadata being written while its tar is unpacked. The file is deleted on drop unless
/// it was saved.
pub(crate) struct TarSplitWriter {
    path: PathBuf,
    file: File,
    /// The segments of the current block, except for the trailing literal bytes in `literal`.
    segments: Vec<u8>,
    literal: Vec<u8>,
    /// Offset of the current block in the tar.
    block_start: u64,
    /// Offsets of the earlier blocks, in the tar and in this file.
    blocks: Vec<(u64, u64)>,
    /// Bytes of the tar so far.
    size: u64,
}

impl TarSplitWriter {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let file = File::create_new(&path)?;
        Ok(Self {
            path,
            file,
            segments: Vec::new(),
            literal: Vec::new(),
            block_start: 0,
            blocks: Vec::new(),
            size: 0,
        })
    }

    /// Appends literal tar bytes, which are not part of any file's content.
    pub(super) fn write_literal(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A PAX record of several megabytes may arrive in one call.
        for bytes in bytes.chunks(BLOCK_BYTES) {
            self.literal.extend_from_slice(bytes);
            self.size += bytes.len() as u64;
            if self.segments.len() + self.literal.len() >= BLOCK_BYTES {
                self.flush_block()?;
            }
        }
        Ok(())
    }

    /// Appends a reference to the content of the file at `path`.
    pub(super) fn write_file_ref(&mut self, path: &[u8], length: u64) -> io::Result<()> {
        let path_length = u16::try_from(path.len()).map_err(io::Error::other)?;
        self.flush_literal();
        self.segments.push(TAG_FILE);
        self.segments.extend(length.to_be_bytes());
        self.segments.extend(path_length.to_be_bytes());
        self.segments.extend(path);
        self.size += length;
        Ok(())
    }

    /// Completes the metadata, and verifies that it reproduces the tar from `dir`. Reads the entire
    /// tar, because no other copy will exist once the blob file is deleted.
    /// `chunks` is the tar's verified BLAKE3 chunk list.
    pub(super) fn finish(&mut self, dir: &Path, chunks: &ChunkList) -> Result<()> {
        self.flush_block()?;
        let end = self.file.stream_position()?;
        self.write_index()?;
        let tar_split = &TarSplit::open(&self.path, dir)?;
        let mut rebuilt = TarReader {
            tar_split,
            offset: 0,
        };
        if !chunks.matches(&mut rebuilt)? {
            return Err(mismatch_error().into());
        }
        let sample = Some(chunks.sample()).filter(|sample| !sample.is_too_small());
        self.file.seek(SeekFrom::Start(end))?;
        for bytes in [chunks.to_bytes(), sample.unwrap_or_default().to_bytes()] {
            self.blocks.push((self.size, self.file.stream_position()?));
            self.file.write_all(&bytes)?;
        }
        Ok(self.write_index()?)
    }

    /// Renames the finished metadata to `dest`.
    pub(crate) fn save(self, dest: &Path) -> io::Result<()> {
        fs::rename(&self.path, dest)
    }

    /// Writes the block index, which ends the file.
    fn write_index(&mut self) -> io::Result<()> {
        let last = (self.size, self.file.stream_position()?);
        let pairs = self.blocks.iter().chain([&last]);
        let numbers = pairs.flat_map(|(offset, file_offset)| [*offset, *file_offset]);
        let bytes: Vec<u8> = numbers.flat_map(u64::to_be_bytes).collect();
        self.file.write_all(&bytes)
    }

    fn flush_literal(&mut self) {
        if self.literal.is_empty() {
            return;
        }
        let length = u32::try_from(self.literal.len()).unwrap_or(u32::MAX);
        self.segments.push(TAG_LITERAL);
        self.segments.extend(length.to_be_bytes());
        self.segments.append(&mut self.literal);
    }

    fn flush_block(&mut self) -> io::Result<()> {
        self.flush_literal();
        if self.segments.is_empty() {
            return Ok(());
        }
        let file_offset = self.file.stream_position()?;
        self.blocks.push((self.block_start, file_offset));
        let mut compressed = ZlibEncoder::new(&self.file, Compression::fast());
        compressed.write_all(&self.segments)?;
        compressed.finish()?;
        self.segments.clear();
        self.block_start = self.size;
        Ok(())
    }
}

impl Drop for TarSplitWriter {
    fn drop(&mut self) {
        // The file is gone if `save` renamed it.
        let _ = fs::remove_file(&self.path);
    }
}

/// A reader that rebuilds a tar from its metadata and a layer directory. Any modification that it
/// detects is reported as `InvalidData`.
pub(crate) struct TarSplit {
    file: File,
    root: RootDir,
    /// Offsets of each block, in the tar and in the metadata file.
    blocks: Vec<(u64, u64)>,
    /// Offset in the metadata file at which the last block ends.
    end: u64,
    /// Size of the tar in bytes.
    size: u64,
    cache: Mutex<ReadCache>,
}

/// Caches the last block and file, because reads are mostly sequential.
#[derive(Default)]
struct ReadCache {
    block: Option<usize>,
    segments: Vec<Segment>,
    /// The offset of a file's content in the tar, and the open file.
    file: Option<(u64, File)>,
}

struct Segment {
    /// Byte offset in the tar.
    offset: u64,
    length: u64,
    content: SegmentData,
}

enum SegmentData {
    Literal(Vec<u8>),
    /// The content of the file at this path.
    File(Vec<u8>),
}

impl TarSplit {
    /// Opens the metadata at `path`. `dir` is the layer's unpacked directory.
    pub(crate) fn open(path: &Path, dir: &Path) -> Result<Self> {
        let dir = RootDir::open(dir)?;
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let last = length.checked_sub(PAIR_BYTES).ok_or_else(mismatch_error)?;
        let (size, end) = parse_u64_pair(&read_range(&file, last, PAIR_BYTES)?);
        let list = read_range(
            &file,
            end,
            last.checked_sub(end).ok_or_else(mismatch_error)?,
        )?;
        let blocks = list
            .chunks(PAIR_BYTES as usize)
            .map(parse_u64_pair)
            .collect();
        Ok(Self {
            file,
            root: dir,
            blocks,
            end,
            size,
            cache: Mutex::default(),
        })
    }

    /// Returns the size of the tar in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns true if `path` still refers to this metadata file.
    pub(crate) fn is_same_file(&self, path: &Path) -> bool {
        let inode = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let own = self.file.metadata().map(inode);
        let on_disk = fs::metadata(path).map(inode);
        matches!((own, on_disk), (Ok(own), Ok(on_disk)) if own == on_disk)
    }

    /// Returns the tar's chunk sample, which is empty if it has few chunks.
    pub(crate) fn sample(&self) -> Sample {
        let hashes = || {
            let (_, from) = self
                .blocks
                .last()
                .filter(|(offset, _)| *offset == self.size)?;
            read_range(&self.file, *from, self.end.checked_sub(*from)?).ok()
        };
        let sample = hashes().map(|hashes| Sample::parse(&hashes));
        sample.unwrap_or_default()
    }

    /// Returns the tar's chunk list, or `None` if an older agent wrote the metadata.
    pub(crate) fn chunks(&self) -> Option<ChunkList> {
        let [(offset, from), (_, end)] = *self.blocks.last_chunk()?;
        let length = end
            .checked_sub(from)
            .filter(|_| offset == self.size && end <= self.end)?;
        ChunkList::parse(&read_range(&self.file, from, length).ok()?, self.size).ok()
    }

    /// Reads the tar from byte offset `offset`. A short read means that the tar has ended.
    pub(crate) fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut cache = lock(&self.cache);
        let mut count = 0;
        while count < buf.len() && offset + (count as u64) < self.size {
            let rest = buf.get_mut(count..).unwrap_or_default();
            count += self.read_segment(&mut cache, rest, offset + count as u64)?;
        }
        Ok(count)
    }

    /// Reads from the single segment that contains offset `offset`.
    fn read_segment(
        &self,
        cache: &mut ReadCache,
        buf: &mut [u8],
        offset: u64,
    ) -> io::Result<usize> {
        let after = self.blocks.partition_point(|(first, _)| *first <= offset);
        let block = after.checked_sub(1).ok_or_else(mismatch_error)?;
        if cache.block != Some(block) {
            *cache = ReadCache {
                segments: self.decode_block(block)?,
                block: Some(block),
                file: None,
            };
        }
        let ReadCache { segments, file, .. } = cache;
        let after = segments.partition_point(|segment| segment.offset <= offset);
        let segment = after.checked_sub(1).and_then(|number| segments.get(number));
        let segment = segment.filter(|segment| offset - segment.offset < segment.length);
        let segment = segment.ok_or_else(mismatch_error)?;
        let from = offset - segment.offset;
        let rest = usize::try_from(segment.length - from).unwrap_or(usize::MAX);
        let max_len = rest.min(buf.len());
        let buf = buf.get_mut(..max_len).unwrap_or_default();
        let count = match &segment.content {
            SegmentData::Literal(bytes) => {
                let from = usize::try_from(from).unwrap_or(usize::MAX);
                bytes.get(from..).unwrap_or_default().read(buf)?
            }
            SegmentData::File(path) => {
                if file
                    .as_ref()
                    .is_none_or(|(cached_offset, _)| *cached_offset != segment.offset)
                {
                    *file = Some((segment.offset, self.open_file(path, segment.length)?));
                }
                match file {
                    Some((_, file)) => file.read_at(buf, from)?,
                    None => 0,
                }
            }
        };
        match count {
            0 => Err(mismatch_error()),
            count => Ok(count),
        }
    }

    fn decode_block(&self, block: usize) -> io::Result<Vec<Segment>> {
        let (mut offset, from) = self.blocks.get(block).copied().ok_or_else(mismatch_error)?;
        let next = self.blocks.get(block + 1);
        let end = next.map_or(self.end, |(_, next)| *next);
        let length = end.checked_sub(from).ok_or_else(mismatch_error)?;
        if length > COMPRESSED_BLOCK_MAX {
            return Err(mismatch_error());
        }
        let compressed = read_range(&self.file, from, length)?;
        let mut bytes = Vec::new();
        let decoded = ZlibDecoder::new(compressed.as_slice()).read_to_end(&mut bytes);
        decoded.map_err(|_| mismatch_error())?;
        let mut rest = bytes.as_slice();
        let mut segments = Vec::new();
        while !rest.is_empty() {
            let (length, content) = match take_array::<1>(&mut rest)? {
                [TAG_LITERAL] => {
                    let length = u32::from_be_bytes(take_array(&mut rest)?);
                    let literal = take_bytes(&mut rest, length as usize)?;
                    (u64::from(length), SegmentData::Literal(literal))
                }
                [TAG_FILE] => {
                    let length = u64::from_be_bytes(take_array(&mut rest)?);
                    let path = u16::from_be_bytes(take_array(&mut rest)?);
                    (
                        length,
                        SegmentData::File(take_bytes(&mut rest, path.into())?),
                    )
                }
                _ => return Err(mismatch_error()),
            };
            segments.push(Segment {
                offset,
                length,
                content,
            });
            offset = offset.saturating_add(length);
        }
        Ok(segments)
    }

    /// Opens a file of the layer and checks that it still has the recorded length.
    fn open_file(&self, path: &[u8], length: u64) -> io::Result<File> {
        let mut components = normalize_name(path).map_err(|_| mismatch_error())?;
        let name = components.pop().ok_or_else(mismatch_error)?;
        let map_errno = |e: Errno| match e {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP => mismatch_error(),
            e => e.into(),
        };
        let dir = self.root.open_dir(&components).map_err(map_errno)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = |flags| rustix::fs::openat(&dir, name.as_slice(), flags, Mode::empty());
        // Use `O_NOATIME`, so that reading does not write access times to disk.
        let file = match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => open(flags),
            opened => opened,
        };
        let file = File::from(file.map_err(map_errno)?);
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.len() == length {
            Ok(file)
        } else {
            Err(mismatch_error())
        }
    }
}

/// A sequential reader of the rebuilt tar.
struct TarReader<'a> {
    tar_split: &'a TarSplit,
    offset: u64,
}

impl Read for TarReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.tar_split.read_at(buf, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

fn mismatch_error() -> io::Error {
    invalid("the layer's directory does not match its tar-split metadata")
}

fn read_range(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(|_| mismatch_error())?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

fn parse_u64_pair(bytes: &[u8]) -> (u64, u64) {
    let mut numbers = bytes.chunks(size_of::<u64>()).map(|number| {
        let number = number.first_chunk();
        number.map_or(0, |number| u64::from_be_bytes(*number))
    });
    let mut next = || numbers.next().unwrap_or_default();
    (next(), next())
}

/// Removes and returns the first `LENGTH` bytes.
fn take_array<const LENGTH: usize>(from: &mut &[u8]) -> io::Result<[u8; LENGTH]> {
    let (first, rest) = from.split_first_chunk().ok_or_else(mismatch_error)?;
    *from = rest;
    Ok(*first)
}

fn take_bytes(from: &mut &[u8], length: usize) -> io::Result<Vec<u8>> {
    let (first, rest) = from.split_at_checked(length).ok_or_else(mismatch_error)?;
    *from = rest;
    Ok(first.to_vec())
}
