//! Admits another node's streams to this node's API.
//!
//! Invariant: a stream ends once its peer has less access than it was admitted with. The stream
//! itself fails, so this holds for every route, for keep-alive and for upgraded connections.

use crate::engine_handle::EngineHandle;
use skep_backend::PeerStream;
use skep_control::engine::{Peer, View};
use skep_control::model::{NodeRole, WorkerAccess};
use skep_transport::Stream;
use smol::Task;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncWrite};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A node may itself have asked for the restriction or its demotion, and is to get the response.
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
            NodeRole::Worker if no_worker_requests => WorkerAccess::None,
            NodeRole::Worker => view.worker_access(),
        };
        (role, access)
    };
    let (role, access) = engine.view(role_and_access.clone()).await;
    let has_shrunk = move |view: View<'_>| {
        let (_, current) = role_and_access(view);
        (current < access).then_some(())
    };
    let engine = engine.clone();
    let revocation = skep_base::threads::spawn(async move {
        loop {
            engine.wait_for(has_shrunk.clone()).await;
            smol::Timer::after(GRACE_PERIOD).await;
            // A node that catches up with the log passes through settings that no longer hold.
            if engine.view(has_shrunk.clone()).await.is_some() {
                return;
            }
        }
    });
    PeerStream {
        node,
        stream: Box::new(RevocableStream {
            stream,
            revocation: Some(revocation),
        }),
        access,
        is_manager: role == NodeRole::Manager,
    }
}

/// A stream that fails after its revocation.
struct RevocableStream {
    stream: Stream,
    /// `None` once it has completed.
    revocation: Option<Task<()>>,
}

impl RevocableStream {
    fn unless_revoked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut Stream>> {
        self.revocation
            .take_if(|revocation| revocation.poll(context).is_ready());
        match self.revocation {
            Some(_) => Ok(Pin::new(&mut self.stream)),
            None => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.unless_revoked(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.unless_revoked(context)?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(context)?.poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(context)?.poll_close(context)
    }
}
