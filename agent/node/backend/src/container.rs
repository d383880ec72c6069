//! Container data for inspect, ps and wait.

use crate::ExecConfig;
use serde::{Deserialize, Serialize};
use skep_base::error::Result;
use skep_model::{
    ContainerCreate, ContainerId, EndpointSettings, HostConfig, HostRestartPolicy, PortBinding,
    PortConfig, WallTime,
};
use std::collections::BTreeMap;
use std::pin::Pin;

/// A snapshot of a container.
#[derive(Clone, Debug, Default)]
pub struct Container {
    pub id: ContainerId,
    /// The name without Docker's leading slash.
    pub name: String,
    pub created: WallTime,
    /// The create request, merged with the image config and defaults. `config.image` is the
    /// reference as the user wrote it.
    pub create: ContainerCreate,
    /// ID of the container's image (`sha256:…`).
    pub image_id: String,
    /// The executable: the first element of the entrypoint, or else of the command.
    pub path: String,
    /// The arguments after `path`.
    pub args: Vec<String>,
    /// `linux`, or `linux/arm64` where it differs from the node's own.
    pub platform: String,
    pub state: ContainerState,
    pub restart_count: u64,
    pub mounts: Vec<MountPoint>,
    pub network: NetworkState,
    /// IDs of the running execs.
    pub exec_ids: Vec<String>,
    pub files: HostFiles,
    /// Computed only on request.
    pub size: Option<ContainerSize>,
    /// Set for a task of a Compose project.
    pub project: Option<ProjectContainer>,
}

/// What the API needs to show a task's container as Compose would.
#[derive(Clone, Debug, Default)]
pub struct ProjectContainer {
    pub compose_name: String,
    /// No other container on this node has replaced it, so the Compose name means this one.
    pub is_current: bool,
    /// Its slot's next task may take it over. That is false for the container of `compose run`.
    pub is_lasting: bool,
    pub networks: ProjectNetworks,
}

/// How a project's container is connected to the swarm. The node stores it with the container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectNetworks {
    /// The ID of the first network that the service lists, or empty.
    pub first_network: String,
    /// The IDs of the networks that only carry its published ports.
    pub ingress_networks: Vec<String>,
    /// The ports that every node publishes for it.
    pub ingress_ports: Vec<PortConfig>,
    /// The API shows it the containers of all nodes. A global service has a container on each, so it
    /// sees only those of its own.
    pub sees_all_nodes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContainerStatus {
    #[default]
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Exited,
    Dead,
}

impl ContainerStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }
    /// Returns true if the container has a process, including a paused one.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

#[derive(Clone, Debug, Default)]
pub struct ContainerState {
    pub status: ContainerStatus,
    /// PID in the node's PID namespace, or 0 if the container is not running.
    pub pid: u32,
    /// 0 before the first exit.
    pub exit_code: i64,
    pub oom_killed: bool,
    /// The error from a failed start.
    pub error: String,
    pub started_at: WallTime,
    pub finished_at: WallTime,
    /// `None` without a health check.
    pub health: Option<Health>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthStatus {
    #[default]
    Starting,
    Healthy,
    Unhealthy,
}

impl HealthStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Health {
    pub status: HealthStatus,
    pub failing_streak: u32,
    /// The last five probes, oldest first.
    pub log: Vec<Probe>,
}

#[derive(Clone, Debug, Default)]
pub struct Probe {
    pub start: WallTime,
    pub end: WallTime,
    pub exit_code: i64,
    /// At most 4096 bytes.
    pub output: String,
}

/// A mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountPoint {
    /// `bind`, `volume`, `tmpfs`.
    pub kind: String,
    /// The volume's name.
    pub name: String,
    /// The path on the host; empty for tmpfs.
    pub source: String,
    pub destination: String,
    /// `local` for volumes.
    pub driver: String,
    /// The options after the last colon of the short syntax.
    pub mode: String,
    pub writable: bool,
    pub propagation: String,
}

/// `NetworkSettings` of inspect.
#[derive(Clone, Debug, Default)]
pub struct NetworkState {
    /// Endpoints by network name. Addresses are empty while the container is not running.
    pub endpoints: BTreeMap<String, EndpointSettings>,
    /// Host bindings by port (`80/tcp`). An empty list means exposed but not published.
    pub ports: BTreeMap<String, Vec<PortBinding>>,
    pub sandbox_id: String,
    /// The network namespace's path.
    pub sandbox_key: String,
}

/// Host paths that inspect reports.
#[derive(Clone, Debug, Default)]
pub struct HostFiles {
    pub resolv_conf: String,
    pub hostname: String,
    pub hosts: String,
    pub log: String,
    /// `LowerDir`, `MergedDir`, `UpperDir`, `WorkDir`.
    pub overlay: BTreeMap<String, String>,
}

/// Disk usage in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerSize {
    pub writable: i64,
    /// Includes the image's layers.
    pub root: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoveOptions {
    /// Kills the container first if it is running.
    pub force: bool,
    /// Also removes its anonymous volumes.
    pub volumes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitCondition {
    /// Resolves immediately if the container is not running.
    #[default]
    NotRunning,
    /// Waits for the next exit, even if the container has not started yet.
    NextExit,
    /// Waits until the container is removed.
    Removed,
}

/// Resolves when the container exits.
pub type ExitFuture = Pin<Box<dyn Future<Output = Result<ContainerExit>> + Send>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerExit {
    pub code: i64,
    /// Set if no valid exit code is available.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Modified = 0,
    Added = 1,
    Deleted = 2,
}

/// A difference from the image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub path: String,
    pub kind: ChangeKind,
}

/// Metadata of a file in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathStat {
    /// The last path component.
    pub name: String,
    pub size: i64,
    /// The kernel's `st_mode`. The API converts it to Go's `FileMode`.
    pub mode: u32,
    pub modified: WallTime,
    /// The symlink's target, resolved inside the container.
    pub link_target: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchivePutOptions {
    /// Refuses to replace a directory with a file, or a file with a directory.
    pub no_overwrite_dir_non_dir: bool,
    /// Makes the container's user the owner of the files, instead of the owner in the archive.
    pub copy_owner: bool,
}

/// An exec session, as reported by inspect.
#[derive(Clone, Debug, Default)]
pub struct Exec {
    pub id: String,
    pub container: ContainerId,
    pub config: ExecConfig,
    pub running: bool,
    /// `None` until it has ended.
    pub exit_code: Option<i64>,
    /// 0 before the start.
    pub pid: u32,
}

/// The settings that `POST /containers/{id}/update` can change.
#[derive(Clone, Debug, Default)]
pub struct ContainerUpdate {
    /// Only the resource fields are used.
    pub resources: HostConfig,
    /// `None` leaves the policy unchanged.
    pub restart_policy: Option<HostRestartPolicy>,
}
