//! A destination that is a directory of this machine.

use super::series::SUSPECT_FILE;
use super::{FILE_BYTES_MAX, Files, INDEX_NAMES, REPOSITORY_DIR, SERIES_MAX, read_file};
use skep_model::nightly::BACKUPS_DIR;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const WRITE_BYTES: usize = 256 << 10;

/// The numbers of the drafts that this process is writing.
static DRAFTS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// The lowest number that no other write has. So the next writes clear away the drafts that a power cut has left.
struct DraftNumber {
    number: u32,
}

impl DraftNumber {
    fn take() -> Self {
        let mut taken = DRAFTS.lock().unwrap_or_else(PoisonError::into_inner);
        let number = (0..=u32::MAX).find(|number| taken.insert(*number));
        Self {
            number: number.unwrap_or_default(),
        }
    }
}

impl Drop for DraftNumber {
    fn drop(&mut self) {
        let mut taken = DRAFTS.lock().unwrap_or_else(PoisonError::into_inner);
        taken.remove(&self.number);
    }
}

pub struct Directory {
    root: PathBuf,
    /// What errors call it.
    shown: PathBuf,
    _disk: Option<File>,
}

impl Directory {
    pub fn new(destination: &Path) -> Self {
        Self {
            root: destination.join(BACKUPS_DIR),
            shown: destination.join(BACKUPS_DIR),
            _disk: None,
        }
    }

    /// Like [`Self::new`], but it stays on the file system that is mounted at `disk` now. So nothing is written onto
    /// the underlying file system if that disk is unplugged.
    #[cfg(target_os = "linux")]
    pub fn pinned(destination: &Path, disk: &Path) -> io::Result<Self> {
        use std::os::fd::AsRawFd as _;
        let below = destination.strip_prefix(disk).map_err(io::Error::other)?;
        let disk = File::open(disk)?;
        let top = PathBuf::from(format!("/proc/self/fd/{}", disk.as_raw_fd()));
        Ok(Self {
            root: top.join(below).join(BACKUPS_DIR),
            shown: destination.join(BACKUPS_DIR),
            _disk: Some(disk),
        })
    }

    pub fn has_backups(&self) -> io::Result<bool> {
        for number in 1..=SERIES_MAX {
            for name in INDEX_NAMES {
                if self.has(&format!("{number}/{name}"))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Runs `action` on a file's path, and names that in its error.
    fn at<T>(&self, name: &str, action: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let is_letter =
            |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-');
        let is_plain =
            |part: &str| !part.is_empty() && !part.starts_with('.') && part.chars().all(is_letter);
        let is_valid = name.split_once('/').is_some_and(|(series, file)| {
            let parts = file
                .strip_prefix(REPOSITORY_DIR)
                .and_then(|below| below.strip_prefix('/'));
            series.parse::<usize>().is_ok()
                && parts.map_or(is_plain(file), |parts| parts.split('/').all(is_plain))
        });
        if !is_valid {
            return Err(io::Error::other(format!("{name:?} is no file of a backup")));
        }
        action(&self.root.join(name)).map_err(|error| {
            let kind = match error.kind() {
                io::ErrorKind::QuotaExceeded => io::ErrorKind::StorageFull,
                kind => kind,
            };
            let reason = skep_units::error_text(&error);
            io::Error::new(
                kind,
                format!("{}: {reason}", self.shown.join(name).display()),
            )
        })
    }

    pub fn open(&self, name: &str) -> io::Result<Option<File>> {
        self.at(name, |path| unless_absent(File::open(path)))
    }

    /// Replaces a file as a whole, and returns once it would survive a power cut.
    pub fn write(&self, name: &str, content: impl Read) -> io::Result<()> {
        self.at(name, |path| {
            let parent = path.parent().unwrap_or(&self.root);
            let missing = parent.ancestors().take_while(|dir| !dir.exists()).count();
            if missing > 0 {
                fs::create_dir_all(parent)?;
                parent
                    .ancestors()
                    .skip(1)
                    .take(missing)
                    .for_each(sync_directory);
            }
            let (series, file) = name.split_once('/').unwrap_or_default();
            let held = DraftNumber::take();
            // Only this file is also written by readers, which are other processes.
            let draft = match file {
                SUSPECT_FILE => format!("draft-{SUSPECT_FILE}"),
                _ => format!("draft-{}", held.number),
            };
            let draft = self.root.join(series).join(draft);
            let written = write_draft(&draft, content).and_then(|()| fs::rename(&draft, path));
            written.inspect_err(|_| drop(fs::remove_file(&draft)))?;
            sync_directory(parent);
            Ok(())
        })
    }
}

fn write_draft(path: &Path, content: impl Read) -> io::Result<()> {
    // On a shared disk, somebody else may have put a symlink there.
    unless_absent(fs::remove_file(path))?;
    let mut file = File::create_new(path)?;
    io::copy(
        &mut io::BufReader::with_capacity(WRITE_BYTES, content.take(FILE_BYTES_MAX)),
        &mut file,
    )?;
    file.sync_all()?;
    // The file is read back next, and that must test the disk and not the page cache.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    Ok(())
}

/// Some network file systems cannot do this, and need not.
fn sync_directory(path: &Path) {
    let _ = File::open(path).and_then(|directory| directory.sync_all());
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Files for Directory {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        self.at(name, |path| {
            let read = |mut file: File| {
                file.seek(SeekFrom::Start(offset))
                    .and_then(|_| read_file(file, length))
            };
            unless_absent(File::open(path))?.map(read).transpose()
        })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.at(name, Path::try_exists)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.write(name, bytes)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.at(name, |path| unless_absent(fs::remove_file(path)).map(drop))
    }
}
