//! The client's side of one HTTP/1.1 connection.
//!
//! Invariant: a request fails once its connection has ended without a response.
//!
//! hyper alone does not hold that. It checks that the connection's queue is open, and then adds the
//! request. If another thread ends the connection in between, the request stays in the queue until
//! hyper's sender is dropped, and the caller waits for ever.

use crate::http_stream;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response};
use smol::channel::{Receiver, bounded};
use smol::future::{FutureExt as _, poll_once};
use smol::io::{AsyncRead, AsyncWrite};
use std::convert::Infallible;
use std::pin::pin;

/// Sends requests on one connection, one at a time.
pub struct RequestSender<B> {
    sender: http1::SendRequest<B>,
    /// Closes when the connection has ended.
    ended: Receiver<Infallible>,
}

/// Starts HTTP on a stream. Returns the sender, and the connection, which any thread may poll.
pub async fn handshake<S, B>(
    stream: S,
) -> hyper::Result<(RequestSender<B>, impl Future<Output = hyper::Result<()>>)>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: Body<Data: Send> + 'static,
    B::Error: std::error::Error + Send + Sync,
{
    #[expect(clippy::disallowed_methods, reason = "this is the replacement")]
    let (sender, connection) = http1::handshake(http_stream(stream)).await?;
    let (open, ended) = bounded(1);
    let connection = async move {
        let result = connection.with_upgrades().await;
        drop(open);
        result
    };
    Ok((RequestSender { sender, ended }, connection))
}

impl<B: Body + 'static> RequestSender<B> {
    /// Sends a request, and waits for the head of its response.
    pub async fn send(&mut self, request: Request<B>) -> hyper::Result<Response<Incoming>> {
        let mut response = pin!(self.sender.send_request(request));
        let responded = async { Some(response.as_mut().await) };
        let ended = async {
            let _ = self.ended.recv().await;
            None
        };
        if let Some(result) = responded.or(ended).await {
            return result;
        }
        // The connection may have delivered the response just before it ended.
        if let Some(result) = poll_once(response.as_mut()).await {
            return result;
        }
        // Only hyper can make its errors, and this call fails on a connection that has ended.
        self.sender.ready().await?;
        response.await
    }

    /// Waits until the connection can take the next request.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.sender.ready().await
    }

    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::future::block_on;
    use smol::io::Cursor;
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    /// The race needs the sending thread to be preempted within a few instructions. The other
    /// thread's timer does that when both share a CPU.
    #[test]
    fn a_request_fails_whenever_another_thread_ends_its_connection() {
        let mut one_cpu = rustix::thread::CpuSet::new();
        one_cpu.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &one_cpu).unwrap();
        let (connections, to_end) = mpsc::channel();
        let ender = thread::spawn(move || {
            for batch in to_end {
                thread::sleep(Duration::from_micros(20));
                for connection in batch {
                    let _ = block_on(connection);
                }
            }
        });
        for round in 0..500 {
            let at_eof = || block_on(handshake(Cursor::new(Vec::new()))).unwrap();
            let (mut senders, batch): (Vec<_>, Vec<_>) = (0..32).map(|_| at_eof()).unzip();
            let requests = senders.iter_mut();
            let requests =
                requests.map(|sender| Box::pin(sender.send(Request::new(String::new()))));
            let mut requests: Vec<_> = requests.collect();
            connections.send(batch).unwrap();
            thread::yield_now();
            requests.retain_mut(|request| block_on(poll_once(request)).is_none());
            for request in requests {
                let hung = async {
                    smol::Timer::after(Duration::from_secs(20)).await;
                    panic!("a request of round {round} outlived its connection");
                };
                assert!(block_on(request.or(hung)).is_err());
            }
        }
        drop(connections);
        ender.join().unwrap();
    }
}
