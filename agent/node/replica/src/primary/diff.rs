//! Finds and puts the changed blocks of one file.
//!
//! The hashes of the replica's blocks are in a sparse file, 1/256 of the file's size.
//!
//! Invariant: they are used only if they add up to the hash in the replica's manifest.

use super::{Source, sender::Sender, volume::Volume};
use crate::blocks::{
    self, BLOCK, CHUNK_BLOCKS, CHUNK_BYTES, ChunkHashes, HOLE, HOLES, Hash, Hasher, UNKNOWN,
};
use crate::disk::{self, Context};
use crate::manifest::{Id, Origin, Record, State};
use crate::wire::{Change, Reply, Request, unexpected};
use ring::digest::{SHA256, digest};
use skep_model::backup::{PIECE_BYTES, RecordingBasis};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs::File, io, os::unix::fs::FileExt, os::unix::fs::MetadataExt, path::PathBuf};

const _: () = assert!(blocks::CHUNK == PIECE_BYTES);

const ROW_BYTES: u64 = size_of::<ChunkHashes>() as u64;
/// A file that was last written before this long is unlikely to change during a round.
const QUIET: Duration = Duration::from_secs(3600);

/// Work that a pause leaves for after the thaw.
pub(super) enum Deferred {
    /// A reflink of a file at the instant.
    Clone(Id, State, File),
    /// The pause ended within this file, so the replica has a mixture whose hash is to be found.
    Interrupted(Id, State),
}

/// The block hashes of a file, with a row for each chunk.
struct Table {
    path: PathBuf,
    file: File,
}

impl Table {
    fn open(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            file: disk::open_rw(&path)?,
            path,
        })
    }

    fn next(&self, chunk: u64) -> io::Result<Option<u64>> {
        blocks::next_data(&self.file, chunk, ROW_BYTES).on("read", &self.path)
    }

    fn get(&self, chunk: u64) -> io::Result<ChunkHashes> {
        let mut row = HOLES;
        blocks::read_padded(&self.file, row.as_flattened_mut(), chunk * ROW_BYTES)
            .on("read", &self.path)?;
        Ok(row)
    }

    fn set(&self, chunk: u64, row: &[u8]) -> io::Result<()> {
        self.file
            .write_all_at(row, chunk * ROW_BYTES)
            .on("write", &self.path)
    }

    fn truncate(&self, chunks: u64) -> io::Result<()> {
        if self.file.metadata()?.len() > chunks * ROW_BYTES {
            self.file
                .set_len(chunks * ROW_BYTES)
                .on("truncate", &self.path)?;
        }
        Ok(())
    }

    fn content(&self, sender: &mut Sender) -> io::Result<Hash> {
        let mut content = HOLE;
        let mut from = 0;
        while let Some(chunk) = self.next(from)? {
            sender.tick()?;
            content = blocks::extend(content, chunk, &self.get(chunk)?);
            from = chunk + 1;
        }
        Ok(content)
    }

    /// Has the replica read its copy, and stores the hashes.
    fn fetch(&self, sender: &mut Sender, request: &Request) -> io::Result<()> {
        let start = Instant::now();
        self.truncate(0)?;
        let mut reply = sender.ask(request)?;
        while let Reply::Data(chunk) = reply {
            if chunk > blocks::FILE_BYTES_MAX / CHUNK_BYTES
                || sender.wire.data().len() as u64 != ROW_BYTES
            {
                break;
            }
            self.set(chunk, sender.wire.data())?;
            reply = sender.reply()?;
        }
        sender.cost.avoidable += start.elapsed();
        matches!(reply, Reply::Ok)
            .then_some(())
            .ok_or_else(unexpected)
    }
}

/// What the primary knows of the replica's copy of a file.
enum Known {
    Hashes(Table),
    /// Only that it has no data beyond this size.
    Size(u64),
}

/// Returns the row of a chunk of a file about which only its size is known.
fn unknown_row(size: u64, chunk: u64) -> ChunkHashes {
    let length = size.saturating_sub(chunk * CHUNK_BYTES).min(CHUNK_BYTES);
    let mut row = HOLES;
    row[..(length as usize).div_ceil(BLOCK)].fill(UNKNOWN);
    row
}

struct Diff<'d, 'v, 's> {
    volume: &'d mut Volume<'v>,
    sender: &'d mut Sender<'s>,
    file: &'d File,
    id: Id,
    size: u64,
    buffer: &'d mut [u8],
}

