//! The side of a trial that runs in the new binary. `supervisor` describes the protocol.

use super::Upgrader;
use skep_base::threads::spawn;
use skep_control::engine::View;
use skep_control::upgrade::{BEAT, BEAT_INTERVAL_MS, SITE_BEAT};
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::unix::UnixStream;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

/// Sends beats until the supervisor ends the trial, and then stops the agent.
pub(super) fn start(upgrader: &Arc<Upgrader>) {
    let upgrader = upgrader.clone();
    let run = async move {
        if let Err(error) = talk_to_supervisor(&upgrader).await {
            log::error!("lost the supervisor of this binary's trial: {error}");
        }
        upgrader.installer.request_exit();
    };
    spawn(run).detach();
}

async fn talk_to_supervisor(upgrader: &Upgrader) -> io::Result<()> {
    let socket = UnixStream::try_from(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut reader = socket.clone();
    let ended = async { reader.read(&mut [0]).await.map(drop) };
    smol::future::or(ended, beat(upgrader, socket)).await
}

async fn beat(upgrader: &Upgrader, mut socket: UnixStream) -> io::Result<()> {
    let trial = upgrader.installer.trial().await;
    let needs_peers = trial.as_ref().is_some_and(|trial| trial.had_peers);
    let mut unproven_source = trial.and_then(|trial| trial.order_source);
    let mut beat = BEAT;
    let works = move |view: View<'_>| view.is_connected() && (!needs_peers || has_peers(view));
    loop {
        smol::Timer::after(Duration::from_millis(BEAT_INTERVAL_MS)).await;
        // These calls never return if the executor, the network or the engine hangs.
        upgrader.executor.containers(false).await;
        upgrader.executor.networks().list().await;
        if !upgrader.engine.view(works).await {
            continue;
        }
        if let Some(source) = unproven_source {
            match source.check(&upgrader.engine).await {
                Ok(()) => {
                    unproven_source = None;
                    beat = SITE_BEAT;
                }
                Err(reason) => log::warn!("this binary gets no order of its site: {reason}"),
            }
        }
        socket.write_all(&[beat]).await?;
    }
}

/// Returns true if this node reaches any other.
pub(super) fn has_peers(view: View<'_>) -> bool {
    let mut all = view.said();
    all.any(|(node, is_up, _)| is_up && view.node_id() != Some(node))
}
