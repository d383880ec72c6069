//! Forwards log lines to a log server, in addition to the local log files.
//!
//! Invariant: nothing here blocks. Messages that the server does not accept immediately go into a
//! bounded queue. Docker's `mode` option decides whether a full queue blocks the container or drops
//! lines. An unreachable server never blocks the container: lines that do not fit are dropped until
//! it is back.

use super::connection::Connection;
use super::message::{Form, Line, Piece};
use crate::tls::Trust;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between attempts to connect to an unreachable server.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// `TCP_USER_TIMEOUT` in milliseconds. A server that acknowledges nothing for this long counts as
/// unreachable.
const SILENCE_MS_MAX: u32 = 10_000;

/// The destination and format of forwarded log lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remote {
    pub(crate) place: Place,
    pub(crate) form: Form,
    /// The queue limit in bytes.
    pub(crate) waiting_max: usize,
    /// If true, a full queue blocks the container. Otherwise lines are dropped.
    pub(crate) blocks: bool,
}

/// A log server's address. Host names are resolved beforehand, since the shim does no DNS lookups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Place {
    Stream(PathBuf),
    Datagram(PathBuf),
    Tcp(SocketAddr),
    Udp(SocketAddr),
    /// TLS over TCP.
    Tls(SocketAddr, Trust),
    /// A file for [`Form::Json`]. The writer appends to it directly.
    File(PathBuf),
}

impl Place {
    /// Returns a non-blocking socket that is connected or still connecting.
    fn connect(&self) -> rustix::io::Result<OwnedFd> {
        let (family, kind) = match self {
            Self::Stream(_) => (AddressFamily::UNIX, SocketType::STREAM),
            Self::Datagram(_) => (AddressFamily::UNIX, SocketType::DGRAM),
            Self::Tcp(addr) | Self::Tls(addr, _) => (family(addr), SocketType::STREAM),
            Self::Udp(addr) => (family(addr), SocketType::DGRAM),
            Self::File(_) => return Err(Errno::NOTSOCK),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(family, kind, flags, None)?;
        let connected = match self {
            Self::Stream(path) | Self::Datagram(path) | Self::File(path) => {
                net::connect(&socket, &SocketAddrUnix::new(path)?)
            }
            Self::Tcp(addr) | Self::Udp(addr) | Self::Tls(addr, _) => net::connect(&socket, addr),
        };
        if let Self::Tcp(_) | Self::Tls(..) = self {
            net::sockopt::set_tcp_user_timeout(&socket, SILENCE_MS_MAX)?;
        }
        match connected {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
            Err(error) => Err(error),
        }
    }

    fn is_stream(&self) -> bool {
        matches!(self, Self::Stream(_) | Self::Tcp(_) | Self::Tls(..))
    }
}

fn family(addr: &SocketAddr) -> AddressFamily {
    match addr {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    }
}

/// Sends to one server.
pub(super) struct Sender {
    remote: Remote,
    connection: Option<Connection>,
    /// The TLS configuration, loaded for the first TLS connection.
    config: Option<Arc<ClientConfig>>,
    /// The last connection failed, and nothing was sent since.
    is_gone: bool,
    /// The earliest time for the next connection attempt.
    retry_at: Instant,
    waiting: VecDeque<Vec<u8>>,
    /// The total size of `waiting`.
    bytes: usize,
    /// Bytes of the first queued message that have been sent.
    sent: usize,
    /// The number of lines and fragments so far.
    number: u64,
    /// The unfinished long line of stdout and of stderr: the sequence number of its first fragment,
    /// and the fragment count so far.
    pieces: [Option<(u64, u32)>; 2],
}

impl Sender {
    pub(super) fn new(remote: &Remote) -> Self {
        Self {
            remote: remote.clone(),
            connection: None,
            config: None,
            is_gone: false,
            retry_at: Instant::now(),
            waiting: VecDeque::new(),
            bytes: 0,
            sent: 0,
            number: 0,
            pieces: [None; 2],
        }
    }

    /// Queues a line or fragment and tries to send it.
    pub(super) fn push(&mut self, time: i64, stderr: bool, partial: bool, data: &[u8]) {
        self.number += 1;
        let begun = &mut self.pieces[usize::from(stderr)];
        let piece = (partial || begun.is_some()).then(|| {
            let (first, before) = begun.unwrap_or((self.number, 0));
            *begun = partial.then_some((first, before + 1));
            Piece {
                first,
                ordinal: before + 1,
                is_last: !partial,
            }
        });
        let line = Line {
            time,
            stderr,
            number: self.number,
            piece,
            data,
        };
        for message in self.remote.form.messages(&line) {
            if self.make_room(message.len()) {
                self.bytes += message.len();
                self.waiting.push_back(message);
                self.flush();
            }
        }
    }

