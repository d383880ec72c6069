//! A blocking HTTP/1.1 client on hyper and rustls. It sends one request at a time, each on a new
//! connection. The DNS lookup, the connection, the response and each read of a body all have
//! timeouts.

use super::{
    dial::dial,
    proxy::{Proxies, Proxy},
    trust::{self, Trust},
    url,
};
use crate::{
    error::{Error, Result},
    limits::COPY_BYTES,
    manifest::DOCUMENT_BYTES_MAX,
};
use futures_rustls::TlsConnector;
use hyper::{
    Method, Request, StatusCode, Uri,
    body::{Body, Bytes, Frame, Incoming, SizeHint},
    header::{
        CONTENT_LENGTH, CONTENT_TYPE, DATE, HOST, HeaderName, LOCATION, PROXY_AUTHORIZATION,
        RETRY_AFTER, USER_AGENT,
    },
    http::{request::Builder, response::Parts},
};
use rustls::{ClientConfig, pki_types::ServerName};
use smol::{
    Timer,
    future::{FutureExt as _, block_on, poll_fn},
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
};
use smol_hyper::rt::FuturesIo;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::Future,
    io::{self, Read},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

/// Idle timeout of a transfer.
const SILENCE: Duration = Duration::from_secs(60);
/// Maximum size of a proxy's response head, in bytes.
const PROXY_HEAD_BYTES_MAX: usize = 16 << 10;
/// The `User-Agent` header, by which registries identify clients.
const AGENT: &str = concat!("skep/", env!("CARGO_PKG_VERSION"));

/// An HTTP request.
pub(super) struct Asked {
    pub(super) method: Method,
    pub(super) url: Uri,
    pub(super) headers: Vec<(HeaderName, String)>,
    pub(super) body: Upload,
}

/// A request body of known length, read from a stream.
#[derive(Default)]
pub(super) struct Upload {
    from: Option<Box<dyn Read + Send>>,
    left: u64,
    sent: Arc<AtomicU64>,
}

/// An HTTP response. Reading its body blocks.
pub(super) struct Answer {
    /// The URL that was requested.
    pub(super) url: Uri,
    head: Parts,
    body: Incoming,
    link: Option<Link>,
    rest: Bytes,
}

/// hyper's connection future. It must be polled for any I/O to happen.
type Link = Pin<Box<dyn Future<Output = ()> + Send>>;

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Progress callback that receives the number of body bytes sent. Returning an error aborts the
/// request.
pub(super) type Sent<'a> = dyn FnMut(u64) -> Result<()> + 'a;

/// How far the latest request got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contact {
    /// The DNS lookup or the connection failed, or the response timed out.
    #[default]
    None,
    /// The TLS handshake failed or the proxy rejected the request.
    Refused,
    /// An HTTP response was received.
    Answered,
}

/// Sends the requests of one session.
pub(super) struct Client {
    trust: Trust,
    proxies: Proxies,
    /// Timeout for the TLS handshake, and separately for the response head.
    pub(super) timeout: Duration,
    /// The last working address of each origin.
    addresses: RefCell<BTreeMap<String, SocketAddr>>,
    pub(super) contact: Cell<Contact>,
    /// The server's `Retry-After` delay and error, if the delay was too long to wait for.
    pub(super) throttled: RefCell<Option<(Duration, Error)>>,
}

impl Client {
    pub(super) fn new(trust: Trust, proxies: Proxies, timeout: Duration) -> Self {
        Self {
            trust,
            proxies,
            timeout,
            addresses: RefCell::default(),
            contact: Cell::default(),
            throttled: RefCell::default(),
        }
    }

    /// Sends a request and waits for the head of the response, whatever its status.
    pub(super) fn send(&self, asked: Asked, sent: &mut Sent<'_>) -> Result<Answer> {
        if let Some((_, refusal)) = &*self.throttled.borrow() {
            return Err(refusal.clone());
        }
        let name = format!("{} \"{}\"", verb(&asked.method), asked.url);
        block_on(self.exchange(asked, sent)).map_err(|e| e.within(name))
    }

    async fn exchange(&self, mut asked: Asked, sent: &mut Sent<'_>) -> Result<Answer> {
        self.contact.set(Contact::Refused);
        let proxy = self.proxies.choose(&asked.url)?;
        self.contact.set(Contact::None);
        let stream = match &proxy {
            None => self.connect(&asked.url).await?,
            Some(proxy) => self.connect_through(proxy, &asked.url).await?,
        };
        // A plain HTTP request is sent to the proxy itself, with the absolute URL.
        let forwarder = proxy.filter(|_| !url::is_tls(&asked.url));
        let is_forwarded = forwarder.is_some();
        let authorization = forwarder.and_then(|proxy| proxy.authorization);
        asked
            .headers
            .extend(authorization.map(|value| (PROXY_AUTHORIZATION, value)));
        let answer = round_trip(stream, asked, is_forwarded, self.timeout, sent).await;
        match &answer {
            Ok(_) => self.contact.set(Contact::Answered),
            // With TLS 1.3, a server refuses a client certificate after the handshake.
            Err(Broken::Tls(_)) => self.contact.set(Contact::Refused),
            Err(Broken::Other(_)) => {}
        }
        answer.map_err(|(Broken::Tls(error) | Broken::Other(error))| error)
    }

