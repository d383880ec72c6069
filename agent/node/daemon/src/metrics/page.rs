//! Renders the counters and a state snapshot in the OpenMetrics text format.

use super::{Metrics, health};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use skep_base::error::{Error, Result};
use skep_model::NodeState;
use skep_types::condition::Conditions;
use skep_types::machine::Vitals;
use std::collections::BTreeMap;

/// The node's state at the time of a scrape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) hostname: String,
    pub(crate) architecture: String,
    pub(crate) kernel: String,
    pub(crate) cpus: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) vitals: Vitals,
    pub(crate) voltage_dips: u64,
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
    /// Each node's ID, name and state.
    pub(crate) nodes: Vec<(String, String, NodeState)>,
    pub(crate) services: u64,
    pub(crate) networks: u64,
    pub(crate) health: Option<Conditions>,
}

/// The names and values of one series' labels.
pub(super) type Labels = Vec<(&'static str, String)>;

impl Metrics {
    /// Renders the current metrics.
    pub(super) fn render(&self, snapshot: &Snapshot) -> Result<String> {
        let mut registry = Registry::default();
        self.register(&mut registry);
        register_engine(&mut registry, snapshot);
        health::register_machine(&mut registry, snapshot);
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
        let counters = &self.counters;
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
            "skep_sha256_bytes",
            "Bytes of images and bundles that passed through SHA-256",
            ConstCounter::new(skep_images::sha256_bytes()),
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
    register_gauges(
        registry,
        "engine_daemon_container_states_containers",
        "Containers by state",
        snapshot
            .containers
            .iter()
            .map(|(state, count)| (label("state", state), *count))
            .collect(),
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
    let states = [
        NodeState::Unknown,
        NodeState::Down,
        NodeState::Ready,
        NodeState::Disconnected,
    ];
    let count = |state| manager.nodes.iter().filter(|it| it.2 == state).count() as u64;
    register_gauges(
        registry,
        "swarm_manager_nodes",
        "Nodes of the swarm by state",
        states
            .map(|it| (label("state", it.as_str()), count(it)))
            .into(),
    );
    let nodes = manager.nodes.iter().map(|(id, name, state)| {
        (
            [label("node", name), label("node_id", id)].concat(),
            u64::from(*state == NodeState::Ready),
        )
    });
    register_gauges(
        registry,
        "skep_node_up",
        "Whether a node is ready",
        nodes.collect(),
    );
    register_gauge(
        registry,
        "swarm_manager_services_total",
        "Services of the swarm",
        manager.services,
    );
    register_gauge(
        registry,
        "swarm_manager_networks_total",
        "Networks of the swarm",
        manager.networks,
    );
    if let Some(report) = &manager.health {
        health::register_swarm(registry, report);
    }
}

pub(super) fn label(name: &'static str, value: &str) -> Labels {
    vec![(name, value.to_owned())]
}

pub(super) fn register_gauges(
    registry: &mut Registry,
    name: &str,
    help: &str,
    series: Vec<(Labels, u64)>,
) {
    let family = Family::<Labels, Gauge>::default();
    for (labels, value) in series {
        family.get_or_create(&labels).set(saturating_i64(value));
    }
    registry.register(name, help, family);
}

pub(super) fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge: Gauge = Gauge::default();
    gauge.set(saturating_i64(value));
    registry.register(name, help, gauge);
}

/// Converts a page to Prometheus's text format 0.0.4. The samples are the same, but its comments
/// have their whole names, it has no type `info`, and only its counters may end in `_total`.
pub(super) fn to_classic(page: &str) -> String {
    let mut classic = String::new();
    let mut help = "";
    for line in page.lines() {
        let comment = |prefix| line.strip_prefix(prefix)?.split_once(' ');
        if let Some((_, text)) = comment("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = comment("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ if name.ends_with("_total") => ("", "untyped"),
                _ => ("", kind),
            };
            classic += &format!("# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n");
        } else {
            classic.extend([line, "\n"]);
        }
    }
    classic
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