/// Puts the differences, and `state` with the file's hash. Returns false if a pause prevents that.
pub(super) fn run(
    volume: &mut Volume,
    sender: &mut Sender,
    file: &File,
    id: Id,
    state: State,
    buffer: &mut [u8],
) -> io::Result<bool> {
    let old = volume.index.get(id).state;
    let sent = volume.outcome.sent;
    let mut diff = Diff {
        volume,
        sender,
        file,
        id,
        size: state.size,
        buffer,
    };
    // Of a small file, only the hash of the whole is kept.
    let small =
        (old.size <= CHUNK_BYTES && old.content != UNKNOWN).then(|| unknown_row(old.size, 0));
    let content = match small {
        Some(row) if state.size <= CHUNK_BYTES => {
            let new = diff.read(0)?;
            let content = blocks::extend(HOLE, 0, &new);
            if content != old.content {
                diff.put(0, &row, &new)?;
            }
            content
        }
        _ => {
            let known = match hash_limit(diff.volume.source) {
                Some(limit) => diff.known_within(limit, &old)?,
                None => match diff.table(old.content, small)? {
                    Some(table) => Known::Hashes(table),
                    None => return Ok(false),
                },
            };
            let result = diff.compare_unless_equal(&known, &old);
            if result.is_err() && volume.outcome.sent != sent {
                let size = state.size.max(old.size);
                volume.deferred.push(Deferred::Interrupted(
                    id,
                    State {
                        stamp: 0,
                        size,
                        ..state
                    },
                ));
            }
            result?
        }
    };
    let state = State { content, ..state };
    if volume.outcome.sent == sent {
        volume.set_state(sender, id, state)?
    } else {
        volume.record(sender, Record::State(id, state, Origin::Primary))?
    }
    Ok(true)
}

/// Returns `None` if missing hashes can be fetched from the replica. A recording has no replica.
fn hash_limit(source: &Source) -> Option<u64> {
    source
        .hash_bytes_max
        .or(source.basis.as_ref().map(|_| u64::MAX))
}

/// Returns the hash of a file's first `size` bytes, and puts nothing.
pub(super) fn hash(
    hasher: Hasher,
    sender: &mut Sender,
    file: &File,
    size: u64,
    buffer: &mut [u8],
) -> io::Result<Hash> {
    hasher.file(file, size, buffer, &mut |length| {
        sender.progress.read.fetch_add(length, Relaxed);
        sender.tick()
    })
}

pub(super) fn finish_deferred(volume: &mut Volume, sender: &mut Sender) -> io::Result<()> {
    // An interrupted file is the last, and the replica expects its state next.
    while let Some(deferred) = volume.deferred.pop() {
        match deferred {
            Deferred::Clone(id, state, file) => {
                let buffer = &mut vec![0; blocks::CHUNK];
                run(volume, sender, &file, id, state, buffer)
                    .on("copy a file of", &volume.source.data)?;
            }
            Deferred::Interrupted(id, state) => {
                let path = volume.hashes_path(id);
                let content = if hash_limit(volume.source).is_some() && !path.exists() {
                    UNKNOWN
                } else {
                    Table::open(path)?.content(sender)?
                };
                volume.record(
                    sender,
                    Record::State(id, State { content, ..state }, Origin::Primary),
                )?;
            }
        }
    }
    Ok(())
}

