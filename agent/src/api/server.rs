//! API listeners, connection limits and request dispatch.
//!
//! Invariant: a handler runs to completion even if its client disconnects. A streaming response
//! ends when its client disconnects.

use super::admission::{CONNECTIONS_MAX, FAR_CONNECTIONS_MAX, Overflow, Places};
use super::body::RequestBody;
use super::call::{Asked, Origin};
use super::disconnect::gone;
use super::escape::Escaped;
use super::proxy::{self, Execs};
use super::reply::{self, Reply};
use super::router::Router;
use super::{API_VERSION, API_VERSION_MIN};
use crate::backend::{Backend, PeerStreams};
use crate::error::{Error, Result};
use crate::tls::{self, Files};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{HeaderValue, SERVER, UPGRADE};
use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use rustix::fs::{CWD, Gid, Mode, chmod, chownat};
use skep_control::model::WorkerAccess;
use smol::channel::Receiver;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncWrite};
use smol::net::unix::{UnixListener, UnixStream};
use smol_hyper::rt::{FuturesIo, SmolTimer};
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
/// Maximum size of a request head and of the read buffer.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long in-flight responses may take to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Delay after a failed accept (such as running out of descriptors), to avoid a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Group that may use the socket in addition to its owner, if the group exists.
const SOCKET_GROUP: &str = "docker";

/// Bound sockets, not yet served.
pub(crate) struct Server {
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
}

impl Listener {
    async fn accept(&self) -> std::io::Result<UnixStream> {
        match self {
            Self::Unix(listener, _) => Ok(listener.accept().await?.0),
            Self::Tls(listener) => listener.accept().await?.try_into(),
        }
    }
}

impl Server {
    /// Binds every address. `unix://PATH` replaces a stale socket, and `tcp://IP:PORT` requires the
    /// TLS `files`.
    pub(crate) fn bind(hosts: &[String], files: Option<&Files>) -> Result<Self> {
        let sockets = hosts.iter().map(|host| bind(host, files));
        Ok(Self {
            sockets: sockets.collect::<Result<_>>()?,
        })
    }

