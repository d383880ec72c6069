//! A destination that is a directory of this machine.

use super::{FILE_BYTES_MAX, Files, INDEX_NAMES, REPOSITORY_DIR, SERIES_MAX, read_file};
use skep_model::nightly::BACKUPS_DIR;
use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

const WRITE_BYTES: usize = 256 << 10;

pub struct Directory {
    pub(super) root: PathBuf,
}

impl Directory {
    pub fn new(destination: &Path) -> Self {
        Self {
            root: destination.join(BACKUPS_DIR),
        }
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
        let path = self.root.join(name);
        action(&path).map_err(|error| {
            let reason = skep_units::error_text(&error);
            io::Error::new(error.kind(), format!("{}: {reason}", path.display()))
        })
    }

    pub fn open(&self, name: &str) -> io::Result<Option<File>> {
        self.at(name, |path| unless_absent(File::open(path)))
    }

    /// Replaces a file as a whole, and returns once it would survive a power cut.
    pub fn write(&self, name: &str, content: impl Read) -> io::Result<()> {
        self.at(name, |path| {
            let parent = path.parent().unwrap_or(&self.root);
            if !parent.exists() {
                fs::create_dir_all(parent)?;
                parent.ancestors().skip(1).for_each(sync_directory);
            }
            // One name for all drafts of a series lets the next write clear away what a power cut has left.
            let draft = self
                .root
                .join(name.split('/').next().unwrap_or_default())
                .join("draft");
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
