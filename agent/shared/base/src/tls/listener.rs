//! Accepts the API's clients over mutual TLS.
//!
//! A proxy thread copies data between each TLS connection and a local Unix stream. The rest of the
//! program sees only that stream.
//!
//! Invariant: no data passes before the peer is authenticated.

use super::{HANDSHAKE_TIMEOUT, PemFiles, file_error, provider};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt;
use rustls::server::WebPkiClientVerifier;
use rustls::{Connection, ServerConfig, ServerConnection};
use skep_http::CipherPreference;
use smol::Async;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// TCP keepalive idle time and interval, to detect clients whose host has disappeared.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long a client may take to receive the last data and close its end.
const LINGER_TIMEOUT: Duration = Duration::from_secs(120);
/// Bytes copied at a time: the size of a TLS record.
const CHUNK_BYTES: usize = 16 << 10;

/// A TCP listener that requires a valid client certificate.
pub struct Listener {
    socket: Async<TcpListener>,
    config: Arc<ServerConfig>,
}

impl Listener {
    /// The address that the listener is bound to.
    pub fn local_addr(&self) -> std::io::Result<std::net::SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    pub fn bind(address: SocketAddr, files: &PemFiles) -> io::Result<Self> {
        let roots = Arc::new(files.roots()?);
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        let (certificates, key) = files.cert_and_key()?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_client_cert_verifier(clients.map_err(io::Error::other)?)
            .with_single_cert(certificates, key)
            .map_err(|e| file_error(&files.key, e))?;
        CipherPreference::detect().apply_to(&mut config);
        let socket = Async::new(crate::interfaces::listen_tcp("--host", address)?)?;
        // Accepted sockets inherit these options.
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
        Ok(Self {
            socket,
            config: Arc::new(config),
        })
    }

    /// Accepts a connection and returns its plaintext stream. If the client fails to authenticate,
    /// the stream closes without data.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        let (outer, from) = self.socket.accept().await?;
        let tls = ServerConnection::new(self.config.clone()).map_err(io::Error::other)?;
        let on_error = move |e: io::Error| log::info!("refused a client at {from}: {e}");
        spawn_proxy(Connection::Server(tls), outer.into_inner()?, on_error)
    }
}

/// Starts a proxy thread for a TLS connection and returns the plaintext stream. The thread runs
/// until both directions are closed.
fn spawn_proxy(
    tls: Connection,
    outer: TcpStream,
    on_error: impl FnOnce(io::Error) + Send + 'static,
) -> io::Result<UnixStream> {
    let (ours, inner) = UnixStream::pair()?;
    outer.set_nodelay(true)?;
    outer.set_nonblocking(true)?;
    inner.set_nonblocking(true)?;
    let work = move || {
        let proxy = TlsProxy {
            tls,
            outer: &outer,
            inner: &inner,
            decrypted: Vec::new(),
            outer_eof: false,
            outer_closed: false,
            inner_eof: false,
            inner_closed: false,
        };
        // Report only TLS errors. The reader notices an abrupt disconnect by itself.
        if let Err(error) = proxy.run()
            && error.kind() == ErrorKind::InvalidData
        {
            on_error(error);
        }
    };
    thread::Builder::new().name("tls".to_owned()).spawn(work)?;
    Ok(ours)
}

/// Proxies between a TLS connection and a plaintext stream. Both are non-blocking.
struct TlsProxy<'a> {
    tls: Connection,
    /// The encrypted stream.
    outer: &'a TcpStream,
    /// The plaintext stream.
    inner: &'a UnixStream,
    /// Decrypted data not yet written to `inner`; a few records at most.
    decrypted: Vec<u8>,
    /// That side has sent EOF.
    outer_eof: bool,
    inner_eof: bool,
    /// That side is fully closed and no longer reads either.
    outer_closed: bool,
    inner_closed: bool,
}

