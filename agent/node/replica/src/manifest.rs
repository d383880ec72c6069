//! The manifest: an append-only log of a volume's inodes and names.
//!
//! A record is stored as its length, its postcard encoding, and a checksum that covers the checksum
//! before it. So a `Mark` identifies all that precedes it, and a torn tail is recognised.

use crate::attributes::Attributes;
use crate::blocks::{CHUNK, Hash, digest};
use crate::disk::{self, Context, ensure, invalid};
use serde::{Deserialize, Serialize};
use skep_tree::Writeback;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::{fs::File, os::unix::fs::FileExt, sync::Arc};

const RECORD_BYTES_MAX: usize = CHUNK;
/// Records are written in batches of this size.
const BUFFER_BYTES: usize = 64 << 10;

/// An inode's number in the manifest. Free numbers are used again.
pub(crate) type Id = u32;
pub(crate) const ROOT: Id = 0;
/// The hash of a directory's ID and a name in it.
pub(crate) type LinkKey = [u8; 12];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Record {
    /// Creates the inode if it is new.
    Attributes(Id, Attributes),
    State(Id, State, Origin),
    Remove(Id),
    Link {
        parent: Id,
        name: Vec<u8>,
        child: Id,
    },
    Unlink(LinkKey),
}

/// An inode's data, and how the primary recognises it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    /// Which of the primary's inodes it was, or 0. A wrong one costs traffic, never correctness.
    pub(crate) identity: u64,
    /// While that inode has this stamp, it is unchanged. 0 says nothing.
    pub(crate) stamp: u64,
    pub(crate) size: u64,
    pub(crate) content: Hash,
}

/// Where a `State` comes from. A round commits only what the primary has confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    #[default]
    Replica,
    /// The replica found other data than it had received.
    Damage,
    Primary,
}

/// The end of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) offset: u32,
    pub(crate) checksum: [u8; 8],
}

impl Mark {
    fn after(self, body: &[u8]) -> io::Result<Self> {
        let offset = self.offset.checked_add(body.len() as u32 + 12);
        Ok(Self {
            offset: offset
                .ok_or_else(|| invalid("the manifest exceeds 4 GiB; split the volume"))?,
            checksum: digest(&[&self.checksum, body]),
        })
    }
}

/// Reads a record into `body`, and returns its checksum.
fn read_record(reader: &mut impl Read, body: &mut Vec<u8>) -> io::Result<[u8; 8]> {
    let mut length = [0; 4];
    let mut checksum = [0; 8];
    reader.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    ensure(length <= RECORD_BYTES_MAX, "a record is too long")?;
    body.resize(length, 0);
    reader.read_exact(body)?;
    reader.read_exact(&mut checksum)?;
    Ok(checksum)
}

fn decode(body: &[u8]) -> io::Result<Record> {
    postcard::from_bytes(body).map_err(|_| invalid("a record is malformed"))
}

/// Reads a record at an offset that `scan` has reported.
pub(crate) fn read_at(mut file: &File, offset: u32) -> io::Result<Record> {
    let mut body = Vec::new();
    file.seek(SeekFrom::Start(offset.into()))?;
    read_record(&mut file, &mut body)?;
    decode(&body)
}

/// Visits the intact records from `mark` up to the offset `end`, and returns where they stop.
pub(crate) fn scan(
    path: &Path,
    mut mark: Mark,
    end: u32,
    visit: &mut dyn FnMut(Record, u32) -> io::Result<()>,
) -> io::Result<Mark> {
    let Some(mut file) = disk::if_found(disk::open(path))? else {
        return Ok(mark);
    };
    file.seek(SeekFrom::Start(mark.offset.into()))?;
    let mut reader = BufReader::new(file);
    let mut body = Vec::new();
    while mark.offset < end {
        let checksum = match read_record(&mut reader, &mut body) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::InvalidData
                ) =>
            {
                break;
            }
            other => other.on("read", path)?,
        };
        let next = mark.after(&body)?;
        if next.checksum != checksum {
            break;
        }
        decode(&body)
            .and_then(|record| visit(record, mark.offset))
            .on("read", path)?;
        mark = next;
    }
    Ok(mark)
}

/// Appends to a manifest.
pub(crate) struct Appender {
    path: PathBuf,
    file: Arc<File>,
    buffer: Vec<u8>,
    writeback: Writeback,
    pub(crate) end: Mark,
}

impl Appender {
    /// Opens or creates the manifest, and cuts off what follows `end`.
    pub(crate) fn open(path: PathBuf, end: Mark) -> io::Result<Self> {
        let file = Arc::new(disk::open_rw(&path)?);
        if file.metadata()?.len() != u64::from(end.offset) {
            file.set_len(end.offset.into()).on("truncate", &path)?;
        }
        Ok(Self {
            path,
            file,
            buffer: Vec::new(),
            writeback: Writeback::default(),
            end,
        })
    }

    pub(crate) fn append(&mut self, record: &Record) -> io::Result<()> {
        let body = postcard::to_vec(record).map_err(io::Error::other)?;
        ensure(body.len() <= RECORD_BYTES_MAX, "a record is too long")?;
        self.end = self.end.after(&body)?;
        self.buffer
            .extend_from_slice(&(body.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&body);
        self.buffer.extend_from_slice(&self.end.checksum);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        disk::before_write(&self.path);
        let offset = u64::from(self.end.offset) - self.buffer.len() as u64;
        self.file
            .write_all_at(&self.buffer, offset)
            .on("write", &self.path)?;
        self.writeback
            .wrote(&self.file, self.buffer.len())
            .on("write", &self.path)?;
        self.buffer.clear();
        Ok(())
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        disk::sync(&self.path)
    }
}
