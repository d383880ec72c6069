//! Resumable blob downloads. `blobs/download/<hex>` (or `blobs/arriving/<hex>` for uploads from a
//! client) holds the bytes received so far. It survives a power failure, and the next attempt
//! appends to it. The data is verified only at the end, against the blob's digest.

use crate::{
    digest::{Digest, Hasher},
    error::{Error, Kind, Result},
    limits::COPY_BYTES,
    manifest::Descriptor,
    store::{
        blobs::{Blobs, at, check, make_folder},
        digest_lock::Turns,
    },
};
use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    time::Duration,
};

/// Number of consecutive attempts without progress after which a download fails.
const TRIES_MAX: u32 = 5;
/// Delay before the first retry. It doubles with each further retry.
const PAUSE: Duration = Duration::from_millis(500);

/// Opens the remote blob at the given byte offset.
pub(crate) type Open<'a> = dyn FnMut(u64) -> Result<Box<dyn Read>> + 'a;
/// Progress callback that receives the number of bytes stored so far. Returning an error aborts the
/// attempt.
pub(crate) type Told<'a> = dyn FnMut(u64) -> Result<()> + 'a;

pub(crate) struct Downloads {
    folder: PathBuf,
    turns: Turns,
}

impl Downloads {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            turns: Turns::default(),
        }
    }

    /// Downloads a blob into the store, resuming any earlier attempt. Returns false if it was
    /// already there.
    pub(crate) fn bring(
        &self,
        blobs: &Blobs,
        link: &Descriptor,
        open: &mut Open<'_>,
        told: &mut Told<'_>,
    ) -> Result<bool> {
        let _turn = self.turns.take(link.digest);
        if blobs.size(&link.digest).is_some() {
            return Ok(false);
        }
        make_folder(&self.folder)?;
        let path = self.folder.join(link.digest.hex());
        let began_before = path.exists();
        let brought = fill(&path, link, open, told)?;
        let brought = match brought == link.digest || !began_before {
            true => brought,
            // Start over, because a power failure can leave a file longer than the data written to
            // it.
            false => {
                fs::remove_file(&path).map_err(|e| at(&path, e))?;
                fill(&path, link, open, told)?
            }
        };
        if brought != link.digest {
            let _ = fs::remove_file(&path);
            return Err(Error::invalid(format!(
                "blob {}: its content has the digest {brought}",
                link.digest
            )));
        }
        blobs.adopt(&path, &link.digest)?;
        Ok(true)
    }

    /// Stores a blob from a stream that starts at byte offset `start` and cannot be reopened. If
    /// the stream is interrupted, the data is kept for the next attempt. Returns false without
    /// reading if the blob already exists, or if `start` is 0 and another transfer of it is in
    /// progress.
    pub(crate) fn receive(
        &self,
        blobs: &Blobs,
        link: &Descriptor,
        start: u64,
        from: &mut dyn Read,
    ) -> Result<bool> {
        let lost = || {
            Error::conflict("what came of it before the cut is of no use any more: send it again")
        };
        let turn = match start {
            0 => self.turns.try_take(link.digest),
            // Wait for the lock. The previous attempt may hold it, not yet having noticed that it
            // was interrupted.
            _ => Some(self.turns.take(link.digest)),
        };
        if turn.is_none() || blobs.size(&link.digest).is_some() {
            return Ok(false);
        }
        make_folder(&self.folder)?;
        let path = self.folder.join(link.digest.hex());
        let mut filling = Filling::open(&path, start, link.size)?;
        if filling.count < start {
            return Err(lost());
        }
        if let Err(error) = filling.take(from, &mut |_| Ok(())) {
            // Keep the partial file only after a read error. On a full disk it would waste space.
            if error.kind != Kind::Internal {
                let _ = fs::remove_file(&path);
            }
            return Err(error);
        }
        if let Err(error) = check(filling.hasher.finish(), link.digest) {
            let _ = fs::remove_file(&path);
            // A power failure may have corrupted the part stored earlier.
            return Err(if start == 0 { error } else { lost() });
        }
        blobs.adopt(&path, &link.digest)?;
        Ok(true)
    }

    /// Returns the bytes received so far of a blob. A running transfer may append more, which is
    /// harmless.
    pub(crate) fn begun(&self, blob: &Digest) -> u64 {
        fs::metadata(self.folder.join(blob.hex())).map_or(0, |data| data.len())
    }

    /// Deletes the partial files that are neither being written nor in use. Returns the bytes
    /// freed.
    pub(crate) fn clear(&self, is_used: &dyn Fn(&Digest) -> bool) -> u64 {
        let mut freed = 0;
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let digest = name.to_str().and_then(|name| Digest::from_hex(name).ok());
            if digest.is_some_and(|digest| is_used(&digest)) {
                continue;
            }
            let turn = digest.map(|digest| self.turns.try_take(digest));
            let size = entry.metadata().map_or(0, |data| data.len());
            if !matches!(turn, Some(None)) && fs::remove_file(entry.path()).is_ok() {
                freed += size;
            }
        }
        freed
    }
}

