//! Decodes an untrusted archive in the V7, ustar, GNU or PAX format, with GNU tar's four encodings
//! of sparse files.
//!
//! The tar crate only decodes the headers' fields. Its own reader fails on binary attributes,
//! misreads PAX sparse files, and holds a long name of any size in memory.
//!
//! Invariants: memory is bounded, and no byte is read ahead, so the input is at an entry's data
//! when that entry is returned. Where programs disagree, this follows Go, which Docker uses.

use crate::body::{Body, truncated};
use crate::{BLOCK_BYTES, Device, EXTENTS_MAX, Entry, Kind, Time, Xattr, acl, at, invalid, pax};
use std::io::{self, Read, Seek};
use std::ops::Range;
use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

/// Maximum bytes of the headers of one entry. Go limits a long name, a long link and the PAX records
/// to 1 MiB each.
const HEADERS_BYTES_MAX: u64 = 4 << 20;
/// The digits of the largest offset.
const DIGITS_MAX: usize = 20;
/// The largest `off_t`. No sum of two sizes overflows.
const SIZE_MAX: u64 = i64::MAX as u64;
const EMPTY_BLOCK: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

pub struct TarReader<R> {
    input: Counted<R>,
    /// Advances the input by a number of bytes, and fails if it has fewer.
    skip: fn(&mut R, u64) -> io::Result<()>,
    /// Where the data of the latest entry ends.
    data_end: u64,
    is_strict: bool,
}

/// An entry of an archive, and its content, which the caller need not read.
pub struct Member<'a> {
    pub entry: Entry,
    pub body: Body<'a>,
    /// The offset of its data in the archive.
    pub data_offset: u64,
    /// The file that a program extracts instead if it knows no PAX sparse files: it has the
    /// encoded content, usually under `GNUSparseFile.N`. `None` for any other entry.
    pub encoded_file: Option<Entry>,
    /// The text of each of `acl::KINDS`.
    text_acls: [Vec<u8>; 2],
}

impl Member<'_> {
    /// Adds the ACLs that the archive has only as text to the entry's attributes. The names in them
    /// mean this machine's users and groups.
    pub fn resolve_acls(&mut self) -> io::Result<()> {
        for (kind, text) in acl::KINDS.iter().zip(&self.text_acls) {
            let xattrs = &mut self.entry.xattrs;
            if text.is_empty() || xattrs.iter().any(|xattr| xattr.name == kind.xattr) {
                continue;
            }
            let value = acl::from_text(&String::from_utf8_lossy(text)).ok_or_else(|| {
                invalid(
                    "its ACL has a name that this node lacks: run tar with --xattrs in place of --acls",
                )
            })?;
            let name = kind.xattr.to_vec();
            xattrs.push(Xattr { name, value });
        }
        Ok(())
    }
}

/// What one header block says by itself, for a caller that only follows the blocks of a tar.
pub struct RawHeader {
    /// The bytes that follow it, without their padding.
    pub size: u64,
    pub is_file: bool,
}

impl RawHeader {
    /// Returns `None` unless the block has the magic of ustar or GNU. Ignores its checksum.
    pub fn parse(block: &[u8; BLOCK_BYTES as usize]) -> Option<Self> {
        let header = Header::from_byte_slice(block);
        if header.as_ustar().is_none() && header.as_gnu().is_none() {
            return None;
        }
        Some(Self {
            size: header.entry_size().ok()?,
            is_file: header.entry_type().is_file(),
        })
    }
}

impl<R: Read + Seek> TarReader<R> {
    /// Like [`Self::new`], but seeks over the data that the caller does not read.
    pub fn seeking(input: R) -> Self {
        Self {
            skip: skip_by_seeking,
            ..Self::new(input)
        }
    }
}

impl<R: Read> TarReader<R> {
    /// As for Docker, the archive may be empty, and may end after any entry. What follows its first
    /// empty block is left in `input`.
    pub fn new(input: R) -> Self {
        Self {
            input: Counted {
                inner: input,
                position: 0,
                has_ended: false,
            },
            skip: skip_by_reading,
            data_end: 0,
            is_strict: false,
        }
    }

