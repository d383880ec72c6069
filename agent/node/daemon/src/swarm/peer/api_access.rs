//! Admits another node's streams to this node's API.
//!
//! Invariant: a stream ends once its peer has less access than it was admitted with. This node
//! drops the stream itself, so that holds for every route, for keep-alive and for upgraded connections.

use crate::engine_handle::{EngineHandle, worker_access};
use skep_backend::PeerStream;
use skep_base::mutex::lock;
use skep_base::threads::Task;
use skep_control::engine::{Peer, View};
use skep_model::{NodeRole, WorkerAccess};
use skep_transport::Stream;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncWrite};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

/// Delay before this node closes the stream. If the peer sent the request that reduced its own
/// access, it still receives the response.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// `no_worker_requests` is the agent's flag of that name.
pub(super) async fn admit(
    engine: &EngineHandle,
    no_worker_requests: bool,
    peer: Peer,
    stream: Stream,
) -> PeerStream {
    let node = peer.node.clone();
    let role_and_access = move |view: View<'_>| {
        let role = view.effective_role(&peer.node, peer.role);
        let access = match role {
            NodeRole::Manager => WorkerAccess::Full,
            NodeRole::Worker => worker_access(view, no_worker_requests),
        };
        let keeps_view =
            access != WorkerAccess::Full && !no_worker_requests && view.keeps_view(&peer.node);
        (role, access, keeps_view)
    };
    let (role, access, keeps_view) = engine.view(role_and_access.clone()).await;
    let has_shrunk = move |view: View<'_>| {
        let (_, current, still_keeps_view) = role_and_access(view);
        let has_lost_view = keeps_view && !still_keeps_view && current != WorkerAccess::Full;
        (current < access || has_lost_view).then_some(())
    };
    let engine = engine.clone();
    let stream = Arc::new(Mutex::new(Some(stream)));
    let to_revoke = Arc::downgrade(&stream);
    let peer_id = node.clone();
    let revocation = skep_base::threads::spawn(async move {
        loop {
            engine.wait_for(has_shrunk.clone()).await;
            smol::Timer::after(GRACE_PERIOD).await;
            // A node that catches up with the log passes through settings that no longer hold.
            if engine.view(has_shrunk.clone()).await.is_some() {
                break;
            }
        }
        // The handler of a silent exec neither reads nor writes, and would keep the stream open.
        if let Some(stream) = to_revoke.upgrade() {
            log::info!("node {peer_id} has lost access, so this node ends its open request");
            *lock(&stream) = None;
        }
    });
    PeerStream {
        node,
        stream: Box::new(RevocableStream {
            stream,
            revocation: Some(revocation),
        }),
        access,
        keeps_view,
        is_manager: role == NodeRole::Manager,
    }
}

/// A stream that fails after its revocation.
struct RevocableStream {
    /// `None` once it is revoked.
    stream: Arc<Mutex<Option<Stream>>>,
    /// Its end wakes a handler that waits for the stream.
    revocation: Option<Task<()>>,
}

impl RevocableStream {
    fn unless_revoked<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.revocation
            .take_if(|revocation| revocation.poll(context).is_ready());
        match lock(&self.stream).as_mut() {
            Some(stream) => poll(Pin::new(stream), context),
            None => Poll::Ready(Err(io::ErrorKind::PermissionDenied.into())),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.unless_revoked(context, |stream, context| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.unless_revoked(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(context, Stream::poll_flush)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(context, Stream::poll_close)
    }
}