impl TlsProxy<'_> {
    fn run(mut self) -> io::Result<()> {
        let start = Instant::now();
        while !self.is_finished() {
            if self.tls.is_handshaking() && start.elapsed() > HANDSHAKE_TIMEOUT {
                return Err(ErrorKind::TimedOut.into());
            }
            let read_outer = self.decrypted.is_empty() && !self.outer_eof;
            let is_free = !self.tls.wants_write() && !self.tls.is_handshaking();
            let read_inner = is_free && !self.inner_eof;
            let (outer_closed, inner_closed) = self.wait(read_outer, read_inner)?;
            if read_outer {
                self.read_encrypted()?;
            }
            self.write_decrypted();
            if read_inner {
                self.encrypt_input()?;
            }
            if self.tls.wants_write() {
                unless_blocked(self.tls.write_tls(&mut self.outer))?;
            }
            self.outer_closed |= self.outer_eof && outer_closed;
            self.inner_closed |= self.inner_eof && inner_closed;
        }
        self.outer.shutdown(Shutdown::Write)?;
        self.linger()
    }

    /// Discards input until the peer closes. Input for a closed socket causes a TCP reset, which
    /// drops the data that is not yet sent.
    fn linger(mut self) -> io::Result<()> {
        let start = Instant::now();
        self.outer.set_nonblocking(false)?;
        self.outer.set_read_timeout(Some(LINGER_TIMEOUT))?;
        while !self.outer_eof && start.elapsed() < LINGER_TIMEOUT {
            // The kernel never restarts a read that has a timeout, so any signal can interrupt it.
            let count = unless_blocked(self.outer.read(&mut [0; CHUNK_BYTES]))?;
            self.outer_eof = count == Some(0);
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        let is_drained = self.outer_eof && self.decrypted.is_empty();
        if is_drained && self.outer_closed {
            // The peer cannot receive any more, so do not wait for the inner side.
            return true;
        }
        self.inner_eof && !self.tls.wants_write() && (self.inner_closed || is_drained)
    }

    /// Polls both streams. Returns whether (outer, inner) are closed.
    fn wait(&self, read_outer: bool, read_inner: bool) -> io::Result<(bool, bool)> {
        let flags = |reads: bool, writes: bool| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, reads);
            flags.set(PollFlags::OUT, writes);
            flags
        };
        let mut outer = flags(read_outer, self.tls.wants_write());
        // A peer that sent close_notify but still reads keeps the TCP connection open.
        outer.set(PollFlags::RDHUP, self.outer_eof && !self.outer_closed);
        let inner = flags(read_inner, !self.decrypted.is_empty());
        // A closed socket always polls as ready, so omit any that is not needed.
        let watches_inner = !inner.is_empty() || (self.inner_eof && !self.inner_closed);
        let mut fds = Vec::with_capacity(2);
        if watches_inner {
            fds.push(PollFd::new(self.inner, inner));
        }
        if !outer.is_empty() {
            fds.push(PollFd::new(self.outer, outer));
        }
        let second = Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        if let Err(error) = poll(&mut fds, self.tls.is_handshaking().then_some(&second))
            && error != Errno::INTR
        {
            return Err(error.into());
        }
        let closed = PollFlags::HUP | PollFlags::ERR;
        let inner_closed = watches_inner && fds[0].revents().intersects(closed);
        let outer = fds.get(usize::from(watches_inner));
        let outer_closed =
            outer.is_some_and(|end| end.revents().intersects(closed | PollFlags::RDHUP));
        Ok((outer_closed, inner_closed))
    }

    /// Reads and decrypts the available data.
    fn read_encrypted(&mut self) -> io::Result<()> {
        if unless_blocked(self.tls.read_tls(&mut self.outer))?.is_none() {
            return Ok(());
        }
        if let Err(error) = self.tls.process_new_packets() {
            // Try to send the TLS alert to the peer.
            let _ = self.tls.write_tls(&mut self.outer);
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        let mut chunk = [0; CHUNK_BYTES];
        while let Some(count) = unless_blocked(self.tls.reader().read(&mut chunk))? {
            if count == 0 {
                self.outer_eof = true;
                break;
            }
            self.decrypted.extend_from_slice(&chunk[..count]);
        }
        Ok(())
    }

    /// Writes as much decrypted data to `inner` as it accepts.
    fn write_decrypted(&mut self) {
        while !self.decrypted.is_empty() {
            match unless_blocked(self.inner.write(&self.decrypted)) {
                Ok(Some(count)) => drop(self.decrypted.drain(..count)),
                Ok(None) => return,
                // The inner side no longer reads, but may still have data to send.
                Err(_) => self.decrypted.clear(),
            }
        }
        if self.outer_eof {
            let _ = self.inner.shutdown(Shutdown::Write);
        }
    }

    /// Reads from `inner` and encrypts the data.
    fn encrypt_input(&mut self) -> io::Result<()> {
        let mut chunk = [0; CHUNK_BYTES];
        match unless_blocked(self.inner.read(&mut chunk)) {
            Ok(None) => {}
            Ok(Some(count)) if count > 0 => self.tls.writer().write_all(&chunk[..count])?,
            // EOF, or a reset because the inner side closed with unread data.
            _ => {
                self.inner_eof = true;
                self.tls.send_close_notify();
            }
        }
        Ok(())
    }
}