    /// For an archive that replaces data: it must have an entry, and end with two empty blocks that
    /// only zeros follow. Reads `input` to its end, so that a decompressor checks its checksum.
    pub fn strict(input: R) -> Self {
        Self {
            is_strict: true,
            ..Self::new(input)
        }
    }

    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    /// `UnexpectedEof` if the archive is truncated, and `InvalidData` if it is malformed.
    pub fn next_member(&mut self) -> io::Result<Option<Member<'_>>> {
        self.skip_to(self.data_end.next_multiple_of(BLOCK_BYTES))?;
        let limit = self.input.position + HEADERS_BYTES_MAX;
        let Some((header, extensions)) = self.read_headers(limit)? else {
            return Ok(None);
        };
        let mut parsed = Parsed::new(&header, extensions)?;
        let extents = self.read_extents(&header, &mut parsed, limit);
        let extents = extents.map_err(|error| at(&parsed.entry.path, &error))?;
        let data_offset = self.input.position;
        Ok(Some(Member {
            body: Body::new(&mut self.input, parsed.entry.size, extents),
            entry: parsed.entry,
            data_offset,
            encoded_file: parsed.encoded_file,
            text_acls: parsed.text_acls,
        }))
    }

    /// Reads up to the header of the next entry. No header may extend beyond the offset `limit`.
    fn read_headers(&mut self, limit: u64) -> io::Result<Option<(Header, Extensions)>> {
        let mut extensions = Extensions::default();
        while let Some(header) = self.read_header()? {
            let flag = header.entry_type().as_byte();
            if !matches!(flag, b'x' | b'L' | b'K' | b'g' | b'V') {
                return Ok(Some((header, extensions)));
            }
            let size = stored_size(&header)?;
            if size > limit.saturating_sub(self.input.position) || self.input.position > limit {
                return Err(too_many_headers());
            }
            let mut body = vec![0; size as usize];
            self.fill(&mut body)?;
            self.skip_padding()?;
            match flag {
                b'x' => extensions.records = Some(body),
                b'L' => extensions.path = Some(without_terminator(body)),
                b'K' => extensions.link = Some(without_terminator(body)),
                // Global records, such as the comment of `git archive`, or the archive's label.
                _ => {}
            }
        }
        if extensions.records.is_some() || extensions.path.is_some() || extensions.link.is_some() {
            return Err(malformed(
                "the archive is truncated after an extended header",
            ));
        }
        if self.is_strict {
            self.read_end()?;
        }
        Ok(None)
    }

    /// Returns `None` at an empty block, and at the end of an archive that need not have one.
    fn read_header(&mut self) -> io::Result<Option<Header>> {
        let position = self.input.position;
        let mut header = Header::new_old();
        match self.fill(header.as_mut_bytes()) {
            Err(_)
                if self.input.has_ended && self.input.position == position && !self.is_strict =>
            {
                return Ok(None);
            }
            result => result?,
        }
        if *header.as_bytes() == EMPTY_BLOCK {
            // A file of zeros, as a power cut leaves it, must not replace any data.
            if self.is_strict && position == 0 {
                return Err(invalid("this is not a tar archive, or it has no entries"));
            }
            return Ok(None);
        }
        let stored = header.cksum().ok();
        header.set_cksum();
        match position {
            _ if stored == header.cksum().ok() => Ok(Some(header)),
            0 => Err(malformed("this is not a tar archive")),
            _ => Err(malformed(&format!(
                "the archive is damaged at byte {position}"
            ))),
        }
    }

    /// Reads all that follows the first empty block.
    fn read_end(&mut self) -> io::Result<()> {
        let mut block = EMPTY_BLOCK;
        self.fill(&mut block)?;
        while block == EMPTY_BLOCK {
            if self.input.read(&mut block)? == 0 {
                return Ok(());
            }
        }
        Err(invalid("the archive is damaged: data follows its end"))
    }

    /// Reads the rest of a sparse file's map, and sets the entry's size to the file's length.
    /// Returns `None` if the entry is not sparse.
    fn read_extents(
        &mut self,
        header: &Header,
        parsed: &mut Parsed,
        limit: u64,
    ) -> io::Result<Option<Vec<Range<u64>>>> {
        let stored = parsed.entry.size;
        let mut sparse = std::mem::take(&mut parsed.sparse);
        if header.entry_type().is_gnu_sparse() {
            sparse = self.read_gnu_map(header, limit)?;
        }
        let data_end = self.input.position.checked_add(stored);
        let data_end = data_end.filter(|end| *end <= SIZE_MAX);
        self.data_end = data_end.ok_or_else(|| malformed("its size is too large"))?;
        if sparse.has_map_in_data {
            self.read_map_in_data(&mut sparse)?;
        }
        if sparse.size.is_none() && sparse.map.is_empty() && !sparse.has_map_in_data {
            return Ok(None);
        }
        let size = sparse.size.filter(|size| *size <= SIZE_MAX);
        parsed.entry.size = size.ok_or_else(bad_map)?;
        let data_bytes = self.data_end.checked_sub(self.input.position);
        let extents = sparse.extents(parsed.entry.size, data_bytes.ok_or_else(bad_map)?);
        match parsed.entry.kind {
            Kind::File => extents.map(Some).ok_or_else(bad_map),
            _ => Err(bad_map()),
        }
    }

    /// Reads the map of the GNU format, which is in the header and in the blocks after it.
    fn read_gnu_map(&mut self, header: &Header, limit: u64) -> io::Result<Sparse> {
        let gnu = header.as_gnu().ok_or_else(bad_map)?;
        let mut sparse = Sparse {
            size: Some(gnu.real_size().map_err(|_| bad_map())?),
            ..Sparse::default()
        };
        sparse.push_gnu(&gnu.sparse)?;
        let mut has_more = gnu.is_extended();
        while has_more {
            // A full map is larger than other headers may be: a block holds 21 extents.
            if self.input.position > limit + HEADERS_BYTES_MAX {
                return Err(too_many_headers());
            }
            let mut more = GnuExtSparseHeader::new();
            self.fill(more.as_mut_bytes())?;
            sparse.push_gnu(more.sparse())?;
            has_more = more.is_extended();
        }
        Ok(sparse)
    }

    /// Reads the map of PAX version 1.0: lines with a count, and then each offset and length.
    fn read_map_in_data(&mut self, sparse: &mut Sparse) -> io::Result<()> {
        let count = self.read_number_line()?;
        if count > EXTENTS_MAX as u64 {
            return Err(too_many_extents());
        }
        for _ in 0..2 * count {
            sparse.push(self.read_number_line()?)?;
        }
        self.skip_padding()
    }

    fn read_number_line(&mut self) -> io::Result<u64> {
        let mut line = [0; DIGITS_MAX + 1];
        for length in 0..line.len() {
            self.fill(&mut line[length..=length])?;
            if line[length] == b'\n' {
                return pax::number(&line[..length]).ok_or_else(bad_map);
            }
        }
        Err(bad_map())
    }

    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(buffer).map_err(name_truncation)
    }

    fn skip_padding(&mut self) -> io::Result<()> {
        self.skip_to(self.input.position.next_multiple_of(BLOCK_BYTES))
    }

    fn skip_to(&mut self, position: u64) -> io::Result<()> {
        if position > self.input.position {
            let count = position - self.input.position;
            (self.skip)(&mut self.input.inner, count).map_err(name_truncation)?;
            self.input.position = position;
        }
        Ok(())
    }
}

