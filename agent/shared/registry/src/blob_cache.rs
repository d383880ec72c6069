//! Keeps what a client has downloaded, each blob in a file that is named after its digest.
//!
//! Invariants:
//! - A file may be incomplete or damaged, so it is verified before its first use by a process.
//! - The files that were used longest ago go when the cache exceeds its size.

use skep_images::oci::digest::{Digest, Hasher};
use skep_images::oci::manifest::Descriptor;
use skep_images::resume::{self, OnProgress, OpenAt, Sink};
use skep_images::{Error, Result};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};
use std::path::PathBuf;
use std::time::SystemTime;

pub(super) struct BlobCache {
    dir: PathBuf,
    bytes_max: u64,
    verified: BTreeSet<Digest>,
}

struct CachedFile {
    file: File,
    hasher: Hasher,
    count: u64,
}

impl Sink for CachedFile {
    fn count(&self) -> u64 {
        self.count
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.count += bytes.len() as u64;
        Ok(())
    }
}

impl CachedFile {
    fn hash_content(&mut self) -> io::Result<()> {
        let mut reader = BufReader::new(&self.file);
        while let bytes @ [_, ..] = reader.fill_buf()? {
            let count = bytes.len();
            self.hasher.update(bytes);
            self.count += count as u64;
            reader.consume(count);
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.hasher = Hasher::new();
        self.count = 0;
        self.file.set_len(0)?;
        self.file.rewind()
    }

    fn is(&self, digest: &Digest) -> bool {
        self.hasher.clone().finish() == *digest
    }
}

impl BlobCache {
    pub(super) fn new(dir: PathBuf, bytes_max: u64) -> Self {
        let verified = BTreeSet::new();
        Self {
            dir,
            bytes_max,
            verified,
        }
    }

    fn create_dir(&self) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        // Images may be private.
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.dir)
    }

    /// The caller verifies it.
    pub(super) fn document(&self, digest: &Digest) -> Option<Vec<u8>> {
        fs::read(self.dir.join(digest.hex())).ok()
    }

    pub(super) fn keep_document(&self, digest: &Digest, text: &[u8]) {
        // A document that is not kept is only fetched again.
        let _ = self
            .create_dir()
            .and_then(|()| fs::write(self.dir.join(digest.hex()), text));
    }

    /// Returns a blob's file, once it has downloaded what that lacks. An error of the kind `Conflict`
    /// is about this computer's disk.
    pub(super) fn fetch(
        &mut self,
        desc: &Descriptor,
        open: &mut OpenAt<'_>,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<File> {
        let path = self.dir.join(desc.digest.hex());
        let of_disk = |error: io::Error| Error::conflict(format!("{}: {error}", path.display()));
        if self.verified.contains(&desc.digest)
            && let Ok(file) = File::open(&path)
        {
            return Ok(file);
        }
        let prepare = || {
            self.create_dir()?;
            let mut options = File::options();
            let file = options
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path)?;
            // Another command may be downloading the same blob.
            file.lock()?;
            file.set_modified(SystemTime::now())?;
            let mut cached = CachedFile {
                file,
                hasher: Hasher::new(),
                count: 0,
            };
            cached.hash_content()?;
            Ok(cached)
        };
        let mut cached = prepare().map_err(of_disk)?;
        let is_resumed = cached.count > 0;
        self.make_room(desc);
        resume::download(&mut cached, desc, open, on_progress)?;
        if is_resumed && !cached.is(&desc.digest) {
            cached.clear().map_err(of_disk)?;
            resume::download(&mut cached, desc, open, on_progress)?;
        }
        if !cached.is(&desc.digest) {
            cached.clear().map_err(of_disk)?;
            return Err(Error::invalid(format!(
                "blob {}: the registry sent other content",
                desc.digest
            )));
        }
        self.verified.insert(desc.digest);
        cached
            .file
            .unlock()
            .and_then(|()| cached.file.rewind())
            .map_err(of_disk)?;
        Ok(cached.file)
    }

    /// Removes other files until the blob fits.
    fn make_room(&self, desc: &Descriptor) {
        let own = desc.digest.hex();
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let others = entries
            .filter(|entry| entry.file_name() != *own)
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some((metadata.modified().ok()?, metadata.len(), entry.path()))
            });
        let mut others: Vec<_> = others.collect();
        others.sort();
        let mut bytes = desc.size;
        for (_, size, path) in others.into_iter().rev() {
            bytes = bytes.saturating_add(size);
            if bytes > self.bytes_max {
                let _ = fs::remove_file(path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    /// Fetches a blob from a registry that sends 60 bytes at most. Returns the offsets that the requests name.
    fn offsets(dir: &tempfile::TempDir, blob: &[u8]) -> Vec<u64> {
        let desc = Descriptor::new("", Digest::of(blob), blob.len() as u64);
        let mut offsets = Vec::new();
        let mut open = |offset: u64| {
            offsets.push(offset);
            let rest = io::Cursor::new(blob[offset as usize..].to_vec());
            Ok(Box::new(rest.take(60)) as Box<dyn io::Read>)
        };
        let mut cache = BlobCache::new(dir.path().to_owned(), 150);
        let mut read = Vec::new();
        let mut file = cache.fetch(&desc, &mut open, &mut |_| Ok(())).unwrap();
        file.read_to_end(&mut read).unwrap();
        assert_eq!(read, blob);
        offsets
    }

    #[test]
    fn a_blob_is_resumed_kept_repaired_and_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let blob = [1; 100];
        let path = dir.path().join(Digest::of(&blob).hex());
        assert_eq!(offsets(&dir, &blob), [0, 60]);
        assert_eq!(offsets(&dir, &blob), [0; 0]);
        fs::write(&path, &blob[..90]).unwrap();
        assert_eq!(offsets(&dir, &blob), [90]);
        fs::write(&path, [2; 90]).unwrap();
        assert_eq!(offsets(&dir, &blob), [90, 0, 60]);
        offsets(&dir, &[3; 50]);
        assert!(path.exists());
        offsets(&dir, &[4; 60]);
        assert!(!path.exists());
    }
}
