//! Decodes an untrusted archive in the ustar, GNU or PAX format, with bounded memory.
//!
//! The tar crate only decodes the headers' fields. Its reader fails on binary attributes, misreads
//! PAX sparse files, and accepts an archive that is cut between two entries.

use super::acl;
use super::entry::{BLOCK_BYTES, EXTENTS_MAX, Entry, RECORDS_BYTES_MAX, XATTR_PREFIX, at, invalid};
use std::io::{self, Read};
use std::str::FromStr;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The digits of the largest offset.
const DIGITS_MAX: usize = 20;

pub(super) struct TarReader<'a> {
    input: &'a mut dyn Read,
    position: u64,
}

/// An entry, and the layout of its body.
#[derive(Default)]
pub(super) struct Member {
    pub(super) entry: Entry,
    /// The offset and the length of each range of data, alternating.
    map: Vec<u64>,
    /// The size of the body in the archive.
    stored: u64,
    /// The length of a sparse file.
    sparse_size: Option<u64>,
    has_map_in_body: bool,
}

impl<'a> TarReader<'a> {
    pub(super) fn new(input: &'a mut dyn Read) -> Self {
        Self { input, position: 0 }
    }

    pub(super) fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.position += buffer.len() as u64;
        self.input.read_exact(buffer).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => invalid("the archive is truncated"),
            _ => e,
        })
    }

    /// Returns the next member. The caller must read all its extents with [`Self::fill`].
    pub(super) fn next(&mut self) -> io::Result<Option<Member>> {
        let (mut records, mut name, mut link) = (None, None, None);
        let until_nul = |text: Vec<u8>| text.split(|it| *it == 0).next().map(<[u8]>::to_vec);
        while let Some(header) = self.header()? {
            match header.entry_type().as_byte() {
                b'x' => records = Some(self.small_body(&header)?),
                b'L' => name = until_nul(self.small_body(&header)?),
                b'K' => link = until_nul(self.small_body(&header)?),
                // A global comment, such as that of `git archive`.
                b'g' => drop(self.small_body(&header)?),
                // The archive's label.
                b'V' => {}
                _ => {
                    let mut member = Member::new(&header, name, link)?;
                    let read = member.apply_records(&records.unwrap_or_default());
                    let read = read.and_then(|()| self.read_map(&header, &mut member));
                    read.map_err(|e| at(&member.entry.path, &e))?;
                    return Ok(Some(member));
                }
            }
        }
        if records.or(name).or(link).is_some() {
            return Err(invalid("the archive is truncated"));
        }
        self.read_end().map(|()| None)
    }

    /// Reads all that follows the first empty block, so that a decompressor checks its checksum.
    fn read_end(&mut self) -> io::Result<()> {
        let mut block = [0; BLOCK_BYTES];
        self.fill(&mut block)?;
        while block == [0; BLOCK_BYTES] {
            if self.input.read(&mut block)? == 0 {
                return Ok(());
            }
        }
        Err(invalid("the archive is damaged: data follows its end"))
    }

    fn skip_padding(&mut self) -> io::Result<()> {
        let padding = self.position.next_multiple_of(BLOCK_BYTES as u64) - self.position;
        self.fill(&mut [0; BLOCK_BYTES][..padding as usize])
    }

    fn header(&mut self) -> io::Result<Option<Header>> {
        self.skip_padding()?;
        let (mut header, position) = (Header::new_old(), self.position);
        self.fill(header.as_mut_bytes())?;
        // A file of zeros, as a power cut leaves it, must not empty a volume.
        if position > 0 && *header.as_bytes() == [0; BLOCK_BYTES] {
            return Ok(None);
        }
        let stored = header.cksum().ok();
        header.set_cksum();
        match position {
            _ if stored == header.cksum().ok() => Ok(Some(header)),
            0 => Err(invalid("this is not a tar archive, or it has no entries")),
            _ => Err(invalid(format!(
                "the archive is damaged at byte {position}"
            ))),
        }
    }

    fn small_body(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let size = header.entry_size()?;
        if size > RECORDS_BYTES_MAX as u64 {
            return Err(invalid(format!(
                "a header exceeds {RECORDS_BYTES_MAX} bytes"
            )));
        }
        let mut body = vec![0; size as usize];
        self.fill(&mut body).map(|()| body)
    }

    fn read_map(&mut self, header: &Header, member: &mut Member) -> io::Result<()> {
        if let Some(gnu) = header
            .as_gnu()
            .filter(|_| header.entry_type().is_gnu_sparse())
        {
            member.sparse_size = Some(gnu.real_size()?);
            member.push_gnu(&gnu.sparse)?;
            let mut has_more = gnu.is_extended();
            while has_more {
                let mut more = GnuExtSparseHeader::new();
                self.fill(more.as_mut_bytes())?;
                member.push_gnu(more.sparse())?;
                has_more = more.is_extended();
            }
        } else if member.has_map_in_body {
            let start = self.position;
            for _ in 0..self.number_line()?.saturating_mul(2) {
                member.push(self.number_line()?)?;
            }
            self.skip_padding()?;
            member.stored = member
                .stored
                .checked_sub(self.position - start)
                .ok_or_else(malformed)?;
        } else if member.sparse_size.is_none() {
            member.map = vec![0, member.stored];
        }
        member.entry.size = member.sparse_size.unwrap_or(member.stored);
        let (mut end, mut total) = (0, 0);
        for &[offset, length] in member.extents() {
            end = offset
                .checked_add(length)
                .filter(|_| offset >= end)
                .ok_or_else(malformed)?;
            total += length;
        }
        let may_have_body = member.entry.kind().is_file();
        let is_valid = total == member.stored && end <= member.entry.size;
        (is_valid && (may_have_body || total == 0))
            .then_some(())
            .ok_or_else(malformed)
    }

    fn number_line(&mut self) -> io::Result<u64> {
        let mut line = [0; DIGITS_MAX + 1];
        for length in 0..line.len() {
            self.fill(&mut line[length..=length])?;
            if line[length] == b'\n' {
                return number(&line[..length]);
            }
        }
        Err(malformed())
    }
}

