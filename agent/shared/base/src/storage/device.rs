//! The disk operations that a log needs, as a trait, so that tests can simulate a power loss at any
//! point.

use crate::disk;
use crate::error::Result;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Bytes of zeros per write when a file is extended.
const FILL_BYTES: usize = 64 << 10;
/// Owner only, because a log may contain tokens and keys.
const FILE_MODE: u32 = 0o600;

/// File operations within one directory.
pub trait Device {
    /// Reads a file, up to `limit` bytes. Returns `None` if it does not exist.
    fn read(&mut self, name: &str, limit: u64) -> Result<Option<Vec<u8>>>;
    /// Writes at an offset. Creates the file if needed.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<()>;
    /// Fills the bytes from `from` to `to` with zeros.
    fn zero_fill(&mut self, name: &str, from: u64, to: u64) -> Result<()>;
    /// Makes a file's data and its directory entry durable.
    fn sync(&mut self, name: &str) -> Result<()>;
    fn rename(&mut self, from: &str, to: &str) -> Result<()>;
    /// Creates a hard link. Succeeds if `to` already exists or `from` does not.
    fn link(&mut self, from: &str, to: &str) -> Result<()>;
    /// Removes a file. Succeeds if it does not exist.
    fn remove(&mut self, name: &str) -> Result<()>;
    /// Fsyncs the directory.
    fn sync_dir(&mut self) -> Result<()>;
}

