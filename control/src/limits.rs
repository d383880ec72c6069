//! What a node and a swarm can hold, derived from the nodes' memory.
//!
//! Requests are checked against these limits before they are committed. The
//! planner and the worker apply them again, because a log that an older version
//! wrote may exceed them. `docs/reference/limits.md` lists them for users.

pub(crate) use crate::codec::estimated_size;
use skep_model::labels::MEMORY_LABEL;
use skep_model::{Node, NodeDescription, NodeRole};

/// Memory used by the smallest task, in bytes: its shim, namespaces and process.
const TASK_BYTES: u64 = 1536 << 10;
/// Maximum tasks per node, regardless of memory. Their endpoints must fit in a gossip record.
const NODE_TASKS_MAX: u64 = 2_000;
/// A node keeps about eight copies of a task's spec; they may take a quarter of
/// its memory.
const NODE_SPEC_DIVISOR: u64 = 32;
/// Maximum total size of one node's task specs, in bytes. They are sent in one message.
pub(crate) const NODE_SPEC_BYTES_MAX: u64 = 16 << 20;

/// Manager memory per task of the swarm, in bytes. Four times a task's size in the cluster state,
/// which leaves room for its history and for listing it.
const MANAGED_TASK_BYTES: u64 = 16 << 10;
/// Writing a snapshot makes about four copies of all objects; they may take a
/// quarter of a manager's memory.
const OBJECT_DIVISOR: u64 = 16;
/// The leader may have to send the specs of all placed tasks at once.
const PLACED_DIVISOR: u64 = 4;

/// Maximum published ports per service. Every node opens two sockets for each.
pub(crate) const PORTS_MAX: usize = 16_384;
/// Maximum size of the spec of a network, a node or the swarm, in bytes. Every node gets a copy.
pub(crate) const SMALL_SPEC_BYTES_MAX: u64 = 1 << 20;

/// How many tasks a node can take, and how large their specs may be together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeLimits {
    tasks: u64,
    spec_bytes: u64,
}

impl NodeLimits {
    pub(crate) fn for_node(node: &NodeDescription) -> Self {
        let memory = memory_bytes(node);
        Self {
            tasks: (memory / TASK_BYTES).min(NODE_TASKS_MAX),
            spec_bytes: (memory / NODE_SPEC_DIVISOR).min(NODE_SPEC_BYTES_MAX),
        }
    }

    /// Returns these limits raised by a quarter.
    pub(crate) fn with_slack(self) -> Self {
        Self {
            tasks: self.tasks + self.tasks / 4,
            spec_bytes: self.spec_bytes + self.spec_bytes / 4,
        }
    }

    /// Returns whether `tasks` tasks with specs of `spec_bytes` in total fit.
    pub(crate) fn fits(self, tasks: u64, spec_bytes: u64) -> bool {
        tasks <= self.tasks && spec_bytes <= self.spec_bytes
    }
}

/// Swarm-wide limits, derived from the manager with the least memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SwarmLimits {
    pub(crate) memory_bytes: u64,
    /// Maximum replicas of all services together.
    pub(crate) tasks: u64,
    /// Maximum estimated size of all services, revisions, networks, and labels of secrets and
    /// configs.
    pub(crate) object_bytes: u64,
    /// Maximum estimated size of the specs of all placed tasks.
    pub(crate) placed_bytes: u64,
}

impl SwarmLimits {
    pub(crate) fn for_managers<'a>(managers: impl Iterator<Item = &'a Node>) -> Self {
        let managers = managers.filter(|node| node.spec.role == NodeRole::Manager);
        let min_memory = managers.map(|node| memory_bytes(&node.description)).min();
        let memory_bytes = min_memory.unwrap_or(u64::MAX);
        Self {
            memory_bytes,
            tasks: memory_bytes / MANAGED_TASK_BYTES,
            object_bytes: memory_bytes / OBJECT_DIVISOR,
            placed_bytes: memory_bytes / PLACED_DIVISOR,
        }
    }
}

/// Returns a node's memory in bytes, or `u64::MAX` (no limit) if it reports none.
fn memory_bytes(node: &NodeDescription) -> u64 {
    let label = node.engine.labels.get(MEMORY_LABEL);
    let label = label.and_then(|text| skep_units::ram_in_bytes(text).ok());
    let bytes = u64::try_from(label.unwrap_or(node.resources.memory_bytes));
    bytes.ok().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_overrides_a_nodes_memory() {
        let mut node = NodeDescription::default();
        node.resources.memory_bytes = 512 << 20;
        assert!(
            NodeLimits::for_node(&node).fits(341, 0) && !NodeLimits::for_node(&node).fits(342, 0)
        );
        node.engine.labels.insert(MEMORY_LABEL.into(), "64g".into());
        assert_eq!(NodeLimits::for_node(&node).tasks, NODE_TASKS_MAX);
    }

    #[test]
    fn empty_strings_count_toward_the_weight() {
        assert!(estimated_size(&vec![String::new(); 1_000]) > 16_000);
    }
}
