//! API listeners, connection limits and request dispatch.
//!
//! Invariant: a handler runs to completion even if its client disconnects. A streaming response
//! ends when its client disconnects.

use super::body::RequestBody;
use super::client_socket::ClientSocket;
use super::connection_limit::{CONNECTIONS_MAX, ConnectionLimiter, Overflow, TCP_CONNECTIONS_MAX};
use super::disconnect::wait_for_disconnect;
use super::lenient_uri::EscapingStream;
use super::request::{HEAD_BYTES_MAX, Origin, RawRequest};
use super::response::{self, Reply};
use super::router::Router;
use crate::access::{self, Caller, MayVouch, RESTRICTED_HEADER, RESTRICTED_PREFIX};
use crate::proxy::{self, RemoteExecs, Routing};
use crate::{API_VERSION, API_VERSION_MIN};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{DATE, HeaderValue, SERVER, UPGRADE};
use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use rustix::fs::{CWD, Gid, Mode, chmod, chownat};
use skep_backend::{Backend, KeyStream, PeerStreams};
use skep_base::error::{Error, Result};
use skep_base::tls::{self, PemFiles};
use skep_http::http_stream;
use skep_model::WorkerAccess;
use skep_types::routing::NO_SUCH_ROUTE;
use smol::channel::Receiver;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncWrite};
use smol::net::unix::{UnixListener, UnixStream};
use smol_hyper::rt::SmolTimer;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Docker's port for the API over TLS.
const TLS_PORT: u16 = 2376;
/// Timeout from the start of a connection, or its last response, to the end of the next request
/// head. Disconnects slow and idle clients. Go's clients keep idle connections for at most 90 s.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// How long in-flight responses may take to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Delay after a failed accept (such as running out of descriptors), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Group that may use the socket in addition to its owner, if the group exists.
const SOCKET_GROUP: &str = "docker";

/// Bound sockets, not yet served.
pub struct Server {
    sockets: Vec<Socket>,
}

struct Socket {
    /// The address as configured.
    host: String,
    listener: Listener,
}

enum Listener {
    /// The path, if any, is unlinked when the listener stops.
    Unix(UnixListener, Option<PathBuf>),
    Tls(tls::Listener),
    Keys(Receiver<KeyStream>),
}

impl Listener {
    /// Returns a connection and its caller, unless that is the socket's user.
    async fn accept(&self) -> std::io::Result<(UnixStream, Option<Caller>)> {
        Ok(match self {
            Self::Unix(listener, path) => {
                let caller = path.is_none().then(|| Caller::local("a container"));
                (listener.accept().await?.0, caller)
            }
            Self::Tls(listener) => {
                let stream = listener.accept().await?.try_into()?;
                (stream, Some(Caller::local("a TLS client")))
            }
            Self::Keys(streams) => {
                let (key, stream) = streams.recv().await.map_err(std::io::Error::other)?;
                let name = key.name;
                let role = key.role;
                (stream, Some(Caller::Key { name, role }))
            }
        })
    }
}

impl Server {
    /// Binds every address. `unix://PATH` replaces a stale socket, and `tcp://IP:PORT` requires the
    /// TLS `files`.
    pub fn bind(hosts: &[String], files: Option<&PemFiles>) -> Result<Self> {
        let sockets = hosts.iter().map(|host| bind(host, files));
        Ok(Self {
            sockets: sockets.collect::<Result<_>>()?,
        })
    }

    /// Returns the paths of the server's Unix sockets.
    pub fn paths(&self) -> Vec<PathBuf> {
        let path = |socket: &Socket| match &socket.listener {
            Listener::Unix(_, path) => path.clone(),
            Listener::Tls(_) | Listener::Keys(_) => None,
        };
        self.sockets.iter().filter_map(path).collect()
    }

    /// Adds listeners whose socket files are managed elsewhere.
    pub fn add(&mut self, listeners: Vec<std::os::unix::net::UnixListener>) -> Result<()> {
        for listener in listeners {
            self.sockets.push(Socket {
                host: "the API's socket for containers".to_owned(),
                listener: Listener::Unix(UnixListener::try_from(listener)?, None),
            });
        }
        Ok(())
    }

