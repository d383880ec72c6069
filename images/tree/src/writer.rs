//! Encodes entries as a tar.
//!
//! Invariants: the bytes of each format are fixed, because digests identify layers, bundles and
//! project files. Only [`TarWriter::finish`] marks the archive as complete, so a failure never
//! leaves one that looks whole.

use crate::{BLOCK_BYTES, BUFFER_BYTES, EXTENTS_MAX, Entry, Kind, acl, invalid, next_data, pax};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The length of a header's fields for a name and a link's target.
const NAME_BYTES: usize = 100;
/// Maximum size of one entry's PAX records, as in Go.
const RECORDS_BYTES_MAX: usize = 1 << 20;
/// Maximum extents in the GNU format. Their map stays below the 1 MiB that Go reads.
const GNU_EXTENTS_MAX: usize = 1 << 15;
/// The name under which a tar that knows no holes extracts a sparse file's encoding.
const SPARSE_PREFIX: &[u8] = b"./GNUSparseFile.0/";

/// How an archive stores what a plain header cannot hold. Only `Pax` has fractions of a second, or
/// times before 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Plain headers, for short names. Paths are normalised, and attributes are left out.
    Ustar,
    /// GNU tar's long names and holes, which every version of skep reads. Paths are
    /// normalised, and attributes are left out.
    Gnu,
    /// GNU headers, with PAX records only for long names and attributes. It has no holes, which OCI
    /// advises against in a layer.
    Layer,
    /// All metadata, with GNU tar's records for attributes, ACLs and holes. Each write to the output
    /// but the last ends where a header has promised more, because GNU tar would take an archive
    /// that is cut between two entries for a complete one.
    Pax,
}

impl Format {
    /// Returns the blocks that precede the content of `entry`.
    pub fn headers(self, entry: &Entry) -> io::Result<Vec<u8>> {
        self.encode(entry, None)
    }

    /// `extents` are the ranges to store of a sparse file.
    fn encode(self, entry: &Entry, extents: Option<&[Range<u64>]>) -> io::Result<Vec<u8>> {
        match self {
            Self::Ustar => normalised_headers(header(Header::new_ustar(), entry)?, entry),
            Self::Gnu => gnu_headers(entry, extents),
            Self::Layer => layer_headers(entry),
            Self::Pax => pax_headers(entry, extents),
        }
    }
}

type FindData<'a> = &'a dyn Fn(Range<u64>) -> io::Result<Option<Range<u64>>>;

/// Writes an archive to `W` in chunks of about `BUFFER_BYTES`.
pub struct TarWriter<W> {
    output: W,
    format: Format,
    chunk: Vec<u8>,
    sent_bytes: u64,
}

impl<W: Write> TarWriter<W> {
    pub fn new(output: W, format: Format) -> Self {
        Self {
            output,
            format,
            chunk: Vec::new(),
            sent_bytes: 0,
        }
    }

    /// Appends an entry with the first `entry.size` bytes of `content`.
    ///
    /// # Errors
    /// `UnexpectedEof` if `content` is shorter.
    pub fn append(&mut self, entry: &Entry, mut content: impl Read) -> io::Result<()> {
        self.begin(&self.format.headers(entry)?)?;
        self.copy(&mut content, entry.size)?;
        self.pad();
        Ok(())
    }

    /// Appends a regular file, without its holes if the format allows that.
    pub fn append_sparse(&mut self, entry: &Entry, mut file: &File) -> io::Result<()> {
        let source = file;
        self.append_extents(entry, &mut file, &|range| next_data(source, range))
    }

    /// Like `append_sparse`, for content of which `find_data` returns the first extent in a range.
    pub fn append_extents(
        &mut self,
        entry: &Entry,
        content: &mut (impl Read + Seek),
        find_data: FindData<'_>,
    ) -> io::Result<()> {
        let extents_max = match self.format {
            Format::Ustar | Format::Layer => 1,
            Format::Gnu => GNU_EXTENTS_MAX,
            Format::Pax => EXTENTS_MAX,
        };
        let extents = find_extents(find_data, entry.size, extents_max)?;
        let has_holes = data_bytes(&extents) < entry.size;
        let headers = self.format.encode(entry, has_holes.then_some(&extents))?;
        self.begin(&headers)?;
        for extent in extents {
            content.seek(SeekFrom::Start(extent.start))?;
            self.copy(content, extent.end - extent.start)?;
        }
        self.pad();
        Ok(())
    }

