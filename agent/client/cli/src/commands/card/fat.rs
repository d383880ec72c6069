//! Reads and writes the files of an image's FAT partition.

use super::partitions::Partition;
use fatfs::{FileSystem, FsOptions};
use std::cell::Cell;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::rc::Rc;

/// Limit for `cmdline.txt` and `config.txt`.
const TEXT_BYTES_MAX: u64 = 1 << 20;
const ENTRY_BYTES: usize = 32;
/// The short name of a directory's entry for itself.
const DOT_NAME: &[u8] = b".          ";

/// A mounted FAT file system. Paths are relative to its root, and ignore case.
pub(super) struct Fat {
    fs: FileSystem<Device>,
    partition: Partition,
    last_dot_offset: Rc<Cell<Option<u64>>>,
}

impl Fat {
    pub(super) fn open(partition: &Partition) -> io::Result<Self> {
        let last_dot_offset = Rc::default();
        let device = Device {
            partition: partition.clone(),
            position: 0,
            last_dot_offset: Rc::clone(&last_dot_offset),
        };
        Ok(Self {
            fs: FileSystem::new(device, FsOptions::new().time_provider(&Clock))?,
            partition: partition.clone(),
            last_dot_offset,
        })
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        let root = self.fs.root_dir();
        root.open_file(path).is_ok() || root.open_dir(path).is_ok()
    }

    pub(super) fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = self.fs.root_dir().open_file(path)?;
        file.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > TEXT_BYTES_MAX {
            Err(io::Error::other(format!("{path} is too large")))
        } else {
            Ok(bytes)
        }
    }

    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::from(self.fs.stats()?.free_clusters()) * self.cluster_bytes())
    }

    /// Returns the space that a file of `size` bytes takes, at most, with its directory entry.
    pub(super) fn bytes_for(&self, size: u64) -> u64 {
        size.next_multiple_of(self.cluster_bytes()) + self.cluster_bytes()
    }

    fn cluster_bytes(&self) -> u64 {
        u64::from(self.fs.cluster_size())
    }

    /// Creates a file or replaces its content.
    pub(super) fn write(&self, path: &str, mut content: impl Read) -> io::Result<()> {
        let mut file = self.fs.root_dir().create_file(path)?;
        io::copy(&mut content, &mut file)?;
        file.truncate()?;
        file.flush()
    }

    /// Creates a directory that does not exist yet.
    ///
    /// fatfs 0.3 puts long-name entries before `.` and `..`, and on FAT32 points `..` at the root's
    /// cluster instead of 0. A board's fsck takes both for damage, so this rewrites the entries.
    pub(super) fn create_dir(&self, path: &str) -> io::Result<()> {
        self.last_dot_offset.set(None);
        self.fs.root_dir().create_dir(path)?;
        let dot_offset = self.last_dot_offset.get();
        let start = dot_offset.ok_or(ErrorKind::AlreadyExists)? - ENTRY_BYTES as u64;
        let mut entries = [[0; ENTRY_BYTES]; 4];
        self.partition.read_at(entries.as_flattened_mut(), start)?;
        let [_, dot, _, mut dot_dot] = entries;
        if !dot_dot.starts_with(b".. ") {
            return Err(io::Error::other("fatfs wrote an unknown directory layout"));
        }
        if !path.contains('/') {
            // The high and the low half of the cluster number.
            dot_dot[20..22].fill(0);
            dot_dot[26..28].fill(0);
        }
        let entries = [dot, dot_dot, [0; ENTRY_BYTES], [0; ENTRY_BYTES]];
        self.partition.write_at(entries.as_flattened(), start)
    }

    pub(super) fn unmount(self) -> io::Result<()> {
        self.fs.unmount()
    }
}

/// The partition as the stream that fatfs needs.
struct Device {
    partition: Partition,
    position: u64,
    /// Where fatfs last wrote [`DOT_NAME`]. It has no other way to tell where a directory is.
    last_dot_offset: Rc<Cell<Option<u64>>>,
}

impl Read for Device {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.partition.read_at(bytes, self.position)?;
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }
}

impl Write for Device {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.partition.write_at(bytes, self.position)?;
        if bytes == DOT_NAME {
            self.last_dot_offset.set(Some(self.position));
        }
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Device {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
            SeekFrom::End(offset) => self.partition.size.checked_add_signed(offset),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

/// Dates new files in UTC, within the years that FAT can store.
#[derive(Debug)]
struct Clock;

impl fatfs::TimeProvider for Clock {
    fn get_current_date(&self) -> fatfs::Date {
        self.get_current_date_time().date
    }

    fn get_current_date_time(&self) -> fatfs::DateTime {
        let now = super::now();
        fatfs::DateTime {
            date: fatfs::Date {
                year: now.year().clamp(1980, 2107) as u16,
                month: now.month() as u16,
                day: now.day() as u16,
            },
            time: fatfs::Time {
                hour: now.hour() as u16,
                min: now.minute() as u16,
                sec: now.second() as u16,
                millis: 0,
            },
        }
    }
}