    /// Adds the streams of clients that have shown an access key.
    pub fn add_key_streams(&mut self, streams: Receiver<KeyStream>) {
        self.sockets.push(Socket {
            host: "clients with access keys".to_owned(),
            listener: Listener::Keys(streams),
        });
    }

    /// Serves the sockets and the streams from `peers` until `stop` receives a value or closes.
    /// Then gives in-flight responses time to finish.
    pub async fn run<B: Backend>(self, node: B, peers: PeerStreams, stop: Receiver<()>) {
        let app = Arc::new(App {
            node,
            router: crate::router(),
            execs: RemoteExecs::default(),
        });
        let limiter = ConnectionLimiter::new(CONNECTIONS_MAX);
        let (closing, closed) = smol::channel::bounded::<()>(1);
        let mut accepting: Vec<_> = self
            .sockets
            .into_iter()
            .map(|socket| {
                // TCP has its own slots, so unauthenticated peers cannot starve local clients.
                let limiter = match socket.listener {
                    Listener::Unix(..) => limiter.clone(),
                    Listener::Tls(_) => ConnectionLimiter::new(TCP_CONNECTIONS_MAX),
                    Listener::Keys(_) => ConnectionLimiter::new(CONNECTIONS_MAX),
                };
                skep_base::threads::spawn(accept_loop(socket, app.clone(), limiter, closed.clone()))
            })
            .collect();
        accepting.push(skep_base::threads::spawn(accept_peers(
            peers,
            app.clone(),
            closed.clone(),
        )));
        // An error means that the daemon has exited, so stop too.
        let _ = stop.recv().await;
        drop(closing);
        for task in accepting {
            task.await;
        }
        let idle = async {
            while Arc::strong_count(&app) > 1 {
                smol::Timer::after(Duration::from_millis(10)).await;
            }
        };
        let timeout = async {
            smol::Timer::after(SHUTDOWN_GRACE).await;
        };
        idle.or(timeout).await;
    }
}

struct App<B> {
    node: B,
    router: Router<B>,
    execs: RemoteExecs,
}

fn bind(host: &str, files: Option<&PemFiles>) -> Result<Socket> {
    let with_host = |e: Error| e.context(format!("--host {host}"));
    let listener = match host.split_once("://") {
        Some(("unix", path)) => bind_unix(path.into())?,
        None if host.starts_with('/') => bind_unix(host.into())?,
        Some(("tcp", address)) => bind_tcp(address, files).map_err(with_host)?,
        _ => {
            return Err(with_host(Error::invalid(
                "use unix://PATH or tcp://IP:PORT",
            )));
        }
    };
    Ok(Socket {
        host: host.to_owned(),
        listener,
    })
}

/// Binds a TLS listener. API access is equivalent to root, so a client certificate is required.
fn bind_tcp(address: &str, files: Option<&PemFiles>) -> Result<Listener> {
    let files = files.ok_or_else(|| {
        Error::invalid(
            "TCP requires --tlscacert, --tlscert and --tlskey; without certificates, \
             connect over SSH: docker -H ssh://user@node",
        )
    })?;
    let address = match address.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, TLS_PORT),
        Err(_) => address
            .parse()
            .map_err(|_| Error::invalid("use tcp://IP:PORT"))?,
    };
    Ok(Listener::Tls(tls::Listener::bind(address, files)?))
}