    async fn connect(&self, to: &Uri) -> Result<Box<dyn Duplex>> {
        let origin = url::origin(to);
        let last = self.addresses.borrow().get(&origin).copied();
        let stream = dial((url::host(to), url::port(to)), last, self.timeout).await?;
        if let Ok(address) = stream.peer_addr() {
            self.addresses.borrow_mut().insert(origin, address);
        }
        self.secure(Box::new(stream), to).await
    }

    /// Starts TLS if the URL's scheme requires it.
    async fn secure(&self, stream: Box<dyn Duplex>, to: &Uri) -> Result<Box<dyn Duplex>> {
        if !url::is_tls(to) {
            return Ok(stream);
        }
        let handshake = async {
            let host = url::host(to);
            let name = ServerName::try_from(host.to_owned())
                .map_err(|_| Error::invalid(format!("{host:?} is not a valid host name")))?;
            let connector = TlsConnector::from(self.trust.config(url::authority(to))?);
            let secured = connector.connect(name, stream).await;
            secured.map_err(|e| trust::refused(&e))
        };
        let handshake = async {
            handshake
                .await
                .inspect_err(|_| self.contact.set(Contact::Refused))
        };
        Ok(Box::new(handshake.or(late(self.timeout)).await?))
    }

    async fn connect_through(&self, proxy: &Proxy, to: &Uri) -> Result<Box<dyn Duplex>> {
        let within = |e: Error| e.within(format_args!("proxy {}", url::authority(&proxy.url)));
        let mut stream = self.connect(&proxy.url).await.map_err(within)?;
        if !url::is_tls(to) {
            return Ok(stream);
        }
        let status = tunnel(&mut stream, proxy, to).or(late(self.timeout)).await;
        let status = status.map_err(within)?;
        if status.starts_with('2') {
            return self.secure(stream, to).await;
        }
        // With 5xx, the proxy could not reach the registry.
        if !status.starts_with('5') {
            self.contact.set(Contact::Refused);
        }
        Err(within(Error::internal(format!(
            "CONNECT was refused: {status}"
        ))))
    }
}

/// Sends a CONNECT request to a proxy and returns the status, such as `200 OK`.
async fn tunnel(stream: &mut Box<dyn Duplex>, proxy: &Proxy, to: &Uri) -> Result<String> {
    let target = format!("{}:{}", to.host().unwrap_or_default(), url::port(to));
    let mut request =
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {AGENT}\r\n");
    if let Some(authorization) = &proxy.authorization {
        request += &format!("Proxy-Authorization: {authorization}\r\n");
    }
    stream.write_all((request + "\r\n").as_bytes()).await?;
    stream.flush().await?;
    // Read byte by byte, because the data after the head belongs to TLS.
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        let mut byte = [0];
        if stream.read(&mut byte).await? == 0 || head.len() == PROXY_HEAD_BYTES_MAX {
            return Err(Error::internal("the response to CONNECT is not HTTP"));
        }
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.lines().next().and_then(|line| line.split_once(' '));
    Ok(status.unwrap_or_default().1.escape_debug().to_string())
}

/// Posts JSON to a server other than a registry, so that the binary needs only one HTTP client.
/// Returns the response's status and body.
///
/// # Errors
/// Fails if the response is incomplete or exceeds the size limit for documents.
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
    };
    let client = Client::new(Trust::fixed(&asked.url, tls), Proxies::default(), patience);
    // Apply an overall timeout, because the idle timeout for layer transfers is too long here.
    let answer = block_on(client.exchange(asked, &mut |_| Ok(())).or(late(patience)))?;
    Ok((answer.status().as_u16(), answer.document()?))
}

/// Why an open connection gave no response.
enum Broken {
    Tls(Error),
    Other(Error),
}