fn skip_by_reading<R: Read>(input: &mut R, count: u64) -> io::Result<()> {
    if io::copy(&mut input.take(count), &mut io::sink())? == count {
        Ok(())
    } else {
        Err(truncated())
    }
}

fn skip_by_seeking<R: Read + Seek>(input: &mut R, count: u64) -> io::Result<()> {
    // A seek beyond the end succeeds, so the last byte is read.
    input.seek_relative(i64::try_from(count - 1).map_err(|_| truncated())?)?;
    input.read_exact(&mut [0])
}

/// A reader that knows its offset.
struct Counted<R> {
    inner: R,
    position: u64,
    /// It has reached a regular end. A decompressor whose input is truncated fails instead.
    has_ended: bool,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        self.has_ended = count == 0 && !buffer.is_empty();
        Ok(count)
    }
}

/// The bodies of the headers that precede an entry's own.
#[derive(Default)]
struct Extensions {
    records: Option<Vec<u8>>,
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
}

/// What the headers say about an entry. Its size is that of its bytes in the archive.
#[derive(Default)]
struct Parsed {
    entry: Entry,
    sparse: Sparse,
    encoded_file: Option<Entry>,
    text_acls: [Vec<u8>; 2],
}

impl Parsed {
    fn new(header: &Header, extensions: Extensions) -> io::Result<Self> {
        let mut parsed = Self {
            entry: decode_fields(header)?,
            ..Self::default()
        };
        let mut records = extensions.records.as_deref().unwrap_or_default();
        while !records.is_empty() {
            let record = pax::take_record(&mut records);
            let record = record.ok_or_else(|| malformed("a PAX record is malformed"));
            let applied = record.and_then(|(key, value)| parsed.apply_record(key, value));
            applied.map_err(|error| at(&parsed.entry.path, &error))?;
        }
        let entry = &mut parsed.entry;
        if let Some(path) = extensions.path {
            entry.path = path;
        }
        if let Some(link) = extensions.link {
            entry.link = link;
        }
        if parsed.sparse.size.is_some() {
            parsed.encoded_file = Some(entry.clone());
        }
        if let Some(path) = parsed.sparse.path.take() {
            entry.path = path;
        }
        // Before POSIX, only this marked a directory.
        if header.as_old().linkflag == [0] && entry.path.ends_with(b"/") {
            entry.kind = Kind::Directory;
        }
        // Programs disagree on whether such a body is present, so the entry is ambiguous.
        if entry.size > 0 && !matches!(entry.kind, Kind::File | Kind::Other(_)) {
            let problem = format!("a type without a body claims one of {} bytes", entry.size);
            return Err(at(&entry.path, &malformed(&problem)));
        }
        Ok(parsed)
    }

