//! Reads and paced writes at any offset of a blob that is spread over its bodies and the rest.
//!
//! Invariant: a reader keeps working when the files are moved, or deleted in favour of the layer.

use super::layout::Layout;
use crate::store::{Blob, lock};
use rustix::fs::{AtFlags, Mode, OFlags};
use skep_tree::Writeback;
use std::{
    fs::{self, File},
    io,
    os::fd::BorrowedFd,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
};

const LAYOUT_FILE: &str = "layout";
/// The file with all other bytes, once it has moved into the directory of the bodies.
const REST_FILE: &str = "rest";
/// The unit of `st_blocks`, in bytes.
const SECTOR_BYTES: u64 = 512;

pub(crate) struct StagedFile {
    path: PathBuf,
    rest: Arc<File>,
    /// The directory of the bodies, once there is one.
    dir: Option<File>,
    pub(super) layout: Layout,
    writer: Mutex<Writer>,
    /// The same bytes in the form that has replaced these files.
    pub(super) successor: OnceLock<Blob>,
}

#[derive(Default)]
struct Writer {
    writeback: Writeback,
    /// The body that was written last, and its start.
    body: Option<(u64, Arc<File>)>,
}

impl StagedFile {
    /// Opens or creates a blob whose layout is not known yet.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        Ok(Self::new(path, options.open(path)?))
    }

    pub(super) fn new(path: &Path, rest: File) -> Self {
        Self {
            path: path.to_owned(),
            rest: Arc::new(rest),
            dir: File::open(bodies_dir(path)).ok(),
            layout: Layout::default(),
            writer: Mutex::default(),
            successor: OnceLock::new(),
        }
    }

    /// Opens or creates a blob of `size` bytes. What an earlier attempt began without a layout stays
    /// so, and its layout applies if none is `offered`.
    pub(crate) fn with_layout(path: &Path, size: u64, offered: &[u8]) -> io::Result<Self> {
        let mut file = Self::open(path)?;
        if offered.is_empty() {
            let stored = fs::read(bodies_dir(path).join(LAYOUT_FILE));
            file.layout = Layout::parse(&stored.unwrap_or_default(), size);
        } else if file.dir.is_some() || file.rest.metadata()?.len() == 0 {
            file.layout = Layout::parse(offered, size);
        }
        file.set_size(size)?;
        Ok(file)
    }

    /// Opens the complete blob that `move_to` left in `dir`.
    pub(super) fn open_moved(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            dir: Some(File::open(dir)?),
            layout: Layout::parse(&fs::read(dir.join(LAYOUT_FILE))?, u64::MAX),
            ..Self::new(dir, File::open(dir.join(REST_FILE))?)
        })
    }

    /// Sets the blob's size, and stores its layout.
    pub(super) fn set_size(&mut self, size: u64) -> io::Result<()> {
        self.layout.truncate(size);
        self.create_dir()?;
        let dir = bodies_dir(&self.path);
        if self.has_bodies() {
            fs::write(dir.join(LAYOUT_FILE), self.layout.to_bytes())?;
        } else if self.dir.take().is_some() {
            fs::remove_dir_all(dir)?;
        }
        self.rest.set_len(self.layout.rest_bytes(size))
    }

    /// Creates the directory of the bodies, if the layout needs it.
    pub(super) fn create_dir(&mut self) -> io::Result<()> {
        if self.has_bodies() && self.dir.is_none() {
            let dir = bodies_dir(&self.path);
            fs::create_dir_all(&dir)?;
            self.dir = Some(File::open(dir)?);
        }
        Ok(())
    }

    /// Returns the path at which the blob was written.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn has_bodies(&self) -> bool {
        !self.layout.is_empty()
    }

    pub(crate) fn size(&self) -> io::Result<u64> {
        Ok(self
            .rest
            .metadata()?
            .len()
            .saturating_add(self.layout.body_bytes()))
    }

    /// Returns how many bytes from `offset` on are in one file.
    pub(super) fn stored_from(&self, offset: u64) -> u64 {
        let place = self.layout.locate(offset);
        let metadata = match place.body {
            Some(start) => self
                .open_body(start, OFlags::RDONLY)
                .and_then(|it| it.metadata()),
            None => self.rest.metadata(),
        };
        metadata.map_or(0, |it| {
            it.len().saturating_sub(place.offset).min(place.length)
        })
    }

    /// Ends the writing, after which a body can be executed.
    pub(crate) fn finish(&self) -> io::Result<()> {
        std::mem::take(&mut *lock(&self.writer)).writeback.finish()
    }

    /// Makes the content durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.has_bodies() {
            // An fsync of each body would flush the disk's cache thousands of times.
            Ok(rustix::fs::syncfs(&self.rest)?)
        } else {
            self.rest.sync_all()
        }
    }

    /// Moves all files into the new directory `to`.
    pub(super) fn move_to(&self, to: &Path) -> io::Result<()> {
        let dir = bodies_dir(&self.path);
        fs::rename(&self.path, dir.join(REST_FILE))?;
        fs::rename(dir, to)
    }

    /// Hard-links these bytes of the blob as `name` in `parent`, and opens the file. Returns `None`
    /// unless they are exactly one body, which no other layer has.
    pub(crate) fn link(
        &self,
        start: u64,
        length: u64,
        parent: BorrowedFd<'_>,
        name: &[u8],
    ) -> Option<File> {
        let place = self.layout.locate(start);
        if (place.body, place.length) != (Some(start), length) {
            return None;
        }
        let file = self.open_body(start, OFlags::RDONLY).ok()?;
        file.metadata()
            .ok()
            .filter(|it| (it.len(), it.nlink()) == (length, 1))?;
        let dir = self.dir.as_ref()?;
        rustix::fs::linkat(dir, start.to_string(), parent, name, AtFlags::empty()).ok()?;
        Some(file)
    }

    fn open_body(&self, start: u64, flags: OFlags) -> io::Result<File> {
        let dir = self.dir.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let flags = flags | OFlags::NOATIME | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(rustix::fs::openat(dir, start.to_string(), flags, mode)?.into())
    }
}

