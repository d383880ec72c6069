//! The stream under each of hyper's connections, in the agent and in the client.
//!
//! Invariant: a task whose write has blocked is woken, even if a later attempt succeeds first.
//!
//! hyper relies on that. After a blocked write it flushes once more, and then sleeps without asking
//! the body for its next chunk. smol's sockets drop the waker when a write succeeds. If the peer
//! reads between the two attempts, nothing else would wake the connection again.

use smol::io::{AsyncRead, AsyncWrite};
use smol_hyper::rt::FuturesIo;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A stream that hyper can use.
pub type HttpStream<S> = FuturesIo<WakingStream<S>>;

/// Adapts a stream for hyper.
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn http_stream<S>(stream: S) -> HttpStream<S> {
    FuturesIo::new(WakingStream {
        stream,
        is_blocked: false,
    })
}

/// A stream that wakes its task when a blocked write or flush succeeds.
pub struct WakingStream<S> {
    pub stream: S,
    /// The latest write or flush returned `Pending`.
    is_blocked: bool,
}

impl<S> WakingStream<S> {
    fn wake_if_unblocked<T>(&mut self, poll: Poll<T>, context: &Context<'_>) -> Poll<T> {
        if self.is_blocked && poll.is_ready() {
            context.waker().wake_by_ref();
        }
        self.is_blocked = poll.is_pending();
        poll
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WakingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WakingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.wake_if_unblocked(poll, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(context);
        self.wake_if_unblocked(poll, context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::body::{Body, Bytes, Frame};
    use hyper::{Request, Response, client, server, service::service_fn};
    use smol::LocalExecutor;
    use std::{cell::RefCell, convert::Infallible};

    /// hyper's smallest buffer, which one chunk fills.
    const CHUNK_BYTES: usize = 8192;
    const CHUNKS: usize = 4;

    struct Chunks {
        sent: usize,
    }

    impl Body for Chunks {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.sent += 1;
            let chunk = Frame::data(Bytes::from_static(&[0; CHUNK_BYTES]));
            Poll::Ready((self.sent <= CHUNKS).then_some(Ok(chunk)))
        }
    }

    /// Like smol's sockets, it keeps a waker only until a write or flush succeeds.
    #[derive(Default)]
    struct Socket {
        unread: &'static [u8],
        written: Vec<u8>,
        /// One bit for each coming write or flush, set if it blocks.
        blocks: u32,
        waker: Option<std::task::Waker>,
    }

    struct Shared<'a> {
        socket: &'a RefCell<Socket>,
    }

    impl AsyncRead for Shared<'_> {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            match io::Read::read(&mut self.socket.borrow_mut().unread, buffer)? {
                0 => Poll::Pending,
                count => Poll::Ready(Ok(count)),
            }
        }
    }

    impl AsyncWrite for Shared<'_> {
        fn poll_write(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let mut socket = self.socket.borrow_mut();
            socket.waker = (socket.blocks & 1 == 1).then(|| context.waker().clone());
            socket.blocks >>= 1;
            match socket.waker {
                Some(_) => Poll::Pending,
                None => Poll::Ready(io::Write::write(&mut socket.written, bytes)),
            }
        }

        fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_write(context, &[]).map_ok(drop)
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Runs `send` until nothing can wake it, for every pattern of blocking in the first attempts.
    fn assert_sends_whole_body(unread: &'static [u8], send: impl AsyncFn(Shared<'_>)) {
        for blocks in 0..1 << 10 {
            let socket = RefCell::new(Socket {
                unread,
                blocks,
                ..Socket::default()
            });
            let executor = LocalExecutor::new();
            let _task = executor.spawn(send(Shared { socket: &socket }));
            while executor.try_tick() {
                if let Some(waker) = socket.borrow_mut().waker.take() {
                    waker.wake();
                }
            }
            let written = socket.take().written;
            assert!(
                written.len() > CHUNKS * CHUNK_BYTES && written.ends_with(b"\r\n0\r\n\r\n"),
                "pattern {blocks:b} stalls after {} bytes",
                written.len()
            );
        }
    }

    #[test]
    fn a_response_ends_whichever_writes_block() {
        assert_sends_whole_body(b"GET / HTTP/1.1\r\n\r\n", async |socket| {
            let service =
                service_fn(|_| async { Ok::<_, Infallible>(Response::new(Chunks { sent: 0 })) });
            server::conn::http1::Builder::new()
                .max_buf_size(CHUNK_BYTES)
                .serve_connection(http_stream(socket), service)
                .await
                .unwrap();
        });
    }

    #[test]
    fn a_request_ends_whichever_writes_block() {
        assert_sends_whole_body(b"", async |socket| {
            let (mut sender, connection) = client::conn::http1::Builder::new()
                .max_buf_size(CHUNK_BYTES)
                .handshake(http_stream(socket))
                .await
                .unwrap();
            let _response =
                sender.send_request(Request::post("/").body(Chunks { sent: 0 }).unwrap());
            connection.await.unwrap();
        });
    }
}