    fn apply_record(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let entry = &mut self.entry;
        if let Some(name) = key.strip_prefix(pax::XATTR_PREFIX) {
            entry.xattrs.push(Xattr {
                name: pax::unescape(name),
                value: value.to_vec(),
            });
            return Ok(());
        }
        // An empty value leaves the header's field in force. So does an owner or a time that is no
        // number, because stored layers were unpacked by that rule.
        if value.is_empty() {
            return Ok(());
        }
        let number = pax::number::<u64>;
        match key {
            b"path" => entry.path = value.to_vec(),
            b"linkpath" => entry.link = value.to_vec(),
            b"size" => entry.size = number(value).ok_or_else(|| bad_field("size"))?,
            b"uid" => entry.uid = number(value).map_or(Ok(entry.uid), owner_id)?,
            b"gid" => entry.gid = number(value).map_or(Ok(entry.gid), owner_id)?,
            b"mtime" => entry.mtime = pax::parse_time(value).unwrap_or(entry.mtime),
            b"GNU.sparse.name" => self.sparse.path = Some(value.to_vec()),
            b"GNU.sparse.major" => match value {
                b"0" | b"1" => self.sparse.has_map_in_data = value == b"1",
                _ => return Err(bad_map()),
            },
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => {
                self.sparse.size = Some(number(value).ok_or_else(bad_map)?);
            }
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                for text in value.split(|byte| *byte == b',') {
                    self.sparse.push(number(text).ok_or_else(bad_map)?)?;
                }
            }
            _ => {
                if let Some(index) = acl::KINDS.iter().position(|kind| kind.pax_key == key) {
                    self.text_acls[index] = value.to_vec();
                }
            }
        }
        Ok(())
    }
}

