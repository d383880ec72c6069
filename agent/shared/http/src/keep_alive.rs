//! Keeps one connection open between requests.
//!
//! Each new connection costs a TCP and a TLS handshake. It also takes an ephemeral port of this
//! computer, and an entry of its NAT router, until a minute after its end.

use crate::client::UploadBody;
use crate::sender::RequestSender;
use crate::url;
use hyper::Uri;
use smol::future::{block_on, poll_once};
use std::cell::RefCell;
use std::pin::Pin;

/// hyper's connection future. It must be polled for any I/O to happen.
pub(crate) type ConnectionFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(crate) struct Connection {
    pub(crate) sender: RequestSender<UploadBody>,
    pub(crate) future: ConnectionFuture,
}

#[derive(Default)]
pub(crate) struct KeepAlive {
    idle: RefCell<Option<IdleConnection>>,
}

struct IdleConnection {
    origin: String,
    connection: Connection,
}

impl KeepAlive {
    /// Keeps the connection that has served `url`, if it can take another request.
    pub(crate) fn put(&self, url: &Uri, mut connection: Connection) {
        let is_open = block_on(poll_once(&mut connection.future)).is_none();
        if is_open && connection.sender.is_ready() {
            let origin = url::origin(url);
            self.idle
                .replace(Some(IdleConnection { origin, connection }));
        }
    }

    /// Returns the idle connection if `url` has the same origin. The server may have closed it.
    pub(crate) fn take(&self, url: &Uri) -> Option<Connection> {
        let mut kept = self.idle.borrow_mut();
        let idle = kept.take_if(|idle| idle.origin == url::origin(url))?;
        Some(idle.connection)
    }
}

#[cfg(test)]
mod tests {
    use crate::FileServer;
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    #[test]
    fn a_request_is_repeated_if_the_server_closes_the_kept_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let serving = std::thread::spawn(move || {
            let mut unanswered = Vec::new();
            for body in ["a", "b"] {
                let (stream, _) = listener.accept().unwrap();
                let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                lines.find(String::is_empty).unwrap();
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{body}");
                (&stream).write_all(response.as_bytes()).unwrap();
                unanswered.extend(lines.next());
            }
            unanswered
        });
        let server = FileServer::new(&url, "").unwrap().with_keep_alive();
        for name in ["a", "b"] {
            let file = server.get(name, "", 1).unwrap().unwrap();
            assert_eq!(file.bytes, name.as_bytes());
        }
        drop(server);
        assert_eq!(serving.join().unwrap(), ["GET /b HTTP/1.1"]);
    }
}
