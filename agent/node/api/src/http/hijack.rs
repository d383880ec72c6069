//! Hijacked connections for attach and exec.
//!
//! Copies data between the connection and a process's stdio, and detects the detach keys. Without
//! an `Upgrade` header the connection cannot be hijacked, and the client gets only the output.
//!
//! Invariant: at most one output chunk is in flight per client, so a slow client stalls only its
//! own stream.

use super::disconnect::wait_for_disconnect;
use super::request::Call;
use super::response::{self, Reply};
use super::stdcopy::{content_type, encode};
use skep_backend::{AttachedIo, ChunkStream, Writer};
use skep_base::error::{Error, Result};

use hyper::StatusCode;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::rt::{Read as _, ReadBuf, Write as _};
use hyper::upgrade::Upgraded;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use smol::net::unix::UnixStream;
use smol::stream::StreamExt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Bytes of stdin read at a time.
const INPUT_BYTES: usize = 16 << 10;
/// Maximum length of a detach sequence. The longest in use has three keys.
const DETACH_KEYS_MAX: usize = 16;
/// ctrl-p, ctrl-q.
const DETACH_KEYS_DEFAULT: &[u8] = &[16, 17];

/// Stdio settings of a hijacked connection.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) tty: bool,
    /// Sends output without stream framing. Equals `tty` unless an exec start request overrides it.
    pub(crate) raw: bool,
    /// If true, EOF from the client closes the process's stdin. Otherwise it ends the session.
    pub(crate) close_stdin: bool,
    pub(crate) detach_keys: Vec<u8>,
}

/// Responds with 101 and then calls `start` to connect the stdio. The status is already sent by
/// then, so an error from `start` is written to the stream as text.
pub(crate) fn hijack<B, F, A>(mut call: Call<B>, session: Session, start: F) -> Reply
where
    F: FnOnce() -> A + Send + 'static,
    A: Future<Output = Result<AttachedIo>> + Send + 'static,
{
    let raw = session.raw;
    let content_type = content_type(raw, call.version);
    let socket = call.socket.take();
    let Some(upgrade) = call.upgrade.take() else {
        return output_only(content_type, raw, start);
    };
    skep_base::threads::spawn(async move {
        let Ok(upgraded) = upgrade.await else { return };
        let (input, mut output) = smol::io::split(UpgradedIo {
            connection: upgraded,
        });
        match start().await {
            Ok(attached) => {
                // With stdin attached, a disconnect is detected when reading the input.
                let socket = socket.filter(|_| attached.input.is_none());
                let pumped = pump(session, attached, input, output);
                pumped.or(client_disconnected(socket)).await;
            }
            Err(error) => {
                let _ = output.write_all(encode_error(&error, raw).as_slice()).await;
                let _ = output.close().await;
            }
        }
    })
    .detach();
    switching_protocols(content_type)
}

/// Returns the response that turns a connection into a raw stream.
pub(crate) fn switching_protocols(content_type: &'static str) -> Reply {
    let mut reply = response::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = reply.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("tcp"));
    reply
}

/// Resolves when the client disconnects. Never resolves without a socket.
async fn client_disconnected(socket: Option<UnixStream>) {
    match socket {
        Some(socket) => wait_for_disconnect(socket).await,
        None => std::future::pending().await,
    }
}

