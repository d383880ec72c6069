//! TLS for Docker's API over TCP, and whom a client of log servers believes.
//!
//! Owns: what an end proves itself with, and carrying bytes between the encrypted
//! connection and a local stream, which is all that the rest of the program sees
//! of it. Invariant: nothing passes before the other end has proven who it is.
//! Does not know what is said.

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

/// An end that takes longer to prove itself is given up.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// A silent client is asked so often whether it is there: its machine may be gone.
const ALIVE_EVERY: Duration = Duration::from_secs(15);
/// Bytes carried at a time: a record of TLS.
const CHUNK_BYTES: usize = 16 << 10;

/// What one end proves itself with, and whom it believes. All are PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Files {
    /// The authority that signed the other end's certificate.
    pub(crate) ca: PathBuf,
    /// The own certificate, with those between it and its authority.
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

/// A certificate, with those between it and its authority, and its key.
type Own = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn own(cert: &Path, key: &Path) -> io::Result<Own> {
    let text = std::fs::read(key).map_err(|e| wrong(key, e))?;
    let secret = PrivateKeyDer::from_pem_slice(&text).map_err(|e| wrong(key, e))?;
    Ok((certificates(cert)?, secret))
}

/// How a client finds out that a server is the right one. All files are PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trust {
    /// Host name or address that the server's certificate is to be for.
    pub(crate) name: String,
    /// Authorities, one of which signed it; `None`: any certificate does.
    pub(crate) ca: Option<PathBuf>,
    /// What the client proves itself with, where it is asked: certificate and key.
    pub(crate) own: Option<(PathBuf, PathBuf)>,
}

impl Trust {
    /// Reads the files.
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
                // One that is not understood is no reason to believe none.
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

    /// The client's half of a connection that is about to be made.
    pub(crate) fn begin(&self, config: Arc<ClientConfig>) -> io::Result<ClientConnection> {
        let name = ServerName::try_from(self.name.clone()).map_err(io::Error::other)?;
        ClientConnection::new(config, name).map_err(io::Error::other)
    }

    /// Finds out whether the server at an address is the right one. Blocks: for so
    /// long at each step.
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

/// A port where only they are served who prove themselves.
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
        // What is accepted has them, too.
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, ALIVE_EVERY)?;
        sockopt::set_tcp_keepintvl(&socket, ALIVE_EVERY)?;
        Ok(Self {
            socket,
            config: Arc::new(config),
        })
    }

    /// The next connection, as a plain one. It says nothing, and ends, when who is
    /// there proves nothing.
    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        let (outer, from) = self.socket.accept().await?;
        let tls = ServerConnection::new(self.config.clone()).map_err(io::Error::other)?;
        let told = move |e: io::Error| log::info!("refused a client at {from}: {e}");
        plain(Connection::Server(tls), outer.into_inner()?, told)
    }
}

/// Connects to `HOST:PORT`; what is given back speaks plainly. `told` hears of an
/// other end that finds fault with this one. What is wrong with certificates is an
/// `InvalidData`.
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

/// The local end of an encrypted connection, for which a thread works until both
/// ends have said all.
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
        // Of one that went away without a word, whoever reads finds out.
        if let Err(error) = carrier.run()
            && error.kind() == ErrorKind::InvalidData
        {
            told(error);
        }
    };
    thread::Builder::new().name("tls".to_owned()).spawn(work)?;
    Ok(ours)
}

/// A connection at work. Neither of its streams blocks.
struct Carrier<'a> {
    tls: Connection,
    /// The encrypted one.
    outer: &'a TcpStream,
    /// The plain one.
    inner: &'a UnixStream,
    /// Decrypted, and not taken yet: a few records at most.
    down: Vec<u8>,
    /// Nothing more comes from there.
    outer_ended: bool,
    inner_ended: bool,
    /// Nor does it take anything.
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
            // Nobody would take what the inner end may still say, or never.
            return true;
        }
        self.inner_ended && !self.tls.wants_write() && (self.inner_gone || hears_nothing)
    }

    /// Waits for what can be done next. Returns which end is closed, outer and inner.
    fn wait(&self, receives: bool, takes: bool) -> io::Result<(bool, bool)> {
        let flags = |reads: bool, writes: bool| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, reads);
            flags.set(PollFlags::OUT, writes);
            flags
        };
        let mut outer = flags(receives, self.tls.wants_write());
        // Who has said all, and listens, leaves the connection itself open.
        outer.set(PollFlags::RDHUP, self.outer_ended && !self.outer_gone);
        let inner = flags(takes, !self.down.is_empty());
        // A closed end is always ready: one that nothing is wanted of stays out.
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

    /// Decrypts what has come.
    fn receive(&mut self) -> io::Result<()> {
        if ready(self.tls.read_tls(&mut self.outer))?.is_none() {
            return Ok(());
        }
        if let Err(error) = self.tls.process_new_packets() {
            // The other end is told why, if it still listens.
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

    /// Hands on what was decrypted, as far as it is taken.
    fn deliver(&mut self) {
        while !self.down.is_empty() {
            match ready(self.inner.write(&self.down)) {
                Ok(Some(count)) => drop(self.down.drain(..count)),
                Ok(None) => return,
                // Nobody listens there any more, but may have said something.
                Err(_) => self.down.clear(),
            }
        }
        if self.outer_ended {
            let _ = self.inner.shutdown(Shutdown::Write);
        }
    }

    /// Encrypts what the inner end says.
    fn take(&mut self) -> io::Result<()> {
        let mut chunk = [0; CHUNK_BYTES];
        match ready(self.inner.read(&mut chunk)) {
            Ok(None) => {}
            Ok(Some(count)) if count > 0 => self.tls.writer().write_all(&chunk[..count])?,
            // An end that was closed before it had read all is an error.
            _ => {
                self.inner_ended = true;
                self.tls.send_close_notify();
            }
        }
        Ok(())
    }
}

/// `None`: not now.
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

    /// A port, its address, and what opens it.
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
    fn all_that_is_said_arrives_and_so_does_its_end() {
        let (listener, address, files) = listener("all");
        let echo = thread::spawn(move || {
            let mut client = smol::block_on(listener.accept()).expect("accepts");
            let mut said = Vec::new();
            client.read_to_end(&mut said).expect("hears the end");
            client.write_all(&said).expect("answers");
        });
        let mut server = dial(&address, &files, |e| panic!("{e}")).expect("dials");
        // More than all buffers on the way hold.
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
    fn who_waits_for_an_answer_and_goes_is_missed() {
        let (listener, address, files) = listener("gone");
        let asks = sockopt::socket_keepalive(&listener.socket);
        assert_eq!(asks, Ok(true), "of one that says nothing");
        let accepted = thread::spawn(move || smol::block_on(listener.accept()).expect("accepts"));
        let mut server = dial(&address, &files, |e| panic!("{e}")).expect("dials");
        let mut client = accepted.join().expect("ends");
        // Nothing unread is left at its end: it says good-bye, as Go's clients do.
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
