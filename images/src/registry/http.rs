//! One HTTP/1.1 request at a time, each on a connection of its own, as calls
//! that block. hyper reads and writes it, rustls seals it. Every wait has an
//! end: for the name, the connection, the answer, and each piece of a body.

use super::trust::Trust;
use crate::{
    error::{Error, Result},
    limits::COPY_BYTES,
    manifest::DOCUMENT_BYTES_MAX,
};
use futures_rustls::TlsConnector;
use hyper::{
    Method, Request, StatusCode, Uri,
    body::{Body, Bytes, Frame, Incoming, SizeHint},
    header::{CONTENT_TYPE, HOST, HeaderName, USER_AGENT},
    http::{request::Builder, response::Parts},
};
use rustls::{ClientConfig, pki_types::ServerName};
use smol::{
    Timer,
    channel::bounded,
    future::{FutureExt as _, block_on, poll_fn},
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use smol_hyper::rt::FuturesIo;
use std::{
    future::Future,
    io::{self, Read},
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

/// Without a byte for so long a transfer has broken off.
const SILENCE: Duration = Duration::from_secs(60);
/// A host that is there has a name and takes a connection by then; what follows
/// may be slower.
const REACH: Duration = Duration::from_secs(5);
/// Port of the name servers that are looked for.
const DNS_PORT: u16 = 53;
/// What registries count their users by.
const AGENT: &str = concat!("skep/", env!("CARGO_PKG_VERSION"));

/// What is asked, and what is sent along.
pub(super) struct Asked {
    pub(super) method: Method,
    pub(super) url: Uri,
    pub(super) headers: Vec<(HeaderName, String)>,
    pub(super) body: Upload,
    /// For the connection's seal, and again for the answer's head.
    pub(super) patience: Duration,
}

/// What is sent: so many bytes of a stream.
#[derive(Default)]
pub(super) struct Upload {
    from: Option<Box<dyn Read + Send>>,
    left: u64,
    sent: Arc<AtomicU64>,
}

/// A request's answer; reading its body blocks.
pub(super) struct Answer {
    pub(super) head: Parts,
    body: Incoming,
    link: Option<Link>,
    rest: Bytes,
}

/// A connection: nothing moves on it unless it is polled.
type Link = Pin<Box<dyn Future<Output = ()> + Send>>;

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Hears how many bytes of a body are on their way; its failure ends the request.
pub(super) type Sent<'a> = dyn FnMut(u64) -> Result<()> + 'a;

/// Says what a connection to `HOST[:PORT]` is sealed with.
type Seal<'a> = dyn Fn(&str) -> Result<Arc<ClientConfig>> + 'a;

/// Sends a request and waits for the head of its answer, whatever that says.
pub(super) fn send(asked: Asked, trust: &Trust, sent: &mut Sent<'_>) -> Result<Answer> {
    let name = format!("{} \"{}\"", verb(&asked.method), asked.url);
    block_on(exchange(asked, &|host| trust.config(host), sent)).map_err(|e| e.within(name))
}

/// Sends JSON to a server that is no registry, as a binary has room for one client;
/// gives the answer's status and body.
///
/// # Errors
/// When no whole answer comes, or one that is too long for a document.
pub fn post(
    url: &str,
    json: &serde_json::Value,
    tls: Arc<ClientConfig>,
    patience: Duration,
) -> Result<(u16, Vec<u8>)> {
    let asked = Asked {
        method: Method::POST,
        url: url
            .parse()
            .map_err(|e| Error::invalid(format!("no URL: {e}")))?,
        headers: vec![(CONTENT_TYPE, "application/json".into())],
        body: Upload::bytes(json.to_string().into_bytes()),
        patience,
    };
    let (seal, mut sent) = (|_: &str| Ok(tls.clone()), |_| Ok(()));
    // Not as long as a registry may take for a layer.
    let answer = block_on(exchange(asked, &seal, &mut sent).or(late(patience)))?;
    Ok((answer.status().as_u16(), answer.document()?))
}

async fn exchange(asked: Asked, seal: &Seal<'_>, sent: &mut Sent<'_>) -> Result<Answer> {
    let patience = asked.patience;
    let stream = connect(&asked.url, seal, patience).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(FuturesIo::new(stream))
        .await
        .map_err(|e| broken(&e))?;
    let mut link: Link = Box::pin(async move {
        // Its failure reaches who waits for the answer.
        let _ = connection.await;
    });
    let counter = Arc::clone(&asked.body.sent);
    let response = sender.send_request(request(asked)?);
    let mut response = pin!(response);
    let (mut is_open, mut so_far) = (true, 0);
    let mut silence = Timer::after(patience);
    let response = poll_fn(|context| {
        if is_open && link.poll(context).is_ready() {
            is_open = false;
        }
        let now = counter.load(Ordering::Relaxed);
        if now != so_far {
            so_far = now;
            if let Err(error) = sent(now) {
                return Poll::Ready(Err(error));
            }
            silence.set_after(SILENCE.max(patience));
        }
        if let Poll::Ready(answer) = response.as_mut().poll(context) {
            return Poll::Ready(answer.map_err(|e| broken(&e)));
        }
        silence.poll(context).map(|_| Err(timed_out()))
    })
    .await?;
    let (head, body) = response.into_parts();
    Ok(Answer {
        head,
        body,
        link: is_open.then_some(link),
        rest: Bytes::new(),
    })
}

fn request(asked: Asked) -> Result<Request<Upload>> {
    let path = asked.url.path_and_query();
    let path = path.map_or("/", |path| path.as_str());
    let host = asked.url.authority().map_or("", |host| host.as_str());
    let add = |request: Builder, (name, value): &(HeaderName, String)| request.header(name, value);
    let request = Request::builder()
        .method(asked.method)
        .uri(path)
        .header(HOST, host)
        .header(USER_AGENT, AGENT);
    asked
        .headers
        .iter()
        .fold(request, add)
        .body(asked.body)
        .map_err(|e| Error::invalid(format!("no request can be made of it: {e}")))
}

async fn connect(url: &Uri, seal: &Seal<'_>, patience: Duration) -> Result<Box<dyn Duplex>> {
    let is_sealed = url.scheme_str() == Some("https");
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let host = url.host().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = url.port_u16().unwrap_or(if is_sealed { 443 } else { 80 });
    let reach = REACH.min(patience);
    let named = look_up(host, port).or(late(reach)).await;
    let addresses = named.map_err(|e| e.within(format_args!("dial tcp: lookup {host}")))?;
    let mut refused = Error::internal(format!("dial tcp: lookup {host}: no such host"));
    for address in addresses {
        let dialed = async { Ok(TcpStream::connect(address).await?) };
        let stream = match dialed.or(late(reach)).await {
            Ok(stream) => stream,
            Err(e) => {
                refused = e.within(format_args!("dial tcp {address}: connect"));
                continue;
            }
        };
        if !is_sealed {
            return Ok(Box::new(stream));
        }
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Error::invalid(format!("{host:?} is no name of a host")))?;
        let connector = TlsConnector::from(seal(authority)?);
        let sealed = connector.connect(name, stream);
        let sealed = async { sealed.await.map_err(|e| super::trust::refused(&e)) };
        return Ok(Box::new(sealed.or(late(patience)).await?));
    }
    Err(refused)
}

/// Resolves a host name and a port. It may block.
pub type Resolver = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

static RESOLVER: std::sync::OnceLock<Resolver> = std::sync::OnceLock::new();

/// Replaces the C library's resolver for this process. The first call counts.
pub fn resolve_with(resolver: Resolver) {
    let _ = RESOLVER.set(resolver);
}

async fn look_up(host: &str, port: u16) -> Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let is_local = host == "localhost" || host.trim_end_matches('.').ends_with(".local");
    if !is_local && !reaches_names() {
        return Err(Error::internal("network is unreachable"));
    }
    resolve(host.to_owned(), port).await.map_err(|e| {
        let text = e.to_string();
        let why = text.rsplit_once(": ").map_or(text.as_str(), |(_, why)| why);
        let is_unknown = why.contains("not known") || why.contains("not resolve");
        Error::internal(if is_unknown { "no such host" } else { why })
    })
}

