//! Tells the engine which named volumes and host paths this node has.
//!
//! Invariant: an idle node sends nothing.

use super::engine_handle::{EngineHandle, Message};
use skep_base::threads;
use skep_control::engine::AnyInput;
use skep_executor::Executor;

/// Starts the tasks, which run for the lifetime of the agent.
pub(super) fn spawn(engine: &EngineHandle, executor: &Executor) {
    threads::spawn(report_volumes(engine.clone(), executor.clone())).detach();
    threads::spawn(super::host_paths::answer_queries(
        engine.clone(),
        executor.clone(),
    ))
    .detach();
}

async fn report_volumes(engine: EngineHandle, executor: Executor) {
    loop {
        let volumes = executor.volumes().inventory().await;
        engine
            .send(Message::input(AnyInput::Volumes(volumes)))
            .await;
        executor.volumes().changed().await;
    }
}
