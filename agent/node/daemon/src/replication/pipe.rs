//! A blocking byte stream over a QUIC stream, with flow control of its own.
//!
//! QUIC's window is shared by a whole connection, so rounds that wait for a slow disk would hold up
//! Raft. Here each side takes all that arrives, and the other sends only what it has credit for.
//! A frame is a little-endian `u32`: the length of the data that follows, or a credit.

use skep_base::clock::with_timeout;
use skep_base::mutex::lock;
use skep_base::threads;
use skep_base::threads::Task;
use smol::channel::{Receiver, Sender, unbounded};
use smol::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The bytes that may be sent and not yet read.
const WINDOW: usize = 1 << 20;
const FRAME_BYTES_MAX: usize = 64 << 10;
/// Set in a frame that gives credit.
const CREDIT: usize = 1 << 31;
/// The other side sends keep-alives while it works.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct State {
    unread: VecDeque<u8>,
    /// Bytes for which no credit has come back.
    in_flight: usize,
    /// Why nothing more will arrive.
    end: Option<String>,
}

/// Ends a pipe from another thread.
#[derive(Clone, Default)]
pub(super) struct Breaker {
    shared: Arc<(Mutex<State>, Condvar)>,
}

impl Breaker {
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut lock(&self.shared.0));
        self.shared.1.notify_all();
        result
    }

    pub(super) fn end(&self, reason: impl ToString) {
        self.update(|it| it.end = it.end.take().or(Some(reason.to_string())));
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    fn wait(&self, is_ready: impl Fn(&State) -> bool) -> io::Result<MutexGuard<'_, State>> {
        let waited = self
            .shared
            .1
            .wait_timeout_while(lock(&self.shared.0), TIMEOUT, |it| {
                !is_ready(it) && it.end.is_none()
            });
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match &state.end {
            _ if is_ready(&state) => Ok(state),
            Some(reason) => Err(io::Error::new(ErrorKind::ConnectionReset, reason.clone())),
            None => Err(io::Error::new(
                ErrorKind::TimedOut,
                "the other node has stopped responding",
            )),
        }
    }
}

pub(super) struct Pipe {
    pub(super) breaker: Breaker,
    /// The window bounds it.
    frames: Sender<Vec<u8>>,
    /// Bytes read, for which no credit has been sent.
    consumed: usize,
    _receiving: Task<()>,
}

impl Pipe {
    pub(super) fn new(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let (reader, writer) = smol::io::split(stream);
        let (frames, queued) = unbounded();
        let breaker = Breaker::default();
        let shared = breaker.clone();
        threads::spawn(send(writer, queued)).detach();
        let receiving = threads::spawn(async move {
            let Err(error) = receive(reader, &shared).await;
            match error.kind() {
                ErrorKind::UnexpectedEof => shared.end("the other node ended the round"),
                _ => shared.end(error),
            }
        });
        Self {
            breaker,
            frames,
            consumed: 0,
            _receiving: receiving,
        }
    }

    fn queue(&self, header: usize, data: &[u8]) {
        // If the stream has failed, the receiving half learns why.
        let _ = self
            .frames
            .try_send([&(header as u32).to_le_bytes(), data].concat());
    }
}

async fn send(mut writer: impl AsyncWrite + Unpin, frames: Receiver<Vec<u8>>) -> Option<()> {
    while let Ok(frame) = frames.recv().await {
        with_timeout(TIMEOUT, writer.write_all(&frame))
            .await?
            .ok()?;
    }
    writer.close().await.ok()
}

async fn receive(
    mut reader: impl AsyncRead + Unpin,
    shared: &Breaker,
) -> io::Result<std::convert::Infallible> {
    let mut header = [0; 4];
    let mut data = Vec::new();
    loop {
        reader.read_exact(&mut header).await?;
        let length = u32::from_le_bytes(header) as usize;
        if let Some(credit) = length.checked_sub(CREDIT) {
            shared.update(|it| it.in_flight = it.in_flight.saturating_sub(credit));
            continue;
        }
        if !shared.update(|it| it.end.is_none() && it.unread.len() + length <= WINDOW) {
            return Err(io::Error::other(
                "the other node sent more than it had credit for",
            ));
        }
        data.resize(length, 0);
        reader.read_exact(&mut data).await?;
        shared.update(|it| it.unread.extend(&data));
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self
            .breaker
            .wait(|it| !it.unread.is_empty())?
            .unread
            .read(buffer)?;
        self.consumed += count;
        if self.consumed >= WINDOW / 4 {
            self.queue(CREDIT + self.consumed, &[]);
            self.consumed = 0;
        }
        Ok(count)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(FRAME_BYTES_MAX);
        self.breaker
            .wait(|it| it.end.is_none() && it.in_flight + count <= WINDOW)?
            .in_flight += count;
        self.queue(count, &bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_taken_before_anything_reads_and_the_last_bytes_outlast_their_sender() {
        let (one, other) = smol::net::unix::UnixStream::pair().unwrap();
        let mut sender = Pipe::new(one);
        let mut receiver = Pipe::new(other);
        let sent: Vec<_> = (0..3 * WINDOW).map(|it| (it % 251) as u8).collect();
        sender.write_all(&sent[..WINDOW]).unwrap();
        drop(
            receiver
                .breaker
                .wait(|it| it.unread.len() == WINDOW)
                .unwrap(),
        );
        let rest = &sent[WINDOW..];
        let mut received = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(move || sender.write_all(rest).unwrap());
            receiver.read_to_end(&mut received).unwrap_err();
        });
        assert!(received == sent);
    }
}
