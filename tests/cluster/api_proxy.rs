//! A proxy before a node's socket, with which a test spoils chosen responses of the API.

use skep_tests::Node;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;

/// A request whose head the proxy has read.
pub(crate) struct Request {
    head: String,
    body: BufReader<UnixStream>,
    node: UnixStream,
}

impl Request {
    pub(crate) fn is_post(&self) -> bool {
        self.head.starts_with("POST ")
    }

    pub(crate) fn path_ends_with(&self, suffix: &str) -> bool {
        let path = self.head.split([' ', '?']).nth(1);
        path.is_some_and(|path| path.ends_with(suffix))
    }

    /// Returns the body of the node's response. The request's own body must have a length.
    pub(crate) fn ask_node(&mut self) -> Vec<u8> {
        // A response of HTTP/1.0 is not chunked, and ends with its connection.
        let head = self.head.replacen("HTTP/1.1", "HTTP/1.0", 1);
        self.node.write_all(head.as_bytes()).unwrap();
        let head = head.to_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let length = length.map_or(0, |length| length.parse().unwrap());
        io::copy(&mut self.body.by_ref().take(length), &mut self.node).unwrap();
        let mut response = BufReader::new(&self.node);
        read_head(&mut response).unwrap();
        let mut body = Vec::new();
        response.read_to_end(&mut body).unwrap();
        body
    }

    /// Either side may hang up at any time, which the other side then sees.
    fn pass_on(mut self, mut client: &UnixStream) {
        let mut node = &self.node;
        thread::scope(|scope| {
            scope.spawn(move || {
                let _ = io::copy(&mut node, &mut client);
                let _ = client.shutdown(Shutdown::Both);
            });
            let _ = io::copy(&mut self.head.as_bytes().chain(&mut self.body), &mut node);
            let _ = node.shutdown(Shutdown::Write);
        });
    }
}

fn read_head(from: &mut BufReader<impl io::Read>) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        from.read_line(&mut head).ok().filter(|count| *count > 0)?;
    }
    Some(head)
}

/// Returns a response that ends with its connection, so that HTTP cannot tell if it is whole.
pub(crate) fn response(status: u16, body: &[u8]) -> Vec<u8> {
    [
        format!("HTTP/1.0 {status} Spoiled\r\n\r\n").as_bytes(),
        body,
    ]
    .concat()
}

/// Returns a response that announces all of `body`, and has only its first half.
pub(crate) fn cut_response(body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), &body[..body.len() / 2]].concat()
}

/// Listens on `socket` until the process ends, and returns the value for `-H`. The node answers each
/// request for which `intercept` returns no response.
pub(crate) fn start(
    node: &Node,
    socket: &Path,
    intercept: impl Fn(&mut Request) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> String {
    let listener = UnixListener::bind(socket).unwrap();
    let node_socket = node.socket();
    let serve = Arc::new(move |mut client: UnixStream| {
        let mut body = BufReader::new(client.try_clone().unwrap());
        let Some(head) = read_head(&mut body) else {
            return;
        };
        let node = UnixStream::connect(&node_socket).unwrap();
        let mut request = Request { head, body, node };
        match intercept(&mut request) {
            // The client may have given up already.
            Some(response) => drop(client.write_all(&response)),
            None => request.pass_on(&client),
        }
    });
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let serve = Arc::clone(&serve);
            thread::spawn(move || serve(client));
        }
    });
    format!("unix://{}", socket.display())
}
