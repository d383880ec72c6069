//! Docker's framing of stdout and stderr on one connection, and log lines.

use super::response::{self, MULTIPLEXED_STREAM, RAW_STREAM, Reply};
use skep_backend::{Chunk, LogLine, StdStream};
use skep_base::error::Error;
use skep_control::model::Labels;
use smol::stream::{Stream, StreamExt};

/// Stream type of an error frame. The client stops reading at it.
const SYSTEM_ERROR: u8 = 3;
/// Longest line that service logs keep in one frame, in bytes. Readers accept up to 1 MiB.
const JOINED_BYTES_MAX: usize = 512 << 10;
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

fn frame_with_type(stream: u8, bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let mut frame = Vec::with_capacity(8 + bytes.len());
    frame.extend_from_slice(&[stream, 0, 0, 0]);
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(bytes);
    frame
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
}

/// Formats one line as `[time ][details ]text`.
pub(crate) fn log_line(line: &LogLine, style: LogStyle) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(line.bytes.len() + 64);
    if style.timestamps {
        bytes.extend_from_slice(line.time.to_string().as_bytes());
        bytes.push(b' ');
    }
    if style.details {
        bytes.extend_from_slice(format_details(&line.details).as_bytes());
        bytes.push(b' ');
    }
    bytes.extend_from_slice(&line.bytes);
    if style.tty {
        bytes
    } else {
        frame(line.stream, &bytes)
    }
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
    // For stdout and stderr: whether the previous fragment ended without a newline.
    let mut continues = [false; 2];
    let fragments = lines.map(move |line| match line {
        Ok(line) => {
            let continues = &mut continues[usize::from(line.stream == StdStream::Stderr)];
            let is_continuation = std::mem::replace(continues, !line.bytes.ends_with(b"\n"));
            let has_prefix = !is_continuation || style.prefix_fragments;
            let style = LogStyle {
                timestamps: style.timestamps && has_prefix,
                details: style.details && has_prefix,
                ..style
            };
            Ok(log_line(&line, style))
        }
        Err(error) if style.tty => Ok(format!("Error grabbing logs: {error}\n").into_bytes()),
        Err(error) => Ok(error_frame(&error)),
    });
    response::streaming(content_type(style.tty, version), fragments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::WallTime;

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