/// On a thread of its own. smol's pool would try without a pause where the system
/// refuses one, past every patience, and keep for good to as few as it had.
async fn resolve(host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    let (found, finds) = bounded(1);
    let thread = std::thread::Builder::new().name("lookup".into());
    thread.spawn(move || {
        let addresses = match RESOLVER.get() {
            Some(resolver) => resolver(&host, port),
            None => (host, port).to_socket_addrs().map(Vec::from_iter),
        };
        // Whoever asked may have lost patience.
        let _ = found.try_send(addresses);
    })?;
    finds.recv().await.map_err(io::Error::other)?
}

/// Whether packets to any name server have a way. Without one the C library
/// waits for seconds all the same.
fn reaches_names() -> bool {
    let Ok(text) = std::fs::read_to_string("/etc/resolv.conf") else {
        return true;
    };
    let named = |line: &str| line.strip_prefix("nameserver")?.trim().parse().ok();
    let mut servers = text.lines().filter_map(named).peekable();
    // Without any the one on this machine is asked.
    servers.peek().is_none() || servers.any(has_way)
}

fn has_way(to: IpAddr) -> bool {
    let from: SocketAddr = match to {
        IpAddr::V4(_) => ([0; 4], 0).into(),
        IpAddr::V6(_) => ([0; 16], 0).into(),
    };
    // Nothing is sent: the kernel only looks for a route.
    UdpSocket::bind(from).is_ok_and(|socket| socket.connect((to, DNS_PORT)).is_ok())
}

