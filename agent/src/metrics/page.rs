//! Renders the counters and a state snapshot in the OpenMetrics text format.

use super::Metrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use skep_base::error::{Error, Result};
use std::collections::BTreeMap;

/// The node's state at the time of a scrape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) hostname: String,
    pub(crate) architecture: String,
    pub(crate) kernel: String,
    pub(crate) cpus: u64,
    pub(crate) memory_bytes: u64,
    /// Container counts for Docker's three states: `running`, `paused`, `stopped`.
    pub(crate) containers: BTreeMap<&'static str, u64>,
    /// `None` outside of a swarm.
    pub(crate) swarm: Option<SwarmMetrics>,
}

/// This node's swarm membership.
#[derive(Clone, Debug, Default)]
pub(crate) struct SwarmMetrics {
    pub(crate) swarm_id: String,
    pub(crate) node_id: String,
    /// `None` on workers.
    pub(crate) manager: Option<ManagerMetrics>,
}

/// Cluster state that is only available on managers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ManagerMetrics {
    pub(crate) is_leader: bool,
    /// Node counts by state.
    pub(crate) nodes: BTreeMap<&'static str, u64>,
    /// Task counts by state.
    pub(crate) tasks: BTreeMap<&'static str, u64>,
    /// Desired and running replica counts by service name.
    pub(crate) services: BTreeMap<String, (u64, u64)>,
    pub(crate) networks: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabels {
    state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ServiceLabels {
    service: String,
}

impl Metrics {
    /// Renders the current metrics.
    pub(super) fn render(&self, snapshot: &Snapshot) -> Result<String> {
        let mut registry = Registry::default();
        self.register(&mut registry);
        register_engine(&mut registry, snapshot);
        if let Some(swarm) = &snapshot.swarm {
            register_node(&mut registry, swarm);
        }
        let manager = snapshot
            .swarm
            .as_ref()
            .and_then(|swarm| swarm.manager.as_ref());
        register_gauge(
            &mut registry,
            "swarm_node_manager",
            "Whether this node is a manager",
            manager.is_some().into(),
        );
        if let Some(manager) = manager {
            register_manager(&mut registry, manager);
        }
        let mut page = String::new();
        encode(&mut page, &registry).map_err(|e| Error::internal(format!("metrics: {e}")))?;
        Ok(page)
    }

    fn register(&self, registry: &mut Registry) {
        let counters = &self.0;
        if let Some(bytes) = crate::heap::live_bytes() {
            register_gauge(
                registry,
                "skep_heap_bytes",
                "Bytes that the agent has allocated",
                bytes as u64,
            );
        }
        registry.register(
            "skep_api_requests",
            "API requests by HTTP response status",
            counters.requests.clone(),
        );
        registry.register(
            "skep_engine_step_seconds",
            "Time the engine took for one input",
            counters.steps.clone(),
        );
        registry.register(
            "skep_log_written_bytes",
            "Bytes written to the engine's logs",
            counters.written.clone(),
        );
        registry.register(
            "skep_log_syncs",
            "Number of fsync calls on the engine's logs",
            counters.syncs.clone(),
        );
    }
}

fn register_engine(registry: &mut Registry, snapshot: &Snapshot) {
    let labels = vec![
        ("version", skep_base::VERSION.to_owned()),
        ("architecture", snapshot.architecture.clone()),
        ("kernel", snapshot.kernel.clone()),
        ("os_type", "linux".to_owned()),
        ("graphdriver", "overlay2".to_owned()),
        ("hostname", snapshot.hostname.clone()),
    ];
    registry.register(
        "engine_daemon_engine",
        "Engine version and host information",
        Info::new(labels),
    );
    register_gauge(
        registry,
        "engine_daemon_engine_cpus_cpus",
        "CPUs of the machine",
        snapshot.cpus,
    );
    register_gauge(
        registry,
        "engine_daemon_engine_memory_bytes",
        "Memory of the machine",
        snapshot.memory_bytes,
    );
    register_by_state(
        registry,
        "engine_daemon_container_states_containers",
        "Containers by state",
        &snapshot.containers,
    );
}

fn register_node(registry: &mut Registry, swarm: &SwarmMetrics) {
    let labels = vec![
        ("swarm_id", swarm.swarm_id.clone()),
        ("node_id", swarm.node_id.clone()),
    ];
    registry.register(
        "swarm_node",
        "Swarm ID and node ID of this node",
        Info::new(labels),
    );
}

fn register_manager(registry: &mut Registry, manager: &ManagerMetrics) {
    register_gauge(
        registry,
        "swarm_manager_leader",
        "Whether this manager is the Raft leader",
        manager.is_leader.into(),
    );
    register_by_state(
        registry,
        "swarm_manager_nodes",
        "Nodes of the swarm by state",
        &manager.nodes,
    );
    register_by_state(
        registry,
        "swarm_manager_tasks_total",
        "Tasks of the swarm by state",
        &manager.tasks,
    );
    register_gauge(
        registry,
        "swarm_manager_services_total",
        "Services of the swarm",
        manager.services.len() as u64,
    );
    register_gauge(
        registry,
        "swarm_manager_networks_total",
        "Networks of the swarm",
        manager.networks,
    );
    let (desired, running) = (Family::default(), Family::default());
    for (name, (desired_count, running_count)) in &manager.services {
        let service = ServiceLabels {
            service: name.clone(),
        };
        set_gauge(&desired, &service, *desired_count);
        set_gauge(&running, &service, *running_count);
    }
    registry.register(
        "skep_service_replicas_desired",
        "Desired replicas of a service",
        desired,
    );
    registry.register(
        "skep_service_replicas_running",
        "Running replicas of a service",
        running,
    );
}

fn register_by_state(
    registry: &mut Registry,
    name: &str,
    help: &str,
    counts: &BTreeMap<&'static str, u64>,
) {
    let family = Family::default();
    for (state, count) in counts {
        set_gauge(&family, &StateLabels { state }, *count);
    }
    registry.register(name, help, family);
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge: Gauge = Gauge::default();
    gauge.set(saturating_i64(value));
    registry.register(name, help, gauge);
}

fn set_gauge<L>(family: &Family<L, Gauge>, labels: &L, value: u64)
where
    L: Clone + Eq + std::hash::Hash,
{
    family.get_or_create(labels).set(saturating_i64(value));
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn exports_docker_and_skep_metric_names() {
        let metrics = Metrics::default();
        metrics.record_response(200);
        metrics.record_response(200);
        metrics.record_response(503);
        metrics.record_step(Duration::from_micros(20));
        metrics.record_write("node", 4096);
        metrics.record_sync();
        let snapshot = Snapshot {
            hostname: "one".into(),
            cpus: 2,
            containers: [("paused", 0), ("running", 3), ("stopped", 1)].into(),
            swarm: Some(SwarmMetrics {
                node_id: "n1".into(),
                manager: Some(ManagerMetrics {
                    is_leader: true,
                    nodes: [("ready", 1)].into(),
                    tasks: [("running", 3)].into(),
                    services: [("web".to_owned(), (5, 3))].into(),
                    networks: 1,
                }),
                ..SwarmMetrics::default()
            }),
            ..Snapshot::default()
        };
        let page = metrics.render(&snapshot).expect("is text");
        for line in [
            "engine_daemon_engine_cpus_cpus 2",
            "engine_daemon_container_states_containers{state=\"running\"} 3",
            "swarm_node_manager 1",
            "swarm_manager_leader 1",
            "swarm_manager_nodes{state=\"ready\"} 1",
            "swarm_manager_tasks_total{state=\"running\"} 3",
            "skep_service_replicas_desired{service=\"web\"} 5",
            "skep_service_replicas_running{service=\"web\"} 3",
            "skep_api_requests_total{code=\"200\"} 2",
            "skep_engine_step_seconds_count 1",
            "skep_log_written_bytes_total{log=\"node\"} 4096",
            "skep_log_syncs_total 1",
            "# EOF",
        ] {
            assert!(page.lines().any(|one| one == line), "{line} in\n{page}");
        }
        assert!(page.contains("engine_daemon_engine_info{version="));
        assert!(page.contains("swarm_node_info{swarm_id=\"\",node_id=\"n1\"} 1"));
    }

    #[test]
    fn worker_omits_manager_metrics_and_labels_are_escaped() {
        let metrics = Metrics::default();
        let mut snapshot = Snapshot::default();
        assert!(
            !metrics
                .render(&snapshot)
                .expect("is text")
                .contains("swarm_manager")
        );
        let manager = ManagerMetrics {
            services: [("a\"b\nc".to_owned(), (1, 0))].into(),
            ..ManagerMetrics::default()
        };
        snapshot.swarm = Some(SwarmMetrics {
            manager: Some(manager),
            ..SwarmMetrics::default()
        });
        let page = metrics.render(&snapshot).expect("is text");
        assert!(page.contains("{service=\"a\\\"b\\nc\"} 1"), "{page}");
    }
}
