//! Tells the engine which named volumes and host paths this node has, and which data is in them.
//!
//! Invariant: an idle node sends nothing.

use super::engine_handle::{EngineHandle, Message};
use skep_base::threads;
use skep_control::engine::Input;
use skep_executor::Executor;

/// Starts the tasks, which run for the lifetime of the agent.
pub(super) fn spawn(engine: &EngineHandle, executor: &Executor) {
    // From an empty list, the leader would conclude that the volumes are lost.
    if !executor.primaries().lacks_disk() {
        threads::spawn(report_volumes(engine.clone(), executor.clone())).detach();
    }
    let reporting = executor.clone();
    threads::spawn(async move { reporting.report_data().await }).detach();
    let looking = executor.clone();
    threads::unblock(move || looking.note_running_data()).detach();
    threads::spawn(super::host_paths::answer_queries(
        engine.clone(),
        executor.clone(),
    ))
    .detach();
}

/// Resolves when the volumes' disk is mounted, if this agent has started without it.
pub(super) async fn disk_returned(executor: &Executor) {
    const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
    if !executor.primaries().lacks_disk() {
        executor.volumes_remounted().await;
        return log::info!("the volumes are on another disk, so the agent starts again");
    }
    loop {
        smol::Timer::after(POLL_INTERVAL).await;
        let executor = executor.clone();
        if threads::unblock(move || executor.has_disk_returned()).await {
            return log::info!("the volumes' disk is mounted, so the agent starts again");
        }
    }
}

async fn report_volumes(engine: EngineHandle, executor: Executor) {
    loop {
        let volumes = executor.volumes().inventory().await;
        engine.send(Message::Input(Input::Volumes(volumes))).await;
        executor.volumes().changed().await;
    }
}
