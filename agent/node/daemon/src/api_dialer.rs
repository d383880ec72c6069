//! Opens streams to other nodes' APIs.
//!
//! When a node loses power, its connection appears healthy for several seconds. A leader change is
//! detected sooner, so an unanswered request to the old leader is aborted at that point. Once a
//! response has started, the stream is kept: after a stall, a former leader still reports the
//! outcome of a write.

use super::endpoint::Endpoint;
use super::engine_handle::EngineHandle;
use skep_backend::Duplex;
use skep_base::error::{Error, Result};
use skep_base::threads::Task;
use skep_control::engine::Contact;
use skep_control::wire::StreamKind;
use skep_model::NodeId;
use skep_transport::Stream;
use smol::io::{AsyncRead, AsyncWrite};
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// Interval between leader checks while waiting for a response.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of consecutive checks that must show that the peer is no longer the leader. A leader that
/// handed over still completes the requests that it had started.
const CHECKS_MIN: u32 = 4;

/// Opens a stream to another node's API.
pub(super) async fn dial(
    engine: &EngineHandle,
    endpoint: &Endpoint,
    to: &Contact,
) -> Result<Box<dyn Duplex>> {
    let transport = endpoint.transport();
    let transport =
        transport.ok_or_else(|| Error::unavailable("this node is not connected to a swarm"))?;
    let stream = transport.open_stream(to, StreamKind::Api).await?;
    if !is_leader(engine, &to.node).await {
        return Ok(Box::new(stream));
    }
    let leader_change = wait_for_leader_change(engine.clone(), to.node.clone());
    Ok(Box::new(LeaderStream {
        stream,
        leader_change: Some(skep_base::threads::spawn(leader_change)),
    }))
}

async fn is_leader(engine: &EngineHandle, node: &NodeId) -> bool {
    let leader = engine.view(|view| view.leader()).await;
    leader.is_some_and(|leader| leader.node == *node)
}

/// Resolves when this node no longer sees `node` as the leader.
async fn wait_for_leader_change(engine: EngineHandle, node: NodeId) {
    let mut checks = 0;
    while checks < CHECKS_MIN {
        smol::Timer::after(POLL_INTERVAL).await;
        checks = if is_leader(&engine, &node).await {
            0
        } else {
            checks + 1
        };
    }
}

/// A stream to the leader. A read fails if leadership changes before the response starts.
struct LeaderStream {
    stream: Stream,
    /// Completes when the peer loses leadership. `None` once the response has started.
    leader_change: Option<Task<()>>,
}

impl AsyncRead for LeaderStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_ready() {
            self.leader_change = None;
            return read;
        }
        match &mut self.leader_change {
            Some(leader_change) => Pin::new(leader_change).poll(context).map(|()| {
                self.leader_change = None;
                Err(io::Error::new(
                    io::ErrorKind::ConnectionReset,
                    "the leader changed before it responded",
                ))
            }),
            None => Poll::Pending,
        }
    }
}

impl AsyncWrite for LeaderStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}
