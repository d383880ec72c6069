//! The side of a trial that runs in the new binary. `supervisor` describes the protocol.

use crate::backend::Node;
use skep_backend::Backend as _;
use skep_base::threads::spawn;
use skep_control::engine::View;
use skep_control::upgrade::BEAT_INTERVAL_MS;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::unix::UnixStream;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

/// Sends beats until the supervisor ends the trial, and then stops the agent.
pub(super) fn start(node: &Node) {
    let node = node.clone();
    let run = async move {
        if let Err(error) = talk_to_supervisor(&node).await {
            log::error!("lost the supervisor of this binary's trial: {error}");
        }
        node.subsystems.installer.request_exit();
    };
    spawn(run).detach();
}

async fn talk_to_supervisor(node: &Node) -> io::Result<()> {
    let socket = UnixStream::try_from(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut reader = socket.clone();
    let ended = async { reader.read(&mut [0]).await.map(drop) };
    smol::future::or(ended, beat(node, socket)).await
}

async fn beat(node: &Node, mut socket: UnixStream) -> io::Result<()> {
    let needs_peers = node.subsystems.installer.needs_peers().await;
    let works = move |view: View<'_>| view.is_connected() && (!needs_peers || has_peers(view));
    loop {
        smol::Timer::after(Duration::from_millis(BEAT_INTERVAL_MS)).await;
        // These calls never return if the executor, the network or the engine hangs.
        node.containers(false).await;
        node.networks().await;
        if node.view(works).await {
            socket.write_all(&[1]).await?;
        }
    }
}

/// Returns true if this node reaches any other.
pub(super) fn has_peers(view: View<'_>) -> bool {
    let mut all = view.said();
    all.any(|(node, is_up, _)| is_up && view.node_id() != Some(node))
}
