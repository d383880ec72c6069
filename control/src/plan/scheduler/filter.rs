//! A task's node requirements, and swarmkit's messages for nodes that do not meet them.

use crate::plan::*;
use skep_model::constraint::{Eligibility, Spread};

/// The node requirements of one revision's tasks.
#[derive(Debug, Default)]
pub(crate) struct Requirement {
    pub(super) nano_cpus: i64,
    pub(super) memory_bytes: i64,
    /// Required count of each generic resource kind.
    pub(super) generic: BTreeMap<String, i64>,
    pub(super) eligibility: Eligibility,
    /// The only workers that may get a task, if the service belongs on a manager for its socket.
    /// No task that runs is evicted for that.
    pub(super) workers: Option<BTreeSet<NodeId>>,
    /// Paths on the node.
    devices: Vec<String>,
    /// A node of the oldest supported version would ignore some of the task's settings.
    is_beyond_floor: bool,
    pub(super) host_ports: Vec<(u32, String)>,
    pub(super) replicas_max: u64,
    pub(crate) spread: Vec<Spread>,
    /// Estimated size of the revision in bytes.
    pub(super) spec_bytes: u64,
}

/// Why a node does not fit, in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FilterFailure {
    NotReady,
    Disk,
    Resources,
    Constraints,
    Socket,
    Platform,
    Device,
    Version,
    HostPort,
    ReplicasMax,
    NodeFull,
    ManagersFull,
}

/// Number of nodes rejected by each filter.
pub(crate) type FailureCounts = BTreeMap<FilterFailure, usize>;

impl Requirement {
    pub(crate) fn from_revision(revision: &Revision) -> Self {
        let task = &revision.task;
        let placement = task.placement.as_ref();
        let resources = task.resources.as_ref();
        let reserved = resources.and_then(|resources| resources.reservations.as_ref());
        let mut generic = BTreeMap::new();
        let discrete = reserved.map_or(&[][..], |reserved| &reserved.generic_resources);
        for discrete in discrete
            .iter()
            .filter_map(|it| it.discrete_resource_spec.as_ref())
        {
            let sum: &mut i64 = generic.entry(discrete.kind.clone()).or_default();
            *sum = sum.saturating_add(discrete.value);
        }
        let host_ports = revision
            .ports
            .iter()
            .filter(|port| !port.is_ingress() && port.published_port != 0);
        Self {
            nano_cpus: reserved.map_or(0, |reserved| reserved.nano_cpus),
            memory_bytes: reserved.map_or(0, |reserved| reserved.memory_bytes),
            generic,
            eligibility: Eligibility::of_service(&revision.service_labels, task),
            workers: None,
            devices: device_paths(revision),
            is_beyond_floor: has_settings_beyond_floor(&revision.service_labels, task),
            host_ports: host_ports
                .map(|port| (port.published_port, port.protocol().to_owned()))
                .collect(),
            replicas_max: placement.map_or(0, |it| it.max_replicas),
            spread: Spread::from_placement(placement),
            spec_bytes: crate::limits::estimated_size(revision),
        }
    }

    pub(super) fn allows_role(&self, node: &Node) -> bool {
        let workers = self.workers.as_ref();
        node.spec.role == NodeRole::Manager || workers.is_none_or(|it| it.contains(&node.id))
    }

    pub(super) fn has_devices(&self, node: &Node) -> bool {
        let has = |path: &String| has_device(&node.description, path);
        self.devices.iter().all(has)
    }

    pub(super) fn is_understood_by(&self, node: &Node) -> bool {
        !self.is_beyond_floor || !node.runs_oldest_version()
    }

    /// Like `may_stay_on`, and the node also has the task's platform and knows its settings.
    pub(crate) fn may_run_on(&self, node: &Node) -> bool {
        self.may_stay_on(node)
            && self.eligibility.supports_platform(node)
            && self.is_understood_by(node)
    }

    /// Returns true if the node meets the task's constraints and has its devices.
    pub(crate) fn may_stay_on(&self, node: &Node) -> bool {
        self.eligibility.are_constraints_met_by(node) && self.has_devices(node)
    }
}

/// Returns the host paths of the requested devices. Invalid labels were rejected on submission.
fn device_paths(revision: &Revision) -> Vec<String> {
    let devices = DeviceMapping::of_service(&revision.service_labels).unwrap_or_default();
    devices.into_iter().map(|it| it.path_on_host).collect()
}

impl FilterFailure {
    fn explain(self, nodes: usize, requirement: &Requirement) -> String {
        let on = match nodes {
            1 => "on 1 node".to_owned(),
            count => format!("on {count} nodes"),
        };
        match self {
            Self::NotReady if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::NotReady => format!("{nodes} nodes not available for new tasks"),
            Self::Disk => format!("disk full or read-only {on}"),
            Self::Resources => format!("insufficient resources {on}"),
            Self::Constraints => format!("scheduling constraints not satisfied {on}"),
            Self::Socket => format!(
                "Docker's socket would show only one board {on}: choose a worker with a \
                 constraint, or {WORKER_ACCESS_REMEDY}"
            ),
            Self::Platform => format!("unsupported platform {on}"),
            Self::Device => format!("{} missing {on}", requirement.devices.join(" or ")),
            Self::Version => format!("skep is too old {on}: run \"skep swarm upgrade\""),
            Self::HostPort => format!("host-mode port already in use {on}"),
            // swarmkit omits the node count here.
            Self::ReplicasMax => format!("max replicas per node limit exceed {on}"),
            Self::NodeFull => format!("limit \"tasks on a node\" reached {on}"),
            Self::ManagersFull => "limit \"specs of placed tasks\" reached".to_owned(),
        }
    }
}

/// Builds the "no suitable node" message, with the most frequent reason first.
pub(crate) fn explain(failures: &FailureCounts, requirement: &Requirement) -> String {
    let mut ordered: Vec<(&FilterFailure, &usize)> = failures.iter().collect();
    ordered.sort_by(|one, other| other.1.cmp(one.1));
    let reasons: Vec<String> = ordered
        .into_iter()
        .map(|(failure, nodes)| failure.explain(*nodes, requirement))
        .collect();
    if reasons.is_empty() {
        return "no suitable node".to_owned();
    }
    format!("no suitable node ({})", reasons.join("; "))
}
