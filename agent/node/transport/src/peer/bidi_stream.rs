//! A bidirectional QUIC stream with `AsyncRead` and `AsyncWrite`, for HTTP.

use super::connection::Link;
use crate::channel::codec::describe_code;
use quinn::{RecvStream, SendStream, WriteError};
use smol::io::{AsyncRead, AsyncWrite};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

/// A byte stream to another node. Closing or dropping it finishes the send half.
pub struct Stream {
    send: SendStream,
    receive: RecvStream,
    _guard: StreamGuard,
}

/// Guard that keeps a replaced connection open while a stream uses it.
pub(crate) struct StreamGuard {
    link: Arc<Link>,
}

impl StreamGuard {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        link.streams.fetch_add(1, Ordering::Relaxed);
        Self { link }
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.link.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Stream {
    pub(crate) fn new(send: SendStream, receive: RecvStream, guard: StreamGuard) -> Self {
        Self {
            send,
            receive,
            _guard: guard,
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.receive
            .poll_read(context, buffer)
            .map_err(|e| match e {
                quinn::ReadError::Reset(code) => reset_error(code),
                e => e.into(),
            })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let send = Pin::new(&mut self.send);
        send.poll_write(context, bytes).map_err(|e| match e {
            WriteError::Stopped(code) => reset_error(code),
            e => e.into(),
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // QUIC sends buffered data without a flush.
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Closing twice is not an error.
        let _ = self.send.finish();
        Poll::Ready(Ok(()))
    }
}

fn reset_error(code: quinn::VarInt) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, describe_code(code))
}
