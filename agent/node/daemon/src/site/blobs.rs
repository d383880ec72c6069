//! `DATA/site`: the files that the site's order names, until their jobs are over.
//!
//! Invariant: a file has its final name only once it is whole, verified and synced. Until then it
//! has an extension, and a download resumes at its end.

use skep_base::disk::{self, io_error};
use skep_channel::{blob_name, blob_path, has_digest};
use skep_http::{FileError, FileServer};
use skep_model::site::{Blob, Site};
use skep_site_control::DownloadError;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const DIR: &str = "site";
/// The extensions of a file that the server, or a stick, is still sending.
const FROM_SERVER: &str = "download";
const FROM_STICK: &str = "stick";
/// How long one step of a download takes, unless the link stalls.
const STEP: Duration = Duration::from_secs(1);
const CHUNK_BYTES: usize = 64 << 10;
/// A download is synced after this many bytes. That bounds what a power cut loses, and how long the
/// card is busy when the Raft log needs it.
const SYNC_BYTES: u64 = 2 << 20;
/// The space that a download leaves to the agent and the tasks, in bytes.
const SPARE_BYTES: u64 = 16 << 20;

/// Its methods block.
#[derive(Clone)]
pub(super) struct Blobs {
    dir: PathBuf,
}

/// A file on its way to the card.
pub(super) struct Transfer {
    pub(super) blob: Blob,
    pub(super) received: u64,
    synced: u64,
    source: Box<dyn Read + Send>,
    file: File,
    path: PathBuf,
}

fn on_card(action: &str, path: &Path, error: &io::Error) -> DownloadError {
    DownloadError::Refused(io_error(action, path, error).message)
}

impl Blobs {
    pub(super) fn new(data_dir: &Path) -> Self {
        let dir = data_dir.join(DIR);
        Self { dir }
    }

    pub(super) fn path(&self, digest: &str) -> Result<PathBuf, String> {
        Ok(self.dir.join(blob_name(digest)?))
    }

    /// Removes the files that `site` does not need, and returns the digests of the whole ones.
    pub(super) fn tidy(&self, site: &Site) -> BTreeSet<String> {
        let useful = site.useful_blobs();
        let mut whole = BTreeSet::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_this = |digest: &&&str| self.path(digest) == Ok(path.with_extension(""));
            match useful.iter().find(is_this) {
                Some(digest) if path.extension().is_none() => {
                    _ = whole.insert((*digest).to_owned())
                }
                Some(_) => {}
                None => _ = fs::remove_file(&path),
            }
        }
        whole
    }

    /// Requests what the card lacks of a file.
    pub(super) fn resume(
        &self,
        server: &FileServer,
        blob: Blob,
    ) -> Result<Transfer, DownloadError> {
        let name = blob_path(&blob.digest).map_err(DownloadError::Refused)?;
        let mut transfer = self.open(blob, FROM_SERVER)?;
        let size = transfer.blob.size;
        if transfer.received >= size {
            return Ok(transfer);
        }
        let remainder = server.get_from(&name, transfer.received);
        let remainder = remainder.map_err(|error| match error {
            FileError::Unreachable(reason) => DownloadError::Interrupted(reason),
            error => DownloadError::Refused(error.into_message()),
        })?;
        if let Some(stated) = remainder.file_size.filter(|stated| *stated != size) {
            return Err(DownloadError::Refused(format!(
                "{name} has {stated} bytes on the server, and {size} in the order: upload it \
                 again, or check what a proxy sends"
            )));
        }
        transfer.begin_at(remainder.offset, remainder.body)?;
        Ok(transfer)
    }

    /// Stores a whole file.
    pub(super) fn copy(
        &self,
        blob: Blob,
        source: Box<dyn Read + Send>,
    ) -> Result<(), DownloadError> {
        let mut transfer = self.open(blob, FROM_STICK)?;
        transfer.begin_at(0, source)?;
        while !transfer.advance()? {}
        Ok(())
    }

    fn open(&self, blob: Blob, extension: &str) -> Result<Transfer, DownloadError> {
        let path = self.path(&blob.digest).map_err(DownloadError::Refused)?;
        let path = path.with_extension(extension);
        let opened = fs::create_dir_all(&self.dir).and_then(|()| {
            let file = File::options().append(true).create(true).open(&path)?;
            let space = rustix::fs::fstatvfs(&file)?;
            Ok((
                file.metadata()?.len(),
                space.f_bavail * space.f_frsize,
                file,
            ))
        });
        let (received, free, file) = opened.map_err(|error| on_card("create", &path, &error))?;
        let needed = blob.size.saturating_sub(received);
        if needed > 0 && needed.saturating_add(SPARE_BYTES) > free {
            return Err(DownloadError::Refused(format!(
                "the leader's disk has {free} bytes free, and the download needs {needed} and some \
                 to spare: free space there, or release something smaller"
            )));
        }
        Ok(Transfer {
            blob,
            received,
            synced: received,
            source: Box::new(io::empty()),
            file,
            path,
        })
    }
}

impl Transfer {
    fn begin_at(&mut self, offset: u64, source: Box<dyn Read + Send>) -> Result<(), DownloadError> {
        if offset != self.received {
            let truncated = self.file.set_len(offset);
            truncated.map_err(|error| on_card("truncate", &self.path, &error))?;
        }
        self.received = offset;
        self.synced = offset;
        // The order fixes the size of the file, whatever the source sends.
        self.source = Box::new(source.take(self.blob.size - offset));
        Ok(())
    }

    /// Returns true once the file has its final name.
    pub(super) fn advance(&mut self) -> Result<bool, DownloadError> {
        let end = Instant::now() + STEP;
        let mut chunk = vec![0; CHUNK_BYTES];
        while self.received < self.blob.size {
            if Instant::now() >= end {
                return Ok(false);
            }
            let count = match self.source.read(&mut chunk) {
                Ok(0) => Err("it ends early".to_owned()),
                read => read.map_err(|error| error.to_string()),
            };
            let count = count.map_err(|reason| {
                let Blob { digest, size } = &self.blob;
                let received = self.received;
                DownloadError::Interrupted(format!(
                    "{digest}, after {received} of {size} bytes: {reason}"
                ))
            })?;
            let written = self.append(&chunk[..count]);
            written.map_err(|error| on_card("write", &self.path, &error))?;
        }
        self.finish().map(|()| true)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.received += bytes.len() as u64;
        if self.received - self.synced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.synced = self.received;
        }
        Ok(())
    }

    fn finish(&self) -> Result<(), DownloadError> {
        let path = &self.path;
        let digest = &self.blob.digest;
        let is_intact = File::open(path).and_then(|file| has_digest(file, digest));
        if !is_intact.map_err(|error| on_card("read", path, &error))? {
            fs::remove_file(path).map_err(|error| on_card("remove", path, &error))?;
            return Err(DownloadError::Damaged(format!(
                "the file {digest} has other content than its order says: copy it to the channel again"
            )));
        }
        let renamed = self.file.sync_data().and_then(|()| {
            fs::rename(path, path.with_extension(""))?;
            disk::sync_dir(&path.with_file_name("."))
        });
        renamed.map_err(|error| on_card("write", path, &error))
    }
}