    /// Returns whether `length` more bytes may be queued. In blocking mode, drops the oldest
    /// messages if the server is unreachable.
    fn make_room(&mut self, length: usize) -> bool {
        let most = self.remote.waiting_max;
        let fits = |bytes: usize| bytes == 0 || bytes + length <= most;
        if fits(self.bytes) || self.is_waited_for() {
            // Nothing is dropped: the shim stops reading output when the queue is full.
            return true;
        }
        if !self.remote.blocks {
            return false;
        }
        while !fits(self.bytes) {
            self.drop_first();
        }
        true
    }

    /// Sends as much as the socket accepts without blocking.
    pub(super) fn flush(&mut self) {
        while let Some(first) = self.waiting.front() {
            let now = Instant::now();
            if self.connection.is_none() && now >= self.retry_at {
                self.retry_at = now + RETRY_EVERY;
                self.connection = connect(&self.remote.place, &mut self.config);
            }
            let Some(connection) = &mut self.connection else {
                return;
            };
            let rest = first.get(self.sent..).unwrap_or_default();
            match connection.send(rest) {
                Ok(length) if self.remote.place.is_stream() && length < rest.len() => {
                    self.sent += length;
                    self.is_gone = false;
                }
                Ok(_) => {
                    self.is_gone = false;
                    self.drop_first();
                }
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(_) => {
                    // On a stream, the next connection resends the whole message.
                    (self.connection, self.sent, self.is_gone) = (None, 0, true);
                    if !self.remote.place.is_stream() {
                        self.drop_first();
                    }
                }
            }
        }
        // Send any remaining data that is already encrypted.
        if let Some(connection) = &mut self.connection
            && connection.is_behind()
            && connection.carry().is_err()
        {
            (self.connection, self.is_gone) = (None, true);
        }
    }

    fn drop_first(&mut self) {
        self.sent = 0;
        if let Some(first) = self.waiting.pop_front() {
            self.bytes -= first.len();
        }
    }

    /// Returns whether a full queue blocks the container instead of dropping lines.
    fn is_waited_for(&self) -> bool {
        self.remote.blocks && self.connection.is_some() && !self.is_gone
    }

    /// Returns whether the container must block until the queue drains.
    pub(super) fn is_full(&self) -> bool {
        self.is_waited_for() && self.bytes >= self.remote.waiting_max
    }

    pub(super) fn is_waiting(&self) -> bool {
        let connection = self.connection.as_ref();
        !self.waiting.is_empty() || connection.is_some_and(Connection::is_behind)
    }

    /// Returns the socket and the poll events that [`Sender::flush`] is waiting for.
    pub(super) fn blocked(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        let connection = self.connection.as_ref().filter(|_| self.is_waiting());
        connection.map(Connection::blocked)
    }
}

/// Starts a connection. Returns `None` if TLS setup or the connect call fails immediately.
fn connect(place: &Place, config: &mut Option<Arc<ClientConfig>>) -> Option<Connection> {
    let tls = match place {
        Place::Tls(_, trust) => {
            let known = match config {
                Some(known) => known,
                none => none.insert(trust.config().ok()?),
            };
            Some(trust.begin(Arc::clone(known)).ok()?)
        }
        _ => None,
    };
    Some(Connection::new(place.connect().ok()?, tls))
}

#[cfg(test)]
mod tests {
    use super::super::message::{Dialect, Syslog};
    use super::*;
    use rustix::event::{PollFd, poll};
    use std::io::Read as _;
    use std::net::TcpListener;

    fn sender(place: Place, blocks: bool) -> Sender {
        let form = Form::Syslog(Syslog {
            facility: 1,
            dialect: Dialect::Rfc5424,
            tag: "t".into(),
            hostname: "h".into(),
            utc_offset: 0,
            is_counted: false,
        });
        Sender::new(&Remote {
            place,
            form,
            waiting_max: 100_000,
            blocks,
        })
    }