/// Downloads the rest of the file, with retries. Returns the digest of its entire content.
fn fill(
    path: &Path,
    link: &Descriptor,
    open: &mut Open<'_>,
    told: &mut Told<'_>,
) -> Result<Digest> {
    let mut filling = Filling::open(path, link.size, link.size)?;
    let mut tries = 0;
    while filling.count < link.size {
        let before = filling.count;
        let result = open(before).and_then(|mut from| filling.take(&mut *from, told));
        if filling.count > before {
            tries = 0;
        }
        let error = match result {
            Ok(()) if filling.count == link.size => break,
            Ok(()) => Error::internal("unexpected EOF"),
            Err(error) => error,
        };
        tries += 1;
        // Retry only transient errors. A rejection would just be repeated.
        if error.kind != Kind::Internal || tries == TRIES_MAX {
            return Err(error);
        }
        log::info!("failed to download blob {}: {error}; retrying", link.digest);
        std::thread::sleep(PAUSE * 2_u32.pow(tries - 1));
    }
    Ok(filling.hasher.finish())
}

struct Filling {
    file: File,
    hasher: Hasher,
    count: u64,
    size: u64,
}

impl Filling {
    /// Opens the file for appending. Keeps and hashes at most `most` of its existing bytes.
    fn open(path: &Path, most: u64, size: u64) -> Result<Self> {
        let within = |e: io::Error| at(path, e);
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(path).map_err(within)?;
        if file.metadata().map_err(within)?.len() > most {
            file.set_len(most).map_err(within)?;
        }
        let mut filling = Self {
            file,
            hasher: Hasher::new(),
            count: 0,
            size,
        };
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let count = filling.file.read(&mut buffer).map_err(within)?;
            if count == 0 {
                return Ok(filling);
            }
            filling.note(buffer.get(..count).unwrap_or_default());
        }
    }

    fn note(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.count += bytes.len() as u64;
    }

    fn take(&mut self, from: &mut dyn Read, told: &mut Told<'_>) -> Result<()> {
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let count = match from.read(&mut buffer) {
                Ok(count) => count,
                // A failure of the peer or the network is `Internal`, so it is retried.
                Err(e) => return Err(Error::internal(Error::from(e).message)),
            };
            let bytes = buffer.get(..count).unwrap_or_default();
            if bytes.is_empty() {
                return Ok(());
            }
            if self.count + count as u64 > self.size {
                return Err(Error::invalid(format!(
                    "received more than the {} bytes that its manifest specifies",
                    self.size
                )));
            }
            // A write error such as a full disk is `Conflict`, so it is not retried.
            let written = self.file.write_all(bytes);
            written.map_err(|e| Error::conflict(Error::from(e).message))?;
            self.note(bytes);
            told(self.count)?;
        }
    }
}
