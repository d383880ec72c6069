//! Reads a tar entry by entry with bounded memory. The tar crate buffers long names and PAX records
//! completely, so the bytes that it may read between two bodies are limited. A body that is shorter
//! than declared is an error. Entry counts and sizes are limited too.

use crate::compression::invalid;
use crate::error::{Error, Result};
use crate::limits::{COPY_BUFFER_BYTES, HEADER_BYTES_MAX};
use std::{
    cell::Cell,
    io::{self, Read, Seek, SeekFrom},
    rc::Rc,
};
use tar::{Archive, EntryType};

/// A tar consists of blocks of this size.
pub(crate) const BLOCK_BYTES: u64 = 512;
/// Prefix of a PAX record that carries an extended attribute.
const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// A parsed but untrusted entry header.
#[derive(Clone, Debug)]
pub(crate) struct EntryHeader {
    pub(crate) name: Vec<u8>,
    pub(crate) kind: EntryType,
    /// Target of a link, else empty.
    pub(crate) link: Vec<u8>,
    /// Size of the body in bytes.
    pub(crate) size: u64,
    /// Permission and set-id bits only.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds and nanoseconds.
    pub(crate) mtime: (i64, i64),
    /// Major and minor.
    pub(crate) device: (u32, u32),
    pub(crate) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl EntryHeader {
    /// Returns the quoted name for error messages.
    pub(crate) fn quoted_name(&self) -> String {
        format!("{:?}", String::from_utf8_lossy(&self.name))
    }
}

/// Limits for one tar.
pub(crate) struct TarLimits {
    pub(crate) entries_max: u64,
    pub(crate) bytes_max: u64,
    /// Maximum total size of the holes in sparse files. The decompression ratio limit does not
    /// cover them.
    pub(crate) holes_max: u64,
}

/// Calls `visit` for each entry with its body, which it need not read. Errors include the entry's
/// name.
pub(crate) fn for_each_entry(
    reader: impl Read,
    limits: &TarLimits,
    visit: &mut dyn FnMut(&EntryHeader, &mut dyn Read) -> Result<()>,
) -> Result<()> {
    let allowance = Rc::new(Cell::new(HEADER_BYTES_MAX));
    let bytes_read = Rc::new(Cell::new(0));
    let mut archive = Archive::new(LimitedReader {
        inner: BlockReader::new(reader),
        allowance: Rc::clone(&allowance),
        bytes_read: Rc::clone(&bytes_read),
    });
    let holes = Cell::new(0);
    let mut last = String::new();
    let (mut count, mut total) = (0_u64, 0_u64);
    let mut entries = archive.entries().map_err(|e| header_error(&e, &last))?;
    loop {
        allowance.set(HEADER_BYTES_MAX);
        let mut entry = match entries.next() {
            None => break,
            Some(entry) => entry.map_err(|e| header_error(&e, &last))?,
        };
        let header = read_header(&mut entry).map_err(|e| header_error(&e, &last))?;
        let add_context = |e: Error| e.within(format_args!("entry {}", header.quoted_name()));
        count += 1;
        total = total.saturating_add(header.size);
        if count > limits.entries_max {
            let message = format!("the archive has more than {} entries", limits.entries_max);
            return Err(add_context(Error::invalid(message)));
        }
        if total > limits.bytes_max {
            let message = format!(
                "with its {} bytes the archive unpacks to more than {}",
                header.size, limits.bytes_max
            );
            return Err(add_context(Error::invalid(message)));
        }
        allowance.set(u64::MAX);
        let mut body = BodyReader {
            inner: entry,
            remaining: header.size,
            bytes_read: &bytes_read,
            holes: &holes,
            holes_max: limits.holes_max,
        };
        visit(&header, &mut body).map_err(add_context)?;
        drain(&mut body).map_err(|e| add_context(e.into()))?;
        last = header.quoted_name();
    }
    Ok(())
}

/// Reads the rest of a stream, because a digest also covers any bytes after the end of the tar.
pub(crate) fn drain(reader: &mut dyn Read) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES.min(16 << 10)];
    while reader.read(&mut buffer)? > 0 {}
    Ok(())
}

fn read_header<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<EntryHeader> {
    let mut xattrs = Vec::new();
    let mut pax_mtime = None;
    if let Some(records) = entry.pax_extensions()? {
        for record in records {
            let record = record?;
            let key = record.key_bytes();
            if let Some(name) = key.strip_prefix(XATTR_PREFIX) {
                xattrs.push((name.to_vec(), record.value_bytes().to_vec()));
            } else if key == b"mtime" {
                pax_mtime = record.value().ok().and_then(parse_time);
            }
        }
    }
    let name = entry.path_bytes().into_owned();
    let link = entry
        .link_name_bytes()
        .map_or_else(Vec::new, |link| link.into_owned());
    let size = entry.size();
    let header = entry.header();
    let mut kind = header.entry_type();
    // Pre-POSIX tars mark a directory only by a trailing slash.
    if header.as_bytes().get(156) == Some(&0) && name.ends_with(b"/") {
        kind = EntryType::Directory;
    }
    let bodiless = kind.is_dir()
        || kind.is_hard_link()
        || kind.is_symlink()
        || kind.is_character_special()
        || kind.is_block_special()
        || kind.is_fifo();
    if bodiless && size > 0 {
        // Parsers disagree on whether such a body is present, so reject the ambiguous entry.
        return Err(invalid(format!(
            "entry {:?} of a kind without a body claims one of {size} bytes",
            String::from_utf8_lossy(&name)
        )));
    }
    let owner = |id: u64| {
        u32::try_from(id).map_err(|_| invalid(format!("owner ID {id} does not fit in 32 bits")))
    };
    let device = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or(0);
    Ok(EntryHeader {
        kind,
        link,
        size,
        mode: header.mode()? & 0o7777,
        uid: owner(header.uid()?)?,
        gid: owner(header.gid()?)?,
        mtime: pax_mtime.unwrap_or_else(|| {
            (
                header
                    .mtime()
                    .ok()
                    .and_then(|s| i64::try_from(s).ok())
                    .unwrap_or(0),
                0,
            )
        }),
        device: (device(header.device_major()), device(header.device_minor())),
        xattrs,
        name,
    })
}

