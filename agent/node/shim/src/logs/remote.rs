//! Forwards log lines to a log server, in addition to the local log files.
//!
//! Invariant: nothing here blocks. Messages that the server does not accept immediately go into a
//! bounded queue. Docker's `mode` option decides whether a full queue blocks the container or drops
//! lines. An unreachable server never blocks the container: lines that do not fit are dropped until
//! it is back.

use super::connection::Connection;
use super::line::{Fragment, Line};
use super::message::LogFormat;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use skep_base::tls::ClientTlsOptions;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between attempts to connect to an unreachable server.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// `TCP_USER_TIMEOUT` in milliseconds. A server that acknowledges nothing for this long counts as
/// unreachable.
const USER_TIMEOUT_MS: u32 = 10_000;

/// The destination and format of forwarded log lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogForwarding {
    #[serde(rename = "place")]
    pub address: LogAddress,
    #[serde(rename = "form")]
    pub format: LogFormat,
    /// The queue limit in bytes.
    #[serde(rename = "waiting_max")]
    pub queue_bytes_max: usize,
    /// If true, a full queue blocks the container. Otherwise lines are dropped.
    #[serde(rename = "blocks")]
    pub is_blocking: bool,
}

/// A log server's address. Host names are resolved beforehand, since the shim does no DNS lookups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogAddress {
    Stream(PathBuf),
    Datagram(PathBuf),
    Tcp(SocketAddr),
    Udp(SocketAddr),
    /// TLS over TCP.
    Tls(SocketAddr, ClientTlsOptions),
    /// A file for [`LogFormat::Json`]. The writer appends to it directly.
    File(PathBuf),
}

impl LogAddress {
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
            net::sockopt::set_tcp_user_timeout(&socket, USER_TIMEOUT_MS)?;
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
    remote: LogForwarding,
    connection: Option<Connection>,
    /// The TLS configuration, loaded for the first TLS connection.
    config: Option<Arc<ClientConfig>>,
    /// The last connection failed, and nothing was sent since.
    is_unreachable: bool,
    /// The earliest time for the next connection attempt.
    retry_at: Instant,
    queue: VecDeque<Vec<u8>>,
    /// The total size of `queue`.
    queued_bytes: usize,
    /// Bytes of the first queued message that have been sent.
    sent: usize,
    /// The number of lines and fragments so far.
    sequence: u64,
    /// The unfinished long line of stdout and of stderr: the sequence number of its first fragment,
    /// and the fragment count so far.
    partial_lines: [Option<(u64, u32)>; 2],
}

