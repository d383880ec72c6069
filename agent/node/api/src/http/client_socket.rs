//! A client's socket that closes without a reset.
//!
//! If a socket is closed with unread input, its peer reads `ECONNRESET` instead of EOF. The client
//! of a command that ignores its stdin would then fail after the complete output.

use smol::Async;
use smol::io::{AsyncRead, AsyncWrite};
use smol::net::unix::UnixStream;
use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

pub(super) struct ClientSocket {
    pub(super) stream: UnixStream,
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        let socket: Arc<Async<std::os::unix::net::UnixStream>> = self.stream.clone().into();
        // No more input arrives after the shutdown, so this discards one socket buffer at most.
        if self.stream.shutdown(Shutdown::Read).is_ok() {
            let _ = io::copy(&mut socket.get_ref(), &mut io::sink());
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}
