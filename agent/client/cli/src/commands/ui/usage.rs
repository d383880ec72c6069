//! Measures the CPU and memory of a service's or a stack's containers, once for each request.

use super::hub::Hub;
use super::upstream::{gather, reason};
use crate::containers::stats::{cpu_percent, memory_used};
use serde_json::{Value, json};
use skep_client::RequestResult;
use skep_client::filters::Filters;
use skep_model::STACK_LABEL;
use skep_types::container::ContainerStats;
use std::sync::Arc;
use std::time::Duration;

/// A node takes a second for each sample, so more tasks would make a request last too long.
const TASKS_MAX: usize = 32;
/// Timeout for all samples of a request.
const SAMPLES_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn of_service(hub: &Arc<Hub>, id: &str) -> RequestResult<Value> {
    let tasks = hub.state().measurable_tasks(|service| service.id == id);
    measure(hub, choose(&tasks)).await
}

pub(super) async fn of_stack(hub: &Arc<Hub>, name: &str) -> RequestResult<Value> {
    let tasks = hub.state().measurable_tasks(|service| {
        let stack = service.spec.labels.get(STACK_LABEL);
        stack.map(String::as_str) == Some(name)
    });
    measure(hub, choose(&tasks)).await
}

/// Takes a task of each service in turn, so that a large service does not crowd out the others.
fn choose(by_service: &[Vec<String>]) -> Vec<String> {
    let mut chosen = Vec::new();
    for round in 0..TASKS_MAX {
        for tasks in by_service {
            chosen.extend(tasks.get(round).cloned());
        }
    }
    chosen.truncate(TASKS_MAX);
    chosen
}

async fn measure(hub: &Arc<Hub>, task_ids: Vec<String>) -> RequestResult<Value> {
    // Without a filter, the leader would list every task of the swarm.
    if task_ids.is_empty() {
        return Ok(json!({"tasks": [], "note": ""}));
    }
    let mut filters = Filters::default();
    for id in task_ids {
        filters.add("id", id);
    }
    let tasks = hub.client().fetch_tasks(&filters).await?;
    let mut services = Vec::new();
    let mut requests = Vec::new();
    for task in tasks {
        if let Some(status) = task.status.container_status {
            services.push(task.service_id);
            requests.push(sample(hub.clone(), status.container_id));
        }
    }
    let samples = gather(SAMPLES_TIMEOUT, requests).await;
    let mut measured = Vec::new();
    let mut note = String::new();
    for (service, result) in services.into_iter().zip(samples) {
        match result {
            // A container that has ended since the listing has no usage to report.
            Ok(stats) if stats.read.is_never() => {}
            Err(error) if error.is_not_found() => {}
            Ok(stats) => measured.push(json!({
                "service": service,
                "cpu": cpu_percent(&stats) / 100.0,
                "memory": known_memory(&stats),
            })),
            Err(error) => note = format!("A container was not measured: {}", reason(&error)),
        }
    }
    Ok(json!({"tasks": measured, "note": note}))
}

async fn sample(hub: Arc<Hub>, container: String) -> RequestResult<ContainerStats> {
    hub.client().fetch_container_stats(&container).await
}

/// A kernel without the memory controller reports 0 bytes, which must not pass for a measurement.
fn known_memory(stats: &ContainerStats) -> Option<f64> {
    (stats.memory_stats.usage > 0).then(|| memory_used(stats))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_service_leaves_room_for_a_small_one() {
        let large: Vec<String> = (0..500).map(|slot| format!("web.{slot}")).collect();
        let chosen = choose(&[large, vec!["db.1".to_owned()]]);
        assert_eq!(chosen.len(), TASKS_MAX);
        assert_eq!(chosen[..3], ["web.0", "db.1", "web.1"]);
    }
}
