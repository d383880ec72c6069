//! A client of this node's own Unix socket. A stick's process has no other way to the agent.
//!
//! Its calls block.

use http_body_util::BodyExt as _;
use hyper::body::{Body, Buf as _, Bytes, Frame, Incoming};
use hyper::{Method, Request, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_bundle::marker::Marker;
use skep_bundle::route::{Transport, cause_of};
use skep_provision::flags::Flags;
use skep_types::ErrorResponse;
use skep_types::bundle::{Cause, Failure};
use skep_types::stack::MARKER_PATH;
use smol::channel::{Receiver, Sender, bounded};
use smol::stream::Stream as _;
use std::io::{self, Read};
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::thread::JoinHandle;

/// The most bytes of an upload that are sent at once, and that are read ahead.
const CHUNK_BYTES: u64 = 64 << 10;
/// The most bytes of a response that is read whole.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LocalApi {
    host: String,
    /// Has the passphrase of the bundles' secrets.
    pub(super) passphrase_file: Option<PathBuf>,
}

impl LocalApi {
    /// Returns `None` if the agent serves no Unix socket.
    pub(crate) fn new(flags: &Flags) -> Option<Self> {
        let mut hosts = flags.api_hosts().into_iter();
        Some(Self {
            host: hosts.find(|host| host.starts_with("unix://"))?,
            passphrase_file: flags.bundle_passphrase_file.clone(),
        })
    }

    /// Returns a client of another daemon with Docker's API.
    pub(crate) fn at(socket: &str) -> Self {
        Self {
            host: format!("unix://{socket}"),
            passphrase_file: None,
        }
    }

    /// Returns the body of a `GET`, or `None` if the daemon has no such object.
    pub(crate) fn find(&self, path: &str) -> Result<Option<impl Read + Send + use<>>, String> {
        let (status, download) = self
            .send(Method::GET, path, None)
            .map_err(|failure| failure.message)?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            _ if status.is_success() => Ok(Some(download)),
            _ => Err(error_message(status, path, download)),
        }
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T, String> {
        let response = self.request(Method::GET, path, None);
        let response = response.map_err(|failure| failure.message)?;
        let value = serde_json::from_reader(response.take(RESPONSE_BYTES_MAX));
        let value = value.map_err(|error| format!("invalid response to {path}: {error}"))?;
        skep_types::decode(value).map_err(|error| format!("invalid response to {path}: {error}"))
    }

    /// Returns whether the swarm has the marker. A query that fails must not bring a superseded
    /// stack back.
    pub(super) fn has_marker(&self, marker: &Marker) -> Result<bool, String> {
        self.get(&format!("{MARKER_PATH}?name={}", marker.name))
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Box<dyn Read + Send>>,
    ) -> Result<Download, Failure> {
        let (status, download) = self.send(method, path, body)?;
        let message = match status {
            _ if status.is_success() => return Ok(download),
            StatusCode::NOT_FOUND => {
                "the leader runs an older skep: finish the swarm's upgrade".to_owned()
            }
            _ => error_message(status, path, download),
        };
        Err(Failure::new(cause_of(Some(status.as_u16())), message))
    }

    fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Box<dyn Read + Send>>,
    ) -> Result<(StatusCode, Download), Failure> {
        let unreachable = |error: &dyn std::fmt::Display| {
            let message = format!("cannot reach {}: {error}", self.host);
            Failure::new(Cause::Unavailable, message)
        };
        let upload = UploadBody::new(body).map_err(|error| unreachable(&error))?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "skep");
        let request = request.body(upload).map_err(|e| unreachable(&e))?;
        smol::block_on(async {
            let socket = self.host.trim_start_matches("unix://");
            let socket = smol::net::unix::UnixStream::connect(socket).await;
            let socket = socket.map_err(|e| unreachable(&e))?;
            let handshake = skep_http::handshake(socket).await;
            let (mut sender, connection) = handshake.map_err(|e| unreachable(&e))?;
            let mut connection: Connection = Some(Box::pin(connection));
            let response = drive(&mut connection, sender.send(request)).await;
            let (head, body) = response.map_err(|e| unreachable(&e))?.into_parts();
            let pending = Bytes::new();
            let download = Download {
                connection,
                body,
                pending,
            };
            Ok((head.status, download))
        })
    }
}

fn error_message(status: StatusCode, path: &str, body: Download) -> String {
    match serde_json::from_reader(body.take(RESPONSE_BYTES_MAX)) {
        Ok(ErrorResponse { message }) => message,
        Err(_) => format!("the response to {path} has the status {status}"),
    }
}

impl Transport for LocalApi {
    fn post(
        &self,
        path: &str,
        body: Box<dyn Read + Send>,
    ) -> Result<Box<dyn Read + Send>, Failure> {
        Ok(Box::new(self.request(Method::POST, path, Some(body))?))
    }
}

/// Moves the bytes of a request and its response while it is polled. `None` once it has ended.
type Connection = Option<Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>>;

/// Awaits `work`, which makes progress only while `connection` does.
async fn drive<T>(connection: &mut Connection, work: impl Future<Output = T>) -> T {
    let transfer = async {
        if let Some(open) = connection {
            // The request or its body reports the error.
            let _ = open.await;
            *connection = None;
        }
        std::future::pending().await
    };
    smol::future::or(work, transfer).await
}

/// The body of a request, which a thread reads.
struct UploadBody {
    chunks: Option<Pin<Box<Receiver<io::Result<Bytes>>>>>,
    reading: Option<JoinHandle<()>>,
}

impl UploadBody {
    fn new(source: Option<Box<dyn Read + Send>>) -> io::Result<Self> {
        let mut body = Self {
            chunks: None,
            reading: None,
        };
        if let Some(source) = source {
            let (sender, chunks) = bounded(1);
            let thread = std::thread::Builder::new().name("upload".into());
            body.reading = Some(thread.spawn(move || read_chunks(source, &sender))?);
            body.chunks = Some(Box::pin(chunks));
        }
        Ok(body)
    }
}

fn read_chunks(mut source: impl Read, chunks: &Sender<io::Result<Bytes>>) {
    loop {
        let mut chunk = Vec::new();
        let read = source.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk);
        if matches!(read, Ok(0)) || chunks.send_blocking(read.map(|_| chunk.into())).is_err() {
            return;
        }
    }
}

impl Drop for UploadBody {
    /// Waits until the source is closed. An open file would keep a stick from being unmounted.
    fn drop(&mut self) {
        self.chunks = None;
        if let Some(thread) = self.reading.take() {
            let _ = thread.join();
        }
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(chunks) = &mut self.chunks else {
            return Poll::Ready(None);
        };
        let chunk = ready!(chunks.as_mut().poll_next(context));
        Poll::Ready(chunk.map(|chunk| chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_none()
    }
}

/// The body of a response.
struct Download {
    connection: Connection,
    body: Incoming,
    pending: Bytes,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.pending.is_empty() {
            let Some(frame) = smol::block_on(drive(&mut self.connection, self.body.frame())) else {
                return Ok(0);
            };
            self.pending = frame
                .map_err(io::Error::other)?
                .into_data()
                .unwrap_or_default();
        }
        (&mut self.pending).reader().read(buffer)
    }
}
