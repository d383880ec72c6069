//! A blocking HTTP/1.1 client on hyper and rustls. It sends one request at a time, by default each on
//! a new connection. The DNS lookup, the connection, the response and each read of a body all have
//! timeouts.

use crate::dial::dial;
use crate::error::{Error, Result};
use crate::keep_alive::{Connection, ConnectionFuture, KeepAlive};
use crate::proxy::{Proxies, Proxy};
use crate::sender::{RequestSender, handshake};
use crate::timeout::{timeout_after, timeout_error};
use crate::tls::{self, TlsConfigs};
use crate::url;
use futures_rustls::TlsConnector;
use hyper::{
    Method, Request, StatusCode, Uri,
    body::{Body, Bytes, Frame, Incoming, SizeHint},
    header::{
        CONTENT_LENGTH, CONTENT_TYPE, DATE, HOST, HeaderName, PROXY_AUTHORIZATION, RETRY_AFTER,
        USER_AGENT,
    },
    http::{request::Builder, response::Parts},
};
use rustls::{ClientConfig, pki_types::ServerName};
use smol::{
    Timer,
    future::{FutureExt as _, block_on, poll_fn},
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io::{self, Read},
    net::SocketAddr,
    ops::ControlFlow,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

/// Idle timeout of a transfer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a proxy's response head, in bytes.
const PROXY_HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a JSON response, in bytes. Registries allow manifests of 4 MiB.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// How much of a request body is read at once, in bytes.
const UPLOAD_CHUNK_BYTES: usize = 128 << 10;
/// Limits for discarding an unread body. Beyond them, the client closes the connection.
const DRAIN_FRAMES_MAX: usize = 4;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// The `User-Agent` header, by which servers identify clients.
const USER_AGENT_VALUE: &str = concat!("skep/", env!("CARGO_PKG_VERSION"));

/// An HTTP request.
pub struct HttpRequest {
    pub method: Method,
    pub url: Uri,
    pub headers: Vec<(HeaderName, String)>,
    pub body: UploadBody,
}

/// A request body of known length, read from a stream.
#[derive(Default)]
pub struct UploadBody {
    reader: Option<Box<dyn Read + Send>>,
    remaining: u64,
    sent: Arc<AtomicU64>,
    /// The whole body, if it is in memory and can therefore be sent again.
    whole: Option<Bytes>,
}

/// An HTTP response. Reading its body blocks.
pub struct HttpResponse {
    /// The URL that was requested.
    pub url: Uri,
    head: Parts,
    body: Incoming,
    connection: Option<ConnectionFuture>,
    /// Without it, hyper closes the connection after the body.
    sender: Option<RequestSender<UploadBody>>,
    buffered: Bytes,
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Progress callback that receives the number of body bytes sent. `Break` aborts the request.
type UploadProgress<'a> = dyn FnMut(u64) -> ControlFlow<()> + 'a;

/// How far the latest request got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContactState {
    /// The DNS lookup or the connection failed, or the response timed out.
    #[default]
    None,
    /// The TLS handshake failed or the proxy rejected the request.
    Refused,
    /// An HTTP response was received.
    Responded,
}

/// Sends the requests of one session.
pub struct Client {
    trust: TlsConfigs,
    proxies: Proxies,
    /// Timeout for the TLS handshake, and separately for the response head.
    pub timeout: Duration,
    /// The last working address of each origin.
    addresses: RefCell<BTreeMap<String, SocketAddr>>,
    pub contact: Cell<ContactState>,
    pub(crate) keep_alive: Option<KeepAlive>,
}

impl Client {
    pub fn new(trust: TlsConfigs, proxies: Proxies, timeout: Duration) -> Self {
        Self {
            trust,
            proxies,
            timeout,
            addresses: RefCell::default(),
            contact: Cell::default(),
            keep_alive: None,
        }
    }

    /// Sends a request and waits for the head of the response, whatever its status.
    pub fn send(
        &self,
        req: HttpRequest,
        on_progress: &mut UploadProgress<'_>,
    ) -> Result<HttpResponse> {
        block_on(self.exchange(req, on_progress))
    }

    pub(crate) async fn exchange(
        &self,
        mut req: HttpRequest,
        on_progress: &mut UploadProgress<'_>,
    ) -> Result<HttpResponse> {
        self.contact.set(ContactState::Refused);
        let proxy = self.proxies.proxy_for(&req.url)?;
        self.contact.set(ContactState::None);
        // A plain HTTP request is sent to the proxy itself, with the absolute URL.
        let forwarder = proxy.as_ref().filter(|_| !url::is_tls(&req.url));
        let is_forwarded = forwarder.is_some();
        let authorization = forwarder.and_then(|proxy| proxy.authorization.clone());
        req.headers
            .extend(authorization.map(|value| (PROXY_AUTHORIZATION, value)));
        if let Some(response) = self.try_kept_connection(&req, is_forwarded).await {
            self.contact.set(ContactState::Responded);
            return Ok(response);
        }
        let stream = match &proxy {
            None => self.connect(&req.url).await?,
            Some(proxy) => self.connect_via_proxy(proxy, &req.url).await?,
        };
        let mut response = match start_http(stream).await {
            Ok(connection) => {
                round_trip(connection, req, is_forwarded, self.timeout, on_progress).await
            }
            Err(error) => Err(classify_error(&error)),
        };
        match &mut response {
            Ok(response) => {
                self.contact.set(ContactState::Responded);
                response.sender.take_if(|_| self.keep_alive.is_none());
            }
            // With TLS 1.3, a server refuses a client certificate after the handshake.
            Err(RoundTripError::Tls(_)) => self.contact.set(ContactState::Refused),
            Err(RoundTripError::Other(_)) => {}
        }
        response.map_err(|(RoundTripError::Tls(error) | RoundTripError::Other(error))| error)
    }

    /// Returns `None` if the request needs a new connection.
    async fn try_kept_connection(
        &self,
        req: &HttpRequest,
        is_forwarded: bool,
    ) -> Option<HttpResponse> {
        // A server may close an idle connection at any moment, so the request must be repeatable.
        let body = match req.method {
            Method::GET | Method::HEAD => UploadBody::default(),
            Method::PUT => UploadBody::repeatable(req.body.whole.clone()?),
            _ => return None,
        };
        let connection = self.keep_alive.as_ref()?.take(&req.url)?;
        let copy = HttpRequest {
            method: req.method.clone(),
            url: req.url.clone(),
            headers: req.headers.clone(),
            body,
        };
        let mut go_on = |_| ControlFlow::Continue(());
        let response = round_trip(connection, copy, is_forwarded, self.timeout, &mut go_on);
        response.await.ok()
    }

    /// Discards the rest of a response. With keep-alive, its connection serves the next request.
    pub(crate) fn finish(&self, mut response: HttpResponse) {
        let Some(keep_alive) = &self.keep_alive else {
            return;
        };
        for _ in 0..DRAIN_FRAMES_MAX {
            if !matches!(response.next_frame(DRAIN_TIMEOUT), Ok(Some(_))) {
                break;
            }
        }
        if let Some((sender, future)) = response.sender.zip(response.connection) {
            keep_alive.put(&response.url, Connection { sender, future });
        }
    }

    async fn connect(&self, uri: &Uri) -> Result<Box<dyn Duplex>> {
        let origin = url::origin(uri);
        let last = self.addresses.borrow().get(&origin).copied();
        let stream = dial((url::host(uri), url::port(uri)), last, self.timeout).await?;
        if let Ok(address) = stream.peer_addr() {
            self.addresses.borrow_mut().insert(origin, address);
        }
        self.start_tls(Box::new(stream), uri).await
    }

    /// Starts TLS if the URL's scheme requires it.
    async fn start_tls(&self, stream: Box<dyn Duplex>, uri: &Uri) -> Result<Box<dyn Duplex>> {
        if !url::is_tls(uri) {
            return Ok(stream);
        }
        let handshake = async {
            let host = url::host(uri);
            let name = ServerName::try_from(host.to_owned())
                .map_err(|_| Error::invalid(format!("{host:?} is not a valid host name")))?;
            let connector = TlsConnector::from(self.trust.config(url::authority(uri))?);
            let secured = connector.connect(name, stream).await;
            secured.map_err(|e| tls::tls_error(&e))
        };
        let handshake = async {
            handshake
                .await
                .inspect_err(|_| self.contact.set(ContactState::Refused))
        };
        Ok(Box::new(handshake.or(timeout_after(self.timeout)).await?))
    }

    async fn connect_via_proxy(&self, proxy: &Proxy, uri: &Uri) -> Result<Box<dyn Duplex>> {
        let add_context = |e: Error| e.within(format_args!("proxy {}", url::authority(&proxy.url)));
        let mut stream = self.connect(&proxy.url).await.map_err(add_context)?;
        if !url::is_tls(uri) {
            return Ok(stream);
        }
        let status = send_connect(&mut stream, proxy, uri)
            .or(timeout_after(self.timeout))
            .await;
        let status = status.map_err(add_context)?;
        if status.starts_with('2') {
            return self.start_tls(stream, uri).await;
        }
        // With 5xx, the proxy could not reach the server.
        if !status.starts_with('5') {
            self.contact.set(ContactState::Refused);
        }
        Err(add_context(Error::internal(format!(
            "CONNECT was refused: {status}"
        ))))
    }
}

/// Sends a CONNECT request to a proxy and returns the status, such as `200 OK`.
async fn send_connect(stream: &mut Box<dyn Duplex>, proxy: &Proxy, uri: &Uri) -> Result<String> {
    let target = format!("{}:{}", uri.host().unwrap_or_default(), url::port(uri));
    let mut request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT_VALUE}\r\n"
    );
    if let Some(authorization) = &proxy.authorization {
        request += &format!("Proxy-Authorization: {authorization}\r\n");
    }
    stream.write_all((request + "\r\n").as_bytes()).await?;
    stream.flush().await?;
    // Read byte by byte, because the data after the head belongs to TLS.
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        let mut byte = [0];
        if stream.read(&mut byte).await? == 0 {
            return Err(Error::internal(
                "it closed the connection before it had answered CONNECT: see its log",
            ));
        }
        if head.len() == PROXY_HEAD_BYTES_MAX {
            return Err(Error::internal("the response to CONNECT is not HTTP"));
        }
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.lines().next().and_then(|line| line.split_once(' '));
    Ok(status.unwrap_or_default().1.escape_debug().to_string())
}

