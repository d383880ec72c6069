//! Information that a node reports about itself.

use skep_control::model::Labels;

/// Data for `info` and `version`, excluding values that the API computes itself (counts, API
/// versions).
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeInfo {
    /// Stable node ID. It changes only if the data disk is lost.
    pub(crate) id: String,
    pub(crate) hostname: String,
    pub(crate) data_dir: String,
    /// `uname -r`.
    pub(crate) kernel_version: String,
    /// `Debian GNU/Linux 12 (bookworm)`.
    pub(crate) operating_system: String,
    /// `12`.
    pub(crate) os_version: String,
    /// `uname -m`.
    pub(crate) machine: String,
    pub(crate) cpus: u32,
    /// Bytes.
    pub(crate) memory: i64,
    /// Engine labels, `K=V`.
    pub(crate) labels: Labels,
    /// Resources other than CPU and memory that tasks can reserve.
    pub(crate) generic_resources: Vec<skep_control::model::GenericResource>,
    /// 1 or 2.
    pub(crate) cgroup_version: u8,
    pub(crate) controllers: Controllers,
    /// CPUs available for cpusets, in the kernel's list format (`0-3`). Empty if unknown.
    pub(crate) available_cpus: String,
    pub(crate) available_mems: String,
    pub(crate) ipv4_forwarding: bool,
    /// The overlay's backing filesystem, by Docker's name (such as `extfs`).
    pub(crate) backing_filesystem: String,
    /// Warnings for the operator, as complete sentences.
    pub(crate) warnings: Vec<String>,
    pub(crate) swarm: SwarmInfo,
}

/// Which limits this kernel can set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Controllers {
    pub(crate) memory: bool,
    pub(crate) swap: bool,
    pub(crate) cpu_shares: bool,
    pub(crate) cpu_quota: bool,
    pub(crate) cpuset: bool,
    pub(crate) pids: bool,
    pub(crate) oom_kill_disable: bool,
    pub(crate) blkio: bool,
}

/// This node's swarm membership.
#[derive(Clone, Debug, Default)]
pub(crate) struct SwarmInfo {
    pub(crate) state: SwarmState,
    /// This node's ID in the swarm. Empty when inactive.
    pub(crate) node_id: String,
    /// Its advertised address, without the port.
    pub(crate) node_addr: String,
    pub(crate) manager: bool,
    pub(crate) error: String,
    /// Node id and `ip:port`.
    pub(crate) managers: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SwarmState {
    #[default]
    Inactive,
    /// A join is in progress.
    Pending,
    Active,
    /// The node belongs to a swarm but cannot participate: see `error`.
    Error,
    /// The node's state is encrypted until the operator supplies the unlock key.
    Locked,
}

impl SwarmState {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Error => "error",
            Self::Locked => "locked",
        }
    }
}
