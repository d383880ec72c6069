//! The client as the agent uses it: for its own socket, and for that of a Docker beside it.
//!
//! Invariants:
//! - It starts neither smol's executor thread nor its pool, which would stay and wake an idle node.
//!   Each request has a thread, which ends with the response.
//! - The source of an upload is closed once its response is dropped. An open file would keep a stick
//!   mounted.
//! - Paths have no version, so the agent's `DOCKER_API_VERSION` does not count.

use crate::host::Host;
use crate::{
    Body, Client, RequestBody, RequestError, RequestErrorKind, RequestResult, Response,
    UPLOAD_CHUNK_BYTES, build_request, encode_body, error_chain,
};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::Method;
use hyper::body::{Bytes, Frame};
use hyper::header::HeaderName;
use smol::channel::{Sender, bounded};
use std::io::{self, Read};
use std::thread::{self, JoinHandle};

/// The most bytes of a response that is read whole: a list of some thousand containers.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 16 << 20;

impl Client {
    /// Returns a client of a Unix socket for code that runs in the agent.
    pub fn in_agent(socket: &str) -> Self {
        Self {
            is_in_agent: true,
            ..Self::new(Host::Unix(socket.to_owned()))
        }
    }

    /// Gets a path of Docker's. Returns `None` if the daemon has no such object.
    pub fn find(&self, path: &str) -> RequestResult<Option<Response>> {
        match self.get_stream(path) {
            Err(error) if error.is_not_found() => Ok(None),
            response => response.map(Some),
        }
    }

    /// Sends a request, and returns its response of any status.
    pub(crate) fn send_in_agent(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
    ) -> RequestResult<Response> {
        let unreachable = |error: &dyn std::error::Error| RequestError {
            kind: RequestErrorKind::Unreachable,
            status: None,
            message: format!("cannot reach {}: {}", self.host, error_chain(error)),
        };
        let (headers, body) = match body {
            RequestBody::Tar(source) => upload(source),
            whole => encode_body(whole),
        };
        let request = build_request(method, path, headers, body)?;
        let stream = self.host.connect().map_err(|e| unreachable(&e))?;
        let handshake = smol::block_on(skep_http::handshake(stream));
        let (mut sender, connection) = handshake.map_err(|e| unreachable(&e))?;
        let thread = ConnectionThread::start(connection).map_err(|e| unreachable(&e))?;
        let inner = smol::block_on(sender.send(request)).map_err(|e| unreachable(&e))?;
        Ok(Response {
            thread: Some(thread),
            ..Response::new(inner)
        })
    }
}

/// Returns a body that blocks while it reads. Only its connection's thread polls it.
fn upload(mut source: Box<dyn Read + Send>) -> (Vec<(HeaderName, String)>, Body) {
    let chunks = std::iter::from_fn(move || {
        let mut chunk = vec![0; UPLOAD_CHUNK_BYTES];
        let read = source.read(&mut chunk).map(|length| {
            chunk.truncate(length);
            (length > 0).then(|| Frame::data(Bytes::from(chunk)))
        });
        read.transpose()
    });
    let body = StreamBody::new(smol::stream::iter(chunks.fuse()));
    (Vec::new(), body.boxed_unsync())
}

/// Moves the bytes of one request and its response. Dropping it closes the connection, and waits
/// until that is done.
pub(crate) struct ConnectionThread {
    is_wanted: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl ConnectionThread {
    fn start(connection: impl Future + Send + 'static) -> io::Result<Self> {
        let (is_wanted, unwanted) = bounded(1);
        // The request or its body reports an error of the connection.
        let transfer = async { drop(connection.await) };
        let dropped = async move { unwanted.recv().await.unwrap_or_default() };
        let run = || smol::block_on(smol::future::or(dropped, transfer));
        let thread = thread::Builder::new().name("request".into()).spawn(run)?;
        Ok(Self {
            is_wanted,
            thread: Some(thread),
        })
    }
}

impl Drop for ConnectionThread {
    fn drop(&mut self) {
        self.is_wanted.close();
        if let Some(thread) = self.thread.take() {
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_bundle::route::Transport;
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::os::unix::net::UnixListener;
    use std::sync::Arc;

    struct EndlessFile {
        _is_open: Arc<()>,
    }

    impl Read for EndlessFile {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            Ok(buffer.len())
        }
    }

    #[test]
    fn a_refused_upload_has_closed_its_file_and_has_the_nodes_words() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        // The node answers at once, and then neither reads nor closes.
        let node = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut line = String::new();
            BufReader::new(&stream).read_line(&mut line).unwrap();
            let response =
                "HTTP/1.1 409 Conflict\r\nContent-Length: 16\r\n\r\n{\"message\":\"no\"}";
            stream.write_all(response.as_bytes()).unwrap();
            (line, stream)
        });
        let is_open = Arc::new(());
        let file = Box::new(EndlessFile {
            _is_open: is_open.clone(),
        });
        let client = Client::in_agent(socket.to_str().unwrap());
        let failure = Transport::post(&client, "/upload", file).err().unwrap();
        assert_eq!(Arc::strong_count(&is_open), 1);
        assert_eq!(failure.message, "no");
        assert_eq!(node.join().unwrap().0, "POST /upload HTTP/1.1\r\n");
    }
}