/// Parses a PAX timestamp (decimal seconds with a fraction) into seconds and nanoseconds.
fn parse_time(text: &str) -> Option<(i64, i64)> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction
        .chars()
        .chain("000000000".chars())
        .take(9)
        .collect();
    let (seconds, nanos) = (seconds.parse::<i64>().ok()?, digits.parse::<i64>().ok()?);
    match (text.starts_with('-'), nanos) {
        (true, 1..) => Some((seconds.checked_sub(1)?, 1_000_000_000 - nanos)),
        _ => Some((seconds, nanos)),
    }
}

/// Converts a header error to one that names the preceding entry. The tar must have been read
/// through a [`BlockReader`].
pub(crate) fn header_error(e: &io::Error, last: &str) -> Error {
    let context = if last.is_empty() {
        "first entry".into()
    } else {
        format!("after entry {last}")
    };
    let text = e.to_string();
    let reason = match e.kind() {
        io::ErrorKind::UnexpectedEof => "unexpected EOF".into(),
        io::ErrorKind::Other if last.is_empty() => {
            "archive/tar: invalid tar header: this is not a tar archive".into()
        }
        io::ErrorKind::Other => {
            // Drop the text after the colon, which quotes arbitrary archive data.
            let what = text.split(':').next().unwrap_or_default();
            format!("archive/tar: invalid tar header ({what})")
        }
        _ => return Error::from(io::Error::new(e.kind(), text)).within(context),
    };
    Error::invalid(reason).within(context)
}

/// A reader that fails with `UnexpectedEof` if the tar ends inside a block. The tar crate would
/// report that with the same error kind as a corrupt header.
pub(crate) struct BlockReader<R> {
    inner: R,
    position: u64,
}

impl<R> BlockReader<R> {
    /// `inner` must be at the start of the tar.
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, position: 0 }
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        if n == 0 && !buf.is_empty() && !self.position.is_multiple_of(BLOCK_BYTES) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.position += n as u64;
        Ok(n)
    }
}

impl<R: Seek> Seek for BlockReader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = self.inner.seek(to)?;
        Ok(self.position)
    }
}

/// A reader that fails once its byte allowance is used up.
struct LimitedReader<R> {
    inner: R,
    allowance: Rc<Cell<u64>>,
    /// Bytes read so far.
    bytes_read: Rc<Cell<u64>>,
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let remaining = self.allowance.get();
        if remaining == 0 {
            return Err(invalid(format!(
                "headers of one entry exceed {HEADER_BYTES_MAX} bytes"
            )));
        }
        let max_len = usize::try_from(remaining)
            .unwrap_or(usize::MAX)
            .min(buf.len());
        let n = self
            .inner
            .read(buf.get_mut(..max_len).unwrap_or_default())?;
        self.bytes_read.set(self.bytes_read.get() + n as u64);
        if remaining != u64::MAX {
            self.allowance.set(remaining - n as u64);
        }
        Ok(n)
    }
}

/// A body reader that fails if the data ends before the size in its header.
struct BodyReader<'a, R> {
    inner: R,
    remaining: u64,
    /// Bytes read from the underlying tar.
    bytes_read: &'a Cell<u64>,
    /// Bytes of sparse holes in all bodies so far, which were not read from the tar.
    holes: &'a Cell<u64>,
    holes_max: u64,
}

impl<R: Read> Read for BodyReader<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 || buf.is_empty() {
            return Ok(0);
        }
        let bytes_read = self.bytes_read.get();
        let n = self.inner.read(buf)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if self.bytes_read.get() == bytes_read {
            self.holes.set(self.holes.get() + n as u64);
        }
        if self.holes.get() > self.holes_max {
            return Err(invalid(format!(
                "the holes of sparse files exceed {} bytes: rejected as a decompression bomb",
                self.holes_max
            )));
        }
        self.remaining = self.remaining.saturating_sub(n as u64);
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_times_have_fractions_and_signs() {
        assert_eq!(parse_time("12.5"), Some((12, 500_000_000)));
        assert_eq!(parse_time("12"), Some((12, 0)));
        assert_eq!(parse_time("-1.25"), Some((-2, 750_000_000)));
        assert_eq!(parse_time("12.1234567891"), Some((12, 123_456_789)));
        assert_eq!(parse_time("x"), None);
    }
}