fn bind_unix(path: PathBuf) -> Result<Listener> {
    let with_path = |e: std::io::Error| Error::from(e).context(path.display());
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(with_path)?;
    }
    if std::os::unix::net::UnixStream::connect(&path).is_ok() {
        return Err(Error::conflict(format!(
            "{}: another process serves this socket; stop it or choose another --host",
            path.display()
        )));
    }
    // Bind under a temporary name until the permissions are set, so that no client connects
    // earlier. The rename atomically replaces a stale socket.
    let temp_path = path.with_extension(format!("{}.new", std::process::id()));
    let _ = std::fs::remove_file(&temp_path);
    let listener = std::os::unix::net::UnixListener::bind(&temp_path).map_err(with_path)?;
    chmod(&temp_path, Mode::from_raw_mode(0o660)).map_err(|e| with_path(e.into()))?;
    if let Some(group) = group_id(SOCKET_GROUP) {
        chownat(
            CWD,
            &temp_path,
            None,
            Some(group),
            rustix::fs::AtFlags::empty(),
        )
        .map_err(|e| with_path(e.into()))?;
    }
    // Bind-mounting the socket while it is missing creates a directory at its path.
    let _ = std::fs::remove_dir(&path);
    std::fs::rename(&temp_path, &path).map_err(with_path)?;
    let listener = UnixListener::try_from(listener).map_err(with_path)?;
    Ok(Listener::Unix(listener, Some(path)))
}

/// Looks up a group's ID in /etc/group.
fn group_id(name: &str) -> Option<Gid> {
    let groups = std::fs::read_to_string(Path::new("/etc/group")).ok()?;
    let line = groups
        .lines()
        .find(|line| line.split(':').next() == Some(name))?;
    line.split(':').nth(2)?.parse().ok().map(Gid::from_raw)
}

