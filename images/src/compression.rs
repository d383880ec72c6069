//! Detects a stream's compression by its first bytes, and decodes it with bounded
//! memory and a bounded expansion ratio. A decoder waits for its share of `decoder_memory`, and
//! returns it at the end of the stream.
//!
//! Layers are plain, gzip or zstd, the formats that have OCI media types. Archives
//! may also be xz or bzip2.
//!
//! Invariant: a reader that reaches the end has had every checksum of the stream verified.

use crate::decoder_memory::{DECODER_MEMORY, Share};
use crate::limits::{COPY_BUFFER_BYTES, Limits};
use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};
use std::{
    io::{self, BufRead, BufReader, Chain, Cursor, Read},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Maximum zstd window size in bytes. The entire window is kept in memory. Image tools use 8 MiB,
/// and containerd accepts no more than this limit either.
const ZSTD_WINDOW_BYTES_MAX: u64 = 64 << 20;
/// Memory of the xz decoder, in KiB: enough for the dictionary of `xz -9`.
const XZ_MEMORY_KIB_MAX: u32 = 66 << 10;
/// Memory of the bzip2 decoder for its largest blocks.
const BZIP2_MEMORY_BYTES: u64 = 4 << 20;
/// Memory of the gzip decoder, and of the zstd decoder beside its window, with the input buffer.
const GZIP_MEMORY_BYTES: u64 = 256 << 10;
const ZSTD_MEMORY_BYTES: u64 = 1 << 20;
/// Number of leading bytes needed to detect the format.
pub(crate) const MAGIC_BYTES: usize = 10;

/// Returns a decompressing reader for a plain, gzip, zstd, xz or bzip2 stream, with the same limits
/// as for image layers.
///
/// # Errors
/// Fails if the first bytes cannot be read or indicate an unsupported format, or if other decoders
/// of this process leave it no memory for ten minutes.
pub fn decompress<R: Read>(reader: R) -> io::Result<impl Read> {
    Decoder::for_archive(reader, Limits::default())
}

/// Compression formats allowed for an archive, but not for a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArchiveCompression {
    Xz,
    Bzip2,
}

impl ArchiveCompression {
    fn sniff(head: &[u8]) -> Option<Self> {
        match head {
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            // A tar may start with a file named `BZh…`, so check the block's magic too.
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59, 0x26, ..] => Some(Self::Bzip2),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Xz => "xz",
            Self::Bzip2 => "bzip2",
        }
    }
}

/// Names the compression that a stream starts with, if any.
pub(crate) fn format_name(head: &[u8]) -> Option<&'static str> {
    match Compression::sniff(head) {
        Ok(Compression::Plain) => None,
        Ok(Compression::Gzip) => Some("gzip"),
        Ok(Compression::Zstd) => Some("zstd"),
        Err(_) => ArchiveCompression::sniff(head).map(ArchiveCompression::name),
    }
}

/// Rejects formats that users mistake for a tar archive, with an error that names the format.
pub(crate) fn reject_non_tar(head: &[u8]) -> io::Result<()> {
    let message = match head {
        [b'P', b'K', 3, 4, ..] => "this is a zip file, not a tar archive: unzip it first",
        [b'7', b'z', 0xbc, 0xaf, ..] => "this is a 7z file, not a tar archive: extract it first",
        [b'R', b'a', b'r', b'!', 0x1a, ..] => {
            "this is a RAR file, not a tar archive: extract it first"
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0xef, 0xbb, 0xbf, ..] => {
            "this is UTF-16 or other text, not a tar archive. PowerShell's > and | corrupt \
             binary data: write the file again with `docker save -o FILE`"
        }
        _ => return Ok(()),
    };
    Err(invalid(message.to_owned()))
}

