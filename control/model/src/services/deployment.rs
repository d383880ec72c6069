//! Stored services and the objects derived from them: revisions (task templates) and assignments
//! (slots bound to nodes).
//!
//! These are desired state and are stored in the Raft log. A task's status is observed state and is
//! not: see [`Task`].

use crate::*;

/// A rolling update's state; `docker service update` polls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

impl UpdateState {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }
    /// Returns true while slots are being replaced.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }
    /// Returns true if tasks have failed, and no further slot is replaced.
    pub fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }
    /// Returns true if this is a rollback to the previous spec.
    pub fn is_rollback(self) -> bool {
        matches!(
            self,
            Self::RollbackStarted | Self::RollbackPaused | Self::RollbackCompleted
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started_at: WallTime,
    /// `NEVER` while the update is in progress.
    pub completed_at: WallTime,
    pub message: String,
    /// Log index at which the update began. Assignments created since then belong to it.
    pub born: u64,
}

/// A service as stored in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: ServiceId,
    pub meta: Meta,
    pub spec: ServiceSpec,
    pub previous_spec: Option<ServiceSpec>,
    /// Number of the [`Revision`] that new tasks are created from.
    pub revision: u64,
    /// The endpoint's ports, with every published port allocated.
    pub ports: Vec<PortConfig>,
    /// `None` before the first update and when an update changed no task.
    pub update_status: Option<UpdateStatus>,
    /// The service's VIPs, one per network and address family. Empty for `dnsrr`.
    pub virtual_ips: Vec<Address>,
    /// Set only for jobs.
    pub job: Option<JobStatus>,
}

impl Service {
    pub fn update_state(&self) -> Option<UpdateState> {
        self.update_status.as_ref().map(|status| status.state)
    }

    /// Returns the status with which a paused update goes on, once the cause of its failure is gone.
    pub fn resumed_update(&self) -> Option<UpdateStatus> {
        let mut status = self.update_status.clone()?;
        status.state = match status.state {
            UpdateState::Paused => UpdateState::Updating,
            UpdateState::RollbackPaused => UpdateState::RollbackStarted,
            _ => return None,
        };
        "update in progress".clone_into(&mut status.message);
        Some(status)
    }
}

/// Identifies the current run of a job. Each change of its spec starts a new run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// Counts from 0.
    pub job_iteration: Version,
    /// Start time of the run.
    pub last_execution: WallTime,
}

/// An immutable version of a service's task template. Assignments refer to it instead of copying
/// it, so that even 100,000 of them stay small in the log. It is kept while any assignment refers
/// to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    pub service: ServiceId,
    /// Counts from 1 for each service.
    pub number: u64,
    pub service_name: String,
    pub service_labels: Labels,
    /// Networks are resolved to ids. Defaults are not filled in.
    pub task: TaskSpec,
    pub ports: Vec<PortConfig>,
    pub is_global: bool,
    /// The job iteration that its tasks belong to.
    pub job: Option<Version>,
}

/// A service's unscheduled tasks, each with the reason in swarmkit's wording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unplaced {
    pub assignments: BTreeMap<AssignmentId, String>,
    /// Nodes on which a global service should run but cannot. They get no assignment, because a
    /// global slot is tied to its node and cannot be scheduled elsewhere.
    pub nodes: BTreeMap<NodeId, String>,
}

/// One slot of a service, to be run by one node. The node makes as many attempts as the restart
/// policy allows. The API shows each attempt as a [`Task`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub id: AssignmentId,
    pub meta: Meta,
    pub service: ServiceId,
    pub revision: u64,
    /// From 1; 0 for a global service, whose slot is its node.
    pub slot: u64,
    /// Set once. `None` while waiting for a suitable node.
    pub node: Option<NodeId>,
    /// `Ready`, `Running`, `Shutdown` or `Remove`; only goes forward.
    pub desired: TaskState,
    /// True if it replaces a healthy assignment, either in a rolling update (which monitors it) or
    /// to move the slot to another node.
    pub by_update: bool,
    /// Log index at which it was created. Orders the assignments of a slot.
    pub born: u64,
    /// The generic resources allocated to it on its node.
    pub generic_resources: Vec<GenericResource>,
    /// Its addresses on cluster networks. All attempts use the same addresses.
    pub addresses: Vec<Address>,
}

impl Assignment {
    /// Returns true if the assigned task should run, now or after it has waited in `Ready`.
    pub fn is_live(&self) -> bool {
        self.desired <= TaskState::Running
    }
}

/// Result of the container's health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// The container has no health check and counts as healthy while it runs.
    #[default]
    None,
    /// No result yet.
    Starting,
    Healthy,
    Unhealthy,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    pub container: ContainerId,
    /// 0 when the container is not running.
    pub pid: u32,
    pub exit_code: i64,
}

/// The status that a node reports for one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub state: TaskState,
    pub timestamp: WallTime,
    /// Progress message: `started`, `preparing`, `finished`.
    pub message: String,
    /// Why it is not running: `task: non-zero exit (137)`, `No such image: x`.
    pub err: String,
    pub container: Option<ContainerStatus>,
    /// Ports published on the node itself (`mode=host`).
    pub ports: Vec<PortConfig>,
}

/// An address of a container on one network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Address {
    pub network: NetworkId,
    pub ip: std::net::IpAddr,
    pub prefix_len: u8,
}

/// One attempt as `docker service ps` and `/tasks` show it. Built on demand from the assignment,
/// the revision and the observed state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: TaskId,
    pub assignment: AssignmentId,
    /// From 1.
    pub attempt: u32,
    pub meta: Meta,
    pub service: ServiceId,
    pub slot: u64,
    pub node: Option<NodeId>,
    /// `svc.slot.taskid`, or `svc.nodeid.taskid` for a global service.
    pub name: String,
    pub revision: std::sync::Arc<Revision>,
    pub desired: TaskState,
    pub status: TaskStatus,
    pub addresses: Vec<Address>,
    /// The generic resources allocated to it on its node.
    pub generic_resources: Vec<GenericResource>,
}

/// Returns the name of a task, which is also the name of its container.
pub fn task_name(service: &str, slot: u64, node: Option<&NodeId>, task: &TaskId) -> String {
    match node {
        Some(node) if slot == 0 => format!("{service}.{node}.{task}"),
        _ => format!("{service}.{slot}.{task}"),
    }
}
