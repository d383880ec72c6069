//! The data of one file on the replica, and its journal.
//!
//! A journal is a sparse file of groups. Each has one block with an action for each of its blocks,
//! and then a place for each. A block that arrives again takes the same place, so a journal does
//! not outgrow its file, however many rounds fail.

use crate::blocks::{
    self, BLOCK, CHUNK, CHUNK_BLOCKS, CHUNK_BYTES, ChunkHashes, Hasher, PUNCH, WRITE,
};
use crate::disk::{self, Context};
use skep_tree::Writeback;
use std::path::{Path, PathBuf};
use std::{fs::File, io, os::unix::fs::FileExt, sync::Arc};

const BLOCK_BYTES: u64 = BLOCK as u64;
/// The bytes of the file that a group covers, and those that it takes in the journal.
const GROUP_SPAN: u64 = BLOCK_BYTES * BLOCK_BYTES;
const GROUP_BYTES: u64 = BLOCK_BYTES + GROUP_SPAN;
const GROUP_CHUNKS: u64 = GROUP_SPAN / CHUNK_BYTES;

/// Returns where a journal has the action and the data for an offset of its file.
pub(super) fn places(offset: u64) -> (u64, u64) {
    let group = offset / GROUP_SPAN * GROUP_BYTES;
    let within = offset % GROUP_SPAN;
    (group + within / BLOCK_BYTES, group + BLOCK_BYTES + within)
}

/// Returns the first chunk at or after `chunk` that a journal may change.
pub(super) fn next_in_journal(journal: &File, chunk: u64) -> io::Result<Option<u64>> {
    let group = blocks::next_data(journal, chunk / GROUP_CHUNKS, GROUP_BYTES)?;
    Ok(group.map(|group| chunk.max(group * GROUP_CHUNKS)))
}

/// What a journal does to each block of a chunk.
pub(super) type Actions = [u8; CHUNK_BLOCKS];

pub(super) fn actions(journal: &File, chunk: u64) -> io::Result<Actions> {
    let mut actions = [0; CHUNK_BLOCKS];
    let (action_place, _) = places(chunk * CHUNK_BYTES);
    blocks::read_padded(journal, &mut actions, action_place).map(|()| actions)
}

/// Lays a journal's blocks of a chunk over `buffer`, and returns their actions.
pub(super) fn overlay(journal: &File, chunk: u64, buffer: &mut [u8]) -> io::Result<Actions> {
    let actions = actions(journal, chunk)?;
    let (_, data_place) = places(chunk * CHUNK_BYTES);
    for (action, range) in blocks::runs(&actions) {
        match action {
            WRITE => blocks::read_padded(
                journal,
                &mut buffer[range.clone()],
                data_place + range.start as u64,
            )?,
            _ => buffer[range].fill(0),
        }
    }
    Ok(actions)
}

/// Applies a journal to its file. This is idempotent.
pub(super) fn apply(
    journal: &Path,
    path: &Path,
    size: u64,
    writeback: &mut Writeback,
) -> io::Result<()> {
    let journal = disk::open(journal)?;
    // A file that has vanished stays missing, so that the damage is noticed.
    if disk::size_of(path)?.is_none() {
        return Ok(());
    }
    let mut writer = Writer::open(path.to_owned(), false)?;
    let mut buffer = vec![0; CHUNK];
    let mut from = 0;
    while let Some(chunk) =
        next_in_journal(&journal, from)?.filter(|chunk| chunk * CHUNK_BYTES < size)
    {
        for (action, range) in blocks::runs(&overlay(&journal, chunk, &mut buffer)?) {
            let offset = chunk * CHUNK_BYTES + range.start as u64;
            match action {
                WRITE => writer.write(offset, &buffer[range], writeback)?,
                _ => writer.punch(offset, range.len())?,
            }
        }
        from = chunk + 1;
    }
    writer.finish(size)
}

/// Writes to a file, or to its journal. A range lies within one chunk, and starts at a block.
pub(super) struct Writer {
    path: PathBuf,
    file: Arc<File>,
    is_journal: bool,
    /// Nothing beyond this offset was ever written.
    end: u64,
}

