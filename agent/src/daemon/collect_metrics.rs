//! Collects the node's state for the metrics endpoint on each scrape.

use super::backend::Node;
use crate::metrics::{ManagerMetrics, Server, Snapshot, SwarmMetrics};
use skep_backend::NodeInfo;
use skep_control::engine::View;

/// Starts the metrics server, if one is configured.
pub(super) fn serve(server: Option<Server>, node: &Node) {
    let Some(server) = server else {
        return;
    };
    let (metrics, node) = (node.0.metrics.clone(), node.clone());
    let gather = move || {
        let node = node.clone();
        async move { snapshot(&node).await }
    };
    skep_base::threads::spawn(server.run(metrics, gather)).detach();
}

async fn snapshot(node: &Node) -> Snapshot {
    let NodeInfo {
        machine,
        kernel_version,
        cpus,
        memory,
        ..
    } = node.0.facts.clone();
    Snapshot {
        hostname: node.0.swarm.hostname(),
        architecture: machine,
        kernel: kernel_version,
        cpus: u64::from(cpus),
        memory_bytes: u64::try_from(memory).unwrap_or(0),
        containers: node.0.executor.count_by_state(),
        swarm: node.0.engine.view(swarm_metrics).await,
    }
}

fn swarm_metrics(view: View<'_>) -> Option<SwarmMetrics> {
    Some(SwarmMetrics {
        node_id: view.node_id()?.0.clone(),
        swarm_id: view.cluster_id().map(|id| id.0.clone()).unwrap_or_default(),
        manager: view.is_manager().then(|| manager_metrics(view)),
    })
}

fn manager_metrics(view: View<'_>) -> ManagerMetrics {
    let state = view.state();
    let mut managed = ManagerMetrics {
        is_leader: view.is_leader(),
        networks: state.networks().count() as u64,
        ..ManagerMetrics::default()
    };
    for node in state.nodes() {
        let state = view.node_status(node).state.as_str();
        *managed.nodes.entry(state).or_default() += 1;
    }
    for task in view.tasks() {
        *managed.tasks.entry(task.status.state.as_str()).or_default() += 1;
    }
    for service in state.services() {
        let counts = view.counts(service);
        let name = service.spec.name.clone();
        managed
            .services
            .insert(name, (counts.desired, counts.running));
    }
    managed
}