async fn late<T>(patience: Duration) -> Result<T> {
    Timer::after(patience).await;
    Err(timed_out())
}

fn timed_out() -> Error {
    Error::internal("i/o timeout")
}

/// What hyper says, with what is behind it.
fn broken(e: &dyn std::error::Error) -> Error {
    let mut last = e;
    while let Some(source) = last.source() {
        last = source;
    }
    Error::internal(last.to_string())
}

/// A method as Docker's errors say it.
fn verb(method: &Method) -> String {
    let (first, rest) = method.as_str().split_at(1);
    format!("{first}{}", rest.to_ascii_lowercase())
}

impl Upload {
    /// So many bytes of a stream, which must have them.
    pub(super) fn new(from: Box<dyn Read + Send>, size: u64) -> Self {
        Self {
            from: Some(from),
            left: size,
            sent: Arc::default(),
        }
    }

    pub(super) fn bytes(bytes: Vec<u8>) -> Self {
        let size = bytes.len() as u64;
        Self::new(Box::new(io::Cursor::new(bytes)), size)
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    /// Reads where it is polled: that thread may block.
    fn poll_frame(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some(from) = this.from.as_mut().filter(|_| this.left > 0) else {
            return Poll::Ready(None);
        };
        let size = usize::try_from(this.left).map_or(COPY_BYTES, |left| left.min(COPY_BYTES));
        let mut piece = vec![0; size];
        Poll::Ready(Some(match from.read(&mut piece) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                piece.truncate(count);
                this.left -= count as u64;
                this.sent.fetch_add(count as u64, Ordering::Relaxed);
                Ok(Frame::data(piece.into()))
            }
            Err(e) => Err(e),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

impl Answer {
    pub(super) fn status(&self) -> StatusCode {
        self.head.status
    }

    /// A header's text; empty if there is none.
    pub(super) fn header(&self, name: impl hyper::header::AsHeaderName) -> &str {
        let value = self.head.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }

    /// The whole body, if it is no longer than a document may be.
    pub(super) fn document(self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        match bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            true => Err(Error::invalid(format!(
                "more than {DOCUMENT_BYTES_MAX} bytes are too many for a JSON document"
            ))),
            false => Ok(bytes),
        }
    }

    fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        let (body, link) = (&mut self.body, &mut self.link);
        let mut silence = Timer::after(SILENCE);
        let frame = block_on(poll_fn(|context| {
            if link.as_mut().is_some_and(|at| at.poll(context).is_ready()) {
                *link = None;
            }
            if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
                return Poll::Ready(frame.transpose().map_err(io::Error::other));
            }
            let silent = || Err(io::ErrorKind::TimedOut.into());
            silence.poll(context).map(|_| silent())
        }))?;
        // Trailers are nothing to a reader.
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

impl Read for Answer {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.next_piece()? {
                Some(piece) => self.rest = piece,
                None => return Ok(0),
            }
        }
        let count = buf.len().min(self.rest.len());
        let piece = self.rest.split_to(count);
        buf.get_mut(..count)
            .unwrap_or_default()
            .copy_from_slice(&piece);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::RefCell, net::TcpListener};

    #[test]
    fn a_name_is_looked_up() {
        let found = block_on(look_up("localhost", 80)).unwrap();
        assert!(!found.is_empty());
        assert!(
            found
                .iter()
                .all(|at| at.ip().is_loopback() && at.port() == 80)
        );
    }

    #[test]
    fn an_upload_ends_when_nobody_wants_it_any_more() {
        // It takes as much as fits on the way, and never answers.
        let registry = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", registry.local_addr().unwrap());
        let asked = Asked {
            method: Method::PUT,
            url: url.parse().unwrap(),
            headers: Vec::new(),
            body: Upload::new(Box::new(io::repeat(7)), 1 << 40),
            patience: SILENCE,
        };
        let trust = Trust {
            folder: "/".into(),
            anybody: true,
            configs: RefCell::default(),
        };
        let mut times = 0;
        let sent = send(asked, &trust, &mut |_| {
            times += 1;
            Err(Error::conflict("the client went away"))
        });
        let error = sent.err().expect("it is not sent");
        assert_eq!(
            error.message,
            format!("Put \"{url}\": the client went away")
        );
        assert_eq!(times, 1);
    }
}