/// A directory on a real disk.
pub struct Directory {
    path: PathBuf,
    /// Name and open handle of the last file written.
    open: Option<(String, File)>,
    /// A file was created and the directory has not been fsynced since.
    dir_dirty: bool,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> Self {
        // A full disk must not stop the agent. The first write tries again, and reports the error.
        let _ = fs::create_dir_all(path);
        Self {
            path: path.to_owned(),
            open: None,
            dir_dirty: false,
        }
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if self.open.as_ref().is_none_or(|(open, _)| open != name) {
            fs::create_dir_all(&self.path)?;
            let path = self.path.join(name);
            self.dir_dirty |= !path.exists();
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(FILE_MODE)
                .open(path)?;
            self.open = Some((name.to_owned(), file));
        }
        match &self.open {
            Some((_, file)) => Ok(file),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn with_context<T>(&self, action: &str, name: &str, result: io::Result<T>) -> Result<T> {
        result.map_err(|e| disk::io_error(action, &self.path.join(name), &e))
    }
}

impl Device for Directory {
    fn read(&mut self, name: &str, limit: u64) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let read = match File::open(self.path.join(name)) {
            Ok(file) => file.take(limit).read_to_end(&mut bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => Err(e),
        };
        // The errors of a bad block, and of a file system that finds its own metadata corrupt.
        let errno = read.as_ref().err().and_then(io::Error::raw_os_error);
        let is_damaged = matches!(errno, Some(libc::EIO | libc::EUCLEAN | libc::EBADMSG));
        match self.with_context("read", name, read) {
            Err(error) if is_damaged => {
                log::error!("{error}");
                Ok(Some(super::UNREADABLE.to_vec()))
            }
            read => read.map(|_| Some(bytes)),
        }
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let written = self
            .file(name)
            .and_then(|file| file.write_all_at(bytes, offset));
        self.with_context("write", name, written)
    }

    fn zero_fill(&mut self, name: &str, from: u64, to: u64) -> Result<()> {
        let zeros = vec![0_u8; FILL_BYTES];
        let mut at = from;
        while at < to {
            let length = usize::try_from(to - at)
                .unwrap_or(FILL_BYTES)
                .min(FILL_BYTES);
            let chunk = zeros.get(..length).unwrap_or(&zeros);
            let written = self
                .file(name)
                .and_then(|file| file.write_all_at(chunk, at));
            self.with_context("write", name, written)?;
            at += length as u64;
        }
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<()> {
        let synced = self.file(name).and_then(File::sync_data);
        self.with_context("sync", name, synced)?;
        if self.dir_dirty {
            self.sync_dir()?;
            // Clear this only after success, so that a retry syncs the directory again.
            self.dir_dirty = false;
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        self.open = None;
        let renamed = fs::rename(self.path.join(from), self.path.join(to));
        self.with_context("rename", from, renamed)
    }

    fn link(&mut self, from: &str, to: &str) -> Result<()> {
        use io::ErrorKind::{AlreadyExists, NotFound};
        match fs::hard_link(self.path.join(from), self.path.join(to)) {
            Err(e) if matches!(e.kind(), AlreadyExists | NotFound) => Ok(()),
            other => self.with_context("link", from, other),
        }
    }

    fn remove(&mut self, name: &str) -> Result<()> {
        self.open = None;
        match fs::remove_file(self.path.join(name)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => self.with_context("remove", name, other),
        }
    }

    fn sync_dir(&mut self) -> Result<()> {
        let synced = disk::sync_dir(&self.path);
        self.with_context("sync", "", synced)
    }
}

/// An in-memory disk that fails after a given number of operations. Like a real disk, it can then
/// lose any part of the unsynced writes, in any order.
#[cfg(test)]
pub(super) mod crash {
    use super::Device;
    use crate::error::{Error, Result};
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Crash {
        /// The process was killed, but the page cache survived.
        Killed,
        PowerLoss,
    }

    type Files = BTreeMap<String, Vec<u8>>;

    #[derive(Clone, Default)]
    struct State {
        page_cache: Files,
        durable: Files,
        /// Writes since the last sync: (name, offset, bytes).
        unsynced: Vec<(String, usize, Vec<u8>)>,
        operations: usize,
        fails_after: usize,
        seed: u64,
    }

    #[derive(Clone)]
    pub(crate) struct SimDisk {
        state: Arc<Mutex<State>>,
    }

    impl SimDisk {
        pub(crate) fn new(fails_after: usize, seed: u64) -> Self {
            Self {
                state: Arc::new(Mutex::new(State {
                    fails_after,
                    seed,
                    ..State::default()
                })),
            }
        }

        pub(crate) fn operations(&self) -> usize {
            self.with(|state| state.operations)
        }

        /// Returns a working disk with the contents that survive the crash.
        pub(crate) fn crash(&self, how: Crash) -> Self {
            let state = self.with(|state| state.clone());
            let mut files = state.durable.clone();
            if how == Crash::Killed {
                files.clone_from(&state.page_cache);
            } else {
                let mut random = state.seed;
                for (name, offset, bytes) in &state.unsynced {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    // None, half or all of the write reached the disk.
                    let length = bytes.len() * ((random >> 33) as usize % 3) / 2;
                    if let Some(file) = files.get_mut(name) {
                        write_at(file, *offset, &bytes[..length]);
                    }
                }
            }
            let recovered = Self::new(usize::MAX, 0);
            recovered.with(|state| {
                state.page_cache.clone_from(&files);
                state.durable = files;
            });
            recovered
        }

        fn with<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
            action(&mut self.state.lock().expect("the mutex is not poisoned"))
        }

        fn operate<T>(&self, action: impl FnOnce(&mut State) -> T) -> Result<T> {
            self.with(|state| {
                if state.operations >= state.fails_after {
                    return Err(Error::internal("the disk failed"));
                }
                state.operations += 1;
                Ok(action(state))
            })
        }
    }

    fn write_at(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if file.len() < end {
            file.resize(end, 0);
        }
        file[offset..end].copy_from_slice(bytes);
    }

    impl Device for SimDisk {
        fn read(&mut self, name: &str, _limit: u64) -> Result<Option<Vec<u8>>> {
            Ok(self.with(|state| state.page_cache.get(name).cloned()))
        }

        fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
            self.operate(|state| {
                let offset = offset as usize;
                write_at(
                    state.page_cache.entry(name.into()).or_default(),
                    offset,
                    bytes,
                );
                state.unsynced.push((name.into(), offset, bytes.to_vec()));
            })
        }

        fn zero_fill(&mut self, name: &str, from: u64, to: u64) -> Result<()> {
            self.write(name, from, &vec![0; (to - from) as usize])
        }

        fn sync(&mut self, name: &str) -> Result<()> {
            self.operate(|state| {
                if let Some(file) = state.page_cache.get(name) {
                    state.durable.insert(name.into(), file.clone());
                }
                state.unsynced.retain(|(unsynced, ..)| unsynced != name);
            })
        }

        fn rename(&mut self, from: &str, to: &str) -> Result<()> {
            self.operate(|state| {
                if let Some(file) = state.page_cache.remove(from) {
                    state.page_cache.insert(to.into(), file);
                }
                // Discard the unsynced writes of the replaced file.
                state.unsynced.retain(|(unsynced, ..)| unsynced != to);
                // A rename may become durable at once or only at the directory fsync. The seed
                // selects which.
                if state.seed % 2 == 0
                    && let Some(file) = state.durable.remove(from)
                {
                    state.durable.insert(to.into(), file);
                }
            })
        }

        fn link(&mut self, from: &str, to: &str) -> Result<()> {
            self.operate(|state| {
                if let Some(file) = state.page_cache.get(from).cloned() {
                    state.page_cache.entry(to.into()).or_insert(file);
                }
            })
        }

        fn remove(&mut self, name: &str) -> Result<()> {
            if self.with(|state| !state.page_cache.contains_key(name)) {
                return Ok(());
            }
            self.operate(|state| {
                state.page_cache.remove(name);
            })
        }

        fn sync_dir(&mut self) -> Result<()> {
            self.operate(|state| {
                let names: Vec<String> = state.durable.keys().cloned().collect();
                for name in names {
                    if !state.page_cache.contains_key(&name) {
                        // The file was removed, or its data is under a new name.
                        state.durable.remove(&name);
                    }
                }
                for (name, file) in &state.page_cache {
                    if !state.unsynced.iter().any(|(unsynced, ..)| unsynced == name) {
                        state.durable.insert(name.clone(), file.clone());
                    }
                }
            })
        }
    }
}
