//! Compresses full log files with gzip.
//!
//! The agent does this because a shim cannot spare the memory. The compressed file atomically
//! replaces the plain one under the same name. A crash therefore leaves one of the two, the shim
//! rotates it out like any other file, and readers that have the plain file open can continue. File
//! offsets always refer to the uncompressed data.

use super::{LOG_DIR, file_name, file_numbers};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The first bytes of a gzip file. In a plain log file they would encode an impossibly large record
/// length.
const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

/// Compresses the full log files of the given tasks. Returns false if any could not be compressed.
/// Blocks.
///
/// `temp_path` is a temporary path on the same file system. It must be outside the task
/// directories, which may be removed concurrently.
pub fn compress_logs<'a>(task_dirs: impl IntoIterator<Item = &'a Path>, temp_path: &Path) -> bool {
    // Remove a leftover from a crash, even if there is nothing to compress.
    let _ = fs::remove_file(temp_path);
    let mut all_ok = true;
    for task_dir in task_dirs {
        if let Err(error) = compress_task_logs(task_dir, temp_path) {
            log::warn!(
                "{}: failed to compress the log: {error}",
                task_dir.display()
            );
            all_ok = false;
        }
    }
    all_ok
}

fn compress_task_logs(task_dir: &Path, temp_path: &Path) -> io::Result<()> {
    let dir = task_dir.join(LOG_DIR);
    let mut full = file_numbers(&dir);
    // The newest is still written to.
    full.pop();
    for number in full {
        let path = dir.join(file_name(number));
        let compressed = File::open(&path).and_then(|file| {
            if is_compressed(&file) {
                Ok(())
            } else {
                replace_with_compressed(file, &path, temp_path)
            }
        });
        match compressed {
            // The shim has rotated the file out.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

pub(super) fn is_compressed(file: &File) -> bool {
    let mut head = [0; GZIP_MAGIC.len()];
    file.read_exact_at(&mut head, 0).is_ok() && head == GZIP_MAGIC
}

fn replace_with_compressed(plain: File, path: &Path, temp_path: &Path) -> io::Result<()> {
    let replaced = write_compressed(plain, temp_path).and_then(|()| {
        // Unlike a plain rename, an exchange does not recreate a deleted file.
        let exchanged = renameat_with(CWD, temp_path, CWD, path, RenameFlags::EXCHANGE);
        exchanged.map_err(io::Error::from)
    });
    // This is now the plain file, or an incomplete compressed one.
    let _ = fs::remove_file(temp_path);
    replaced
}

/// Writes the compressed copy and syncs it, because the plain file that it replaces may already be
/// durable.
fn write_compressed(mut plain: File, temp_path: &Path) -> io::Result<()> {
    let mut compressed = GzEncoder::new(File::create(temp_path)?, Compression::default());
    io::copy(&mut plain, &mut compressed)?;
    compressed.finish()?.sync_data()
}

/// Reads the uncompressed contents of a log file.
pub(super) enum LogFile {
    Plain(File),
    /// A gzip stream and the number of uncompressed bytes read from it.
    Gzip(Box<GzDecoder<File>>, u64),
}

impl LogFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(if is_compressed(&file) {
            Self::Gzip(Box::new(GzDecoder::new(file)), 0)
        } else {
            Self::Plain(file)
        })
    }

    /// Reads at `offset`, which must not be before the end of the previous read: a gzip stream
    /// cannot seek backwards.
    pub(super) fn read_at(&mut self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read_at(buf, offset),
            Self::Gzip(decoder, position) => {
                let ahead = offset.saturating_sub(*position);
                *position += io::copy(&mut decoder.by_ref().take(ahead), &mut io::sink())?;
                let length = decoder.read(buf)?;
                *position += length as u64;
                Ok(length)
            }
        }
    }
}
