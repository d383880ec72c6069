//! Information that a node reports about itself.

use skep_model::Labels;

/// Data for `info` and `version`, excluding values that the API computes itself (counts, API
/// versions).
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// Stable node ID. It changes only if the data disk is lost.
    pub id: String,
    pub hostname: String,
    /// The node has yet to found or join the swarm that its provisioning directory names.
    pub awaits_fleet: bool,
    pub data_dir: String,
    /// `uname -r`.
    pub kernel_version: String,
    /// `Debian GNU/Linux 12 (bookworm)`.
    pub operating_system: String,
    /// `12`.
    pub os_version: String,
    /// `uname -m`.
    pub machine: String,
    pub cpus: u32,
    /// Bytes.
    pub memory: i64,
    /// Engine labels, `K=V`.
    pub labels: Labels,
    /// Resources other than CPU and memory that tasks can reserve.
    pub generic_resources: Vec<skep_model::GenericResource>,
    /// 1 or 2.
    pub cgroup_version: u8,
    pub controllers: Controllers,
    /// CPUs available for cpusets, in the kernel's list format (`0-3`). Empty if unknown.
    pub available_cpus: String,
    pub available_mems: String,
    pub ipv4_forwarding: bool,
    /// The overlay's backing filesystem, by Docker's name (such as `extfs`).
    pub backing_filesystem: String,
    /// What the agent found wrong with the host at its start, as complete sentences.
    pub setup_warnings: Vec<String>,
    pub swarm: SwarmInfo,
}

/// Which limits this kernel can set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Controllers {
    pub memory: bool,
    pub swap: bool,
    pub cpu_shares: bool,
    pub cpu_quota: bool,
    pub cpuset: bool,
    pub pids: bool,
    pub oom_kill_disable: bool,
    pub blkio: bool,
}

/// This node's swarm membership.
#[derive(Clone, Debug, Default)]
pub struct SwarmInfo {
    pub state: SwarmState,
    /// This node's ID in the swarm. Empty when inactive.
    pub node_id: String,
    /// Its advertised address, without the port.
    pub node_addr: String,
    pub manager: bool,
    pub error: String,
    /// Node id and `ip:port`.
    pub managers: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SwarmState {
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
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Error => "error",
            Self::Locked => "locked",
        }
    }
}