impl Writer {
    pub(super) fn open(path: PathBuf, is_journal: bool) -> io::Result<Self> {
        let file = Arc::new(disk::open_rw(&path)?);
        Ok(Self {
            end: file.metadata()?.len(),
            path,
            file,
            is_journal,
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        disk::before_write(&self.path);
        self.file
            .write_all_at(bytes, offset)
            .on("write", &self.path)
    }

    pub(super) fn write(
        &mut self,
        mut offset: u64,
        data: &[u8],
        writeback: &mut Writeback,
    ) -> io::Result<()> {
        let padded = data.len().next_multiple_of(BLOCK);
        if self.is_journal {
            self.write_at(&[WRITE; CHUNK_BLOCKS][..padded / BLOCK], places(offset).0)?;
            offset = places(offset).1;
        }
        self.write_at(data, offset)?;
        let end = offset + data.len() as u64;
        if end < self.end && padded > data.len() {
            self.write_at(&blocks::ZEROS[..padded - data.len()], end)?;
        }
        self.end = self.end.max(end);
        writeback.wrote(&self.file, padded).on("write", &self.path)
    }

    pub(super) fn punch(&mut self, offset: u64, bytes: usize) -> io::Result<()> {
        if self.is_journal {
            return self.write_at(&[PUNCH; CHUNK_BLOCKS][..bytes / BLOCK], places(offset).0);
        }
        disk::before_write(&self.path);
        blocks::punch(&self.file, offset, bytes).on("write", &self.path)
    }

    pub(super) fn finish(self, size: u64) -> io::Result<()> {
        if !self.is_journal && self.file.metadata()?.len() != size {
            disk::before_write(&self.path);
            self.file.set_len(size).on("truncate", &self.path)?;
        }
        Ok(())
    }
}

/// Reads a file as its journal would leave it. Either may be missing.
pub(super) struct Reader {
    file: Option<File>,
    journal: Option<File>,
    /// There are only zeros beyond this offset.
    pub(super) extent: u64,
}

impl Reader {
    pub(super) fn open(file: &Path, journal: &Path) -> io::Result<Self> {
        let journaled = disk::size_of(journal)?
            .unwrap_or(0)
            .saturating_sub(BLOCK_BYTES);
        Ok(Self {
            extent: disk::size_of(file)?
                .unwrap_or(0)
                .max(journaled)
                .min(blocks::FILE_BYTES_MAX),
            file: disk::if_found(disk::open(file))?,
            journal: disk::if_found(disk::open(journal))?,
        })
    }

    pub(super) fn can_have_size(&self, size: u64) -> bool {
        self.file.is_some() && (self.journal.is_some() || self.extent == size)
    }

    /// Makes the next reads come from the disk.
    pub(super) fn drop_cache(&self) -> io::Result<()> {
        for file in self.file.iter().chain(&self.journal) {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
        Ok(())
    }

    /// Visits the hashes of each chunk that may have data. Those of a bad sector match nothing.
    pub(super) fn hash(
        &self,
        hasher: Hasher,
        visit: &mut dyn FnMut(u64, &ChunkHashes) -> io::Result<()>,
    ) -> io::Result<()> {
        let whole = if self.journal.is_some() {
            CHUNK_BYTES
        } else {
            self.extent.min(CHUNK_BYTES)
        };
        let mut buffer = vec![0; (whole as usize).next_multiple_of(BLOCK)];
        let mut from = 0;
        while let Some(chunk) = self.next(from)? {
            let hashes = match self.read(chunk, &mut buffer) {
                Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                    [blocks::UNKNOWN; CHUNK_BLOCKS]
                }
                other => other.map(|()| hasher.chunk(&buffer))?,
            };
            visit(chunk, &hashes)?;
            from = chunk + 1;
        }
        Ok(())
    }

    fn next(&self, from: u64) -> io::Result<Option<u64>> {
        let stored = self
            .file
            .as_ref()
            .map_or(Ok(None), |file| blocks::next_data(file, from, CHUNK_BYTES))?;
        let journaled = self
            .journal
            .as_ref()
            .map_or(Ok(None), |file| next_in_journal(file, from))?;
        Ok(stored
            .into_iter()
            .chain(journaled)
            .min()
            .filter(|chunk| chunk * CHUNK_BYTES < self.extent))
    }

    fn read(&self, chunk: u64, buffer: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) => blocks::read_padded(file, buffer, chunk * CHUNK_BYTES)?,
            None => buffer.fill(0),
        }
        self.journal
            .iter()
            .try_for_each(|journal| overlay(journal, chunk, buffer).map(drop))
    }
}

/// Copies a file to another file system. Blocks of zeros become holes.
pub(crate) fn copy(from: &Path, to: &Path, writeback: &mut Writeback) -> io::Result<()> {
    let file = disk::open(from)?;
    let mut writer = Writer::open(to.to_owned(), false)?;
    let mut buffer = vec![0; CHUNK];
    let mut next = 0;
    while let Some(chunk) = blocks::next_data(&file, next, CHUNK_BYTES)? {
        blocks::read_padded(&file, &mut buffer, chunk * CHUNK_BYTES).on("read", from)?;
        let actions = buffer.chunks(BLOCK).map(|block| {
            if block == blocks::ZEROS {
                blocks::KEEP
            } else {
                WRITE
            }
        });
        for (_, range) in blocks::runs(&actions.collect::<Vec<_>>()) {
            writer.write(
                chunk * CHUNK_BYTES + range.start as u64,
                &buffer[range],
                writeback,
            )?;
        }
        next = chunk + 1;
    }
    writer.finish(file.metadata()?.len())
}
