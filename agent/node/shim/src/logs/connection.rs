//! A non-blocking connection to a log server, with or without TLS.

use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, SendFlags};
use rustls::ClientConnection;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Maximum read and write rounds per call, so that a server that never stops sending cannot stall
/// the caller.
const IO_ROUNDS_MAX: usize = 16;
/// Timeout for the TLS handshake. The peer may accept data and never respond.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Send flags: never block, and raise no SIGPIPE if the server has disconnected.
const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL.union(SendFlags::DONTWAIT);

pub(super) struct Connection {
    socket: OwnedFd,
    /// `None` for a connection without TLS.
    tls: Option<Box<ClientConnection>>,
    /// The deadline for the TLS handshake.
    handshake_deadline: Instant,
}

impl Connection {
    /// Wraps a non-blocking `socket`, which may still be connecting.
    pub(super) fn new(socket: OwnedFd, tls: Option<ClientConnection>) -> Self {
        Self {
            socket,
            tls: tls.map(Box::new),
            handshake_deadline: Instant::now() + HANDSHAKE_TIMEOUT,
        }
    }

    /// Sends as much of `data` as possible without blocking. Fails with `AGAIN` if nothing can be
    /// sent.
    pub(super) fn send(&mut self, data: &[u8]) -> rustix::io::Result<usize> {
        self.drive_tls()?;
        let Some(tls) = &mut self.tls else {
            return net::send(&self.socket, data, SEND_FLAGS);
        };
        if tls.is_handshaking() && Instant::now() >= self.handshake_deadline {
            return Err(Errno::TIMEDOUT);
        }
        if tls.is_handshaking() || tls.wants_write() {
            return Err(Errno::AGAIN);
        }
        let written = tls.writer().write(data).map_err(|e| errno(&e))?;
        self.drive_tls()?;
        Ok(written)
    }

    /// Reads and writes pending TLS records, as far as possible without blocking.
    pub(super) fn drive_tls(&mut self) -> rustix::io::Result<()> {
        let Some(tls) = &mut self.tls else {
            return Ok(());
        };
        let mut socket = Socket {
            fd: self.socket.as_fd(),
        };
        for _ in 0..IO_ROUNDS_MAX {
            let mut progressed = false;
            if tls.wants_write() {
                progressed = nonblocking(tls.write_tls(&mut socket))?.is_some();
            }
            match nonblocking(tls.read_tls(&mut socket))? {
                None if progressed => {}
                None => break,
                Some(0) => return Err(Errno::CONNRESET),
                Some(_) => {
                    if tls.process_new_packets().is_err() {
                        // Try to send the TLS alert.
                        let _ = tls.write_tls(&mut socket);
                        return Err(Errno::PROTO);
                    }
                    // Discard application data, because log servers send no responses.
                    let _ = io::copy(&mut tls.reader(), &mut io::sink());
                }
            }
        }
        Ok(())
    }

    /// Returns whether TLS has buffered data that is not yet written to the socket.
    pub(super) fn has_unsent_data(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Returns the socket and the poll event to wait for before sending more.
    pub(super) fn poll_interest(&self) -> (BorrowedFd<'_>, PollFlags) {
        let flags = match &self.tls {
            // The handshake is waiting for the server.
            Some(tls) if !tls.wants_write() => PollFlags::IN,
            _ => PollFlags::OUT,
        };
        (self.socket.as_fd(), flags)
    }
}

impl Drop for Connection {
    /// Sends the TLS `close_notify` alert, without which the stream would appear truncated.
    fn drop(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            let _ = tls.write_tls(&mut Socket {
                fd: self.socket.as_fd(),
            });
        }
    }
}

/// Adapts a non-blocking socket to `Read` and `Write`, for rustls.
struct Socket<'a> {
    fd: BorrowedFd<'a>,
}

impl Read for Socket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(self.fd, buffer)?)
    }
}

impl Write for Socket<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Ok(net::send(self.fd, data, SEND_FLAGS)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Maps `EAGAIN` and `EINTR` to `None`.
fn nonblocking(result: io::Result<usize>) -> rustix::io::Result<Option<usize>> {
    match result.map_err(|e| errno(&e)) {
        Ok(count) => Ok(Some(count)),
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        Err(error) => Err(error),
    }
}

fn errno(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::PROTO)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_base::tls::ClientTlsOptions;
    use std::os::unix::net::UnixStream;

    #[test]
    fn the_handshake_times_out_if_the_server_never_responds() {
        let (socket, _server) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let trust = ClientTlsOptions {
            name: "127.0.0.1".into(),
            ca: None,
            client_cert: None,
        };
        let tls = trust.new_connection(trust.config().unwrap()).unwrap();
        let mut connection = Connection::new(socket.into(), Some(tls));
        assert_eq!(connection.send(b"x"), Err(Errno::AGAIN));
        connection.handshake_deadline = Instant::now();
        assert_eq!(connection.send(b"x"), Err(Errno::TIMEDOUT));
    }
}