impl Sender {
    pub(super) fn new(remote: &LogForwarding) -> Self {
        Self {
            remote: remote.clone(),
            connection: None,
            config: None,
            is_unreachable: false,
            retry_at: Instant::now(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            sent: 0,
            sequence: 0,
            partial_lines: [None; 2],
        }
    }

    /// Queues a line or fragment and tries to send it.
    pub(super) fn push(&mut self, time: i64, stderr: bool, partial: bool, data: &[u8]) {
        self.sequence += 1;
        let partial_line = &mut self.partial_lines[usize::from(stderr)];
        let fragment = (partial || partial_line.is_some()).then(|| {
            let (first, before) = partial_line.unwrap_or((self.sequence, 0));
            *partial_line = partial.then_some((first, before + 1));
            Fragment {
                first,
                ordinal: before + 1,
                is_last: !partial,
            }
        });
        let line = Line {
            time,
            stderr,
            number: self.sequence,
            fragment,
            data,
        };
        for message in self.remote.format.messages(&line) {
            if self.reserve(message.len()) {
                self.queued_bytes += message.len();
                self.queue.push_back(message);
                self.flush();
            }
        }
    }

    /// Returns whether `length` more bytes may be queued. In blocking mode, drops the oldest
    /// messages if the server is unreachable.
    fn reserve(&mut self, length: usize) -> bool {
        let limit = self.remote.queue_bytes_max;
        let fits = |bytes: usize| bytes == 0 || bytes + length <= limit;
        if fits(self.queued_bytes) || self.applies_backpressure() {
            // Nothing is dropped: the shim stops reading output when the queue is full.
            return true;
        }
        if !self.remote.is_blocking {
            return false;
        }
        while !fits(self.queued_bytes) {
            self.drop_first();
        }
        true
    }

    /// Sends as much as the socket accepts without blocking.
    pub(super) fn flush(&mut self) {
        while let Some(first) = self.queue.front() {
            let now = Instant::now();
            if self.connection.is_none() && now >= self.retry_at {
                self.retry_at = now + RETRY_INTERVAL;
                self.connection = connect(&self.remote.address, &mut self.config);
            }
            let Some(connection) = &mut self.connection else {
                return;
            };
            let rest = first.get(self.sent..).unwrap_or_default();
            match connection.send(rest) {
                Ok(length) if self.remote.address.is_stream() && length < rest.len() => {
                    self.sent += length;
                    self.is_unreachable = false;
                }
                Ok(_) => {
                    self.is_unreachable = false;
                    self.drop_first();
                }
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(_) => {
                    // On a stream, the next connection resends the whole message.
                    self.connection = None;
                    self.sent = 0;
                    self.is_unreachable = true;
                    if !self.remote.address.is_stream() {
                        self.drop_first();
                    }
                }
            }
        }
        // Send any remaining data that is already encrypted.
        if let Some(connection) = &mut self.connection
            && connection.has_unsent_data()
            && connection.drive_tls().is_err()
        {
            self.connection = None;
            self.is_unreachable = true;
        }
    }

    fn drop_first(&mut self) {
        self.sent = 0;
        if let Some(first) = self.queue.pop_front() {
            self.queued_bytes -= first.len();
        }
    }

    /// Returns whether a full queue blocks the container instead of dropping lines.
    fn applies_backpressure(&self) -> bool {
        self.remote.is_blocking && self.connection.is_some() && !self.is_unreachable
    }

    /// Returns whether the container must block until the queue drains.
    pub(super) fn is_full(&self) -> bool {
        self.applies_backpressure() && self.queued_bytes >= self.remote.queue_bytes_max
    }

    pub(super) fn has_pending(&self) -> bool {
        let connection = self.connection.as_ref();
        !self.queue.is_empty() || connection.is_some_and(Connection::has_unsent_data)
    }

    /// Returns the socket and the poll events that [`Sender::flush`] is waiting for.
    pub(super) fn poll_interest(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        let connection = self.connection.as_ref().filter(|_| self.has_pending());
        connection.map(Connection::poll_interest)
    }
}

/// Starts a connection. Returns `None` if TLS setup or the connect call fails immediately.
fn connect(target: &LogAddress, config: &mut Option<Arc<ClientConfig>>) -> Option<Connection> {
    let tls = match target {
        LogAddress::Tls(_, trust) => {
            let cached = match config {
                Some(cached) => cached,
                none => none.insert(trust.config().ok()?),
            };
            Some(trust.new_connection(Arc::clone(cached)).ok()?)
        }
        _ => None,
    };
    Some(Connection::new(target.connect().ok()?, tls))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::message::{Syslog, SyslogFormat};
    use rustix::event::{PollFd, poll};
    use std::io::Read as _;
    use std::net::TcpListener;

    fn sender(target: LogAddress, is_blocking: bool) -> Sender {
        let format = LogFormat::Syslog(Syslog {
            facility: 1,
            format: SyslogFormat::Rfc5424,
            tag: "t".into(),
            hostname: "h".into(),
            utc_offset: 0,
            octet_counting: false,
        });
        Sender::new(&LogForwarding {
            address: target,
            format,
            queue_bytes_max: 100_000,
            is_blocking,
        })
    }

    #[test]
    fn stalled_server_blocks_only_in_blocking_mode() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = LogAddress::Tcp(server.local_addr().unwrap());
        let line = [b'x'; 10_000];
        let mut blocking = sender(target.clone(), true);
        let mut non_blocking = sender(target, false);
        // Write more than both socket buffers can hold.
        for _ in 0..10_000 {
            if !blocking.is_full() {
                blocking.push(1, false, false, &line);
            }
            non_blocking.push(1, false, false, &line);
        }
        assert!(blocking.is_full() && !non_blocking.is_full());
        assert!(non_blocking.queued_bytes <= 100_000 && blocking.queued_bytes <= 111_000);
        let received = blocking.sequence;
        let (mut stream, _) = server.accept().unwrap();
        let mut buffer = vec![0; 1 << 20];
        let mut lines = 0;
        while lines < received {
            let length = stream.read(&mut buffer).unwrap();
            assert!(length > 0);
            lines += buffer[..length]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count() as u64;
            blocking.flush();
        }
        assert!(
            !blocking.is_full() && !blocking.has_pending(),
            "none is lost"
        );
    }

