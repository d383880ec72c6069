//! Tells the engine which named volumes this node has, and when its disk turns read-only. The log
//! writer reports failed writes itself.
//!
//! Invariant: an idle node sends nothing.

use super::engine_handle::{EngineHandle, Message};
use skep_base::reactor::Timer;
use skep_base::{disk, threads};
use skep_control::engine::AnyInput;
use skep_executor::Executor;
use std::path::PathBuf;
use std::time::Duration;

/// Interval of the check for a read-only disk. It shares its wake-up with the load monitor's.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the tasks, which run for the lifetime of the agent.
pub(super) fn spawn(engine: &EngineHandle, executor: &Executor, data_dir: impl Into<PathBuf>) {
    threads::spawn(report_volumes(engine.clone(), executor.clone())).detach();
    threads::spawn(super::host_paths::answer_queries(
        engine.clone(),
        executor.clone(),
    ))
    .detach();
    threads::spawn(probe_disk(engine.clone(), data_dir.into())).detach();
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

async fn probe_disk(engine: EngineHandle, data_dir: PathBuf) {
    let mut was_read_only = false;
    loop {
        let probed = data_dir.clone();
        let is_read_only = threads::unblock(move || disk::is_read_only(&probed)).await;
        if std::mem::replace(&mut was_read_only, is_read_only) != is_read_only {
            let error =
                is_read_only.then(|| format!("{}: read-only file system", data_dir.display()));
            engine
                .send(Message::input(AnyInput::DiskError(error)))
                .await;
        }
        Timer::next_tick(PROBE_INTERVAL).await;
    }
}
