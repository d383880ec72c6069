//! What is left of a layer's tar once its files are a folder: headers, padding and
//! order. With the folder it gives the very same tar again, from any byte on, so
//! that a layer need not be kept packed as well.
//!
//! ```text
//! blocks, each packed by itself; in them pieces in the tar's order:
//!   0  u32 length, bytes             of the tar itself
//!   1  u64 length, u16 length, path  a file, whose content comes here
//! the list of the tar's chunks
//! names of some of them, if it has many
//! for each block: u64 where it begins in the tar, u64 where in this file
//! u64 bytes of the tar, u64 where that list begins
//! ```
//!
//! Numbers are big-endian. Chunks and names are each a block that begins where the tar
//! ends: older agents never come to them, and their husks lack the first or both.
//!
//! A husk gets its place when it has given all of the tar once: some name a file twice,
//! and then contents are nowhere. Whether a file still has its content later, only a
//! digest says.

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

/// Bytes of pieces, after which a block ends: all of it is unpacked to read any.
const BLOCK_BYTES: usize = 64 << 10;
/// Bytes of a packed block at most: what comes last may exceed the above.
const PACKED_BYTES_MAX: u64 = 1 << 20;
/// Bytes of a pair of numbers.
const PAIR_BYTES: u64 = 16;
const OWN: u8 = 0;
const FILE: u8 = 1;

/// A husk that is written while its tar becomes a folder; gone again unless it is
/// finished.
pub(crate) struct Draft {
    path: PathBuf,
    file: File,
    /// The block at hand, but for the tar's own bytes that came last.
    pieces: Vec<u8>,
    own: Vec<u8>,
    /// Where the block at hand begins in the tar.
    begun: u64,
    /// Where those before begin in the tar, and where in the file.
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

    /// The tar goes on with bytes that are in no file.
    pub(super) fn keep(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A PAX record may have megabytes, and pass at once.
        for bytes in bytes.chunks(BLOCK_BYTES) {
            self.own.extend_from_slice(bytes);
            self.size += bytes.len() as u64;
            if self.pieces.len() + self.own.len() >= BLOCK_BYTES {
                self.end_block()?;
            }
        }
        Ok(())
    }

    /// The tar goes on with the content of a file.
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

    /// Puts it to its place, if it makes the tar again of `folder`. All of that is
    /// read: nothing else has it once the packed one is gone.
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

    /// Writes where the blocks are, which is the end of the file.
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
        // Absent when it was renamed to its place.
        let _ = fs::remove_file(&self.path);
    }
}

/// A tar that is made again. What is not as it was is told as `InvalidData`, if it
/// is seen.
pub(crate) struct Husk {
    file: File,
    folder: Root,
    /// Where each block begins in the tar, and where in the file.
    blocks: Vec<(u64, u64)>,
    /// Where the last one ends.
    end: u64,
    /// Bytes of the tar.
    size: u64,
    recent: Mutex<Recent>,
}

/// What was read last, as the next is mostly beside it.
#[derive(Default)]
struct Recent {
    block: Option<usize>,
    pieces: Vec<Piece>,
    /// A file, and where its content begins in the tar.
    file: Option<(u64, File)>,
}

struct Piece {
    /// From the tar's start.
    at: u64,
    length: u64,
    content: Content,
}

enum Content {
    Own(Vec<u8>),
    /// Of the file at this path.
    File(Vec<u8>),
}

impl Husk {
    /// `folder` is what the tar became.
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

    /// Bytes of the tar.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Whether this is the file that has the name now.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let inode = |about: fs::Metadata| (about.dev(), about.ino());
        let own = self.file.metadata().map(inode);
        let there = fs::metadata(path).map(inode);
        matches!((own, there), (Ok(own), Ok(there)) if own == there)
    }

    /// Some chunks of the tar, if it has many.
    pub(crate) fn sample(&self) -> Sample {
        let names = || {
            let (_, from) = self.blocks.last().filter(|(at, _)| *at == self.size)?;
            read(&self.file, *from, self.end.checked_sub(*from)?).ok()
        };
        let sample = names().map(|names| Sample::read(&names));
        sample.unwrap_or_default()
    }

    /// All of them; `None`: an older agent wrote it.
    pub(crate) fn chunks(&self) -> Option<Chunks> {
        let [(at, from), (_, end)] = *self.blocks.last_chunk()?;
        let length = end
            .checked_sub(from)
            .filter(|_| at == self.size && end <= self.end)?;
        Chunks::read(&read(&self.file, from, length).ok()?, self.size).ok()
    }

    /// Reads the tar from a byte on; fewer bytes than were asked for are its end.
    pub(crate) fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let mut recent = lock(&self.recent);
        let mut count = 0;
        while count < buf.len() && at + (count as u64) < self.size {
            let rest = buf.get_mut(count..).unwrap_or_default();
            count += self.read_piece(&mut recent, rest, at + count as u64)?;
        }
        Ok(count)
    }

    /// Reads some bytes of the one piece that is there.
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

    /// A file of the folder, if it is as long as it was.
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
        // Else the card would be written to: when each file was read last.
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

/// A tar that is read from its start.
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
    invalid("its folder has other contents than its tar")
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

/// Takes bytes from the front.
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