fn output_only<F, A>(content_type: &'static str, raw: bool, start: F) -> Reply
where
    F: FnOnce() -> A + Send + 'static,
    A: Future<Output = Result<AttachedIo>> + Send + 'static,
{
    let chunks = smol::stream::once_future(async move {
        let output: ChunkStream = match start().await {
            Ok(attached) => attached.output,
            Err(error) => Box::pin(smol::stream::once(Err(error))),
        };
        output.map(move |chunk| {
            Ok::<_, Error>(match chunk {
                Ok(chunk) => encode(chunk, raw),
                Err(error) => encode_error(&error, raw),
            })
        })
    });
    response::streaming(content_type, futures_flatten(chunks))
}

/// Flattens a stream of streams.
fn futures_flatten<S, T>(streams: S) -> impl smol::stream::Stream<Item = T> + Send
where
    S: smol::stream::Stream + Send,
    S::Item: smol::stream::Stream<Item = T> + Send,
    T: Send,
{
    streams.flat_map(|stream| stream)
}

fn encode_error(error: &Error, raw: bool) -> Vec<u8> {
    let bytes = format!("{error}\r\n").into_bytes();
    encode(
        skep_backend::Chunk {
            stream: skep_backend::StdStream::Stdout,
            bytes,
        },
        raw,
    )
}

async fn pump<I, O>(session: Session, attached: AttachedIo, input: I, mut output: O)
where
    I: AsyncRead + Unpin,
    O: AsyncWrite + Unpin,
{
    let raw = session.raw;
    let mut from_process = attached.output;
    let outgoing = async {
        while let Some(chunk) = from_process.next().await {
            let Ok(chunk) = chunk else { break };
            if output.write_all(&encode(chunk, raw)).await.is_err() {
                break;
            }
        }
    };
    let incoming = copy_stdin(session, attached.input, input);
    outgoing.or(incoming).await;
    let _ = output.close().await;
}

/// Copies client input to stdin and returns only when the session must end. A client that only
/// closes its input may still want the output.
async fn copy_stdin<I: AsyncRead + Unpin>(session: Session, stdin: Option<Writer>, mut input: I) {
    let Some(mut stdin) = stdin else {
        return std::future::pending().await;
    };
    let mut keys = DetachScanner::new(session.detach_keys);
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        let read = match input.read(&mut buffer).await {
            Ok(0) => break,
            Ok(read) => buffer.get(..read).unwrap_or_default(),
            Err(_) => return,
        };
        let scanned = session.tty.then(|| keys.scan(read));
        let bytes = scanned.as_ref().map_or(read, |(bytes, _)| bytes);
        if stdin.write_all(bytes).await.is_err() || stdin.flush().await.is_err() {
            // The process has ended, but its last output may still be on its way.
            return std::future::pending().await;
        }
        if matches!(scanned, Some((_, true))) {
            return;
        }
    }
    if session.close_stdin && !session.tty {
        let _ = stdin.close().await;
        std::future::pending().await
    }
}

/// Scans the input for the detach sequence.
struct DetachScanner {
    keys: Vec<u8>,
    matched: usize,
}

impl DetachScanner {
    fn new(keys: Vec<u8>) -> Self {
        Self { keys, matched: 0 }
    }

    /// Returns the bytes to forward and whether the sequence is complete. A partial match is held
    /// back until it completes or fails.
    fn scan(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut out = Vec::with_capacity(input.len() + self.matched);
        for &byte in input {
            if self.keys.get(self.matched) == Some(&byte) {
                self.matched += 1;
                if self.matched == self.keys.len() {
                    self.matched = 0;
                    return (out, true);
                }
                continue;
            }
            out.extend_from_slice(self.keys.get(..self.matched).unwrap_or_default());
            self.matched = usize::from(self.keys.first() == Some(&byte));
            if self.matched == 0 {
                out.push(byte);
            } else if self.keys.len() == 1 {
                return (out, true);
            }
        }
        (out, false)
    }
}

/// Parses a sequence such as `ctrl-p,ctrl-q` or `a,b`. An empty string selects the default.
pub(crate) fn parse_detach_keys(text: &str) -> Result<Vec<u8>> {
    if text.is_empty() {
        return Ok(DETACH_KEYS_DEFAULT.to_vec());
    }
    let key = |name: &str| -> Option<u8> {
        match (name.strip_prefix("ctrl-"), name.as_bytes()) {
            (None, [one]) => Some(*one),
            (Some(control), _) => match control.as_bytes() {
                [letter @ b'a'..=b'z'] => Some(letter - b'a' + 1),
                [b'@'] => Some(0),
                [sign @ (b'[' | b'\\' | b']' | b'^' | b'_')] => Some(sign - b'[' + 27),
                _ => None,
            },
            _ => None,
        }
    };
    text.split(',')
        .map(key)
        .collect::<Option<Vec<u8>>>()
        .filter(|keys| keys.len() <= DETACH_KEYS_MAX)
        .ok_or_else(|| Error::invalid(format!("Invalid detach keys ({text}) provided")))
}