impl FileExt for StagedFile {
    /// A body that is missing or short reads as the end of the blob.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let place = self.layout.locate(offset);
        let count = buf.len().min(place.length.try_into().unwrap_or(usize::MAX));
        let buf = buf.get_mut(..count).unwrap_or_default();
        match place
            .body
            .map(|start| self.open_body(start, OFlags::RDONLY))
        {
            None => self.rest.read_at(buf, place.offset),
            Some(Err(e)) if e.kind() == io::ErrorKind::NotFound => self
                .successor
                .get()
                .map_or(Ok(0), |blob| blob.read_at(buf, offset)),
            Some(body) => body?.read_at(buf, place.offset),
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let place = self.layout.locate(offset);
        let bytes = bytes
            .get(..place.length.try_into().unwrap_or(usize::MAX))
            .unwrap_or(bytes);
        let mut writer = lock(&self.writer);
        let file = match (place.body, &writer.body) {
            (None, _) => Arc::clone(&self.rest),
            (Some(start), Some((open, file))) if start == *open => Arc::clone(file),
            (Some(start), _) => {
                let file = Arc::new(self.open_body(start, OFlags::WRONLY | OFlags::CREATE)?);
                writer.body = Some((start, Arc::clone(&file)));
                file
            }
        };
        let count = file.write_at(bytes, place.offset)?;
        writer.writeback.wrote(&file, count)?;
        Ok(count)
    }
}

fn bodies_dir(path: &Path) -> PathBuf {
    path.with_extension("files")
}

/// Returns the disk space that the unfinished blob at `path` takes.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    let bodies = fs::read_dir(bodies_dir(path))
        .into_iter()
        .flatten()
        .flatten();
    let all = bodies
        .map(|entry| entry.metadata())
        .chain([fs::metadata(path)]);
    all.flatten().map(|it| it.blocks() * SECTOR_BYTES).sum()
}

/// Deletes the unfinished blob at `path`.
pub(crate) fn discard(path: &Path) -> io::Result<()> {
    let _ = fs::remove_dir_all(bodies_dir(path));
    fs::remove_file(path)
}
