//! Answers the leader's queries about host paths.
//!
//! Invariant: a file server that hangs holds one thread for each of its paths, and delays the other
//! answers only once.

use super::engine_handle::{EngineHandle, Message};
use skep_base::reactor::Timer;
use skep_base::threads;
use skep_base::threads::Task;
use skep_control::engine::Input;
use skep_control::wire::NodeRecords;
use skep_executor::Executor;
use skep_model::{PathInventory, PathQuery, PathState};
use smol::future::or;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval between looks at the same paths. It shares its wake-up with the load monitor's.
const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs for the lifetime of the agent.
pub(super) async fn answer_queries(engine: EngineHandle, executor: Executor) {
    let mut records = NodeRecords::default();
    let mut queries = Vec::new();
    let mut hanging = BTreeMap::new();
    loop {
        let known = records.clone();
        let changed = engine.wait_for(move |view| {
            let current = view.node_records();
            (!Arc::ptr_eq(current, &known)).then(|| (current.clone(), view.path_queries()))
        });
        let repeat = async {
            if queries.is_empty() {
                return std::future::pending().await;
            }
            Timer::next_tick(INTERVAL).await;
            None
        };
        if let Some((new_records, new_queries)) = or(async { Some(changed.await) }, repeat).await {
            records = new_records;
            if new_queries == queries {
                continue;
            }
            queries = new_queries;
        }
        hanging.retain(|_, task: &mut Task<PathState>| !task.is_finished());
        let mut answers = PathInventory::new();
        for query in &queries {
            let found = look_up(&executor, query, &mut hanging).await;
            let silent =
                || PathState::Unavailable(format!("the disk of {} does not answer", query.path));
            answers.insert(
                query.path.clone(),
                (query.round, found.unwrap_or_else(silent)),
            );
        }
        engine.send(Message::Input(Input::Paths(answers))).await;
    }
}

async fn look_up(
    executor: &Executor,
    query: &PathQuery,
    hanging: &mut BTreeMap<String, Task<PathState>>,
) -> Option<PathState> {
    if hanging.contains_key(&query.path) {
        return None;
    }
    let executor = executor.clone();
    let own = query.clone();
    let mut task = threads::unblock(move || executor.look_up_path(&own));
    let timeout = async {
        smol::Timer::after(TIMEOUT).await;
        None
    };
    let found = or(async { Some((&mut task).await) }, timeout).await;
    if found.is_none() {
        hanging.insert(query.path.clone(), task);
    }
    found
}