fn decode_fields(header: &Header) -> io::Result<Entry> {
    let raw = header.as_old();
    let kind = Kind::of_flag(header.entry_type().as_byte());
    let device = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or(0);
    Ok(Entry {
        path: header.path_bytes().into(),
        kind,
        link: header.link_name_bytes().unwrap_or_default().into(),
        mode: numeric_field("mode", &raw.mode, header.mode())? & 0o7777,
        uid: owner_id(numeric_field("uid", &raw.uid, header.uid())?)?,
        gid: owner_id(numeric_field("gid", &raw.gid, header.gid())?)?,
        mtime: Time {
            // Base 256 stores an earlier time than 1970 in two's complement.
            seconds: header.mtime().unwrap_or(0).cast_signed(),
            nanos: 0,
        },
        device: kind.is_device().then(|| Device {
            major: device(header.device_major()),
            minor: device(header.device_minor()),
        }),
        size: stored_size(header)?,
        xattrs: Vec::new(),
    })
}

fn stored_size(header: &Header) -> io::Result<u64> {
    numeric_field("size", &header.as_old().size, header.entry_size())
}

/// Takes a blank field for 0. Drops the tar crate's error, which quotes arbitrary bytes.
fn numeric_field<T: Default>(name: &str, raw: &[u8], decoded: io::Result<T>) -> io::Result<T> {
    if raw.iter().all(|byte| matches!(byte, 0 | b' ')) {
        Ok(T::default())
    } else {
        decoded.map_err(|_| bad_field(name))
    }
}

fn owner_id(id: u64) -> io::Result<u32> {
    u32::try_from(id).map_err(|_| invalid(format!("owner ID {id} does not fit in 32 bits")))
}

fn without_terminator(mut text: Vec<u8>) -> Vec<u8> {
    while text.pop_if(|byte| *byte == 0).is_some() {}
    text
}

/// What the headers say about a sparse file.
#[derive(Default)]
struct Sparse {
    path: Option<Vec<u8>>,
    size: Option<u64>,
    /// The offset and the length of each extent, alternating.
    map: Vec<u64>,
    has_map_in_data: bool,
}

impl Sparse {
    fn push(&mut self, number: u64) -> io::Result<()> {
        if self.map.len() >= 2 * EXTENTS_MAX {
            return Err(too_many_extents());
        }
        self.map.push(number);
        Ok(())
    }

    fn push_gnu(&mut self, extents: &[GnuSparseHeader]) -> io::Result<()> {
        for extent in extents.iter().filter(|extent| !extent.is_empty()) {
            self.push(extent.offset().map_err(|_| bad_map())?)?;
            self.push(extent.length().map_err(|_| bad_map())?)?;
        }
        Ok(())
    }

    /// Returns `None` unless the extents are in order, lie within `size` bytes, and hold
    /// `data_bytes` together.
    fn extents(&self, size: u64, data_bytes: u64) -> Option<Vec<Range<u64>>> {
        let (pairs, []) = self.map.as_chunks() else {
            return None;
        };
        let mut extents = Vec::with_capacity(pairs.len());
        let mut end = 0;
        let mut total = 0;
        for &[offset, length] in pairs {
            end = offset.checked_add(length).filter(|_| offset >= end)?;
            total += length;
            extents.push(offset..end);
        }
        (end <= size && total == data_bytes).then_some(extents)
    }
}

fn name_truncation(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => truncated(),
        _ => error,
    }
}

/// Starts with Docker's message.
fn malformed(problem: &str) -> io::Error {
    invalid(format!("archive/tar: invalid tar header: {problem}"))
}

fn bad_field(name: &str) -> io::Error {
    malformed(&format!("its {name} is not a number"))
}

fn bad_map() -> io::Error {
    malformed("the map of a sparse file is invalid or unsupported")
}

fn too_many_extents() -> io::Error {
    invalid(format!(
        "it has more than {EXTENTS_MAX} holes: run tar without --sparse"
    ))
}

fn too_many_headers() -> io::Error {
    invalid(format!(
        "headers of one entry exceed {HEADERS_BYTES_MAX} bytes"
    ))
}
