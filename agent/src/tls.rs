//! Mutual TLS for the Docker API over TCP, and TLS client settings for log servers.
//!
//! A proxy thread copies data between each TLS connection and a local Unix stream. The rest of the
//! program sees only that stream.
//!
//! Invariant: no data passes before the peer is authenticated.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection,
};
use serde::{Deserialize, Serialize};
use smol::Async;
use std::fmt::Display;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// TCP keepalive idle time and interval, to detect clients whose host has disappeared.
const ALIVE_EVERY: Duration = Duration::from_secs(15);
/// Bytes copied at a time: the size of a TLS record.
const CHUNK_BYTES: usize = 16 << 10;

/// The PEM files for one side of a mutual TLS connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Files {
    /// The CA that signed the peer's certificate.
    pub(crate) ca: PathBuf,
    /// This side's certificate, followed by any intermediates.
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

impl Files {
    fn roots(&self) -> io::Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&self.ca)? {
            roots.add(certificate).map_err(|e| wrong(&self.ca, e))?;
        }
        Ok(roots)
    }

    fn own(&self) -> io::Result<Own> {
        own(&self.cert, &self.key)
    }
}

/// A certificate chain and its private key.
type Own = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn own(cert: &Path, key: &Path) -> io::Result<Own> {
    let text = std::fs::read(key).map_err(|e| wrong(key, e))?;
    let secret = PrivateKeyDer::from_pem_slice(&text).map_err(|e| wrong(key, e))?;
    Ok((certificates(cert)?, secret))
}

/// How a client verifies a server. All files are PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trust {
    /// The host name or IP address that the server's certificate must match.
    pub(crate) name: String,
    /// The trusted CAs. `None` disables certificate verification.
    pub(crate) ca: Option<PathBuf>,
    /// The client certificate and key, used if the server requests them.
    pub(crate) own: Option<(PathBuf, PathBuf)>,
}

impl Trust {
    /// Reads the files and builds the client configuration.
    pub(crate) fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let builder = match &self.ca {
            None => builder
                .dangerous()
                .with_custom_certificate_verifier(skep_images::registry::anybody()),
            Some(ca) => {
                let mut roots = RootCertStore::empty();
                // Skip unparsable certificates; fail only if none is usable.
                if roots.add_parsable_certificates(certificates(ca)?).0 == 0 {
                    return Err(wrong(ca, "there is no authority's certificate in it"));
                }
                builder.with_root_certificates(roots)
            }
        };
        let config = match &self.own {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let (certificates, secret) = own(cert, key)?;
                let config = builder.with_client_auth_cert(certificates, secret);
                config.map_err(|e| wrong(key, e))?
            }
        };
        Ok(Arc::new(config))
    }

    /// Creates the client's TLS state for a new connection.
    pub(crate) fn begin(&self, config: Arc<ClientConfig>) -> io::Result<ClientConnection> {
        let name = ServerName::try_from(self.name.clone()).map_err(io::Error::other)?;
        ClientConnection::new(config, name).map_err(io::Error::other)
    }

    /// Verifies the server at `address` with a handshake. Blocks; `patience` is the timeout for the
    /// connect and for each read.
    pub(crate) fn check(&self, address: SocketAddr, patience: Duration) -> io::Result<()> {
        let mut tls = self.begin(self.config()?)?;
        let mut socket = TcpStream::connect_timeout(&address, patience)?;
        socket.set_read_timeout(Some(patience))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        tls.send_close_notify();
        tls.write_tls(&mut socket).map(drop)
    }
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = std::fs::read(path).map_err(|e| wrong(path, e))?;
    let found = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|e| wrong(path, e))?;
    match found.is_empty() {
        true => Err(wrong(path, "there is no certificate in it")),
        false => Ok(found),
    }
}

fn wrong(path: &Path, why: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// A TCP listener that requires a valid client certificate.
pub(crate) struct Listener {
    socket: Async<TcpListener>,
    config: Arc<ServerConfig>,
}

impl Listener {
    pub(crate) fn bind(address: SocketAddr, files: &Files) -> io::Result<Self> {
        let roots = Arc::new(files.roots()?);
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        let (certificates, key) = files.own()?;
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_client_cert_verifier(clients.map_err(io::Error::other)?)
            .with_single_cert(certificates, key)
            .map_err(|e| wrong(&files.key, e))?;
        let socket = Async::<TcpListener>::bind(address)?;
        // Accepted sockets inherit these options.
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, ALIVE_EVERY)?;
        sockopt::set_tcp_keepintvl(&socket, ALIVE_EVERY)?;
        Ok(Self {
            socket,
            config: Arc::new(config),
        })
    }

    /// Accepts a connection and returns its plaintext stream. If the client fails to authenticate,
    /// the stream closes without data.
    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        let (outer, from) = self.socket.accept().await?;
        let tls = ServerConnection::new(self.config.clone()).map_err(io::Error::other)?;
        let told = move |e: io::Error| log::info!("refused a client at {from}: {e}");
        plain(Connection::Server(tls), outer.into_inner()?, told)
    }
}

