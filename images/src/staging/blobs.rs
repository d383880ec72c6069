//! The verified blobs with bodies, in `blobs/staged/<hex>/`, until they are unpacked.
//!
//! Invariant: no complete image depends on one, because older agents cannot read them.

use super::file::StagedFile;
use crate::oci::digest::Digest;
use crate::store::{Blob, lock};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
    sync::{Arc, Mutex},
};

pub(crate) struct StagedBlobs {
    dir: PathBuf,
    files: Mutex<BTreeMap<Digest, Arc<StagedFile>>>,
    /// Held while the directory changes. Readers do not wait for it.
    changing: Mutex<()>,
}

impl StagedBlobs {
    /// Finds the blobs that an earlier agent left, and deletes everything else.
    pub(crate) fn open(dir: PathBuf) -> Self {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let digest = Digest::from_hex(&entry.file_name().to_string_lossy());
            match (digest, StagedFile::open_moved(&entry.path())) {
                (Ok(digest), Ok(file)) => drop(files.insert(digest, Arc::new(file))),
                _ => drop(fs::remove_dir_all(entry.path())),
            }
        }
        Self {
            dir,
            files: Mutex::new(files),
            changing: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, digest: &Digest) -> Option<Arc<StagedFile>> {
        lock(&self.files).get(digest).cloned()
    }

    pub(crate) fn list(&self) -> Vec<Digest> {
        lock(&self.files).keys().copied().collect()
    }

    /// Adds a verified blob, which replaces any other copy here.
    pub(crate) fn insert(&self, digest: &Digest, file: &Arc<StagedFile>) -> io::Result<()> {
        let _changing = lock(&self.changing);
        if let Some(old) = self.get(digest) {
            let _ = old.successor.set(Blob::from_staged(Arc::clone(file))?);
        }
        self.delete_files(digest);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        file.move_to(&self.dir.join(digest.hex()))?;
        lock(&self.files).insert(*digest, Arc::clone(file));
        Ok(())
    }

    /// Deletes a blob, and returns its size in bytes. Its readers continue in `successor`.
    pub(crate) fn remove(&self, digest: &Digest, successor: Option<Blob>) -> u64 {
        let _changing = lock(&self.changing);
        let Some(file) = lock(&self.files).remove(digest) else {
            return 0;
        };
        if let Some(successor) = successor {
            let _ = file.successor.set(successor);
        }
        self.delete_files(digest);
        // It goes with its last blob.
        let _ = fs::remove_dir(&self.dir);
        file.size().unwrap_or(0)
    }

    /// Renames the blob first, so that a crash leaves no part of it under its digest.
    fn delete_files(&self, digest: &Digest) {
        let path = self.dir.join(digest.hex());
        let trash = path.with_extension("trash");
        let is_renamed = fs::rename(&path, &trash).is_ok();
        let _ = fs::remove_dir_all(if is_renamed { trash } else { path });
    }
}
