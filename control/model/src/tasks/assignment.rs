//! The assignments that the leader sends to a node, always as a complete set with a generation.

use crate::*;

/// Service label. If `false`, a node starts a task only after the leader has confirmed that it is
/// still wanted. That is the default for jobs.
pub const OFFLINE_START_LABEL: &str = "skep.offline-start";

/// One assignment, with everything that its node needs to run it without a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAssignment {
    pub id: AssignmentId,
    pub service: ServiceId,
    pub service_name: String,
    pub service_labels: Labels,
    pub slot: u64,
    /// Log index at which it was created. Orders the assignments of a slot.
    pub born: u64,
    pub desired: TaskState,
    pub task: TaskSpec,
    pub ports: Vec<PortConfig>,
    /// The task's addresses on the cluster's networks, allocated by the leader.
    pub addresses: Vec<Address>,
}

impl NodeAssignment {
    /// Returns true if the task should run, now or later.
    pub fn is_live(&self) -> bool {
        self.desired <= TaskState::Running
    }
}

/// All assignments of one node. Replaces the previous set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentSet {
    pub node: NodeId,
    /// The log index at which this set was built. A node rejects an older one.
    pub generation: u64,
    /// Number of tasks kept per slot, including the running one. Negative means all.
    pub history_limit: i64,
    pub assignments: Vec<NodeAssignment>,
}