/// Reads the leading bytes that identify a stream's format.
pub(crate) fn read_head(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(MAGIC_BYTES);
    reader.take(MAGIC_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns an archive in a form that a layer may have: xz and bzip2 are decoded.
pub(crate) fn to_layer_stream<'a>(
    mut reader: impl Read + 'a,
    limits: Limits,
) -> io::Result<Box<dyn Read + 'a>> {
    let head = read_head(&mut reader)?;
    reject_non_tar(&head)?;
    let is_archive_only = ArchiveCompression::sniff(&head).is_some();
    let stream = Cursor::new(head).chain(reader);
    Ok(if is_archive_only {
        Box::new(Decoder::for_archive(stream, limits)?)
    } else {
        Box::new(stream)
    })
}

/// The compression format of a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Plain,
    Gzip,
    Zstd,
}

impl Compression {
    /// Detects the compression of a layer.
    pub(crate) fn sniff(head: &[u8]) -> io::Result<Self> {
        if let Some(archive_format) = ArchiveCompression::sniff(head) {
            let name = archive_format.name();
            return Err(invalid(format!(
                "compression with {name} is not supported for a layer: use gzip, zstd or none"
            )));
        }
        match head {
            [0x1f, 0x8b, ..] => Ok(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Ok(Self::Zstd),
            // A skippable frame in front, as zstd:chunked and pzstd write.
            [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Self::Zstd),
            _ => Ok(Self::Plain),
        }
    }
}

type Source<R> = BufReader<Chain<Cursor<Vec<u8>>, CountingReader<R>>>;

/// A reader that decompresses a stream.
pub(crate) struct Decoder<R: Read> {
    inner: Inner<R>,
    share: Share<'static>,
    bytes_read: ReadCount,
    bytes_written: u64,
    limits: Limits,
}

enum Inner<R: Read> {
    Plain(Source<R>),
    Gzip(Box<GzDecoder<Source<R>>>),
    Zstd(Box<ZstdFrames<Source<R>>>),
    Xz(Box<XzReader<Source<R>>>),
    Bzip2(Box<BzDecoder<Source<R>>>),
    /// A compressed stream has ended, and its memory is free.
    Ended,
}

impl<R: Read> Decoder<R> {
    /// Decodes a layer.
    pub(crate) fn new(reader: R, limits: Limits) -> io::Result<Self> {
        Self::open(reader, limits, false)
    }

    /// Decodes a user-supplied archive, which may also be xz or bzip2.
    pub(crate) fn for_archive(reader: R, limits: Limits) -> io::Result<Self> {
        Self::open(reader, limits, true)
    }

    fn open(reader: R, limits: Limits, is_archive: bool) -> io::Result<Self> {
        let read = ReadCount::default();
        let mut reader = CountingReader {
            reader,
            count: read.clone(),
        };
        let head = read_head(&mut reader)?;
        if is_archive {
            reject_non_tar(&head)?;
        }
        let archive_format = ArchiveCompression::sniff(&head).filter(|_| is_archive);
        let compression = Compression::sniff(&head);
        let source = BufReader::with_capacity(COPY_BUFFER_BYTES, Cursor::new(head).chain(reader));
        let mut share = DECODER_MEMORY.share();
        let inner = match archive_format {
            Some(ArchiveCompression::Xz) => {
                // Any block may have the largest dictionary, and the decoder does not announce it.
                share.grow_to(u64::from(XZ_MEMORY_KIB_MAX) << 10, "xz")?;
                Inner::Xz(Box::new(XzReader::new_mem_limit(
                    source,
                    true,
                    XZ_MEMORY_KIB_MAX,
                )))
            }
            Some(ArchiveCompression::Bzip2) => {
                share.grow_to(BZIP2_MEMORY_BYTES, "bzip2")?;
                Inner::Bzip2(Box::new(BzDecoder::new(source)))
            }
            None => match compression? {
                Compression::Plain => Inner::Plain(source),
                Compression::Gzip => {
                    share.grow_to(GZIP_MEMORY_BYTES, "gzip")?;
                    Inner::Gzip(Box::new(GzDecoder::new(source)))
                }
                Compression::Zstd => Inner::Zstd(Box::new(ZstdFrames::open(source, &mut share)?)),
            },
        };
        Ok(Self {
            inner,
            share,
            bytes_read: read,
            bytes_written: 0,
            limits,
        })
    }

