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
    let metrics = node.subsystems.metrics.clone();
    let node = node.clone();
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
        data_dir,
        ..
    } = node.subsystems.facts.clone();
    let mut swarm = node.subsystems.engine.view(swarm_metrics).await;
    if let Some(manager) = swarm.as_mut().and_then(|it| it.manager.as_mut()) {
        manager.health = skep_api::fetch_conditions(node, true).await.ok();
    }
    Snapshot {
        vitals: skep_base::threads::unblock(move || skep_base::machine::vitals(&data_dir)).await,
        voltage_dips: node.workflows.health.voltage_dips(),
        hostname: node.subsystems.swarm.hostname(),
        architecture: machine,
        kernel: kernel_version,
        cpus: u64::from(cpus),
        memory_bytes: u64::try_from(memory).unwrap_or(0),
        containers: node.subsystems.executor.count_by_state(),
        swarm,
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
    let nodes = state.nodes().map(|it| {
        (
            it.id.to_string(),
            it.description.hostname.clone(),
            view.node_status(it).state,
        )
    });
    ManagerMetrics {
        is_leader: view.is_leader(),
        nodes: nodes.collect(),
        services: state.services().count() as u64,
        networks: state.networks().count() as u64,
        health: None,
    }
}
