//! Compresses and encrypts blobs on one thread, and writes their packs on others.

use crate::blobs::{Handle, IndexedPack, Kind, PackedBlob, pack_path};
use crate::key::OVERHEAD_BYTES;
use crate::{Files, Id, Key};
use std::io;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

/// The most bytes of a pack, unless one blob is larger. A server must allow uploads of that size.
pub const PACK_BYTES: usize = 4 << 20;
/// zstd's default, and restic's.
pub(crate) const COMPRESSION_LEVEL: i32 = 3;
/// The most bytes of a blob's entry in its pack's header.
const HEADER_ENTRY_BYTES: usize = 41;
/// The blobs that may wait for the first thread.
const QUEUED_BLOBS_MAX: usize = 8;
/// The packs that are written at once. One waits for the disk or the server while the next is hashed.
const WRITERS: usize = 3;
/// A blob is compressed only if a sample of this many bytes from its start, its middle or its end is.
const SAMPLE_BYTES: usize = 2 << 10;

pub(crate) struct NewBlob {
    pub(crate) handle: Handle,
    pub(crate) bytes: Vec<u8>,
    /// `None` unless `bytes` are compressed already.
    pub(crate) uncompressed_length: Option<u32>,
}

#[derive(Default)]
struct OpenPack {
    bytes: Vec<u8>,
    blobs: Vec<PackedBlob>,
}

pub(crate) struct Packer {
    blobs: SyncSender<NewBlob>,
    written: Receiver<IndexedPack>,
    /// The writers come first, because their failure makes the packing thread fail too.
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl Packer {
    pub(crate) fn start(files: Arc<dyn Files>, key: Key) -> Self {
        let (blobs, new_blobs) = sync_channel(QUEUED_BLOBS_MAX);
        let (packs, closed_packs) = sync_channel(0);
        let (results, written) = channel();
        let closed_packs = Arc::new(Mutex::new(Some(closed_packs)));
        let mut threads = Vec::new();
        for _ in 0..WRITERS {
            let files = files.clone();
            let closed_packs = closed_packs.clone();
            let results = results.clone();
            threads.push(thread::spawn(move || {
                write(&*files, &closed_packs, &results)
            }));
        }
        threads.push(thread::spawn(move || pack(&key, new_blobs, &packs)));
        Self {
            blobs,
            written,
            threads,
        }
    }

    /// Returns false after a failure, which [`Self::finish`] then gives.
    pub(crate) fn add(&self, blob: NewBlob) -> bool {
        self.blobs.send(blob).is_ok()
    }

    /// Returns the packs that have been written since the last call.
    pub(crate) fn written(&self) -> impl Iterator<Item = IndexedPack> {
        self.written.try_iter()
    }

    /// Writes the rest. Returns the packs that have been written, also after a failure.
    pub(crate) fn finish(self) -> (Vec<IndexedPack>, io::Result<()>) {
        drop(self.blobs);
        let mut result = Ok(());
        for thread in self.threads {
            let own = thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result = result.and(own);
        }
        (self.written.into_iter().collect(), result)
    }
}

/// Returns false for photos, films and archives, which are most of a home's data and only cost time.
fn may_compress(compressor: &mut zstd::bulk::Compressor<'_>, bytes: &[u8]) -> io::Result<bool> {
    if bytes.len() < 8 * SAMPLE_BYTES {
        return Ok(true);
    }
    for start in [0, bytes.len() / 2, bytes.len() - SAMPLE_BYTES] {
        if compressor.compress(&bytes[start..][..SAMPLE_BYTES])?.len() < SAMPLE_BYTES {
            return Ok(true);
        }
    }
    Ok(false)
}

fn pack(key: &Key, blobs: Receiver<NewBlob>, packs: &SyncSender<OpenPack>) -> io::Result<()> {
    let close = |mut open: OpenPack| {
        if open.blobs.is_empty() {
            return Ok(());
        }
        open.add_header(key)?;
        packs
            .send(open)
            .map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    };
    let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    // A reader of trees must not have to fetch data with them.
    let mut data = OpenPack::default();
    let mut trees = OpenPack::default();
    for mut blob in blobs {
        if blob.uncompressed_length.is_none() && may_compress(&mut compressor, &blob.bytes)? {
            let compressed = compressor.compress(&blob.bytes)?;
            if compressed.len() < blob.bytes.len() {
                blob.uncompressed_length = Some(blob.bytes.len() as u32);
                blob.bytes = compressed;
            }
        }
        let open = match blob.handle.kind {
            Kind::Data => &mut data,
            Kind::Tree => &mut trees,
        };
        if !open.has_room(&blob) {
            close(std::mem::take(open))?;
        }
        open.add(key, &blob)?;
    }
    close(data)?;
    close(trees)
}

/// The first writer to fail takes the receiver away, which ends all threads.
fn write(
    files: &dyn Files,
    packs: &Mutex<Option<Receiver<OpenPack>>>,
    written: &Sender<IndexedPack>,
) -> io::Result<()> {
    let packs = || packs.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || packs().as_ref()?.recv().ok();
    while let Some(OpenPack { bytes, blobs }) = next() {
        let id = Id::of(&bytes);
        files
            .put(&pack_path(id), &bytes)
            .inspect_err(|_| *packs() = None)?;
        // Nobody waits for the packs of a repository that was given up.
        let _ = written.send(IndexedPack { id, blobs });
    }
    Ok(())
}

impl OpenPack {
    fn has_room(&self, blob: &NewBlob) -> bool {
        let header =
            (self.blobs.len() + 1) * HEADER_ENTRY_BYTES + OVERHEAD_BYTES + size_of::<u32>();
        self.bytes.len() + blob.bytes.len() + OVERHEAD_BYTES + header <= PACK_BYTES
    }

    fn add(&mut self, key: &Key, blob: &NewBlob) -> io::Result<()> {
        let offset = self.bytes.len();
        self.bytes.reserve_exact(PACK_BYTES.saturating_sub(offset));
        key.seal_onto(&mut self.bytes, &blob.bytes)?;
        self.blobs.push(PackedBlob {
            id: blob.handle.id,
            kind: blob.handle.kind,
            offset: offset as u32,
            length: (self.bytes.len() - offset) as u32,
            uncompressed_length: blob.uncompressed_length,
        });
        Ok(())
    }

    /// Appends the sealed list of the blobs, and its length.
    fn add_header(&mut self, key: &Key) -> io::Result<()> {
        let mut header = Vec::new();
        for blob in &self.blobs {
            header.push(
                u8::from(blob.kind == Kind::Tree)
                    + 2 * u8::from(blob.uncompressed_length.is_some()),
            );
            header.extend(blob.length.to_le_bytes());
            header.extend(
                blob.uncompressed_length
                    .into_iter()
                    .flat_map(u32::to_le_bytes),
            );
            header.extend(blob.id.bytes);
        }
        let sealed = key.seal(&header)?;
        self.bytes.extend_from_slice(&sealed);
        self.bytes.extend((sealed.len() as u32).to_le_bytes());
        Ok(())
    }
}