    /// Marks the archive as complete. Returns its size in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        self.chunk.extend([0; 2 * BLOCK_BYTES as usize]);
        self.send()?;
        self.output.flush()?;
        Ok(self.sent_bytes)
    }

    fn begin(&mut self, headers: &[u8]) -> io::Result<()> {
        // In the PAX format the first block promises records, so a chunk may end after it.
        let (first, rest) = headers.split_at(BLOCK_BYTES as usize);
        self.chunk.extend_from_slice(first);
        self.send_if_full()?;
        self.chunk.extend_from_slice(rest);
        Ok(())
    }

    fn copy(&mut self, content: &mut dyn Read, mut remaining: u64) -> io::Result<()> {
        while remaining > 0 {
            self.send_if_full()?;
            let start = self.chunk.len();
            let length = remaining.min((BUFFER_BYTES - start) as u64);
            self.chunk.resize(start + length as usize, 0);
            content.read_exact(&mut self.chunk[start..])?;
            remaining -= length;
        }
        Ok(())
    }

    fn pad(&mut self) {
        let end = (self.sent_bytes + self.chunk.len() as u64).next_multiple_of(BLOCK_BYTES);
        self.chunk.resize((end - self.sent_bytes) as usize, 0);
    }

    fn send_if_full(&mut self) -> io::Result<()> {
        if self.chunk.len() >= BUFFER_BYTES {
            self.send()
        } else {
            Ok(())
        }
    }

    fn send(&mut self) -> io::Result<()> {
        self.output.write_all(&self.chunk)?;
        self.sent_bytes += self.chunk.len() as u64;
        self.chunk.clear();
        Ok(())
    }
}

/// Returns at most `count_max` ranges to store, which include any further holes. The last one
/// reaches the end of the file, even if it is empty.
fn find_extents(
    find_data: FindData<'_>,
    size: u64,
    count_max: usize,
) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut done = 0;
    while done < size {
        let extent = if extents.len() + 1 < count_max {
            find_data(done..size)?.unwrap_or(size..size)
        } else {
            done..size
        };
        done = extent.end;
        extents.push(extent);
    }
    Ok(extents)
}

fn data_bytes(extents: &[Range<u64>]) -> u64 {
    extents.iter().map(|extent| extent.end - extent.start).sum()
}

/// Sets all fields but the names and the checksum. A number that is too large for its octal field is
/// stored in base 256, as by GNU tar.
fn header(mut header: Header, entry: &Entry) -> io::Result<Header> {
    let flag = entry.kind.flag();
    let flag = flag.ok_or_else(|| invalid("a tar cannot store a socket"))?;
    header.as_old_mut().linkflag = [flag];
    header.set_mode(entry.mode);
    header.set_uid(entry.uid.into());
    header.set_gid(entry.gid.into());
    header.set_mtime(entry.mtime.seconds.try_into().unwrap_or(0));
    header.set_size(entry.size);
    if let Some(device) = entry.device {
        header.set_device_major(device.major)?;
        header.set_device_minor(device.minor)?;
    }
    Ok(header)
}

/// Leaves the names to the tar crate, which adds GNU tar's headers for long ones.
fn normalised_headers(mut header: Header, entry: &Entry) -> io::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    match entry.kind {
        Kind::Symlink | Kind::HardLink => {
            builder.append_link(&mut header, entry.os_path(), entry.os_link())?;
        }
        _ => builder.append_data(&mut header, entry.os_path(), io::empty())?,
    }
    Ok(std::mem::take(builder.get_mut()))
}

fn gnu_headers(entry: &Entry, extents: Option<&[Range<u64>]>) -> io::Result<Vec<u8>> {
    let mut header = header(Header::new_gnu(), entry)?;
    let Some(mut extents) = extents else {
        return normalised_headers(header, entry);
    };
    header.set_entry_type(EntryType::GNUSparse);
    header.set_size(data_bytes(extents));
    let gnu = header.as_gnu_mut().ok_or(io::ErrorKind::InvalidData)?;
    gnu.set_real_size(entry.size);
    extents = fill_map(&mut gnu.sparse, extents);
    gnu.set_is_extended(!extents.is_empty());
    let mut blocks = normalised_headers(header, entry)?;
    while !extents.is_empty() {
        let mut more = GnuExtSparseHeader::new();
        extents = fill_map(&mut more.sparse, extents);
        more.set_is_extended(!extents.is_empty());
        blocks.extend_from_slice(more.as_bytes());
    }
    Ok(blocks)
}

