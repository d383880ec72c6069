//! Compresses full log files with gzip.
//!
//! The agent does this because a shim cannot spare the memory. The compressed file atomically
//! replaces the plain one under the same name. A crash therefore leaves one of the two, the shim
//! rotates it out like any other file, and readers that have the plain file open can continue. File
//! offsets always refer to the uncompressed data.

use super::{FOLDER, file_name, files};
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
const MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

/// Compresses the full log files of the given tasks. Returns false if any could not be compressed.
/// Blocks.
///
/// `staged` is a temporary path on the same file system. It must be outside the task directories,
/// which may be removed concurrently.
pub(crate) fn pack<'a>(task_dirs: impl IntoIterator<Item = &'a Path>, staged: &Path) -> bool {
    // Remove a leftover from a crash, even if there is nothing to compress.
    let _ = fs::remove_file(staged);
    let mut all = true;
    for task_dir in task_dirs {
        if let Err(error) = pack_ring(task_dir, staged) {
            log::warn!(
                "{}: failed to compress the log: {error}",
                task_dir.display()
            );
            all = false;
        }
    }
    all
}

fn pack_ring(task_dir: &Path, staged: &Path) -> io::Result<()> {
    let folder = task_dir.join(FOLDER);
    let mut full = files(&folder);
    // The newest is still written to.
    full.pop();
    for number in full {
        let path = folder.join(file_name(number));
        let packed = File::open(&path).and_then(|file| match is_packed(&file) {
            true => Ok(()),
            false => replace(file, &path, staged),
        });
        match packed {
            // The shim has rotated the file out.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

pub(super) fn is_packed(file: &File) -> bool {
    let mut head = [0; MAGIC.len()];
    file.read_exact_at(&mut head, 0).is_ok() && head == MAGIC
}

fn replace(plain: File, path: &Path, staged: &Path) -> io::Result<()> {
    let replaced = write(plain, staged).and_then(|()| {
        // Unlike a plain rename, an exchange does not recreate a deleted file.
        let exchanged = renameat_with(CWD, staged, CWD, path, RenameFlags::EXCHANGE);
        exchanged.map_err(io::Error::from)
    });
    // This is now the plain file, or an incomplete compressed one.
    let _ = fs::remove_file(staged);
    replaced
}

/// Writes the compressed copy and syncs it, because the plain file that it replaces may already be
/// durable.
fn write(mut plain: File, staged: &Path) -> io::Result<()> {
    let mut packed = GzEncoder::new(File::create(staged)?, Compression::default());
    io::copy(&mut plain, &mut packed)?;
    packed.finish()?.sync_data()
}

/// Reads the uncompressed contents of a log file.
pub(super) enum Source {
    Plain(File),
    /// A gzip stream and the number of uncompressed bytes read from it.
    Packed(Box<GzDecoder<File>>, u64),
}

impl Source {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(match is_packed(&file) {
            true => Self::Packed(Box::new(GzDecoder::new(file)), 0),
            false => Self::Plain(file),
        })
    }

    /// Reads at `offset`, which must not be before the end of the previous read: a gzip stream
    /// cannot seek backwards.
    pub(super) fn read_at(&mut self, space: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read_at(space, offset),
            Self::Packed(text, at) => {
                let ahead = offset.saturating_sub(*at);
                *at += io::copy(&mut text.by_ref().take(ahead), &mut io::sink())?;
                let length = text.read(space)?;
                *at += length as u64;
                Ok(length)
            }
        }
    }
}
