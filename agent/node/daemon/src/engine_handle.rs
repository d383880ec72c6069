//! The handle through which the rest of the agent sends inputs and requests to the engine loop, and
//! reads the engine's state.

use skep_base::error::{Error, Result};
use skep_control::engine::{Input, LogKeys, Request, RequestReply, View};
use skep_model::{NodeId, WorkerAccess};
use skep_transport::identity::NodeKey;
use smol::channel::{Receiver, Sender, bounded};
use std::sync::Arc;

/// Capacity of the engine's input queue. Starting 50 containers at once produces about 200 inputs.
/// Senders wait when the queue is full.
const INPUTS_MAX: usize = 1024;

pub(super) type ReplySender = Sender<Result<RequestReply>>;
type ViewFn = Box<dyn FnOnce(View<'_>) + Send>;
/// Runs after each step of the engine, until it returns true.
pub(super) type Watcher = Box<dyn FnMut(View<'_>) -> bool + Send>;

/// A message to the engine loop.
pub(super) enum Message {
    Input(Input),
    /// With the name of its caller.
    Request(Request, String, ReplySender),
    View(ViewFn),
    Watch(Watcher),
    /// Supplies the Raft log keys and the node key to an engine that does not have them yet.
    Unlock(LogKeys, Arc<NodeKey>, Sender<Result<()>>),
    /// A write to the engine's logs failed.
    WriteFailed(Error),
    Stop,
}

/// A cloneable handle to the engine loop. Messages are boxed because the bounded channel allocates
/// its full capacity up front.
#[derive(Clone)]
pub(super) struct EngineHandle {
    sender: Sender<Box<Message>>,
}

impl EngineHandle {
    pub(super) fn new() -> (Self, Receiver<Box<Message>>) {
        let (tx, rx) = bounded(INPUTS_MAX);
        (Self { sender: tx }, rx)
    }

    pub(super) async fn send(&self, message: Message) {
        // The channel closes only after the loop has stopped.
        let _ = self.sender.send(Box::new(message)).await;
    }

    pub(super) fn send_blocking(&self, message: Message) {
        let _ = self.sender.send_blocking(Box::new(message));
    }

    /// Sends the message unless the queue is full. Use it only for messages that are repeated
    /// anyway.
    pub(super) fn try_send(&self, message: Message) {
        let _ = self.sender.try_send(Box::new(message));
    }

    /// Sends a request to the engine and waits for the response, which is sent once the result is
    /// durable.
    pub(super) async fn request(&self, request: Request) -> Result<RequestReply> {
        let (reply_tx, reply) = bounded(1);
        let request = Message::Request(request, skep_backend::caller::current(), reply_tx);
        self.send(request).await;
        reply.recv().await.map_err(|_| stopping_error())?
    }

    /// Gives the engine the keys that it was started without.
    ///
    /// # Errors
    /// Fails, without changing anything, if the keys do not decrypt the log.
    pub(super) async fn unlock(&self, keys: LogKeys, node: Arc<NodeKey>) -> Result<()> {
        let (reply_tx, reply) = bounded(1);
        self.send(Message::Unlock(keys, node, reply_tx)).await;
        reply.recv().await.unwrap_or_else(|_| Err(stopping_error()))
    }

    /// Returns this node's ID, if it is in a swarm.
    pub(super) async fn node_id(&self) -> Option<NodeId> {
        self.view(|view| view.node_id().cloned()).await
    }

    /// Returns the current [`worker_access`].
    pub(super) async fn worker_access(&self, no_worker_requests: bool) -> WorkerAccess {
        self.view(move |view| worker_access(view, no_worker_requests))
            .await
    }

    /// Waits, without a timer, until `read` returns a value. `read` runs after every step of the
    /// engine, so it must be cheap until then.
    pub(super) async fn wait_for<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: Fn(View<'_>) -> Option<T> + Send + 'static,
    {
        let (tx, rx) = bounded(1);
        let watcher: Watcher = Box::new(move |view| {
            tx.is_closed() || read(view).map(|value| tx.try_send(value)).is_some()
        });
        self.send(Message::Watch(watcher)).await;
        match rx.recv().await {
            Ok(value) => value,
            // The agent is exiting.
            Err(_) => std::future::pending().await,
        }
    }

    /// Runs `read` on a consistent view of the engine's state.
    pub(super) async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        let (tx, rx) = bounded(1);
        let view_fn: ViewFn = Box::new(move |view| {
            let _ = tx.try_send(read(view));
        });
        self.send(Message::View(view_fn)).await;
        match rx.recv().await {
            Ok(value) => value,
            // The agent is exiting, and the calling request ends with it.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Returns the access that workers have on this node, given its `--no-worker-requests` flag.
pub(super) fn worker_access(view: View<'_>, no_worker_requests: bool) -> WorkerAccess {
    if no_worker_requests {
        WorkerAccess::None
    } else {
        view.worker_access()
    }
}

pub(super) fn stopping_error() -> Error {
    Error::unavailable("the agent is stopping")
}