/// Posts JSON, without a proxy. Returns the response's status and body.
///
/// # Errors
/// Fails if the response is incomplete or exceeds the size limit for documents.
pub fn post_json(
    url: &str,
    json: &serde_json::Value,
    tls: Arc<ClientConfig>,
    timeout: Duration,
) -> Result<(u16, Vec<u8>)> {
    let req = HttpRequest {
        method: Method::POST,
        url: url
            .parse()
            .map_err(|e| Error::invalid(format!("invalid URL: {e}")))?,
        headers: vec![(CONTENT_TYPE, "application/json".into())],
        body: UploadBody::from_bytes(json.to_string().into_bytes()),
    };
    let client = Client::new(
        TlsConfigs::with_config(&req.url, tls),
        Proxies::default(),
        timeout,
    );
    // Apply an overall timeout, because the idle timeout for layer transfers is too long here.
    let response = block_on(
        client
            .exchange(req, &mut |_| ControlFlow::Continue(()))
            .or(timeout_after(timeout)),
    )?;
    Ok((response.status().as_u16(), response.read_document()?))
}

/// Why an open connection gave no response.
enum RoundTripError {
    Tls(Error),
    Other(Error),
}

async fn start_http(stream: Box<dyn Duplex>) -> hyper::Result<Connection> {
    let (sender, connection) = handshake(stream).await?;
    let future = Box::pin(async move {
        // A connection error also fails the response future or the body.
        let _ = connection.await;
    });
    Ok(Connection { sender, future })
}