/// Connects to `HOST:PORT` and returns the plaintext stream. `told` is called if the server later
/// rejects this client. Certificate errors have the kind `InvalidData`.
pub(crate) fn dial(
    address: &str,
    files: &Files,
    told: impl FnOnce(io::Error) + Send + 'static,
) -> io::Result<UnixStream> {
    let (certificates, key) = files.own()?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(files.roots()?)
        .with_client_auth_cert(certificates, key)
        .map_err(|e| wrong(&files.key, e))?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut tls = Connection::Client(tls);
    let mut outer = TcpStream::connect(&*crate::lookup::address(address)?)?;
    outer.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut outer)?;
    }
    plain(tls, outer, told)
}

/// Starts a proxy thread for a TLS connection and returns the plaintext stream. The thread runs
/// until both directions are closed.
fn plain(
    tls: Connection,
    outer: TcpStream,
    told: impl FnOnce(io::Error) + Send + 'static,
) -> io::Result<UnixStream> {
    let (ours, inner) = UnixStream::pair()?;
    outer.set_nodelay(true)?;
    outer.set_nonblocking(true)?;
    inner.set_nonblocking(true)?;
    let work = move || {
        let carrier = Carrier {
            tls,
            outer: &outer,
            inner: &inner,
            down: Vec::new(),
            outer_ended: false,
            outer_gone: false,
            inner_ended: false,
            inner_gone: false,
        };
        // Report only TLS errors. The reader notices an abrupt disconnect by itself.
        if let Err(error) = carrier.run()
            && error.kind() == ErrorKind::InvalidData
        {
            told(error);
        }
    };
    thread::Builder::new().name("tls".to_owned()).spawn(work)?;
    Ok(ours)
}

/// Proxies between a TLS connection and a plaintext stream. Both are non-blocking.
struct Carrier<'a> {
    tls: Connection,
    /// The encrypted stream.
    outer: &'a TcpStream,
    /// The plaintext stream.
    inner: &'a UnixStream,
    /// Decrypted data not yet written to `inner`; a few records at most.
    down: Vec<u8>,
    /// That side has sent EOF.
    outer_ended: bool,
    inner_ended: bool,
    /// That side is fully closed and no longer reads either.
    outer_gone: bool,
    inner_gone: bool,
}