/// Maps `WouldBlock` and `Interrupted` to `None`.
fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(count) => Ok(Some(count)),
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::*;
    use skep_compat::SelfSigned;

    fn dial(address: &str, files: &PemFiles) -> io::Result<UnixStream> {
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let tls = ClientConnection::new(files.client_config()?, name).unwrap();
        spawn_proxy(tls.into(), TcpStream::connect(address)?, |e| panic!("{e}"))
    }

    /// Returns a listener, its address, and credentials that it accepts.
    fn listener(pem: &SelfSigned) -> (Listener, String, PemFiles) {
        let files = PemFiles {
            ca: pem.cert(),
            cert: pem.cert(),
            key: pem.key(),
        };
        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), &files).unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address.to_string(), files)
    }

    /// Returns the cipher suite that the server chooses over TCP and, with TLS 1.3, over QUIC.
    fn negotiate(
        pem: &SelfSigned,
        [client, server]: [CipherPreference; 2],
        version: &'static rustls::SupportedProtocolVersion,
    ) -> rustls::CipherSuite {
        let (certificates, key) = load_cert_and_key(&pem.cert(), &pem.key()).unwrap();
        let builder = ServerConfig::builder_with_provider(server.provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_no_client_auth();
        let mut config = builder.with_single_cert(certificates, key).unwrap();
        server.apply_to(&mut config);
        let server = Arc::new(config);
        let builder = ClientConfig::builder_with_provider(client.provider());
        let builder = builder.with_protocol_versions(&[version]).unwrap();
        let builder = builder.with_root_certificates(RootCertStore::empty());
        let client = Arc::new(builder.with_no_client_auth());
        let name = ServerName::try_from("localhost").unwrap();

        let mut hello = Vec::new();
        let mut dialer = ClientConnection::new(client.clone(), name.clone()).unwrap();
        dialer.write_tls(&mut hello).unwrap();
        let mut listener = ServerConnection::new(server.clone()).unwrap();
        listener.read_tls(&mut &hello[..]).unwrap();
        listener.process_new_packets().unwrap();
        let suite = listener.negotiated_cipher_suite().unwrap();
        if suite.tls13().is_some() {
            use rustls::quic::{ClientConnection, ServerConnection, Space, Version::V1};
            let mut hello = Vec::new();
            let mut dialer = ClientConnection::new(client, V1, name, vec![0]).unwrap();
            dialer.write_hs(&mut hello);
            let mut listener = ServerConnection::new(server, V1, vec![0]).unwrap();
            listener.read_hs_in_space(&hello, Space::Initial).unwrap();
            assert_eq!(listener.negotiated_cipher_suite(), Some(suite));
        }
        suite.suite()
    }

    #[test]
    fn a_connection_uses_aes_only_if_both_ends_prefer_it() {
        use CipherPreference::{AesGcm, ChaCha20};
        let pem = SelfSigned::generate();
        for version in rustls::ALL_VERSIONS {
            for (ends, expected) in [
                ([AesGcm, AesGcm], "_GCM_"),
                ([AesGcm, ChaCha20], "_CHACHA20_"),
                ([ChaCha20, AesGcm], "_CHACHA20_"),
                ([ChaCha20, ChaCha20], "_CHACHA20_"),
            ] {
                let suite = format!("{:?}", negotiate(&pem, ends, version));
                assert!(suite.contains(expected), "{ends:?}: {suite}");
            }
        }
    }

    #[test]
    fn data_and_eof_are_forwarded_in_both_directions() {
        let pem = SelfSigned::generate();
        let (listener, address, files) = listener(&pem);
        let echo = thread::spawn(move || {
            let mut client = smol::block_on(listener.accept()).expect("accepts");
            let mut sent = Vec::new();
            client.read_to_end(&mut sent).expect("reads to EOF");
            client.write_all(&sent).expect("answers");
        });
        let mut server = dial(&address, &files).expect("dials");
        // More than all socket buffers on the path can hold.
        let sent: Vec<u8> = (0..8_u32 << 20).map(|n| (n % 251) as u8).collect();
        server.write_all(&sent).expect("speaks");
        server.shutdown(Shutdown::Write).expect("ends");
        let mut echoed = Vec::new();
        server.read_to_end(&mut echoed).expect("hears");
        assert!(echoed == sent, "{} of {} bytes", echoed.len(), sent.len());
        echo.join().expect("ends");
    }

    #[test]
    fn a_client_disconnect_closes_the_plaintext_stream() {
        let pem = SelfSigned::generate();
        let (listener, address, files) = listener(&pem);
        let keepalive = sockopt::socket_keepalive(&listener.socket);
        assert_eq!(
            keepalive,
            Ok(true),
            "keepalive must be enabled to detect silent clients"
        );
        let accepted = thread::spawn(move || smol::block_on(listener.accept()).expect("accepts"));
        let mut server = dial(&address, &files).expect("dials");
        let mut client = accepted.join().expect("ends");
        // The client reads everything and then closes cleanly, as Go's clients do.
        client.write_all(b"x").expect("answers");
        server.read_exact(&mut [0]).expect("hears");
        drop(server);
        let minute = Timespec {
            tv_sec: 60,
            tv_nsec: 0,
        };
        let mut gone = [PollFd::new(&client, PollFlags::empty())];
        assert_eq!(poll(&mut gone, Some(&minute)), Ok(1));
    }
}