    #[test]
    fn stalled_server_blocks_only_in_blocking_mode() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let place = Place::Tcp(server.local_addr().unwrap());
        let line = [b'x'; 10_000];
        let mut patient = sender(place.clone(), true);
        let mut hasty = sender(place, false);
        // Write more than both socket buffers can hold.
        for _ in 0..10_000 {
            if !patient.is_full() {
                patient.push(1, false, false, &line);
            }
            hasty.push(1, false, false, &line);
        }
        assert!(patient.is_full() && !hasty.is_full());
        assert!(hasty.bytes <= 100_000 && patient.bytes <= 111_000);
        let told = patient.number;
        let (mut stream, _) = server.accept().unwrap();
        let mut buffer = vec![0; 1 << 20];
        let mut lines = 0;
        while lines < told {
            let length = stream.read(&mut buffer).unwrap();
            assert!(length > 0);
            lines += buffer[..length]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count() as u64;
            patient.flush();
        }
        assert!(!patient.is_full() && !patient.is_waiting(), "none is lost");
    }

    #[test]
    fn sends_all_lines_to_a_verified_tls_server_and_none_to_others() {
        let (listener, address, files) = crate::tls::tests::listener("syslog");
        let trust = Trust {
            name: "127.0.0.1".into(),
            ca: Some(files.ca.clone()),
            own: Some((files.cert.clone(), files.key.clone())),
        };
        let address = address.parse().unwrap();
        let server = std::thread::spawn(move || {
            let told = || {
                let mut told = Vec::new();
                let mut client = smol::block_on(listener.accept()).unwrap();
                client.read_to_end(&mut told).unwrap();
                told
            };
            // The client that disconnected immediately may have retried.
            let mut all = std::iter::repeat_with(told);
            all.find(|told| !told.is_empty()).unwrap()
        });
        let wait = |sender: &Sender| {
            if let Some((fd, flags)) = sender.blocked() {
                let mut fds = [PollFd::from_borrowed_fd(fd, flags)];
                let _ = poll(&mut fds, None);
            }
        };
        let stranger = Trust {
            name: "another.example".into(),
            ..trust.clone()
        };
        let mut wary = sender(Place::Tls(address, stranger), true);
        wary.push(1, false, false, b"secret");
        while !wary.is_gone {
            wait(&wary);
            wary.flush();
        }
        drop(wary);
        let mut sender = sender(Place::Tls(address, trust), true);
        for _ in 0..1000 {
            while sender.is_full() {
                wait(&sender);
                sender.flush();
            }
            sender.push(1, false, false, &[b'x'; 10_000]);
        }
        while sender.is_waiting() {
            wait(&sender);
            sender.flush();
        }
        drop(sender);
        let told = server.join().unwrap();
        crate::tls::tests::forget(&files);
        let lines = told.iter().filter(|byte| **byte == b'\n').count();
        assert_eq!(lines, 1000, "and nothing before them");
    }

    #[test]
    fn unreachable_server_does_not_block_and_newest_lines_are_kept() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = server.local_addr().unwrap();
        drop(server);
        let mut sender = sender(Place::Tcp(addr), true);
        for number in 0..100 {
            while sender.is_full() {
                sender.flush();
            }
            sender.push(1, false, false, &[b'0' + number % 10; 10_000]);
        }
        // The connection may be refused slightly later.
        while sender.blocked().is_some() {
            sender.flush();
        }
        assert!(!sender.is_full() && sender.bytes <= 111_000);
        let last = sender.waiting.back().unwrap();
        assert!(last.ends_with(b"999\n"));
    }

    #[test]
    fn fragments_of_a_line_share_a_partial_id() {
        let folder = std::env::temp_dir().join(format!("skep-remote-{}", std::process::id()));
        let _ = std::fs::remove_file(&folder);
        let server = std::os::unix::net::UnixDatagram::bind(&folder).unwrap();
        let mut sender = sender(Place::Datagram(folder.clone()), true);
        sender.remote.form = Form::Journal(Vec::new());
        sender.push(1, false, true, b"a");
        sender.push(1, true, false, b"b");
        sender.push(1, false, false, b"c");
        let mut buffer = [0; 1024];
        let mut next = || {
            let length = server.recv(&mut buffer).unwrap();
            String::from_utf8(buffer[..length].to_vec()).unwrap()
        };
        let (first, other, last) = (next(), next(), next());
        std::fs::remove_file(&folder).unwrap();
        assert!(
            first.contains("_ORDINAL=1\nCONTAINER_PARTIAL_LAST=false"),
            "{first}"
        );
        assert!(
            other.contains("MESSAGE=b") && !other.contains("PARTIAL"),
            "{other}"
        );
        assert!(last.contains("PARTIAL_ID=0000000000000001"), "{last}");
        assert!(
            last.contains("_ORDINAL=2\nCONTAINER_PARTIAL_LAST=true"),
            "{last}"
        );
    }
}