    /// Returns the paths of the server's Unix sockets.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let path = |socket: &Socket| match &socket.listener {
            Listener::Unix(_, path) => path.clone(),
            Listener::Tls(_) => None,
        };
        self.sockets.iter().filter_map(path).collect()
    }

    /// Adds listeners whose socket files are managed elsewhere.
    pub(crate) fn add(&mut self, listeners: Vec<std::os::unix::net::UnixListener>) -> Result<()> {
        for listener in listeners {
            self.sockets.push(Socket {
                host: "the API's socket for containers".to_owned(),
                listener: Listener::Unix(UnixListener::try_from(listener)?, None),
            });
        }
        Ok(())
    }

    /// Serves the sockets and the streams from `peers` until `stop` receives a value or closes.
    /// Then gives in-flight responses time to finish.
    pub(crate) async fn run<B: Backend>(self, node: B, peers: PeerStreams, stop: Receiver<()>) {
        let app = Arc::new(App {
            node,
            router: super::router(),
            execs: Execs::default(),
        });
        let places = Places::new(CONNECTIONS_MAX);
        let (closing, closed) = smol::channel::bounded::<()>(1);
        let mut accepting: Vec<_> = self
            .sockets
            .into_iter()
            .map(|socket| {
                // TCP has its own slots, so unauthenticated peers cannot starve local clients.
                let places = match socket.listener {
                    Listener::Unix(..) => places.clone(),
                    Listener::Tls(_) => Places::new(FAR_CONNECTIONS_MAX),
                };
                crate::threads::spawn(accept(socket, app.clone(), places, closed.clone()))
            })
            .collect();
        accepting.push(crate::threads::spawn(accept_peers(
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
        let late = async {
            smol::Timer::after(SHUTDOWN_GRACE).await;
        };
        idle.or(late).await;
    }
}

struct App<B> {
    node: B,
    router: Router<B>,
    execs: Execs,
}

fn bind(host: &str, files: Option<&Files>) -> Result<Socket> {
    let named = |e: Error| e.within(format!("--host {host}"));
    let listener = match host.split_once("://") {
        Some(("unix", path)) => bind_unix(path.into())?,
        None if host.starts_with('/') => bind_unix(host.into())?,
        Some(("tcp", address)) => bind_tcp(address, files).map_err(named)?,
        _ => return Err(named(Error::invalid("use unix://PATH or tcp://IP:PORT"))),
    };
    Ok(Socket {
        host: host.to_owned(),
        listener,
    })
}

/// Binds a TLS listener. API access is equivalent to root, so a client certificate is required.
fn bind_tcp(address: &str, files: Option<&Files>) -> Result<Listener> {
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
    let place = |e: std::io::Error| Error::from(e).within(path.display());
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(place)?;
    }
    if std::os::unix::net::UnixStream::connect(&path).is_ok() {
        return Err(Error::conflict(format!(
            "{}: another process serves this socket; stop it or choose another --host",
            path.display()
        )));
    }
    // Bind under a temporary name until the permissions are set, so that no client connects
    // earlier. The rename atomically replaces a stale socket.
    let fresh = path.with_extension(format!("{}.new", std::process::id()));
    let _ = std::fs::remove_file(&fresh);
    let listener = std::os::unix::net::UnixListener::bind(&fresh).map_err(place)?;
    chmod(&fresh, Mode::from_raw_mode(0o660)).map_err(|e| place(e.into()))?;
    if let Some(group) = group_id(SOCKET_GROUP) {
        chownat(CWD, &fresh, None, Some(group), rustix::fs::AtFlags::empty())
            .map_err(|e| place(e.into()))?;
    }
    // Bind-mounting the socket while it is missing creates a directory at its path.
    let _ = std::fs::remove_dir(&path);
    std::fs::rename(&fresh, &path).map_err(place)?;
    let listener = UnixListener::try_from(listener).map_err(place)?;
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

async fn accept<B: Backend>(
    socket: Socket,
    app: Arc<App<B>>,
    places: Places,
    closed: Receiver<()>,
) {
    let mut is_told = false;
    loop {
        let next = async {
            let accepted = socket.listener.accept().await;
            Some((accepted, places.take().await))
        };
        let end = async {
            let _ = closed.recv().await;
            None
        };
        match next.or(end).await {
            None => break,
            Some((Ok(stream), place)) => {
                is_told = false;
                let gone = gone(stream.clone());
                let mut about = Extensions::new();
                about.insert(stream.clone());
                place.mark(&mut about);
                let (app, closed) = (app.clone(), closed.clone());
                let connection = connection(stream, Origin::Client, about, app, closed);
                crate::threads::spawn(async move {
                    connection.or(gone).await;
                    drop(place);
                })
                .detach();
            }
            Some((Err(error), _)) => {
                // Log only once, because the journal may be on an SD card.
                if !std::mem::replace(&mut is_told, true) {
                    log::warn!("{}: accept: {error}; trying again", socket.host);
                }
                smol::Timer::after(ACCEPT_PAUSE).await;
            }
        }
    }
    if let Listener::Unix(_, Some(path)) = &socket.listener {
        let _ = std::fs::remove_file(path);
    }
}

/// Serves requests from other nodes. They have their own connection slots, so that clients cannot
/// block nodes that are waiting for each other.
async fn accept_peers<B: Backend>(peers: PeerStreams, app: Arc<App<B>>, closed: Receiver<()>) {
    let places = Places::new(CONNECTIONS_MAX);
    loop {
        let next = async {
            let peer = peers.recv().await.ok()?;
            Some((peer, places.take().await))
        };
        let end = async {
            let _ = closed.recv().await;
            None
        };
        let Some((peer, place)) = next.or(end).await else {
            break;
        };
        let origin = match peer.access {
            WorkerAccess::None => Origin::Limited,
            WorkerAccess::Read => Origin::Reader,
            WorkerAccess::Full => Origin::Peer,
        };
        let (app, closed) = (app.clone(), closed.clone());
        let mut about = Extensions::new();
        about.insert(peer.node);
        place.mark(&mut about);
        let connection = connection(peer.stream, origin, about, app, closed);
        crate::threads::spawn(async move {
            connection.await;
            drop(place);
        })
        .detach();
    }
}

/// Serves one connection. `about` holds the caller's node ID or socket for [`Asked`].
async fn connection<B: Backend, S>(
    stream: S,
    origin: Origin,
    about: Extensions,
    app: Arc<App<B>>,
    closed: Receiver<()>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let is_overflow = about.get::<Overflow>().is_some();
    let service = service_fn(move |mut request: Request<Incoming>| {
        let app = app.clone();
        request.extensions_mut().extend(about.clone());
        async move { Ok::<_, Infallible>(answer(app, origin, request).await) }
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
            .serve_connection(FuturesIo::new(Escaped::new(stream)), service)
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

async fn answer<B: Backend>(app: Arc<App<B>>, origin: Origin, request: Request<Incoming>) -> Reply {
    let line = format!("{} {}", request.method(), request.uri());
    let node = app.node.clone();
    let mut reply = match dispatch(app, origin, request).await {
        Ok(reply) => reply,
        Err(error) => {
            log::debug!("{line}: {error}");
            reply::failure(&error)
        }
    };
    node.answered(reply.status().as_u16());
    let headers = reply.headers_mut();
    headers.insert("Api-Version", HeaderValue::from_static(API_VERSION));
    headers.insert("Docker-Experimental", HeaderValue::from_static("false"));
    headers.insert("Ostype", HeaderValue::from_static("linux"));
    headers.insert(
        SERVER,
        HeaderValue::from_static(concat!("skep/", env!("CARGO_PKG_VERSION"), " (linux)")),
    );
    reply
}

async fn dispatch<B: Backend>(
    app: Arc<App<B>>,
    origin: Origin,
    mut request: Request<Incoming>,
) -> Result<Reply> {
    let (version, path) = split_version(request.uri().path());
    let Some(mut found) = app.router.find(request.method(), path) else {
        return Err(Error::not_found("page not found"));
    };
    let version = checked_version(version)?;
    if let Some(overflow) = request.extensions().get::<Overflow>() {
        overflow.check(found.pattern)?;
    }
    let upgrade = request
        .headers()
        .contains_key(UPGRADE)
        .then(|| hyper::upgrade::on(&mut request));
    let (head, body) = request.into_parts();
    let asked = Asked {
        origin,
        version,
        params: std::mem::take(&mut found.params),
        head,
        body: RequestBody::new(body),
        upgrade,
    };
    // Run the handler in its own task. hyper drops this future when the client disconnects, which
    // could leave a half-created container.
    let (done, result) = smol::channel::bounded(1);
    crate::threads::spawn(async move {
        let reply = proxy::answer(app.node.clone(), &app.execs, found, asked).await;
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
fn checked_version(version: Option<&str>) -> Result<u16> {
    let parse = |text: &str| -> Option<(u16, u16)> {
        let (major, minor) = text.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    };
    let newest = parse(API_VERSION).unwrap_or_default();
    let oldest = parse(API_VERSION_MIN).unwrap_or_default();
    let Some(text) = version else {
        return Ok(newest.1);
    };
    let asked =
        parse(text).ok_or_else(|| Error::invalid(format!("invalid API version: {text}")))?;
    if asked > newest {
        return Err(Error::invalid(format!(
            "client version {text} is too new. Maximum supported API version is {API_VERSION}"
        )));
    }
    if asked < oldest {
        return Err(Error::invalid(format!(
            "client version {text} is too old. Minimum supported API version is \
             {API_VERSION_MIN}, please upgrade your client to a newer version"
        )));
    }
    Ok(asked.1)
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
        assert_eq!(checked_version(Some("1.24")).unwrap(), 24);
        assert_eq!(checked_version(None).unwrap(), 51);
        let message = |text| checked_version(Some(text)).unwrap_err().message;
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
