//! Sockets, connections and the way from a request to its handler.
//!
//! Owns the listeners and every limit on connections. Invariant: a handler
//! that changes something runs to its end even when its client goes away; a
//! body that flows ends when its client goes away. Knows nothing of resources.

use super::admission::{CONNECTIONS_MAX, FAR_CONNECTIONS_MAX, Overflow, Places};
use super::body::RequestBody;
use super::call::{Asked, Origin};
use super::escape::Escaped;
use super::gone::gone;
use super::pass_on::{self, Execs};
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

/// Docker's port for an encrypted API.
const TLS_PORT: u16 = 2376;
/// From a connection's last answer, or its begin, to the end of the next
/// request's head: slow and idle clients are cut off. Go's clients keep idle
/// connections for 90 s at most.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Bytes of a request's head, and of what is read ahead.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;
/// Answers under way get so long at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Pause after a failed accept (no descriptors left), so as not to spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Who may use the socket beside its owner, where the group exists.
const SOCKET_GROUP: &str = "docker";

/// Bound sockets, not yet served.
pub(crate) struct Server {
    sockets: Vec<Socket>,
}

struct Socket {
    /// As it was asked for.
    host: String,
    listener: Listener,
}

enum Listener {
    /// With the file that goes when it is no longer served.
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
    /// Binds every address: `unix://PATH`, replacing sockets that nobody serves
    /// any more, and `tcp://IP:PORT`, which needs `files`.
    pub(crate) fn bind(hosts: &[String], files: Option<&Files>) -> Result<Self> {
        let sockets = hosts.iter().map(|host| bind(host, files));
        Ok(Self {
            sockets: sockets.collect::<Result<_>>()?,
        })
    }

    /// Where its unix sockets are.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let path = |socket: &Socket| match &socket.listener {
            Listener::Unix(_, path) => path.clone(),
            Listener::Tls(_) => None,
        };
        self.sockets.iter().filter_map(path).collect()
    }

    /// Will serve these as well, whose files are others' business.
    pub(crate) fn add(&mut self, listeners: Vec<std::os::unix::net::UnixListener>) -> Result<()> {
        for listener in listeners {
            self.sockets.push(Socket {
                host: "the API's socket for containers".to_owned(),
                listener: Listener::Unix(UnixListener::try_from(listener)?, None),
            });
        }
        Ok(())
    }

    /// Serves the sockets and what `peers` brings until `stop` closes or
    /// delivers, then lets answers under way end.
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
                // Strangers may knock at TCP: no client here waits for their places.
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
        // An error is the daemon that has gone: stop as well.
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

/// Who reaches the API may do what root may: nobody does without a certificate.
fn bind_tcp(address: &str, files: Option<&Files>) -> Result<Listener> {
    let files = files.ok_or_else(|| {
        Error::invalid(
            "TCP needs --tlscacert, --tlscert and --tlskey; \
             without certificates, come by ssh: docker -H ssh://user@node",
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
    // Under another name until its rights are set: nobody can slip in between,
    // and the rename replaces a stale socket at once.
    let fresh = path.with_extension(format!("{}.new", std::process::id()));
    let _ = std::fs::remove_file(&fresh);
    let listener = std::os::unix::net::UnixListener::bind(&fresh).map_err(place)?;
    chmod(&fresh, Mode::from_raw_mode(0o660)).map_err(|e| place(e.into()))?;
    if let Some(group) = group_id(SOCKET_GROUP) {
        chownat(CWD, &fresh, None, Some(group), rustix::fs::AtFlags::empty())
            .map_err(|e| place(e.into()))?;
    }
    // A container that binds the socket while none is there makes a folder of it.
    let _ = std::fs::remove_dir(&path);
    std::fs::rename(&fresh, &path).map_err(place)?;
    let listener = UnixListener::try_from(listener).map_err(place)?;
    Ok(Listener::Unix(listener, Some(path)))
}

/// The group's id in /etc/group.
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
                // Once, and not at each try: the journal may be on a card.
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

/// Serves what other nodes ask. They have places of their own: nodes that wait
/// for each other must not be kept waiting by clients.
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

/// `about`: what [`Asked`] takes of who asks, node or socket.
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
            // Whether a client has gone is seen at its socket.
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
        // A client that went away: its own business, and everyday.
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
    // In a task of its own: hyper drops this future when the client leaves,
    // and a half-made container would be left behind.
    let (done, result) = smol::channel::bounded(1);
    crate::threads::spawn(async move {
        let reply = pass_on::answer(app.node.clone(), &app.execs, found, asked).await;
        // Nobody waits for it any more: the client has left.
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

/// The minor number, if it is one that is spoken.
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
    fn versions_are_taken_off_the_path() {
        assert_eq!(split_version("/v1.41/info"), (Some("1.41"), "/info"));
        assert_eq!(split_version("/info"), (None, "/info"));
        assert_eq!(split_version("/volumes"), (None, "/volumes"));
        assert_eq!(split_version("/v1.41"), (Some("1.41"), "/"));
    }

    #[test]
    fn versions_out_of_range_are_refused_in_dockers_words() {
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
    fn an_empty_folder_gives_way_to_the_socket() {
        let path = std::env::temp_dir().join(format!("skep-api-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        let server = Server::bind(&[format!("unix://{}", path.display())], None).unwrap();
        assert_eq!(server.paths(), std::slice::from_ref(&path));
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn tcp_without_tls_is_refused_with_the_way_out() {
        let error = Server::bind(&["tcp://127.0.0.1:2375".into()], None)
            .err()
            .unwrap();
        assert!(error.message.contains("ssh://"), "{error}");
    }
}
