//! Tar-split metadata ("husk"): the parts of a layer's tar that its unpacked directory lacks,
//! namely headers, padding and entry order. Together with the directory, it reproduces the
//! exact tar at any offset, so the layer's blob need not be stored as well.
//!
//! ```text
//! independently compressed blocks, containing pieces in tar order:
//!   0  u32 length, bytes             literal tar data
//!   1  u64 length, u16 length, path  the content of a file in the directory
//! the tar's chunk list
//! a sample of its chunk names, if it has many chunks
//! for each block: u64 offset in the tar, u64 offset in this file
//! u64 size of the tar, u64 offset of that block index
//! ```
//!
//! Numbers are big-endian. The chunk list and the sample are each indexed as a block that
//! starts at the end of the tar, so older agents never read them. Husks written by older
//! agents lack the chunk list, or both.
//!
//! A husk is saved only after it has reproduced the entire tar once, because a tar that
//! writes a path twice cannot be rebuilt. Later changes to a file's content are detected
//! only by the digest.

use crate::{
    compression::invalid,
    digest::Digest,
    error::Result,
    parts::{Chunks, Sample},
    store::lock,
    unpack::root::{Root, clean},
};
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
/// Maximum size of a compressed block. The last piece may take a block beyond `BLOCK_BYTES`.
const PACKED_BYTES_MAX: u64 = 1 << 20;
/// Size of a pair of `u64` values.
const PAIR_BYTES: u64 = 16;
const OWN: u8 = 0;
const FILE: u8 = 1;

/// A husk being written while its tar is unpacked. The file is deleted on drop unless it was
/// finished.
pub(crate) struct Draft {
    path: PathBuf,
    file: File,
    /// The pieces of the current block, except for the trailing literal bytes in `own`.
    pieces: Vec<u8>,
    own: Vec<u8>,
    /// Offset of the current block in the tar.
    begun: u64,
    /// Offsets of the earlier blocks, in the tar and in this file.
    blocks: Vec<(u64, u64)>,
    /// Bytes of the tar so far.
    size: u64,
}

impl Draft {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let file = File::create_new(&path)?;
        Ok(Self {
            path,
            file,
            pieces: Vec::new(),
            own: Vec::new(),
            begun: 0,
            blocks: Vec::new(),
            size: 0,
        })
    }

    /// Appends literal tar bytes, which are not part of any file's content.
    pub(super) fn keep(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A PAX record of several megabytes may arrive in one call.
        for bytes in bytes.chunks(BLOCK_BYTES) {
            self.own.extend_from_slice(bytes);
            self.size += bytes.len() as u64;
            if self.pieces.len() + self.own.len() >= BLOCK_BYTES {
                self.end_block()?;
            }
        }
        Ok(())
    }

    /// Appends a reference to the content of the file at `path`.
    pub(super) fn leave_out(&mut self, path: &[u8], length: u64) -> io::Result<()> {
        let path_length = u16::try_from(path.len()).map_err(io::Error::other)?;
        self.end_own();
        self.pieces.push(FILE);
        self.pieces.extend(length.to_be_bytes());
        self.pieces.extend(path_length.to_be_bytes());
        self.pieces.extend(path);
        self.size += length;
        Ok(())
    }

    /// Verifies that the husk reproduces the tar from `folder`, then renames it to `to`. Reads the
    /// entire tar, because no other copy will exist once the blob file is deleted.
    pub(crate) fn finish(mut self, to: &Path, folder: &Path, tar: &Digest) -> Result<()> {
        self.end_block()?;
        let end = self.file.stream_position()?;
        self.end_list()?;
        let husk = &Husk::open(&self.path, folder)?;
        let (digest, chunks) = Chunks::cut(Tar { husk, at: 0 })?;
        if digest != *tar {
            return Err(changed().into());
        }
        let sample = Some(chunks.sample()).filter(|sample| !sample.is_small());
        self.file.seek(SeekFrom::Start(end))?;
        for bytes in [chunks.to_bytes(), sample.unwrap_or_default().to_bytes()] {
            self.blocks.push((self.size, self.file.stream_position()?));
            self.file.write_all(&bytes)?;
        }
        self.end_list()?;
        Ok(fs::rename(&self.path, to)?)
    }

    /// Writes the block index, which ends the file.
    fn end_list(&mut self) -> io::Result<()> {
        let last = (self.size, self.file.stream_position()?);
        let pairs = self.blocks.iter().chain([&last]);
        let numbers = pairs.flat_map(|(at, place)| [*at, *place]);
        let bytes: Vec<u8> = numbers.flat_map(u64::to_be_bytes).collect();
        self.file.write_all(&bytes)
    }

    fn end_own(&mut self) {
        if self.own.is_empty() {
            return;
        }
        let length = u32::try_from(self.own.len()).unwrap_or(u32::MAX);
        self.pieces.push(OWN);
        self.pieces.extend(length.to_be_bytes());
        self.pieces.append(&mut self.own);
    }

    fn end_block(&mut self) -> io::Result<()> {
        self.end_own();
        if self.pieces.is_empty() {
            return Ok(());
        }
        let place = self.file.stream_position()?;
        self.blocks.push((self.begun, place));
        let mut packed = ZlibEncoder::new(&self.file, Compression::fast());
        packed.write_all(&self.pieces)?;
        packed.finish()?;
        self.pieces.clear();
        self.begun = self.size;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // The file is gone if `finish` renamed it.
        let _ = fs::remove_file(&self.path);
    }
}