    #[test]
    fn sends_all_lines_to_a_verified_tls_server_and_none_to_others() {
        let pem = skep_compat::SelfSigned::generate();
        let files = skep_base::tls::PemFiles {
            ca: pem.cert(),
            cert: pem.cert(),
            key: pem.key(),
        };
        let listener = skep_base::tls::Listener::bind(([127, 0, 0, 1], 0).into(), &files).unwrap();
        let trust = ClientTlsOptions {
            name: "127.0.0.1".into(),
            ca: Some(files.ca.clone()),
            client_cert: Some((files.cert.clone(), files.key.clone())),
        };
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let received = || {
                let mut received = Vec::new();
                let mut client = smol::block_on(listener.accept()).unwrap();
                client.read_to_end(&mut received).unwrap();
                received
            };
            // The client that disconnected immediately may have retried.
            let mut all = std::iter::repeat_with(received);
            all.find(|received| !received.is_empty()).unwrap()
        });
        let wait = |sender: &Sender| {
            if let Some((fd, flags)) = sender.poll_interest() {
                let mut fds = [PollFd::from_borrowed_fd(fd, flags)];
                let _ = poll(&mut fds, None);
            }
        };
        let wrong_name = ClientTlsOptions {
            name: "another.example".into(),
            ..trust.clone()
        };
        let mut rejecting = sender(LogAddress::Tls(address, wrong_name), true);
        rejecting.push(1, false, false, b"secret");
        while !rejecting.is_unreachable {
            wait(&rejecting);
            rejecting.flush();
        }
        drop(rejecting);
        let mut sender = sender(LogAddress::Tls(address, trust), true);
        for _ in 0..1000 {
            while sender.is_full() {
                wait(&sender);
                sender.flush();
            }
            sender.push(1, false, false, &[b'x'; 10_000]);
        }
        while sender.has_pending() {
            wait(&sender);
            sender.flush();
        }
        drop(sender);
        let received = server.join().unwrap();
        let lines = received.iter().filter(|byte| **byte == b'\n').count();
        assert_eq!(lines, 1000, "and nothing before them");
    }

    #[test]
    fn unreachable_server_does_not_block_and_newest_lines_are_kept() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = server.local_addr().unwrap();
        // Closing is not enough: a child of another test may have a copy of the descriptor.
        rustix::net::shutdown(server, rustix::net::Shutdown::Both).unwrap();
        let mut sender = sender(LogAddress::Tcp(addr), true);
        for number in 0..100 {
            while sender.is_full() {
                sender.flush();
            }
            sender.push(1, false, false, &[b'0' + number % 10; 10_000]);
        }
        // The connection may be refused slightly later.
        while sender.poll_interest().is_some() {
            sender.flush();
        }
        assert!(!sender.is_full() && sender.queued_bytes <= 111_000);
        let last = sender.queue.back().unwrap();
        assert!(last.ends_with(b"999\n"));
    }

    #[test]
    fn fragments_of_a_line_share_a_partial_id() {
        let path = std::env::temp_dir().join(format!("skep-remote-{}", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let server = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        let mut sender = sender(LogAddress::Datagram(path.clone()), true);
        sender.remote.format = LogFormat::Journal(Vec::new());
        sender.push(1, false, true, b"a");
        sender.push(1, true, false, b"b");
        sender.push(1, false, false, b"c");
        let mut buffer = [0; 1024];
        let mut next = || {
            let length = server.recv(&mut buffer).unwrap();
            String::from_utf8(buffer[..length].to_vec()).unwrap()
        };
        let first = next();
        let other = next();
        let last = next();
        std::fs::remove_file(&path).unwrap();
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
