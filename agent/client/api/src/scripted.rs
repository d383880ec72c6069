//! A node for unit tests, whose answers a script gives, and of whose requests one can be made to fail.
//!
//! It speaks HTTP on a Unix socket, so a test runs the real client. The thread that starts it skips the
//! pauses of [`crate::wait`].

use crate::Client;
use crate::host::Host;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use serde::{Serialize, de::DeserializeOwned};
use skep_base::mutex::lock;
use skep_types::ErrorResponse;
use skep_types::routing::ON_NODE_PREFIX;
use skep_units::percent_decode;
use smol::net::unix::UnixListener;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// A model of a node. Pings do not reach it.
pub trait Script: Send + 'static {
    fn answer(&mut self, request: &Request) -> Reply;

    /// Returns the version of skep that the node claims.
    fn version(&self) -> &str {
        skep_base::VERSION
    }
}

#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    /// The node to which the request was to be passed on.
    pub node: Option<String>,
    /// The decoded path, without the node, the API version and the query.
    pub path: String,
    query: String,
    pub body: Vec<u8>,
}

impl Request {
    pub fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self
            .query
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(key, _)| *key == name)?;
        Some(percent_decode(value))
    }

    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).expect("the request has the JSON that its route takes")
    }

    async fn read(request: hyper::Request<Incoming>) -> io::Result<Self> {
        let (head, body) = request.into_parts();
        let mut path = head.uri.path();
        let mut node = None;
        if let Some(rest) = path.strip_prefix(&format!("{ON_NODE_PREFIX}/")) {
            let (name, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            node = Some(percent_decode(name));
            path = rest;
        }
        let version = format!("/v{}", crate::newest_version());
        Ok(Self {
            method: head.method.to_string(),
            node,
            path: percent_decode(path.trim_prefix(&version)),
            query: head.uri.query().unwrap_or_default().to_owned(),
            body: body
                .collect()
                .await
                .map_err(io::Error::other)?
                .to_bytes()
                .into(),
        })
    }
}

pub struct Reply {
    pub status: u16,
    pub body: Vec<u8>,
}

impl Reply {
    pub fn bytes(body: Vec<u8>) -> Self {
        Self { status: 200, body }
    }

    pub fn json(body: &impl Serialize) -> Self {
        Self::bytes(serde_json::to_vec(body).expect("a reply can be encoded"))
    }

    pub fn error(status: u16, message: &str) -> Self {
        let message = message.to_owned();
        Self {
            status,
            ..Self::json(&ErrorResponse { message })
        }
    }
}

/// How a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node answers with status 500, and does nothing.
    Error,
    /// The node does what was asked, but its reply is lost.
    LostReply,
    /// Neither this request nor a later one arrives. To the node, a killed client looks the same.
    Disconnect,
}

impl Fault {
    pub const ALL: [Self; 3] = [Self::Error, Self::LostReply, Self::Disconnect];
}

#[derive(Default)]
struct Traffic {
    requests: Vec<Request>,
    /// The index of the request that fails, and how.
    fault: Option<(usize, Fault)>,
}

impl Traffic {
    /// Records a request, and returns how it fails.
    fn record(&mut self, request: &Request) -> Option<Fault> {
        let index = self.requests.len();
        self.requests.push(request.clone());
        let (failing, fault) = self.fault?;
        (index == failing || index > failing && fault == Fault::Disconnect).then_some(fault)
    }
}

struct Server<S> {
    script: Mutex<S>,
    traffic: Mutex<Traffic>,
}

impl<S: Script> Server<S> {
    async fn serve(self: Arc<Self>, listener: UnixListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let server = Arc::clone(&self);
            let service =
                hyper::service::service_fn(move |request| Arc::clone(&server).respond(request));
            let stream = skep_http::http_stream(stream);
            smol::spawn(
                hyper::server::conn::http1::Builder::new().serve_connection(stream, service),
            )
            .detach();
        }
    }

    /// An error closes the connection without a reply.
    async fn respond(
        self: Arc<Self>,
        request: hyper::Request<Incoming>,
    ) -> io::Result<hyper::Response<Full<Bytes>>> {
        let request = Request::read(request).await?;
        let reply = self
            .reply_to(&request)
            .ok_or(io::ErrorKind::ConnectionReset)?;
        let server = format!("skep/{} (linux)", lock(&self.script).version());
        hyper::Response::builder()
            .status(reply.status)
            .header("server", server)
            .header("api-version", crate::newest_version())
            .body(reply.body.into())
            .map_err(io::Error::other)
    }

    fn reply_to(&self, request: &Request) -> Option<Reply> {
        if request.path == "/_ping" {
            return Some(Reply::bytes(Vec::new()));
        }
        let fault = lock(&self.traffic).record(request);
        match fault {
            None => Some(lock(&self.script).answer(request)),
            Some(Fault::Error) => Some(Reply::error(500, "scripted fault")),
            Some(Fault::LostReply) => {
                lock(&self.script).answer(request);
                None
            }
            Some(Fault::Disconnect) => None,
        }
    }
}

pub struct ScriptedNode<S> {
    server: Arc<Server<S>>,
    host: Host,
    _listening: smol::Task<()>,
    _directory: tempfile::TempDir,
}

impl<S: Script> ScriptedNode<S> {
    pub fn start(script: S) -> Self {
        let skipped = crate::wait::SKIPPED.get().unwrap_or(Duration::ZERO);
        crate::wait::SKIPPED.set(Some(skipped));
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let socket = directory.path().join("node.sock");
        let listener = UnixListener::bind(&socket).expect("a new socket can be bound");
        let server = Arc::new(Server {
            script: Mutex::new(script),
            traffic: Mutex::default(),
        });
        Self {
            _listening: smol::spawn(Arc::clone(&server).serve(listener)),
            server,
            host: Host::Unix(socket.display().to_string()),
            _directory: directory,
        }
    }

    pub fn client(&self) -> Client {
        Client::new(self.host.clone())
    }

    /// Returns the script. No request is answered while the caller holds it.
    pub fn script(&self) -> MutexGuard<'_, S> {
        // The client takes the panic of a script for a lost reply, which would hide it.
        self.server
            .script
            .lock()
            .expect("the script has not panicked")
    }

    /// Returns the requests so far, with those that have failed.
    pub fn requests(&self) -> Vec<Request> {
        lock(&self.server.traffic).requests.clone()
    }

    /// Makes the request fail that will have `index` in [`Self::requests`].
    pub fn fail(&self, index: usize, fault: Fault) {
        lock(&self.server.traffic).fault = Some((index, fault));
    }

    /// Lets every further request pass.
    pub fn heal(&self) {
        lock(&self.server.traffic).fault = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counter {
        answered: usize,
    }

    impl Script for Counter {
        fn answer(&mut self, request: &Request) -> Reply {
            assert_eq!(request.node.as_deref(), Some("pi 2"));
            assert_eq!(request.path, "/info");
            self.answered += 1;
            Reply::json(&())
        }
    }

    #[test]
    fn each_fault_fails_the_chosen_request() {
        for (fault, successes, answered) in [
            (Fault::Error, [true, false, true], 2),
            (Fault::LostReply, [true, false, true], 3),
            (Fault::Disconnect, [true, false, false], 1),
        ] {
            let node = ScriptedNode::start(Counter { answered: 0 });
            node.fail(1, fault);
            let client = node.client().on_node(Some("pi 2"));
            assert_eq!([(); 3].map(|()| client.info().is_ok()), successes);
            assert_eq!(node.script().answered, answered);
            node.heal();
            client.info().unwrap();
        }
    }
}