    /// Returns a shared counter of the compressed bytes read. It can be read while the decoder is
    /// borrowed.
    pub(crate) fn read_count(&self) -> ReadCount {
        self.bytes_read.clone()
    }

    /// Returns false if the decoder only copies the stream.
    pub(crate) fn is_compressed(&self) -> bool {
        !matches!(self.inner, Inner::Plain(_))
    }

    /// Reads from the current *member*: one of the concatenated streams of gzip or bzip2. The other
    /// decoders cross their streams by themselves.
    fn read_member(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.inner {
            Inner::Plain(source) => source.read(buf),
            Inner::Gzip(gzip) => gzip.read(buf),
            Inner::Zstd(zstd) => zstd.read(buf, &mut self.share),
            Inner::Xz(xz) => xz.read(buf).map_err(|e| match e.kind() {
                io::ErrorKind::OutOfMemory => {
                    invalid("xz: its dictionary is larger than 64 MiB: compress it with -9 or less")
                }
                _ => e,
            }),
            Inner::Bzip2(bzip2) => bzip2.read(buf),
            Inner::Ended => Ok(0),
        }
    }

    /// Returns false if no member follows the one that has ended.
    fn start_next_member(&mut self) -> io::Result<bool> {
        let has_more = match &mut self.inner {
            Inner::Gzip(gzip) => skip_padding(gzip.get_mut())?,
            Inner::Bzip2(bzip2) => skip_padding(bzip2.get_mut())?,
            _ => false,
        };
        if has_more {
            self.inner = match std::mem::replace(&mut self.inner, Inner::Ended) {
                Inner::Gzip(gzip) => Inner::Gzip(Box::new(GzDecoder::new(gzip.into_inner()))),
                Inner::Bzip2(bzip2) => Inner::Bzip2(Box::new(BzDecoder::new(bzip2.into_inner()))),
                other => other,
            };
        }
        Ok(has_more)
    }
}

/// Skips zeros, with which bsdtar fills the last block that it writes to a pipe. Returns whether
/// anything follows them.
fn skip_padding(source: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = source.fill_buf()?;
        let zeros = buffered.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(!buffered.is_empty());
        }
        source.consume(zeros);
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        if let Inner::Plain(source) = &mut self.inner {
            return source.read(buf);
        }
        let mut n = self.read_member(buf)?;
        while n == 0 && self.start_next_member()? {
            n = self.read_member(buf)?;
        }
        // The caller may keep this reader while it unpacks what it has read, with other decoders.
        if n == 0 {
            self.inner = Inner::Ended;
            self.share = DECODER_MEMORY.share();
        }
        self.bytes_written += n as u64;
        let bound = self
            .bytes_read
            .get()
            .saturating_mul(self.limits.expansion_max);
        if self.bytes_written > self.limits.expansion_free_bytes && self.bytes_written > bound {
            return Err(invalid(format!(
                "it expands {} bytes to more than {}, over {} times: rejected as a decompression bomb",
                self.bytes_read.get(),
                self.bytes_written,
                self.limits.expansion_max
            )));
        }
        Ok(n)
    }
}

/// The number of bytes that a decoder has read from its source.
#[derive(Clone, Default)]
pub(crate) struct ReadCount {
    bytes: Arc<AtomicU64>,
}

impl ReadCount {
    pub(crate) fn get(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

struct CountingReader<R> {
    reader: R,
    count: ReadCount,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.reader.read(buf)?;
        self.count.bytes.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}

/// Decodes all frames of a zstd stream in sequence, ignoring skippable frames. The underlying
/// decoder handles only one frame.
struct ZstdFrames<R> {
    frame: FrameDecoder,
    reader: R,
    in_frame: bool,
}

/// A reader that keeps a copy of what was read.
struct Recording<'a, R> {
    reader: &'a mut R,
    bytes: Vec<u8>,
}

impl<R: Read> Read for Recording<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buf)?;
        self.bytes.extend_from_slice(&buf[..count]);
        Ok(count)
    }
}

