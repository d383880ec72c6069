//! A WebDAV server in memory, on the loopback interface, whose rules of access a test chooses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use skep_base::mutex::lock;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub(super) const PASSWORD: &str = "twelve-letters";
/// In place of a status, the server closes the connection.
pub(super) const HANG_UP: u16 = 0;

pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// The server's answer to the requests that match `USER METHOD DIRECTORY`, each of which may be `*`.
/// A request without credentials has the user `stranger`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    Serve(&'static str),
    Answer(&'static str, u16),
}

/// What the guide's configuration allows. Any other request gets 401.
const GUIDE: [Rule; 4] = [
    Rule::Serve("owner * *"),
    Rule::Serve("site GET *"),
    Rule::Serve("site HEAD *"),
    Rule::Serve("site PUT reports"),
];

#[derive(Default)]
pub(super) struct State {
    pub(super) files: Files,
    /// These come before those of the guide. The first that matches decides.
    pub(super) rules: Vec<Rule>,
    /// The server turns away a request that comes sooner after the last one that it has served.
    pub(super) pause_min: Duration,
    served_at: Option<Instant>,
}

pub(super) struct WebDav {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    _listening: smol::Task<()>,
}

impl WebDav {
    pub(super) fn start() -> Self {
        let listener = smol::block_on(smol::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let state = Arc::default();
        Self {
            address: listener.local_addr().unwrap(),
            _listening: smol::spawn(listen(listener, Arc::clone(&state))),
            state,
        }
    }

    pub(super) fn url(&self, user: &str) -> String {
        format!("http://{user}:{PASSWORD}@{}/shops", self.address)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the files whose paths begin with `prefix`.
    pub(super) fn files(&self, prefix: &str) -> Files {
        let mut files = self.state().files.clone();
        files.retain(|path, _| path.starts_with(prefix));
        files
    }
}

async fn listen(listener: smol::net::TcpListener, state: Arc<Mutex<State>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let state = Arc::clone(&state);
        let service =
            hyper::service::service_fn(move |request| respond(Arc::clone(&state), request));
        let stream = skep_http::http_stream(stream);
        smol::spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service))
            .detach();
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: hyper::Request<Incoming>,
) -> io::Result<hyper::Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let header = |name| {
        head.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    };
    let credentials = STANDARD.decode(header("authorization").trim_start_matches("Basic "));
    let credentials = String::from_utf8(credentials.unwrap()).unwrap();
    let user = credentials
        .strip_suffix(&format!(":{PASSWORD}"))
        .unwrap_or("stranger");
    let method = head.method.as_str();
    let path = path_in(head.uri.path());
    let destination = path_in(header("destination"));

    let mut state = lock(&state);
    let request = [user, method, path.split('/').next().unwrap()];
    let refusal = state.limit_rate().or_else(|| state.refusal(request));
    let files = &mut state.files;
    let mut content = Vec::new();
    let status = refusal.unwrap_or_else(|| match method {
        "MKCOL" => 201,
        "PUT" => {
            files.insert(path.to_owned(), body.into());
            201
        }
        _ if !files.contains_key(path) => 404,
        "GET" | "HEAD" => {
            content.clone_from(&files[path]);
            200
        }
        "DELETE" => {
            files.remove(path);
            204
        }
        "COPY" | "MOVE" if header("overwrite") == "F" && files.contains_key(destination) => 412,
        "COPY" | "MOVE" => {
            files.insert(destination.to_owned(), files[path].clone());
            if method == "MOVE" {
                files.remove(path);
            }
            201
        }
        _ => 501,
    });
    if status == HANG_UP {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    hyper::Response::builder()
        .status(status)
        .header("content-length", content.len())
        // The client takes the present time for one that is so old.
        .header("last-modified", "Thu, 01 Jan 1970 00:00:00 GMT")
        .body(content.into())
        .map_err(io::Error::other)
}

fn path_in(url: &str) -> &str {
    url.split_once("/shops/").map_or("", |(_, path)| path)
}

impl State {
    fn limit_rate(&mut self) -> Option<u16> {
        if self
            .served_at
            .is_some_and(|at| at.elapsed() < self.pause_min)
        {
            return Some(503);
        }
        self.served_at = Some(Instant::now());
        None
    }

    fn refusal(&self, request: [&str; 3]) -> Option<u16> {
        let matches = |pattern: &str| {
            pattern
                .split(' ')
                .zip(request)
                .all(|(wanted, word)| wanted == "*" || wanted == word)
        };
        for rule in self.rules.iter().chain(&GUIDE) {
            match rule {
                Rule::Serve(pattern) if matches(pattern) => return None,
                Rule::Answer(pattern, status) if matches(pattern) => return Some(*status),
                _ => {}
            }
        }
        Some(401)
    }
}
