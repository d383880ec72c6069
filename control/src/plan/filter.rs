//! A task's node requirements, and swarmkit's messages for nodes that do not meet them.

use super::*;
use crate::constraint::{Eligibility, Spread};

/// The node requirements of one revision's tasks.
#[derive(Debug, Default)]
pub(super) struct Requirement {
    pub(super) nano_cpus: i64,
    pub(super) memory_bytes: i64,
    /// Required count of each generic resource kind.
    pub(super) generic: BTreeMap<String, i64>,
    pub(super) eligibility: Eligibility,
    /// Paths on the node.
    devices: Vec<String>,
    pub(super) host_ports: Vec<(u32, String)>,
    pub(super) replicas_max: u64,
    pub(super) spread: Vec<Spread>,
    /// The weight of the revision.
    pub(super) spec_bytes: u64,
}

/// Why a node does not fit, in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Miss {
    NotReady,
    Resources,
    Constraints,
    Platform,
    Device,
    HostPort,
    ReplicasMax,
    NodeFull,
    ManagersFull,
}

/// Number of nodes rejected by each filter.
pub(super) type Misses = BTreeMap<Miss, usize>;

impl Requirement {
    pub(super) fn of(revision: &Revision) -> Self {
        let task = &revision.task;
        let placement = task.placement.as_ref();
        let resources = task.resources.as_ref();
        let reserved = resources.and_then(|resources| resources.reservations.as_ref());
        let mut generic = BTreeMap::new();
        let counted = reserved.map_or(&[][..], |reserved| &reserved.generic_resources);
        for counted in counted
            .iter()
            .filter_map(|of| of.discrete_resource_spec.as_ref())
        {
            let sum: &mut i64 = generic.entry(counted.kind.clone()).or_default();
            *sum = sum.saturating_add(counted.value);
        }
        let host_ports = revision
            .ports
            .iter()
            .filter(|port| !port.is_ingress() && port.published_port != 0);
        Self {
            nano_cpus: reserved.map_or(0, |reserved| reserved.nano_cpus),
            memory_bytes: reserved.map_or(0, |reserved| reserved.memory_bytes),
            generic,
            eligibility: Eligibility::of(placement),
            devices: devices_of(revision),
            host_ports: host_ports
                .map(|port| (port.published_port, port.protocol().to_owned()))
                .collect(),
            replicas_max: placement.map_or(0, |of| of.max_replicas),
            spread: Spread::of(placement),
            spec_bytes: crate::limits::weight(revision),
        }
    }

    pub(super) fn has_devices(&self, node: &Node) -> bool {
        let has = |path: &String| has_device(&node.description, path);
        self.devices.iter().all(has)
    }

    /// Returns true if the node meets the task's constraints and has its devices.
    pub(super) fn may_stay_on(&self, node: &Node) -> bool {
        self.eligibility.are_constraints_met_by(node) && self.has_devices(node)
    }
}

/// Returns the host paths of the requested devices. Invalid labels were rejected on submission.
fn devices_of(revision: &Revision) -> Vec<String> {
    let devices = DeviceMapping::of_service(&revision.service_labels).unwrap_or_default();
    devices.into_iter().map(|of| of.path_on_host).collect()
}

impl Miss {
    fn explain(self, nodes: usize, asked: &Requirement) -> String {
        let on = match nodes {
            1 => "on 1 node".to_owned(),
            more => format!("on {more} nodes"),
        };
        match self {
            Self::NotReady if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::NotReady => format!("{nodes} nodes not available for new tasks"),
            Self::Resources => format!("insufficient resources {on}"),
            Self::Constraints => format!("scheduling constraints not satisfied {on}"),
            Self::Platform => format!("unsupported platform {on}"),
            Self::Device => format!("{} missing {on}", asked.devices.join(" or ")),
            Self::HostPort => format!("host-mode port already in use {on}"),
            // swarmkit omits the node count here.
            Self::ReplicasMax => format!("max replicas per node limit exceed {on}"),
            Self::NodeFull => format!("limit \"tasks on a node\" reached {on}"),
            Self::ManagersFull => "limit \"specs of placed tasks\" reached".to_owned(),
        }
    }
}

/// Builds the "no suitable node" message, with the most frequent reason first.
pub(super) fn explain(misses: &Misses, asked: &Requirement) -> String {
    let mut ordered: Vec<(&Miss, &usize)> = misses.iter().collect();
    ordered.sort_by(|one, other| other.1.cmp(one.1));
    let reasons: Vec<String> = ordered
        .into_iter()
        .map(|(miss, nodes)| miss.explain(*nodes, asked))
        .collect();
    if reasons.is_empty() {
        return "no suitable node".to_owned();
    }
    format!("no suitable node ({})", reasons.join("; "))
}
