//! Percent-encodes quotes and angle brackets in the request line. Many scripts send them raw: `curl
//! -g --unix-socket … 'http://x/containers/json?filters={"status":["running"]}'`.
//!
//! Go's HTTP server accepts them but hyper does not, so they are escaped before hyper reads them.
//!
//! Invariant: only the request line is changed. Bodies are delimited by `Content-Length`. After a
//! body of unknown length or a protocol upgrade, everything passes through unchanged.

use super::body::copy_into;
use super::request::HEAD_BYTES_MAX;
use hyper::body::Bytes;
use smol::io::{AsyncRead, AsyncWrite};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Read size for a request head. Most heads are smaller.
const READ_BYTES: usize = 2048;

/// A client connection whose request lines are escaped as they are read.
pub(super) struct EscapingStream<S> {
    stream: S,
    state: ParseState,
    /// Bytes read from the client but not yet returned to the reader.
    pending: Bytes,
}

/// The input expected next from the client.
enum ParseState {
    /// A request head, with the bytes received so far.
    Head(Vec<u8>),
    /// A body, with the number of bytes remaining.
    Body(u64),
    /// All remaining input passes through unchanged.
    Passthrough,
}

impl<S> EscapingStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            state: ParseState::Head(Vec::new()),
            pending: Bytes::new(),
        }
    }

    /// Processes a complete head of `length` bytes and any bytes read after it.
    fn process_head(&mut self, mut head: Vec<u8>, length: usize) {
        let more = head.split_off(length);
        self.state = state_after_head(&head);
        self.advance(more.len());
        let mut pending = escape_request_line(&head);
        pending.extend(more);
        self.pending = pending.into();
    }

    /// Advances the state by `count` bytes that follow a head.
    fn advance(&mut self, count: usize) {
        let count = count as u64;
        self.state = match self.state {
            ParseState::Body(length) if count < length => ParseState::Body(length - count),
            ParseState::Body(length) if count == length => ParseState::Head(Vec::new()),
            // Pipelined requests are not escaped, so they must be valid as sent.
            _ => ParseState::Passthrough,
        };
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EscapingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        while this.pending.is_empty() {
            let stream = Pin::new(&mut this.stream);
            let ParseState::Head(head) = &mut this.state else {
                let count = ready!(stream.poll_read(context, buffer))?;
                this.advance(count);
                return Poll::Ready(Ok(count));
            };
            let mut chunk = [0; READ_BYTES];
            let count = ready!(stream.poll_read(context, &mut chunk))?;
            if count == 0 && head.is_empty() {
                return Poll::Ready(Ok(0));
            }
            // The blank line that ends the head may have started in the previous read.
            let scanned = head.len().saturating_sub(2);
            head.extend(chunk.iter().take(count));
            let is_truncated = count == 0 || head.len() >= HEAD_BYTES_MAX;
            let end = end_of_head(head, scanned).or(is_truncated.then_some(head.len()));
            if let Some(end) = end {
                let head = std::mem::take(head);
                this.process_head(head, end);
            }
        }
        Poll::Ready(Ok(copy_into(&mut this.pending, buffer)))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EscapingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, buffer)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_close(context)
    }
}

/// Returns the offset after the blank line that ends a head. The `\r` is optional.
fn end_of_head(head: &[u8], from: usize) -> Option<usize> {
    let new = head.get(from..).unwrap_or_default();
    let after = |line: &[u8]| {
        let at = new.windows(line.len()).position(|part| part == line);
        at.map(|at| from + at + line.len())
    };
    after(b"\n\r\n").into_iter().chain(after(b"\n\n")).min()
}

fn state_after_head(head: &[u8]) -> ParseState {
    let mut length = 0;
    for line in head.split(|byte| *byte == b'\n').skip(1) {
        let line = String::from_utf8_lossy(line).to_ascii_lowercase();
        match line.split_once(':') {
            Some(("content-length", value)) => match value.trim().parse() {
                Ok(number) => length = number,
                Err(_) => return ParseState::Passthrough,
            },
            Some(("transfer-encoding" | "upgrade", _)) => return ParseState::Passthrough,
            _ => {}
        }
    }
    ParseState::Body(length)
}

fn escape_request_line(head: &[u8]) -> Vec<u8> {
    let end = head.iter().position(|byte| *byte == b'\n');
    let (line, rest) = head.split_at(end.unwrap_or(head.len()));
    let mut output = Vec::with_capacity(head.len());
    for byte in line {
        match byte {
            b'"' | b'<' | b'>' => output.extend(format!("%{byte:02X}").into_bytes()),
            byte => output.push(*byte),
        }
    }
    output.extend(rest);
    output
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::io::AsyncReadExt;

    /// Returns the escaped form of input that arrives in four reads.
    fn read(chunks: [&str; 4]) -> String {
        let [a, b, c, d] = chunks.map(str::as_bytes);
        let mut stream = EscapingStream::new(a.chain(b).chain(c).chain(d));
        let mut output = String::new();
        smol::future::block_on(stream.read_to_string(&mut output)).unwrap();
        output
    }

    #[test]
    fn quotes_are_escaped_only_in_request_lines() {
        let escaped = read([
            "GET /a?f={\"b\"} HTTP/1.1\r\nA: \"\r\n\r\n",
            "POST /c?<\" HTTP/1.1\r\nContent-Length: 9\r\n\r\n\"\n\n",
            "GET /\"",
            "GET /d?\" HTTP/1.0\n\n",
        ]);
        assert_eq!(
            escaped,
            "GET /a?f={%22b%22} HTTP/1.1\r\nA: \"\r\n\r\n\
             POST /c?%3C%22 HTTP/1.1\r\nContent-Length: 9\r\n\r\n\"\n\nGET /\"\
             GET /d?%22 HTTP/1.0\n\n"
        );
    }

    #[test]
    fn handles_a_fragmented_or_truncated_head() {
        let chunks = ["G", "ET /\" HTTP/1.1\r", "\n\r", "\nx"];
        assert_eq!(read(chunks), "GET /%22 HTTP/1.1\r\n\r\nx");
        assert_eq!(read(["GET /\"", "", "", ""]), "GET /%22");
    }

    #[test]
    fn input_after_an_upgrade_or_chunked_body_is_unchanged() {
        for header in ["Upgrade: tcp", "transfer-encoding: chunked"] {
            let head = format!("POST /a HTTP/1.1\r\n{header}\r\n\r\n");
            let head = head.as_str();
            let later = "GET /\" HTTP/1.1\r\n\r\n";
            assert_eq!(
                read([head, later, later, ""]),
                [head, later, later].concat()
            );
        }
    }
}