async fn round_trip(
    mut connection: Connection,
    req: HttpRequest,
    is_forwarded: bool,
    timeout: Duration,
    on_progress: &mut UploadProgress<'_>,
) -> Result<HttpResponse, RoundTripError> {
    let url = req.url.clone();
    let counter = Arc::clone(&req.body.sent);
    let request = build_request(req, is_forwarded).map_err(RoundTripError::Other)?;
    let mut sending = Box::pin(connection.sender.send(request));
    let mut is_open = true;
    let mut reported = 0;
    let mut idle_timer = Timer::after(timeout);
    let response = poll_fn(|context| {
        if is_open && connection.future.poll(context).is_ready() {
            is_open = false;
        }
        let now = counter.load(Ordering::Relaxed);
        if now != reported {
            reported = now;
            if on_progress(now).is_break() {
                let error = Error::internal("the upload was aborted");
                return Poll::Ready(Err(RoundTripError::Other(error)));
            }
            idle_timer.set_after(IDLE_TIMEOUT.max(timeout));
        }
        if let Poll::Ready(result) = sending.poll(context) {
            return Poll::Ready(result.map_err(|e| classify_error(&e)));
        }
        idle_timer
            .poll(context)
            .map(|_| Err(RoundTripError::Other(timeout_error())))
    })
    .await?;
    drop(sending);
    let (head, body) = response.into_parts();
    Ok(HttpResponse {
        url,
        head,
        body,
        connection: is_open.then_some(connection.future),
        sender: Some(connection.sender),
        buffered: Bytes::new(),
    })
}