/// Adapts an upgraded connection to the futures-io traits.
pub(crate) struct UpgradedIo {
    pub(crate) connection: Upgraded,
}

impl AsyncRead for UpgradedIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(&mut self.connection).poll_read(context, buffer.unfilled()))?;
        Poll::Ready(Ok(buffer.filled().len()))
    }
}

impl AsyncWrite for UpgradedIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }
    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dockers_detach_key_syntax() {
        assert_eq!(parse_detach_keys("").unwrap(), [16, 17]);
        assert_eq!(
            parse_detach_keys("ctrl-a,b,ctrl-@,ctrl-\\").unwrap(),
            [1, b'b', 0, 28]
        );
        let error = parse_detach_keys("shift-a").unwrap_err();
        assert_eq!(error.message, "Invalid detach keys (shift-a) provided");
        assert!(parse_detach_keys("a,").is_err());
    }

    #[test]
    fn an_incomplete_detach_sequence_is_forwarded() {
        let mut keys = DetachScanner::new(vec![16, 17]);
        assert_eq!(keys.scan(b"ab"), (b"ab".to_vec(), false));
        assert_eq!(keys.scan(&[16]), (vec![], false));
        assert_eq!(keys.scan(b"x"), (vec![16, b'x'], false));
        assert_eq!(keys.scan(&[16, 16]), (vec![16], false));
        assert_eq!(keys.scan(&[17, b'z']), (vec![], true));
    }

    fn session(tty: bool) -> Session {
        Session {
            tty,
            raw: tty,
            close_stdin: true,
            detach_keys: vec![16, 17],
        }
    }

    #[test]
    fn output_is_framed_and_ends_the_session() {
        let chunks = vec![
            Ok(skep_backend::Chunk {
                stream: skep_backend::StdStream::Stdout,
                bytes: b"a".to_vec(),
            }),
            Ok(skep_backend::Chunk {
                stream: skep_backend::StdStream::Stderr,
                bytes: b"b".to_vec(),
            }),
        ];
        let attached = AttachedIo {
            input: None,
            output: Box::pin(smol::stream::iter(chunks)),
        };
        let mut out = smol::io::Cursor::new(Vec::new());
        smol::future::block_on(pump(session(false), attached, smol::io::empty(), &mut out));
        assert_eq!(
            out.into_inner(),
            b"\x01\0\0\0\0\0\0\x01a\x02\0\0\0\0\0\0\x01b"
        );
    }

    #[test]
    fn output_outlasts_a_failed_write_to_stdin() {
        for (tty, close_stdin) in [(false, false), (false, true), (true, false), (true, true)] {
            let late = async {
                smol::future::yield_now().await;
                let stream = skep_backend::StdStream::Stdout;
                let bytes = b"last".to_vec();
                Ok(skep_backend::Chunk { stream, bytes })
            };
            let attached = AttachedIo {
                input: Some(Box::pin(smol::io::Cursor::new(&mut [][..]))),
                output: Box::pin(smol::stream::once_future(late)),
            };
            let session = Session {
                close_stdin,
                ..session(tty)
            };
            let mut out = Vec::new();
            smol::future::block_on(pump(session, attached, &b"unread"[..], &mut out));
            assert!(out.ends_with(b"last"), "{tty} {close_stdin}");
        }
    }

    #[test]
    fn detach_keys_end_a_tty_session() {
        let attached = AttachedIo {
            input: Some(Box::pin(smol::io::sink())),
            output: Box::pin(smol::stream::pending()),
        };
        let keys: &[u8] = &[b'l', b's', 16, 17];
        let mut out = smol::io::Cursor::new(Vec::new());
        smol::future::block_on(pump(session(true), attached, keys, &mut out));
    }
}