async fn round_trip(
    stream: Box<dyn Duplex>,
    asked: Asked,
    is_forwarded: bool,
    patience: Duration,
    sent: &mut Sent<'_>,
) -> Result<Answer, Broken> {
    let url = asked.url.clone();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(FuturesIo::new(stream))
        .await
        .map_err(|e| broken(&e))?;
    let mut link: Link = Box::pin(async move {
        // A connection error also fails the response future or the body.
        let _ = connection.await;
    });
    let counter = Arc::clone(&asked.body.sent);
    let response = sender.send_request(request(asked, is_forwarded).map_err(Broken::Other)?);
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
                return Poll::Ready(Err(Broken::Other(error)));
            }
            silence.set_after(SILENCE.max(patience));
        }
        if let Poll::Ready(answer) = response.as_mut().poll(context) {
            return Poll::Ready(answer.map_err(|e| broken(&e)));
        }
        silence
            .poll(context)
            .map(|_| Err(Broken::Other(timed_out())))
    })
    .await?;
    let (head, body) = response.into_parts();
    Ok(Answer {
        url,
        head,
        body,
        link: is_open.then_some(link),
        rest: Bytes::new(),
    })
}

fn request(asked: Asked, is_forwarded: bool) -> Result<Request<Upload>> {
    let target = match asked.url.path_and_query() {
        _ if is_forwarded => asked.url.to_string(),
        Some(path) => path.to_string(),
        None => "/".to_owned(),
    };
    let add = |request: Builder, (name, value): &(HeaderName, String)| request.header(name, value);
    let mut request = Request::builder()
        .uri(target)
        .header(HOST, url::authority(&asked.url))
        .header(USER_AGENT, AGENT);
    // hyper omits the length of an empty body, and Google's registries then answer 411.
    if ![Method::GET, Method::HEAD].contains(&asked.method) {
        request = request.header(CONTENT_LENGTH, asked.body.left);
    }
    let request = request.method(asked.method);
    asked
        .headers
        .iter()
        .fold(request, add)
        .body(asked.body)
        .map_err(|e| Error::invalid(format!("no request can be made of it: {e}")))
}

pub(super) async fn late<T>(patience: Duration) -> Result<T> {
    Timer::after(patience).await;
    Err(timed_out())
}

fn timed_out() -> Error {
    Error::internal("i/o timeout")
}

/// Finds the root cause of hyper's error.
fn broken(e: &hyper::Error) -> Broken {
    let mut cause: &(dyn std::error::Error + 'static) = e;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let is_tls = |e: &&io::Error| e.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
    match cause.downcast_ref::<io::Error>().filter(is_tls) {
        Some(e) => Broken::Tls(trust::refused(e)),
        None => Broken::Other(Error::internal(cause.to_string())),
    }
}

/// Formats a method as in Docker's error messages, such as `Get`.
fn verb(method: &Method) -> String {
    let (first, rest) = method.as_str().split_at(1);
    format!("{first}{}", rest.to_ascii_lowercase())
}

impl Upload {
    /// Creates a body of `size` bytes. The stream must provide that many.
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

    /// Reads synchronously, which is fine because the polling thread is allowed to block.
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

    /// Returns a header's value, or an empty string if it is absent.
    pub(super) fn header(&self, name: impl hyper::header::AsHeaderName) -> &str {
        let value = self.head.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }

    /// Returns the redirect target, if the response is a redirect.
    pub(super) fn redirect(&self) -> Result<Option<Uri>> {
        let location = Some(self.header(LOCATION)).filter(|of| !of.is_empty());
        let location = location.filter(|_| self.status().is_redirection());
        location.map(|to| url::join(&self.url, to)).transpose()
    }

    /// Returns the `Retry-After` delay of a 429 or 503 response.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        let overloaded = [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::SERVICE_UNAVAILABLE,
        ];
        if !overloaded.contains(&self.status()) {
            return None;
        }
        let value = self.header(RETRY_AFTER).trim();
        if let Ok(seconds) = value.parse() {
            return Some(Duration::from_secs(seconds));
        }
        // The node's clock may be wrong, so measure from the server's `Date` header.
        let now =
            httpdate::parse_http_date(self.header(DATE)).unwrap_or_else(|_| SystemTime::now());
        let then = httpdate::parse_http_date(value).ok()?;
        Some(then.duration_since(now).unwrap_or_default())
    }

    /// Reads the entire body, up to `DOCUMENT_BYTES_MAX`.
    pub(super) fn document(self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        match bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            true => Err(Error::invalid(format!(
                "JSON document is too large: more than {DOCUMENT_BYTES_MAX} bytes"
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
        // Ignore trailers.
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
    use std::net::TcpListener;

    #[test]
    fn a_progress_callback_error_aborts_the_upload() {
        // This server never reads or responds, so the upload stalls once the socket buffers are
        // full.
        let registry = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", registry.local_addr().unwrap());
        let asked = Asked {
            method: Method::PUT,
            url: url.parse().unwrap(),
            headers: Vec::new(),
            body: Upload::new(Box::new(io::repeat(7)), 1 << 40),
        };
        let client = Client::new(Trust::new("/".into(), true), Proxies::default(), SILENCE);
        let mut times = 0;
        let sent = client.send(asked, &mut |_| {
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