impl<R: BufRead> ZstdFrames<R> {
    /// Starts the first frame, so that a lack of memory is not taken for damage in the stream.
    fn open(reader: R, share: &mut Share<'_>) -> io::Result<Self> {
        let mut frames = Self {
            frame: FrameDecoder::new(),
            reader,
            in_frame: false,
        };
        frames.in_frame = frames.start_frame(share)?;
        Ok(frames)
    }

    /// Starts the next frame. Returns false at the end of the stream.
    fn start_frame(&mut self, share: &mut Share<'_>) -> io::Result<bool> {
        while skip_padding(&mut self.reader)? {
            let mut header = Recording {
                reader: &mut self.reader,
                bytes: Vec::new(),
            };
            // The decoder tells the size of a window only by refusing it.
            self.frame.set_max_window_size(0);
            let mut started = self.frame.reset(&mut header);
            if let Err(FrameDecoderError::WindowSizeTooBig { requested, .. }) = started {
                if requested <= ZSTD_WINDOW_BYTES_MAX {
                    // Its buffer grows in powers of two.
                    share.grow_to(requested.next_power_of_two() + ZSTD_MEMORY_BYTES, "zstd")?;
                }
                self.frame.set_max_window_size(ZSTD_WINDOW_BYTES_MAX);
                started = self.frame.reset(header.bytes.as_slice());
            }
            match started {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let skipped = io::copy(
                        &mut self.reader.by_ref().take(length.into()),
                        &mut io::sink(),
                    )?;
                    if skipped < length.into() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(e) => return Err(self.convert_error(&e)),
            }
        }
        Ok(false)
    }

    /// Converts a decoder error to an I/O error: `UnexpectedEof` if the input has ended.
    fn convert_error(&mut self, e: &FrameDecoderError) -> io::Error {
        match self.reader.fill_buf() {
            Ok([]) => io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => invalid(format!("zstd: {e}")),
            Err(e) => e,
        }
    }