/// Returns the extents for which `slots` has no room.
fn fill_map<'a>(slots: &mut [GnuSparseHeader], extents: &'a [Range<u64>]) -> &'a [Range<u64>] {
    for (slot, extent) in slots.iter_mut().zip(extents) {
        slot.set_offset(extent.start);
        slot.set_length(extent.end - extent.start);
    }
    extents.get(slots.len()..).unwrap_or_default()
}

/// The names stay as they are: Docker's client matches entries by prefix, so it needs `./` and `/`.
fn layer_headers(entry: &Entry) -> io::Result<Vec<u8>> {
    let mut records = xattr_records(entry);
    records.extend(long_name_record(b"path", &entry.path));
    records.extend(long_name_record(b"linkpath", &entry.link));
    let mut blocks = Vec::new();
    if !records.is_empty() {
        blocks = extended_header(Header::new_ustar(), &records)?;
    }
    let header = header(Header::new_gnu(), entry)?;
    blocks.extend(with_names(header, &entry.path, &entry.link).as_bytes());
    Ok(blocks)
}

fn pax_headers(entry: &Entry, extents: Option<&[Range<u64>]>) -> io::Result<Vec<u8>> {
    let mut records = pax::record(b"mtime", pax::format_time(entry.mtime).as_bytes());
    records.extend(long_name_record(b"linkpath", &entry.link));
    records.extend(xattr_records(entry));
    for kind in &acl::KINDS {
        let acl = entry.xattrs.iter().find(|xattr| xattr.name == kind.xattr);
        if let Some(text) = acl.and_then(|xattr| acl::to_text(&xattr.value)) {
            records.extend(pax::record(kind.pax_key, text.as_bytes()));
        }
    }
    let mut own_header = header(Header::new_ustar(), entry)?;
    let mut path = entry.path.clone();
    let mut map = Vec::new();
    if let Some(extents) = extents {
        records.extend(pax::record(b"GNU.sparse.major", b"1"));
        records.extend(pax::record(b"GNU.sparse.minor", b"0"));
        records.extend(pax::record(b"GNU.sparse.name", &path));
        let size = entry.size.to_string();
        records.extend(pax::record(b"GNU.sparse.realsize", size.as_bytes()));
        path = [SPARSE_PREFIX, &path].concat();
        writeln!(map, "{}", extents.len())?;
        for extent in extents {
            writeln!(map, "{}\n{}", extent.start, extent.end - extent.start)?;
        }
        pad_to_block(&mut map);
        own_header.set_size(map.len() as u64 + data_bytes(extents));
    } else {
        records.extend(long_name_record(b"path", &path));
    }
    let named = header(Header::new_ustar(), &Entry::default())?;
    let mut blocks = extended_header(with_names(named, b"./PaxHeader", b""), &records)?;
    blocks.extend(with_names(own_header, &path, &entry.link).as_bytes());
    blocks.extend(map);
    Ok(blocks)
}

fn xattr_records(entry: &Entry) -> Vec<u8> {
    let records = entry.xattrs.iter().flat_map(|xattr| {
        let key = [pax::XATTR_PREFIX, &pax::escape(&xattr.name)].concat();
        pax::record(&key, &xattr.value)
    });
    records.collect()
}

/// Returns nothing for a name that fits the header.
fn long_name_record(key: &[u8], name: &[u8]) -> Vec<u8> {
    if name.len() > NAME_BYTES {
        pax::record(key, name)
    } else {
        Vec::new()
    }
}

fn extended_header(mut header: Header, records: &[u8]) -> io::Result<Vec<u8>> {
    if records.len() > RECORDS_BYTES_MAX {
        return Err(invalid(format!(
            "its attributes exceed {RECORDS_BYTES_MAX} bytes"
        )));
    }
    header.set_entry_type(EntryType::XHeader);
    header.set_size(records.len() as u64);
    header.set_cksum();
    let mut blocks = [header.as_bytes(), records].concat();
    pad_to_block(&mut blocks);
    Ok(blocks)
}

/// Completes a header with as much of the names as fits.
fn with_names(mut header: Header, path: &[u8], link: &[u8]) -> Header {
    let fields = header.as_old_mut();
    for (field, text) in [(&mut fields.name, path), (&mut fields.linkname, link)] {
        let length = text.len().min(NAME_BYTES);
        field[..length].copy_from_slice(&text[..length]);
    }
    header.set_cksum();
    header
}

fn pad_to_block(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
}
