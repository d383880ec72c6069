//! Encodes entries as a PAX archive, with GNU tar's records for attributes, ACLs and holes.
//!
//! Invariant: each chunk but the last ends where a header has promised more. GNU tar would take an
//! archive that is cut between two entries for a complete one.

use super::entry::{
    BLOCK_BYTES, BUFFER_BYTES, EXTENTS_MAX, Entry, RECORDS_BYTES_MAX, XATTR_PREFIX, invalid,
};
use super::{acl, walk};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use tar::{EntryType, Header};

/// The length of a header's fields for a name and a link's target.
const NAME_BYTES: usize = 100;
/// The name under which a tar that knows no holes extracts a sparse file's encoding.
const SPARSE_PREFIX: &str = "./GNUSparseFile.0/";

pub(crate) struct TarWriter<'a> {
    send: &'a dyn Fn(Vec<u8>) -> io::Result<()>,
    chunk: Vec<u8>,
}

impl<'a> TarWriter<'a> {
    pub(crate) fn new(send: &'a dyn Fn(Vec<u8>) -> io::Result<()>) -> Self {
        Self {
            send,
            chunk: Vec::new(),
        }
    }

    /// Appends a tree that nothing changes.
    pub(crate) fn append_tree(&mut self, root: &Path) -> io::Result<()> {
        walk::entries(root, &mut |entry, found| {
            self.append(entry, &|| found.open())
        })
    }

    /// Sends the last chunk, which marks the archive as complete.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.chunk.extend([0; 2 * BLOCK_BYTES]);
        (self.send)(self.chunk)
    }

    pub(super) fn append(
        &mut self,
        entry: &Entry,
        open: &dyn Fn() -> io::Result<File>,
    ) -> io::Result<()> {
        if entry.size == 0 {
            return self.headers(entry, 0, false);
        }
        let file = open()?;
        let extents = extents(entry, &file)?;
        let stored: u64 = extents.iter().map(|it| it.end - it.start).sum();
        let mut map = Vec::new();
        if stored < entry.size {
            map.extend(format!("{}\n", extents.len()).bytes());
            for it in &extents {
                map.extend(format!("{}\n{}\n", it.start, it.end - it.start).bytes());
            }
            map.resize(map.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        self.headers(entry, map.len() as u64 + stored, !map.is_empty())?;
        self.body(&map)?;
        for extent in extents {
            for at in extent.clone().step_by(BUFFER_BYTES) {
                let length = (extent.end - at).min(BUFFER_BYTES as u64) as usize;
                file.read_exact_at(self.body_space(length)?, at)?;
            }
        }
        self.pad(stored);
        Ok(())
    }

    fn headers(&mut self, entry: &Entry, size: u64, is_sparse: bool) -> io::Result<()> {
        let (mut records, mut name) = (metadata_records(entry), entry.path.clone());
        name.extend(entry.kind().is_dir().then_some(b'/'));
        if is_sparse {
            records.extend(record(b"GNU.sparse.major", b"1"));
            records.extend(record(b"GNU.sparse.minor", b"0"));
            records.extend(record(b"GNU.sparse.name", &name));
            records.extend(record(
                b"GNU.sparse.realsize",
                entry.size.to_string().as_bytes(),
            ));
            name = [SPARSE_PREFIX.as_bytes(), &name].concat();
        } else if name.len() > NAME_BYTES {
            records.extend(record(b"path", &name));
        }
        if records.len() > RECORDS_BYTES_MAX {
            return Err(invalid(format!(
                "its attributes exceed {RECORDS_BYTES_MAX} bytes"
            )));
        }
        let pax = Entry {
            kind: EntryType::XHeader.as_byte(),
            ..Entry::default()
        };
        self.header(&pax, b"./PaxHeader", records.len() as u64)?;
        self.body(&records)?;
        self.pad(records.len() as u64);
        self.header(entry, &name, size)
    }

    /// A number that is too large for its octal field is stored in base 256, as by GNU tar.
    fn header(&mut self, entry: &Entry, name: &[u8], size: u64) -> io::Result<()> {
        let mut header = Header::new_ustar();
        let fields = header.as_old_mut();
        for (field, text) in [
            (&mut fields.name, name),
            (&mut fields.linkname, &entry.link),
        ] {
            let length = text.len().min(NAME_BYTES);
            field[..length].copy_from_slice(&text[..length]);
        }
        header.set_entry_type(entry.kind());
        header.set_mode(entry.mode);
        header.set_uid(entry.owner.0.into());
        header.set_gid(entry.owner.1.into());
        header.set_mtime(entry.mtime.0.try_into().unwrap_or(0));
        header.set_size(size);
        header.set_device_major(entry.device.0)?;
        header.set_device_minor(entry.device.1)?;
        header.set_cksum();
        self.chunk.extend_from_slice(header.as_bytes());
        Ok(())
    }

    fn body(&mut self, bytes: &[u8]) -> io::Result<()> {
        for part in bytes.chunks(BUFFER_BYTES) {
            self.body_space(part.len())?.copy_from_slice(part);
        }
        Ok(())
    }

    /// Returns room for the next bytes of a body. Only here does a chunk end.
    fn body_space(&mut self, length: usize) -> io::Result<&mut [u8]> {
        if self.chunk.len() >= BUFFER_BYTES {
            (self.send)(std::mem::take(&mut self.chunk))?;
        }
        let start = self.chunk.len();
        self.chunk.resize(start + length, 0);
        Ok(&mut self.chunk[start..])
    }

    fn pad(&mut self, size: u64) {
        let padding = size.next_multiple_of(BLOCK_BYTES as u64) - size;
        self.chunk.resize(self.chunk.len() + padding as usize, 0);
    }
}

/// Returns the ranges to store. The last one reaches the end of the file, even if it is empty.
fn extents(entry: &Entry, file: &File) -> io::Result<Vec<Range<u64>>> {
    let (mut extents, mut done, size) = (Vec::new(), 0, entry.size);
    while done < size {
        let extent = match entry.is_sparse && extents.len() + 1 < EXTENTS_MAX {
            true => walk::next_data(file, done..size)?.unwrap_or(size..size),
            false => done..size,
        };
        done = extent.end;
        extents.push(extent);
    }
    Ok(extents)
}

fn metadata_records(entry: &Entry) -> Vec<u8> {
    let mtime = match entry.mtime {
        (seconds @ ..0, nanos @ 1..) => format!("-{}.{:09}", -(seconds + 1), 1_000_000_000 - nanos),
        (seconds, nanos) => format!("{seconds}.{nanos:09}"),
    };
    let mut records = record(b"mtime", mtime.as_bytes());
    if entry.link.len() > NAME_BYTES {
        records.extend(record(b"linkpath", &entry.link));
    }
    for (name, value) in &entry.xattrs {
        let mut key = XATTR_PREFIX.to_vec();
        for byte in name {
            match byte {
                b'%' | b'=' => key.extend(format!("%{byte:X}").bytes()),
                _ => key.push(*byte),
            }
        }
        records.extend(record(&key, value));
        if let Some((_, key)) = acl::KINDS.iter().find(|it| it.0 == name)
            && let Some(text) = acl::to_text(value)
        {
            records.extend(record(key, text.as_bytes()));
        }
    }
    records
}

/// Encodes `LENGTH KEY=VALUE\n`, where the length counts its own digits.
fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let (rest, digits) = (key.len() + value.len() + 3, |n: usize| {
        n.ilog10() as usize + 1
    });
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}