/// A reader that rebuilds a tar from a husk and a layer directory. Any modification that it detects
/// is reported as `InvalidData`.
pub(crate) struct Husk {
    file: File,
    folder: Root,
    /// Offsets of each block, in the tar and in the husk file.
    blocks: Vec<(u64, u64)>,
    /// Offset in the husk file at which the last block ends.
    end: u64,
    /// Size of the tar in bytes.
    size: u64,
    recent: Mutex<Recent>,
}

/// Caches the last block and file, because reads are mostly sequential.
#[derive(Default)]
struct Recent {
    block: Option<usize>,
    pieces: Vec<Piece>,
    /// The offset of a file's content in the tar, and the open file.
    file: Option<(u64, File)>,
}

struct Piece {
    /// Byte offset in the tar.
    at: u64,
    length: u64,
    content: Content,
}

enum Content {
    Own(Vec<u8>),
    /// The content of the file at this path.
    File(Vec<u8>),
}

impl Husk {
    /// Opens the husk at `path`. `folder` is the layer's unpacked directory.
    pub(crate) fn open(path: &Path, folder: &Path) -> Result<Self> {
        let folder = Root::open(folder)?;
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let last = length.checked_sub(PAIR_BYTES).ok_or_else(changed)?;
        let (size, end) = pair(&read(&file, last, PAIR_BYTES)?);
        let list = read(&file, end, last.checked_sub(end).ok_or_else(changed)?)?;
        let blocks = list.chunks(PAIR_BYTES as usize).map(pair).collect();
        Ok(Self {
            file,
            folder,
            blocks,
            end,
            size,
            recent: Mutex::default(),
        })
    }

