//! One HTTP connection to a manager.

use smol::io::{AsyncRead, AsyncWrite};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Closing it ends only the sending direction. Dropping it ends both.
pub struct Stream {
    pub(crate) send: quinn::SendStream,
    pub(crate) recv: quinn::RecvStream,
}

fn lost(error: &quinn::ConnectionError) -> io::Error {
    let reason = match error {
        quinn::ConnectionError::ApplicationClosed(it) => String::from_utf8_lossy(&it.reason),
        other => other.to_string().into(),
    };
    let message = format!("lost the connection to the manager: {reason}");
    io::Error::new(io::ErrorKind::ConnectionAborted, message)
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.recv.poll_read(context, buffer).map_err(|e| match e {
            quinn::ReadError::ConnectionLost(e) => lost(&e),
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
        let written = Pin::new(&mut self.send).poll_write(context, bytes);
        written.map_err(|e| match e {
            quinn::WriteError::ConnectionLost(e) => lost(&e),
            _ => io::ErrorKind::BrokenPipe.into(),
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Closing twice is not an error.
        let _ = self.send.finish();
        Poll::Ready(Ok(()))
    }
}