impl Diff<'_, '_, '_> {
    /// Returns the hashes of the replica's copy, unless they would have to be fetched in a pause.
    fn table(&mut self, content: Hash, small: Option<ChunkHashes>) -> io::Result<Option<Table>> {
        let table = Table::open(self.volume.hashes_path(self.id))?;
        if let Some(row) = small {
            table.truncate(0)?;
            table.set(0, row.as_flattened())?;
        } else if table.content(self.sender)? != content {
            if self.sender.is_paused() {
                return Ok(None);
            }
            table.fetch(self.sender, &Request::Hashes(self.volume.number, self.id))?;
        }
        Ok(Some(table))
    }

    /// Like [`Self::table`], but it asks the replica nothing, and keeps all tables within `limit`.
    fn known_within(&mut self, limit: u64, old: &State) -> io::Result<Known> {
        let path = self.volume.hashes_path(self.id);
        if old.size > CHUNK_BYTES && path.exists() {
            let table = Table::open(path.clone())?;
            if table.content(self.sender)? == old.content {
                return Ok(Known::Hashes(table));
            }
        }
        disk::remove_file(&path)?;
        let file = self.file.metadata()?;
        let disk = rustix::fs::statvfs(&self.volume.source.state)?;
        let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
        let needed = old.size.max(file.blocks() * 512).div_ceil(CHUNK_BYTES) * ROW_BYTES;
        // Quiet films must leave room for the database that comes after them.
        let is_quiet = file.modified()?.elapsed().is_ok_and(|age| age > QUIET);
        if used + needed > if is_quiet { limit / 4 } else { limit } {
            return Ok(Known::Size(old.size));
        }
        let table = Table::open(path)?;
        for chunk in 0..old.size.div_ceil(CHUNK_BYTES) {
            table.set(chunk, unknown_row(old.size, chunk).as_flattened())?;
        }
        Ok(Known::Hashes(table))
    }

    /// Without hashes, only a reading of the whole file shows that nothing needs to be put.
    fn compare_unless_equal(&mut self, known: &Known, old: &State) -> io::Result<Hash> {
        if matches!(known, Known::Size(size) if *size == self.size) {
            let hasher = self.volume.index.hasher;
            if hash(hasher, self.sender, self.file, self.size, self.buffer)? == old.content {
                return Ok(old.content);
            }
        }
        self.compare(known)
    }

    /// Compares each chunk that has data on either side, and returns the file's hash.
    fn compare(&mut self, known: &Known) -> io::Result<Hash> {
        let chunks = self.size.div_ceil(CHUNK_BYTES);
        let mut content = HOLE;
        let mut from = 0;
        loop {
            let mut next = match known {
                Known::Hashes(table) => table.next(from)?,
                Known::Size(size) => Some(from).filter(|chunk| chunk * CHUNK_BYTES < *size),
            };
            if next != Some(from) {
                let here = blocks::next_data(self.file, from, CHUNK_BYTES)?;
                next = here
                    .filter(|chunk| *chunk < chunks)
                    .into_iter()
                    .chain(next)
                    .min();
            }
            let Some(chunk) = next else { break };
            self.sender.tick()?;
            let old = match known {
                Known::Hashes(table) => table.get(chunk)?,
                Known::Size(size) => unknown_row(*size, chunk),
            };
            let new = self.read(chunk)?;
            if old != new {
                self.put(chunk, &old, &new)?;
                if let Known::Hashes(table) = known {
                    table.set(chunk, new.as_flattened())?;
                }
            }
            content = blocks::extend(content, chunk, &new);
            from = chunk + 1;
        }
        match known {
            Known::Hashes(table) if chunks <= 1 => disk::remove_file(&table.path)?,
            Known::Hashes(table) => table.truncate(chunks)?,
            Known::Size(_) => {}
        }
        Ok(content)
    }

    fn length(&self, chunk: u64) -> usize {
        self.size
            .saturating_sub(chunk * CHUNK_BYTES)
            .min(CHUNK_BYTES) as usize
    }

    /// Reads a chunk into the buffer, and hashes it.
    fn read(&mut self, chunk: u64) -> io::Result<ChunkHashes> {
        let length = self.length(chunk);
        let padded = &mut self.buffer[..length.next_multiple_of(BLOCK)];
        blocks::read_padded(self.file, &mut padded[..length], chunk * CHUNK_BYTES)?;
        padded[length..].fill(0);
        self.sender.progress.read.fetch_add(length as u64, Relaxed);
        Ok(self.volume.index.hasher.chunk(padded))
    }

    /// Returns the position of the buffer's chunk in the basis of a recording. A pause has no time to look.
    fn position_in_basis(&mut self, chunk: u64) -> Option<u32> {
        let pieces = &self.volume.source.basis.as_ref()?.pieces;
        if pieces.is_empty() || self.sender.is_paused() {
            return None;
        }
        let start = Instant::now();
        let hash = digest(&SHA256, &self.buffer[..self.length(chunk)]);
        self.sender.cost.avoidable += start.elapsed();
        let position = pieces.binary_search(&RecordingBasis::shorten(hash.as_ref()));
        u32::try_from(position.ok()?).ok()
    }

    /// Puts the blocks of the buffer that differ.
    fn put(&mut self, chunk: u64, old: &ChunkHashes, new: &ChunkHashes) -> io::Result<()> {
        if let Some(position) = self.position_in_basis(chunk) {
            let known = Change::Known {
                id: self.id,
                offset: chunk * CHUNK_BYTES,
                position,
            };
            return self.volume.put(self.sender, known, &[]);
        }
        let actions: [u8; CHUNK_BLOCKS] = std::array::from_fn(|block| match new[block] {
            hash if hash == old[block] => blocks::KEEP,
            HOLE => blocks::PUNCH,
            _ => blocks::WRITE,
        });
        for (action, range) in blocks::runs(&actions) {
            let id = self.id;
            let offset = chunk * CHUNK_BYTES + range.start as u64;
            if action == blocks::WRITE {
                let data = &self.buffer[range.start..range.end.min(self.length(chunk))];
                self.volume
                    .put(self.sender, Change::Write { id, offset }, data)?;
            } else {
                let blocks = (range.len() / BLOCK) as u8;
                self.volume
                    .put(self.sender, Change::Punch { id, offset, blocks }, &[])?;
            }
        }
        Ok(())
    }
}