    /// Returns the size of the tar in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns true if `path` still refers to this husk's file.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let inode = |about: fs::Metadata| (about.dev(), about.ino());
        let own = self.file.metadata().map(inode);
        let there = fs::metadata(path).map(inode);
        matches!((own, there), (Ok(own), Ok(there)) if own == there)
    }

    /// Returns the tar's chunk sample, which is empty if it has few chunks.
    pub(crate) fn sample(&self) -> Sample {
        let names = || {
            let (_, from) = self.blocks.last().filter(|(at, _)| *at == self.size)?;
            read(&self.file, *from, self.end.checked_sub(*from)?).ok()
        };
        let sample = names().map(|names| Sample::read(&names));
        sample.unwrap_or_default()
    }

    /// Returns the tar's chunk list, or `None` if an older agent wrote the husk.
    pub(crate) fn chunks(&self) -> Option<Chunks> {
        let [(at, from), (_, end)] = *self.blocks.last_chunk()?;
        let length = end
            .checked_sub(from)
            .filter(|_| at == self.size && end <= self.end)?;
        Chunks::read(&read(&self.file, from, length).ok()?, self.size).ok()
    }

    /// Reads the tar from byte offset `at`. A short read means that the tar has ended.
    pub(crate) fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let mut recent = lock(&self.recent);
        let mut count = 0;
        while count < buf.len() && at + (count as u64) < self.size {
            let rest = buf.get_mut(count..).unwrap_or_default();
            count += self.read_piece(&mut recent, rest, at + count as u64)?;
        }
        Ok(count)
    }

    /// Reads from the single piece that contains offset `at`.
    fn read_piece(&self, recent: &mut Recent, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let after = self.blocks.partition_point(|(first, _)| *first <= at);
        let block = after.checked_sub(1).ok_or_else(changed)?;
        if recent.block != Some(block) {
            *recent = Recent {
                pieces: self.pieces(block)?,
                block: Some(block),
                file: None,
            };
        }
        let Recent { pieces, file, .. } = recent;
        let after = pieces.partition_point(|piece| piece.at <= at);
        let piece = after.checked_sub(1).and_then(|number| pieces.get(number));
        let piece = piece.filter(|piece| at - piece.at < piece.length);
        let piece = piece.ok_or_else(changed)?;
        let from = at - piece.at;
        let rest = usize::try_from(piece.length - from).unwrap_or(usize::MAX);
        let most = rest.min(buf.len());
        let buf = buf.get_mut(..most).unwrap_or_default();
        let count = match &piece.content {
            Content::Own(bytes) => {
                let from = usize::try_from(from).unwrap_or(usize::MAX);
                bytes.get(from..).unwrap_or_default().read(buf)?
            }
            Content::File(path) => {
                if file.as_ref().is_none_or(|(of, _)| *of != piece.at) {
                    *file = Some((piece.at, self.open_file(path, piece.length)?));
                }
                match file {
                    Some((_, file)) => file.read_at(buf, from)?,
                    None => 0,
                }
            }
        };
        match count {
            0 => Err(changed()),
            count => Ok(count),
        }
    }

    fn pieces(&self, block: usize) -> io::Result<Vec<Piece>> {
        let (mut at, from) = self.blocks.get(block).copied().ok_or_else(changed)?;
        let next = self.blocks.get(block + 1);
        let end = next.map_or(self.end, |(_, next)| *next);
        let length = end.checked_sub(from).ok_or_else(changed)?;
        if length > PACKED_BYTES_MAX {
            return Err(changed());
        }
        let packed = read(&self.file, from, length)?;
        let mut bytes = Vec::new();
        let unpacked = ZlibDecoder::new(packed.as_slice()).read_to_end(&mut bytes);
        unpacked.map_err(|_| changed())?;
        let (mut rest, mut pieces) = (bytes.as_slice(), Vec::new());
        while !rest.is_empty() {
            let (length, content) = match take::<1>(&mut rest)? {
                [OWN] => {
                    let length = u32::from_be_bytes(take(&mut rest)?);
                    let own = split(&mut rest, length as usize)?;
                    (u64::from(length), Content::Own(own))
                }
                [FILE] => {
                    let length = u64::from_be_bytes(take(&mut rest)?);
                    let path = u16::from_be_bytes(take(&mut rest)?);
                    (length, Content::File(split(&mut rest, path.into())?))
                }
                _ => return Err(changed()),
            };
            pieces.push(Piece {
                at,
                length,
                content,
            });
            at = at.saturating_add(length);
        }
        Ok(pieces)
    }

    /// Opens a file of the layer and checks that it still has the recorded length.
    fn open_file(&self, path: &[u8], length: u64) -> io::Result<File> {
        let mut place = clean(path).map_err(|_| changed())?;
        let name = place.pop().ok_or_else(changed)?;
        let gone = |e: Errno| match e {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP => changed(),
            e => e.into(),
        };
        let folder = self.folder.folder(&place).map_err(gone)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = |flags| rustix::fs::openat(&folder, name.as_slice(), flags, Mode::empty());
        // Use `O_NOATIME`, so that reading does not write access times to disk.
        let file = match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => open(flags),
            opened => opened,
        };
        let file = File::from(file.map_err(gone)?);
        let about = file.metadata()?;
        match about.is_file() && about.len() == length {
            true => Ok(file),
            false => Err(changed()),
        }
    }
}

/// A sequential reader of the rebuilt tar.
struct Tar<'a> {
    husk: &'a Husk,
    at: u64,
}

impl Read for Tar<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.husk.read_at(buf, self.at)?;
        self.at += count as u64;
        Ok(count)
    }
}

fn changed() -> io::Error {
    invalid("the layer's directory does not match its tar-split metadata")
}

fn read(file: &File, at: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(|_| changed())?];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes)
}

fn pair(bytes: &[u8]) -> (u64, u64) {
    let mut numbers = bytes.chunks(size_of::<u64>()).map(|number| {
        let number = number.first_chunk();
        number.map_or(0, |number| u64::from_be_bytes(*number))
    });
    let mut next = || numbers.next().unwrap_or_default();
    (next(), next())
}

/// Removes and returns the first `LENGTH` bytes.
fn take<const LENGTH: usize>(from: &mut &[u8]) -> io::Result<[u8; LENGTH]> {
    let (first, rest) = from.split_first_chunk().ok_or_else(changed)?;
    *from = rest;
    Ok(*first)
}

fn split(from: &mut &[u8], length: usize) -> io::Result<Vec<u8>> {
    let (first, rest) = from.split_at_checked(length).ok_or_else(changed)?;
    *from = rest;
    Ok(first.to_vec())
}