fn build_request(req: HttpRequest, is_forwarded: bool) -> Result<Request<UploadBody>> {
    let target = match req.url.path_and_query() {
        _ if is_forwarded => req.url.to_string(),
        Some(path) => path.to_string(),
        None => "/".to_owned(),
    };
    let add = |request: Builder, (name, value): &(HeaderName, String)| request.header(name, value);
    let mut request = Request::builder()
        .uri(target)
        .header(HOST, url::authority(&req.url))
        .header(USER_AGENT, USER_AGENT_VALUE);
    // hyper omits the length of an empty body, and Google's registries then answer 411.
    if ![Method::GET, Method::HEAD].contains(&req.method) {
        request = request.header(CONTENT_LENGTH, req.body.remaining);
    }
    let request = request.method(req.method);
    req.headers
        .iter()
        .fold(request, add)
        .body(req.body)
        .map_err(|e| Error::invalid(format!("cannot build the HTTP request: {e}")))
}

/// Finds the root cause of hyper's error.
fn classify_error(e: &hyper::Error) -> RoundTripError {
    let mut cause: &(dyn std::error::Error + 'static) = e;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let is_tls = |e: &&io::Error| e.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
    match cause.downcast_ref::<io::Error>().filter(is_tls) {
        Some(e) => RoundTripError::Tls(tls::tls_error(e)),
        None => RoundTripError::Other(Error::internal(cause.to_string())),
    }
}

impl UploadBody {
    /// Creates a body of `size` bytes. The stream must provide that many.
    pub fn new(reader: Box<dyn Read + Send>, size: u64) -> Self {
        Self {
            reader: Some(reader),
            remaining: size,
            sent: Arc::default(),
            whole: None,
        }
    }

    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self::repeatable(bytes.into())
    }

    fn repeatable(bytes: Bytes) -> Self {
        let size = bytes.len() as u64;
        Self {
            whole: Some(bytes.clone()),
            ..Self::new(Box::new(io::Cursor::new(bytes)), size)
        }
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = io::Error;

    /// Reads synchronously, which is fine because the polling thread is allowed to block.
    fn poll_frame(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some(reader) = this.reader.as_mut().filter(|_| this.remaining > 0) else {
            return Poll::Ready(None);
        };
        let size = usize::try_from(this.remaining)
            .map_or(UPLOAD_CHUNK_BYTES, |left| left.min(UPLOAD_CHUNK_BYTES));
        let mut chunk = vec![0; size];
        Poll::Ready(Some(match reader.read(&mut chunk) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                chunk.truncate(count);
                this.remaining -= count as u64;
                this.sent.fetch_add(count as u64, Ordering::Relaxed);
                Ok(Frame::data(chunk.into()))
            }
            Err(e) => Err(e),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

impl HttpResponse {
    pub fn status(&self) -> StatusCode {
        self.head.status
    }

    /// Returns a header's value, or an empty string if it is absent.
    pub fn header(&self, name: impl hyper::header::AsHeaderName) -> &str {
        let value = self.head.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }

    /// Returns the `Retry-After` delay of a 429 or 503 response.
    pub fn retry_after(&self) -> Option<Duration> {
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
        let retry_at = httpdate::parse_http_date(value).ok()?;
        Some(retry_at.duration_since(now).unwrap_or_default())
    }

    /// Reads the entire body, up to `DOCUMENT_BYTES_MAX`.
    pub fn read_document(self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            Err(Error::invalid(format!(
                "JSON document is too large: more than {DOCUMENT_BYTES_MAX} bytes"
            )))
        } else {
            Ok(bytes)
        }
    }

    pub(crate) fn next_frame(&mut self, timeout: Duration) -> io::Result<Option<Bytes>> {
        let body = &mut self.body;
        let conn = &mut self.connection;
        let mut idle_timer = Timer::after(timeout);
        let frame = block_on(poll_fn(|context| {
            if conn
                .as_mut()
                .is_some_and(|future| future.poll(context).is_ready())
            {
                *conn = None;
            }
            if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
                return Poll::Ready(frame.transpose().map_err(io::Error::other));
            }
            let silent = || Err(io::ErrorKind::TimedOut.into());
            idle_timer.poll(context).map(|_| silent())
        }))?;
        // Ignore trailers.
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

impl Read for HttpResponse {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.buffered.is_empty() {
            match self.next_frame(IDLE_TIMEOUT)? {
                Some(chunk) => self.buffered = chunk,
                None => return Ok(0),
            }
        }
        let count = buf.len().min(self.buffered.len());
        let chunk = self.buffered.split_to(count);
        buf.get_mut(..count)
            .unwrap_or_default()
            .copy_from_slice(&chunk);
        Ok(count)
    }
}
