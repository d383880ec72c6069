//! Docker's framing of stdout and stderr on one connection, and log lines.

use super::response::{self, MULTIPLEXED_STREAM, RAW_STREAM, Reply};
use skep_backend::{Chunk, LogLine, StdStream};
use skep_base::error::Error;
use skep_model::Labels;
use smol::stream::{Stream, StreamExt};
use std::task::Poll;

/// Stream type of an error frame. The client stops reading at it.
const SYSTEM_ERROR: u8 = 3;
/// Longest line that service logs keep in one frame, in bytes. Readers accept up to 1 MiB.
const JOINED_BYTES_MAX: usize = 512 << 10;
/// A chunk of a batched log ends with the line that reaches this many bytes.
const CHUNK_BYTES: usize = 16 << 10;
const HEADER_BYTES: usize = 8;
/// From this API version on, the content type indicates multiplexed framing.
const MULTIPLEXED_SINCE: u16 = 42;

/// Prepends the 8-byte frame header: stream type, three zeros and the big-endian length.
pub(super) fn frame(stream: StdStream, bytes: &[u8]) -> Vec<u8> {
    frame_with_type(stream as u8, bytes)
}

/// Encodes an error that occurs in the middle of a framed stream.
pub(super) fn error_frame(error: &Error) -> Vec<u8> {
    frame_with_type(
        SYSTEM_ERROR,
        format!("Error grabbing logs: {error}\n").as_bytes(),
    )
}

pub(crate) fn frame_with_type(stream: u8, bytes: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(HEADER_BYTES + bytes.len());
    frame.extend_from_slice(&header(stream, bytes.len()));
    frame.extend_from_slice(bytes);
    frame
}

fn header(stream: u8, length: usize) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [stream, 0, 0, 0, a, b, c, d]
}

/// Encodes an output chunk: raw for a TTY, framed otherwise.
pub(super) fn encode(chunk: Chunk, tty: bool) -> Vec<u8> {
    if tty {
        chunk.bytes
    } else {
        frame(chunk.stream, &chunk.bytes)
    }
}

pub(super) fn content_type(tty: bool, version: u16) -> &'static str {
    if !tty && version >= MULTIPLEXED_SINCE {
        MULTIPLEXED_STREAM
    } else {
        RAW_STREAM
    }
}

/// How log lines are written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogStyle {
    pub(crate) tty: bool,
    pub(crate) timestamps: bool,
    pub(crate) details: bool,
    /// Repeats the prefix on each fragment of a long line, for readers that parse frame by frame.
    pub(crate) prefix_fragments: bool,
    /// An HTTP chunk holds many lines. Not for a followed log: Docker sends each line in a chunk of
    /// its own, and scripts that follow a log often rely on that.
    pub(crate) is_batched: bool,
}

/// Appends one line as `[time ][details ]text`.
fn push_line(out: &mut Vec<u8>, line: &LogLine, style: LogStyle) {
    let mut prefix = String::new();
    if style.timestamps {
        prefix = format!("{} ", line.time);
    }
    if style.details {
        prefix += &format_details(&line.details);
        prefix.push(' ');
    }
    let length = prefix.len() + line.bytes.len();
    out.reserve(HEADER_BYTES + length);
    if !style.tty {
        out.extend_from_slice(&header(line.stream as u8, length));
    }
    out.extend_from_slice(prefix.as_bytes());
    out.extend_from_slice(&line.bytes);
}

/// Returns one line as a response carries it.
#[cfg(test)]
pub(crate) fn log_line(line: &LogLine, style: LogStyle) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_line(&mut bytes, line, style);
    bytes
}

/// Formats details as sorted `k=v,k=v`, with query-string escaping.
fn format_details(details: &Labels) -> String {
    let escape = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let pairs: Vec<String> = details
        .iter()
        .map(|(k, v)| format!("{}={}", escape(k), escape(v)))
        .collect();
    pairs.join(",")
}

/// Joins the fragments of each long line, up to [`JOINED_BYTES_MAX`].
pub(crate) fn join_fragments<S>(fragments: S) -> impl Stream<Item = Result<LogLine, Error>> + Send
where
    S: Stream<Item = Result<LogLine, Error>> + Send + 'static,
{
    let mut partial: [Option<LogLine>; 2] = [None, None];
    let with_end = fragments.map(Some).chain(smol::stream::once(None));
    with_end.flat_map(move |fragment| {
        let ready: Vec<_> = match fragment {
            None => std::mem::take(&mut partial)
                .into_iter()
                .flatten()
                .map(Ok)
                .collect(),
            Some(Err(error)) => vec![Err(error)],
            Some(Ok(fragment)) => {
                let slot = &mut partial[usize::from(fragment.stream == StdStream::Stderr)];
                match slot {
                    Some(line) => line.bytes.extend(fragment.bytes),
                    None => *slot = Some(fragment),
                }
                let is_ready = |line: &mut LogLine| {
                    line.bytes.ends_with(b"\n") || line.bytes.len() >= JOINED_BYTES_MAX
                };
                slot.take_if(is_ready).into_iter().map(Ok).collect()
            }
        };
        smol::stream::iter(ready)
    })
}