impl Member {
    fn new(header: &Header, name: Option<Vec<u8>>, link: Option<Vec<u8>>) -> io::Result<Self> {
        let id = |id: u64| u32::try_from(id).map_err(|_| malformed());
        let device = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or(0);
        let kind = match header.entry_type() {
            EntryType::GNUSparse | EntryType::Continuous => EntryType::Regular,
            kind => kind,
        };
        let entry = Entry {
            path: name.unwrap_or_else(|| header.path_bytes().into()),
            kind: kind.as_byte(),
            link: link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into()),
            mode: header.mode()? & 0o7777,
            owner: (id(header.uid()?)?, id(header.gid()?)?),
            // Base 256 stores an earlier time than 1970 in two's complement.
            mtime: (header.mtime()? as i64, 0),
            device: (device(header.device_major()), device(header.device_minor())),
            ..Entry::default()
        };
        Ok(Self {
            entry,
            stored: header.entry_size()?,
            ..Self::default()
        })
    }

    /// Returns the offset and the length of each range of data, in the order of the body.
    pub(super) fn extents(&self) -> &[[u64; 2]] {
        self.map.as_chunks().0
    }

    fn push(&mut self, number: u64) -> io::Result<()> {
        if self.map.len() >= 2 * EXTENTS_MAX {
            return Err(invalid(format!("it has more than {EXTENTS_MAX} holes")));
        }
        self.map.push(number);
        Ok(())
    }

    fn push_gnu(&mut self, extents: &[GnuSparseHeader]) -> io::Result<()> {
        for extent in extents.iter().filter(|it| !it.is_empty()) {
            self.push(extent.offset()?)?;
            self.push(extent.length()?)?;
        }
        Ok(())
    }

    fn apply_records(&mut self, mut records: &[u8]) -> io::Result<()> {
        let (mut sparse_name, mut acls) = (None, [None, None]);
        while !records.is_empty() {
            let (key, value) = take_record(&mut records).ok_or_else(malformed)?;
            match key {
                b"path" => self.entry.path = value.to_vec(),
                b"linkpath" => self.entry.link = value.to_vec(),
                b"size" => self.stored = number(value)?,
                b"uid" => self.entry.owner.0 = number(value)?,
                b"gid" => self.entry.owner.1 = number(value)?,
                b"mtime" => self.entry.mtime = time(value)?,
                b"GNU.sparse.name" => sparse_name = Some(value),
                b"GNU.sparse.major" => self.has_map_in_body = value != b"0",
                b"GNU.sparse.size" | b"GNU.sparse.realsize" => {
                    self.sparse_size = Some(number(value)?)
                }
                b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                    value
                        .split(|it| *it == b',')
                        .try_for_each(|it| self.push(number(it)?))?;
                }
                _ => {
                    if let Some(name) = key.strip_prefix(XATTR_PREFIX) {
                        self.entry.xattrs.push((unescape(name), value.to_vec()));
                    } else if let Some(kind) = acl::KINDS.iter().position(|it| it.1 == key) {
                        acls[kind] = Some(value).filter(|it| !it.is_empty());
                    }
                }
            }
        }
        let entry = &mut self.entry;
        if let Some(name) = sparse_name {
            entry.path = name.to_vec();
        }
        // Before POSIX, only this marked a directory.
        if entry.kind().is_file() && entry.path.ends_with(b"/") {
            entry.kind = EntryType::Directory.as_byte();
        }
        for ((name, _), text) in acl::KINDS.into_iter().zip(acls) {
            if let Some(text) = text.filter(|_| entry.xattrs.iter().all(|it| it.0 != name)) {
                let unknown = || {
                    invalid(
                        "its ACL has a name that this node lacks: run tar with --xattrs in place of --acls",
                    )
                };
                let value = acl::from_text(&String::from_utf8_lossy(text)).ok_or_else(unknown)?;
                entry.xattrs.push((name.to_vec(), value));
            }
        }
        Ok(())
    }
}

fn malformed() -> io::Error {
    invalid("the archive has a header that is invalid or unsupported")
}

fn number<T: FromStr>(text: &[u8]) -> io::Result<T> {
    String::from_utf8_lossy(text)
        .parse()
        .map_err(|_| malformed())
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let mut parts = bytes.splitn(2, |it| *it == separator);
    parts.next().zip(parts.next())
}

/// Removes the first `LENGTH KEY=VALUE\n`, and returns its key and value.
fn take_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let length: usize = number(split_once(records, b' ')?.0).ok()?;
    let (_, record) = split_once(records.split_off(..length)?, b' ')?;
    split_once(record.strip_suffix(b"\n")?, b'=')
}

fn time(text: &[u8]) -> io::Result<(i64, u32)> {
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let seconds: i64 = number(seconds)?;
    Ok(
        match number::<u32>(&[fraction, b"000000000"].concat()[..9])? {
            nanos @ 1.. if text.starts_with(b"-") => {
                (seconds.saturating_sub(1), 1_000_000_000 - nanos)
            }
            nanos => (seconds, nanos),
        },
    )
}

/// Decodes GNU tar's two escapes in an attribute's name.
fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    loop {
        let (byte, rest) = match text {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return name,
        };
        name.push(byte);
        text = rest;
    }
}