impl Carrier<'_> {
    fn run(mut self) -> io::Result<()> {
        let start = Instant::now();
        while !self.is_over() {
            if self.tls.is_handshaking() && start.elapsed() > HANDSHAKE_TIMEOUT {
                return Err(ErrorKind::TimedOut.into());
            }
            let receives = self.down.is_empty() && !self.outer_ended;
            let is_free = !self.tls.wants_write() && !self.tls.is_handshaking();
            let takes = is_free && !self.inner_ended;
            let (outer_closed, inner_closed) = self.wait(receives, takes)?;
            if receives {
                self.receive()?;
            }
            self.deliver();
            if takes {
                self.take()?;
            }
            if self.tls.wants_write() {
                ready(self.tls.write_tls(&mut self.outer))?;
            }
            self.outer_gone |= self.outer_ended && outer_closed;
            self.inner_gone |= self.inner_ended && inner_closed;
        }
        self.outer.shutdown(Shutdown::Write)
    }

    fn is_over(&self) -> bool {
        let hears_nothing = self.outer_ended && self.down.is_empty();
        if hears_nothing && self.outer_gone {
            // The peer cannot receive any more, so do not wait for the inner side.
            return true;
        }
        self.inner_ended && !self.tls.wants_write() && (self.inner_gone || hears_nothing)
    }

    /// Polls both streams. Returns whether (outer, inner) are closed.
    fn wait(&self, receives: bool, takes: bool) -> io::Result<(bool, bool)> {
        let flags = |reads: bool, writes: bool| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, reads);
            flags.set(PollFlags::OUT, writes);
            flags
        };
        let mut outer = flags(receives, self.tls.wants_write());
        // A peer that sent close_notify but still reads keeps the TCP connection open.
        outer.set(PollFlags::RDHUP, self.outer_ended && !self.outer_gone);
        let inner = flags(takes, !self.down.is_empty());
        // A closed socket always polls as ready, so omit any that is not needed.
        let watches_inner = !inner.is_empty() || (self.inner_ended && !self.inner_gone);
        let mut ends = Vec::with_capacity(2);
        if watches_inner {
            ends.push(PollFd::new(self.inner, inner));
        }
        if !outer.is_empty() {
            ends.push(PollFd::new(self.outer, outer));
        }
        let second = Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        if let Err(error) = poll(&mut ends, self.tls.is_handshaking().then_some(&second))
            && error != Errno::INTR
        {
            return Err(error.into());
        }
        let closed = PollFlags::HUP | PollFlags::ERR;
        let inner_closed = watches_inner && ends[0].revents().intersects(closed);
        let outer = ends.get(usize::from(watches_inner));
        let outer_closed =
            outer.is_some_and(|end| end.revents().intersects(closed | PollFlags::RDHUP));
        Ok((outer_closed, inner_closed))
    }

    /// Reads and decrypts the available data.
    fn receive(&mut self) -> io::Result<()> {
        if ready(self.tls.read_tls(&mut self.outer))?.is_none() {
            return Ok(());
        }
        if let Err(error) = self.tls.process_new_packets() {
            // Try to send the TLS alert to the peer.
            let _ = self.tls.write_tls(&mut self.outer);
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        let mut chunk = [0; CHUNK_BYTES];
        while let Some(count) = ready(self.tls.reader().read(&mut chunk))? {
            if count == 0 {
                self.outer_ended = true;
                break;
            }
            self.down.extend_from_slice(&chunk[..count]);
        }
        Ok(())
    }

    /// Writes as much decrypted data to `inner` as it accepts.
    fn deliver(&mut self) {
        while !self.down.is_empty() {
            match ready(self.inner.write(&self.down)) {
                Ok(Some(count)) => drop(self.down.drain(..count)),
                Ok(None) => return,
                // The inner side no longer reads, but may still have data to send.
                Err(_) => self.down.clear(),
            }
        }
        if self.outer_ended {
            let _ = self.inner.shutdown(Shutdown::Write);
        }
    }

    /// Reads from `inner` and encrypts the data.
    fn take(&mut self) -> io::Result<()> {
        let mut chunk = [0; CHUNK_BYTES];
        match ready(self.inner.read(&mut chunk)) {
            Ok(None) => {}
            Ok(Some(count)) if count > 0 => self.tls.writer().write_all(&chunk[..count])?,
            // EOF, or a reset because the inner side closed with unread data.
            _ => {
                self.inner_ended = true;
                self.tls.send_close_notify();
            }
        }
        Ok(())
    }
}

/// Maps `WouldBlock` and `Interrupted` to `None`.
fn ready(done: io::Result<usize>) -> io::Result<Option<usize>> {
    match done {
        Ok(count) => Ok(Some(count)),
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a listener, its address, and credentials that it accepts.
    pub(crate) fn listener(name: &str) -> (Listener, String, Files) {
        let folder = std::env::temp_dir().join(format!("skep-tls-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("makes");
        let files = Files {
            ca: folder.join("cert.pem"),
            cert: folder.join("cert.pem"),
            key: folder.join("key.pem"),
        };
        let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]);
        let made = made.expect("certifies");
        std::fs::write(&files.cert, made.cert.pem()).expect("writes");
        std::fs::write(&files.key, made.signing_key.serialize_pem()).expect("writes");

        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), &files).expect("binds");
        let address = listener.socket.get_ref().local_addr().expect("it has one");
        (listener, address.to_string(), files)
    }

    pub(crate) fn forget(files: &Files) {
        let _ = files.ca.parent().map(std::fs::remove_dir_all);
    }

    #[test]
    fn data_and_eof_are_forwarded_in_both_directions() {
        let (listener, address, files) = listener("all");
        let echo = thread::spawn(move || {
            let mut client = smol::block_on(listener.accept()).expect("accepts");
            let mut said = Vec::new();
            client.read_to_end(&mut said).expect("reads to EOF");
            client.write_all(&said).expect("answers");
        });
        let mut server = dial(&address, &files, |e| panic!("{e}")).expect("dials");
        // More than all socket buffers on the path can hold.
        let said: Vec<u8> = (0..8_u32 << 20).map(|n| (n % 251) as u8).collect();
        server.write_all(&said).expect("speaks");
        server.shutdown(Shutdown::Write).expect("ends");
        let mut heard = Vec::new();
        server.read_to_end(&mut heard).expect("hears");
        assert!(heard == said, "{} of {} bytes", heard.len(), said.len());
        echo.join().expect("ends");
        forget(&files);
    }

    #[test]
    fn a_client_disconnect_closes_the_plaintext_stream() {
        let (listener, address, files) = listener("gone");
        let asks = sockopt::socket_keepalive(&listener.socket);
        assert_eq!(
            asks,
            Ok(true),
            "keepalive must be enabled to detect silent clients"
        );
        let accepted = thread::spawn(move || smol::block_on(listener.accept()).expect("accepts"));
        let mut server = dial(&address, &files, |e| panic!("{e}")).expect("dials");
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
        forget(&files);
    }
}