/// Streams log lines as a response.
pub(crate) fn log_reply<S>(lines: S, style: LogStyle, version: u16) -> Reply
where
    S: Stream<Item = Result<LogLine, Error>> + Send + 'static,
{
    let chunk_bytes = if style.is_batched { CHUNK_BYTES } else { 1 };
    let chunks = chunks(lines, style, chunk_bytes);
    response::streaming(content_type(style.tty, version), chunks)
}

/// Encodes lines. A chunk ends when it has `chunk_bytes`, or when no further line is ready.
fn chunks<S>(
    lines: S,
    style: LogStyle,
    chunk_bytes: usize,
) -> impl Stream<Item = Result<Vec<u8>, Error>> + Send
where
    S: Stream<Item = Result<LogLine, Error>> + Send,
{
    let mut lines = Box::pin(lines.fuse());
    let mut encoder = LogEncoder {
        style,
        continues: [false; 2],
    };
    smol::stream::poll_fn(move |context| {
        let mut chunk = Vec::new();
        while chunk.len() < chunk_bytes {
            match lines.as_mut().poll_next(context) {
                Poll::Ready(Some(line)) => encoder.push(&mut chunk, line),
                Poll::Ready(None) if chunk.is_empty() => return Poll::Ready(None),
                Poll::Pending if chunk.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(Some(Ok(chunk)))
    })
}

struct LogEncoder {
    style: LogStyle,
    /// For stdout and stderr: whether the previous fragment ended without a newline.
    continues: [bool; 2],
}

impl LogEncoder {
    fn push(&mut self, out: &mut Vec<u8>, line: Result<LogLine, Error>) {
        let style = self.style;
        match line {
            Ok(line) => {
                let continues = &mut self.continues[usize::from(line.stream == StdStream::Stderr)];
                let is_continuation = std::mem::replace(continues, !line.bytes.ends_with(b"\n"));
                let has_prefix = !is_continuation || style.prefix_fragments;
                let style = LogStyle {
                    timestamps: style.timestamps && has_prefix,
                    details: style.details && has_prefix,
                    ..style
                };
                push_line(out, &line, style);
            }
            Err(error) if style.tty => {
                out.extend(format!("Error grabbing logs: {error}\n").bytes())
            }
            Err(error) => out.extend(error_frame(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::WallTime;

    #[test]
    fn frames() {
        assert_eq!(frame(StdStream::Stderr, b"hi"), b"\x02\0\0\0\0\0\0\x02hi");
        let chunk = Chunk {
            stream: StdStream::Stdout,
            bytes: b"x".to_vec(),
        };
        assert_eq!(encode(chunk.clone(), true), b"x");
        assert_eq!(encode(chunk, false), b"\x01\0\0\0\0\0\0\x01x");
        assert_eq!(content_type(false, 41), RAW_STREAM);
        assert_eq!(content_type(false, 42), MULTIPLEXED_STREAM);
        assert_eq!(content_type(true, 51), RAW_STREAM);
    }

    #[test]
    fn a_chunk_ends_when_it_is_full_or_no_line_is_ready() {
        let line = LogLine {
            stream: StdStream::Stdout,
            time: WallTime(0),
            bytes: b"a\n".to_vec(),
            details: Labels::new(),
        };
        let frame = frame(StdStream::Stdout, b"a\n");
        for (chunk_bytes, counts) in [(1, &[1; 5][..]), (25, &[3, 2]), (CHUNK_BYTES, &[5])] {
            let lines = smol::stream::repeat(line.clone()).take(5).map(Ok);
            let lines = lines.chain(smol::stream::pending());
            let chunks = chunks(lines, LogStyle::default(), chunk_bytes).take(counts.len());
            let chunks: Vec<_> = smol::future::block_on(chunks.map(Result::unwrap).collect());
            let expected: Vec<_> = counts.iter().map(|count| frame.repeat(*count)).collect();
            assert_eq!(chunks, expected);
        }
    }

    #[test]
    fn log_lines() {
        let line = LogLine {
            stream: StdStream::Stdout,
            time: WallTime(1_700_000_000_000_000_000),
            bytes: b"hello\n".to_vec(),
            details: [("b", "x y"), ("a", "1,2")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
        };
        let tty = LogStyle {
            is_batched: false,
            tty: true,
            timestamps: true,
            details: true,
            prefix_fragments: false,
        };
        assert_eq!(
            String::from_utf8(log_line(&line, tty)).unwrap(),
            "2023-11-14T22:13:20.000000000Z a=1%2C2,b=x+y hello\n"
        );
        let plain = log_line(&line, LogStyle::default());
        assert_eq!(&plain[8..], b"hello\n");
    }
}