    /// `buf` must not be empty.
    fn read(&mut self, buf: &mut [u8], share: &mut Share<'_>) -> io::Result<usize> {
        loop {
            if !self.in_frame {
                if !self.start_frame(share)? {
                    return Ok(0);
                }
                self.in_frame = true;
            }
            while self.frame.can_collect() == 0 && !self.frame.is_finished() {
                if let Err(e) = self
                    .frame
                    .decode_blocks(&mut self.reader, BlockDecodingStrategy::UptoBlocks(1))
                {
                    return Err(self.convert_error(&e));
                }
            }
            let n = self.frame.read(buf)?;
            if n > 0 {
                return Ok(n);
            }
            // The decoder computes the checksum, but leaves the comparison to its caller.
            let stored = self.frame.get_checksum_from_data();
            if stored.is_some() && stored != self.frame.get_calculated_checksum() {
                return Err(invalid(
                    "zstd: the data does not match its checksum: it is damaged",
                ));
            }
            self.in_frame = false;
        }
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression as Level, write::GzEncoder};
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};
    use std::io::Write;

    fn decode(bytes: &[u8], limits: Limits) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        Decoder::new(bytes, limits)?.read_to_end(&mut out)?;
        Ok(out)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Level::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn decodes_plain_gzip_and_zstd_streams() {
        let text = b"hello ".repeat(50_000);
        let skippable = [&[0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3][..]].concat();
        let zstd = compress_to_vec(&text[..], CompressionLevel::Fastest);
        for compressed in [
            text.clone(),
            gzip(&text),
            [gzip(&text[..1000]), gzip(&text[1000..])].concat(),
            zstd.clone(),
            [skippable.clone(), zstd.clone(), skippable].concat(),
        ] {
            assert!(decode(&compressed, Limits::default()).unwrap() == text);
        }
        assert_eq!(decode(b"", Limits::default()).unwrap(), b"");
        let two = decode(&[zstd.clone(), zstd].concat(), Limits::default()).unwrap();
        assert!(two == [text.clone(), text].concat());
    }

    #[test]
    fn reports_truncated_streams_and_unsupported_formats() {
        let text: Vec<u8> = (0..100_000_u32)
            .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
            .collect();
        for compressed in [
            gzip(&text),
            compress_to_vec(&text[..], CompressionLevel::Fastest),
        ] {
            let error = decode(&compressed[..compressed.len() / 2], Limits::default()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{error}");
        }
        let xz = decode(b"\xfd7zXZ\0rest", Limits::default()).unwrap_err();
        assert!(xz.to_string().contains("xz"));
    }

    /// Returns bytes that do not compress, and each compressor's stream of them.
    fn streams_of_noise() -> (Vec<u8>, [(&'static str, Vec<u8>); 3]) {
        let digests =
            (0..200_u32).map(|n| ring::digest::digest(&ring::digest::SHA256, &n.to_le_bytes()));
        let noise: Vec<u8> = digests
            .flat_map(|digest| digest.as_ref().to_vec())
            .collect();
        let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        bzip2.write_all(&noise).unwrap();
        let streams = [
            ("gzip", gzip(&noise)),
            (
                "zstd",
                compress_to_vec(&noise[..], CompressionLevel::Fastest),
            ),
            ("bzip2", bzip2.finish().unwrap()),
        ];
        (noise, streams)
    }

    fn decode_archive(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        decompress(bytes)?.read_to_end(&mut out)?;
        Ok(out)
    }

    #[test]
    fn a_flipped_bit_is_an_error_in_every_format() {
        let (_, streams) = streams_of_noise();
        for (format, mut stream) in streams {
            stream[3000] ^= 1;
            assert!(decode_archive(&stream).is_err(), "{format}");
        }
    }

    #[test]
    fn zeros_and_further_streams_may_follow_a_stream_but_nothing_else() {
        let (noise, streams) = streams_of_noise();
        for (format, stream) in streams {
            let padded = [&stream[..], &[0; 10_240]].concat();
            assert!(decode_archive(&padded).unwrap() == noise, "{format}");
            let twice = [&stream[..], &padded].concat();
            assert!(
                decode_archive(&twice).unwrap() == noise.repeat(2),
                "{format}"
            );
            let with_garbage = [&padded[..], b"no stream of any format"].concat();
            assert!(decode_archive(&with_garbage).is_err(), "{format}");
        }
    }

    #[test]
    fn a_decoder_holds_its_memory_until_the_stream_ends() {
        // These streams are empty. The zstd frame has a window of 8 MiB.
        let xz = b"\xfd7zXZ\0\0\0\xff\x12\xd9\x41\0\0\0\0\x1c\xdf\x44\x21\x06\x72\x9e\x7a\x01\0\0\0\0\0YZ";
        for (stream, bytes) in [
            (gzip(b""), GZIP_MEMORY_BYTES),
            (b"\x28\xb5\x2f\xfd\0\x68\x01\0\0".to_vec(), 9 << 20),
            (xz.to_vec(), 66 << 20),
            (b"plain".to_vec(), 0),
        ] {
            let mut decoder = Decoder::for_archive(&stream[..], Limits::default()).unwrap();
            assert_eq!(decoder.share.bytes(), bytes);
            decoder.read_to_end(&mut Vec::new()).unwrap();
            assert_eq!(decoder.share.bytes(), 0);
        }
    }

    #[test]
    fn stops_a_decompression_bomb_at_the_limit() {
        let limits = Limits {
            expansion_free_bytes: 1 << 20,
            expansion_max: 100,
            ..Limits::default()
        };
        let zeros = vec![0; 8 << 20];
        for compressed in [
            gzip(&zeros),
            compress_to_vec(&zeros[..], CompressionLevel::Fastest),
        ] {
            let error = decode(&compressed, limits).unwrap_err();
            assert!(error.to_string().contains("bomb"), "{error}");
        }
        assert_eq!(
            decode(&gzip(&zeros[..1 << 20]), limits).unwrap().len(),
            1 << 20
        );
    }
}