async fn accept_loop<B: Routing>(
    socket: Socket,
    app: Arc<App<B>>,
    limiter: ConnectionLimiter,
    closed: Receiver<()>,
) {
    let mut is_logged = false;
    loop {
        let next = async {
            let accepted = socket.listener.accept().await;
            Some((accepted, limiter.acquire().await))
        };
        let shutdown = async {
            let _ = closed.recv().await;
            None
        };
        match next.or(shutdown).await {
            None => break,
            Some((Ok((stream, caller)), permit)) => {
                is_logged = false;
                let disconnected = wait_for_disconnect(stream.clone());
                let mut extensions = Extensions::new();
                extensions.insert(stream.clone());
                permit.mark(&mut extensions);
                let app = app.clone();
                let closed = closed.clone();
                skep_base::threads::spawn(async move {
                    extensions.insert(match caller {
                        Some(caller) => caller,
                        None => Caller::of_socket(&stream).await,
                    });
                    let stream = ClientSocket { stream };
                    let connection =
                        serve_connection(stream, Origin::Client, extensions, app, closed);
                    connection.or(disconnected).await;
                    drop(permit);
                })
                .detach();
            }
            Some((Err(error), _)) => {
                // Log only once, because the journal may be on an SD card.
                if !std::mem::replace(&mut is_logged, true) {
                    log::warn!("{}: accept: {error}; trying again", socket.host);
                }
                smol::Timer::after(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    if let Listener::Unix(_, Some(path)) = &socket.listener {
        let _ = std::fs::remove_file(path);
    }
}

/// Serves requests from other nodes. They have their own connection slots, so that clients cannot
/// block nodes that are waiting for each other.
async fn accept_peers<B: Routing>(peers: PeerStreams, app: Arc<App<B>>, closed: Receiver<()>) {
    let limiter = ConnectionLimiter::new(CONNECTIONS_MAX);
    loop {
        let next = async {
            let peer = peers.recv().await.ok()?;
            Some((peer, limiter.acquire().await))
        };
        let shutdown = async {
            let _ = closed.recv().await;
            None
        };
        let Some((peer, permit)) = next.or(shutdown).await else {
            break;
        };
        let origin = match peer.access {
            WorkerAccess::None => Origin::LimitedPeer,
            WorkerAccess::Read => Origin::ReadOnlyPeer,
            WorkerAccess::Full => Origin::Peer,
        };
        let app = app.clone();
        let closed = closed.clone();
        let mut extensions = Extensions::new();
        if peer.is_manager {
            extensions.insert(MayVouch);
        }
        if peer.keeps_view {
            extensions.insert(crate::access::KeepsView);
        }
        extensions.insert(Caller::Node(peer.node.clone()));
        extensions.insert(peer.node);
        permit.mark(&mut extensions);
        let connection = serve_connection(peer.stream, origin, extensions, app, closed);
        skep_base::threads::spawn(async move {
            connection.await;
            drop(permit);
        })
        .detach();
    }
}

/// Serves one connection. `extensions` holds the caller's node ID or socket for [`RawRequest`].
async fn serve_connection<B: Routing, S>(
    stream: S,
    origin: Origin,
    extensions: Extensions,
    app: Arc<App<B>>,
    closed: Receiver<()>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let is_overflow = extensions.get::<Overflow>().is_some();
    let service = service_fn(move |mut request: Request<Incoming>| {
        let app = app.clone();
        request.extensions_mut().extend(extensions.clone());
        async move { Ok::<_, Infallible>(handle_request(app, origin, request).await) }
    });
    let mut connection = std::pin::pin!(
        http1::Builder::new()
            .timer(SmolTimer::new())
            .header_read_timeout(if is_overflow {
                Overflow::HEAD_TIMEOUT
            } else {
                HEAD_TIMEOUT
            })
            // Another node sends a ping and one request.
            .keep_alive(!is_overflow || origin.is_node())
            .max_buf_size(HEAD_BYTES_MAX)
            // A client's disconnect is detected on its socket instead of by EOF.
            .half_close(origin == Origin::Client)
            .serve_connection(http_stream(EscapingStream::new(stream)), service)
            .with_upgrades()
    );
    let ended = async { Some((&mut connection).await) };
    let closing = async {
        let _ = closed.recv().await;
        None
    };
    let result = match ended.or(closing).await {
        Some(result) => result,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        // Client disconnects are routine.
        log::debug!("connection: {error}");
    }
}

async fn handle_request<B: Routing>(
    app: Arc<App<B>>,
    origin: Origin,
    request: Request<Incoming>,
) -> Reply {
    let line = format!("{} {}", request.method(), request.uri());
    let node = app.node.clone();
    let is_restricted = request.uri().path().starts_with(RESTRICTED_PREFIX);
    let mut reply = match dispatch(app, origin, request).await {
        Ok(reply) => reply,
        Err(error) => {
            log::debug!("{line}: {error}");
            response::from_error(&error)
        }
    };
    node.record_response(reply.status().as_u16());
    let headers = reply.headers_mut();
    if is_restricted {
        headers.insert(RESTRICTED_HEADER, HeaderValue::from_static("true"));
    }
    // Clients tell this node's time by it. hyper's own stands still after the clock is set back.
    let now = httpdate::fmt_http_date(std::time::SystemTime::now());
    if let Ok(now) = HeaderValue::try_from(now) {
        headers.entry(DATE).or_insert(now);
    }
    headers.insert("Api-Version", HeaderValue::from_static(API_VERSION));
    headers.insert("Docker-Experimental", HeaderValue::from_static("false"));
    headers.insert("Ostype", HeaderValue::from_static("linux"));
    headers.insert(
        SERVER,
        HeaderValue::from_static(concat!("skep/", env!("CARGO_PKG_VERSION"), " (linux)")),
    );
    reply
}

async fn dispatch<B: Routing>(
    app: Arc<App<B>>,
    origin: Origin,
    mut request: Request<Incoming>,
) -> Result<Reply> {
    let chosen = proxy::chosen::take_prefix(&mut request)?;
    let path = request.uri().path();
    let inner = path
        .strip_prefix(RESTRICTED_PREFIX)
        .filter(|_| origin.is_node());
    let (version, path) = split_version(inner.unwrap_or(path));
    let Some(mut route) = app.router.find(request.method(), path) else {
        return Err(Error::not_found(NO_SUCH_ROUTE));
    };
    let version = parse_version(version)?;
    if let Some(overflow) = request.extensions().get::<Overflow>() {
        overflow.check(route.pattern)?;
    }
    let upgrade = request
        .headers()
        .contains_key(UPGRADE)
        .then(|| hyper::upgrade::on(&mut request));
    let (mut head, body) = request.into_parts();
    let caller = head.extensions.remove();
    let mut raw = RawRequest {
        origin,
        caller: caller.ok_or_else(|| Error::internal("the connection has no caller"))?,
        version,
        params: std::mem::take(&mut route.params),
        head,
        body: RequestBody::new(body),
        upgrade,
    };
    if chosen.is_some() && origin.is_node() {
        access::accept_for_client(&mut raw)?;
    }
    access::authorize(&mut raw, route.pattern)?;
    // Run the handler in its own task. hyper drops this future when the client disconnects, which
    // could leave a half-created container.
    let (done, result) = smol::channel::bounded(1);
    skep_base::threads::spawn(async move {
        let node = app.node.clone();
        let reply = match chosen {
            None => proxy::handle(node, &app.execs, route, raw).await,
            Some(name) => {
                let chosen = proxy::chosen::Choice {
                    name,
                    is_passed_on: origin.is_node(),
                };
                Box::pin(proxy::chosen::handle(node, &app.execs, route, raw, chosen)).await
            }
        };
        // Sending fails if the client has disconnected.
        let _ = done.try_send(reply);
    })
    .detach();
    result
        .recv()
        .await
        .unwrap_or_else(|_| Err(Error::internal("the request was abandoned")))
}

/// `/v1.41/info` → (`1.41`, `/info`).
fn split_version(path: &str) -> (Option<&str>, &str) {
    let Some(after) = path.strip_prefix("/v") else {
        return (None, path);
    };
    let (version, rest) = match after.find('/') {
        Some(at) => after.split_at(at),
        None => (after, "/"),
    };
    let is_version = !version.is_empty()
        && version.bytes().all(|b| b.is_ascii_digit() || b == b'.')
        && version.contains('.');
    if is_version {
        (Some(version), rest)
    } else {
        (None, path)
    }
}

/// Returns the minor API version, or an error if the version is unsupported.
pub(super) fn parse_version(version: Option<&str>) -> Result<u16> {
    let parse = |text: &str| -> Option<(u16, u16)> {
        let (major, minor) = text.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    };
    let newest = parse(API_VERSION).unwrap_or_default();
    let oldest = parse(API_VERSION_MIN).unwrap_or_default();
    let Some(text) = version else {
        return Ok(newest.1);
    };
    let requested =
        parse(text).ok_or_else(|| Error::invalid(format!("invalid API version: {text}")))?;
    if requested > newest {
        return Err(Error::invalid(format!(
            "client version {text} is too new. Maximum supported API version is {API_VERSION}"
        )));
    }
    if requested < oldest {
        return Err(Error::invalid(format!(
            "client version {text} is too old. Minimum supported API version is \
             {API_VERSION_MIN}, please upgrade your client to a newer version"
        )));
    }
    Ok(requested.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_the_version_prefix_from_the_path() {
        assert_eq!(split_version("/v1.41/info"), (Some("1.41"), "/info"));
        assert_eq!(split_version("/info"), (None, "/info"));
        assert_eq!(split_version("/volumes"), (None, "/volumes"));
        assert_eq!(split_version("/v1.41"), (Some("1.41"), "/"));
    }

    #[test]
    fn rejects_unsupported_versions_with_dockers_messages() {
        assert_eq!(parse_version(Some("1.24")).unwrap(), 24);
        assert_eq!(parse_version(None).unwrap(), 51);
        let message = |text| parse_version(Some(text)).unwrap_err().message;
        assert_eq!(
            message("1.99"),
            "client version 1.99 is too new. Maximum supported API version is 1.51"
        );
        assert_eq!(
            message("1.12"),
            "client version 1.12 is too old. Minimum supported API version is 1.24, \
             please upgrade your client to a newer version"
        );
        assert!(message("1.999999").starts_with("invalid API version"));
    }

    #[test]
    #[ignore = "needs root"]
    fn the_socket_replaces_an_empty_directory() {
        let path = std::env::temp_dir().join(format!("skep-api-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        let server = Server::bind(&[format!("unix://{}", path.display())], None).unwrap();
        assert_eq!(server.paths(), std::slice::from_ref(&path));
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn tcp_without_tls_is_rejected_with_an_ssh_hint() {
        let error = Server::bind(&["tcp://127.0.0.1:2375".into()], None)
            .err()
            .unwrap();
        assert!(error.message.contains("ssh://"), "{error}");
    }
}
