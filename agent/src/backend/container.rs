//! Container data for inspect, ps and wait.

use super::ExecConfig;
use crate::error::Result;
use skep_control::model::{ContainerCreate, ContainerId, EndpointSettings, PortBinding, WallTime};
use std::collections::BTreeMap;
use std::pin::Pin;

/// A snapshot of a container.
#[derive(Clone, Debug, Default)]
pub(crate) struct Container {
    pub(crate) id: ContainerId,
    /// The name without Docker's leading slash.
    pub(crate) name: String,
    pub(crate) created: WallTime,
    /// The create request, merged with the image config and defaults. `config.image` is the
    /// reference as the user wrote it.
    pub(crate) create: ContainerCreate,
    /// ID of the container's image (`sha256:…`).
    pub(crate) image_id: String,
    /// The executable: the first element of the entrypoint, or else of the command.
    pub(crate) path: String,
    /// The arguments after `path`.
    pub(crate) args: Vec<String>,
    /// `linux`, or `linux/arm64` where it differs from the node's own.
    pub(crate) platform: String,
    pub(crate) state: ContainerState,
    pub(crate) restart_count: u64,
    pub(crate) mounts: Vec<MountPoint>,
    pub(crate) network: NetworkState,
    /// IDs of the running execs.
    pub(crate) exec_ids: Vec<String>,
    pub(crate) files: HostFiles,
    /// Computed only on request.
    pub(crate) size: Option<ContainerSize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContainerStatus {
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
    pub(crate) fn as_str(self) -> &'static str {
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
    pub(crate) fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerState {
    pub(crate) status: ContainerStatus,
    /// PID in the node's PID namespace, or 0 if the container is not running.
    pub(crate) pid: u32,
    /// 0 before the first exit.
    pub(crate) exit_code: i64,
    pub(crate) oom_killed: bool,
    /// The error from a failed start.
    pub(crate) error: String,
    pub(crate) started_at: WallTime,
    pub(crate) finished_at: WallTime,
    /// `None` without a health check.
    pub(crate) health: Option<Health>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HealthStatus {
    #[default]
    Starting,
    Healthy,
    Unhealthy,
}

impl HealthStatus {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    pub(crate) status: HealthStatus,
    pub(crate) failing_streak: u32,
    /// The last five probes, oldest first.
    pub(crate) log: Vec<Probe>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Probe {
    pub(crate) start: WallTime,
    pub(crate) end: WallTime,
    pub(crate) exit_code: i64,
    /// At most 4096 bytes.
    pub(crate) output: String,
}

/// A mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MountPoint {
    /// `bind`, `volume`, `tmpfs`.
    pub(crate) kind: String,
    /// The volume's name.
    pub(crate) name: String,
    /// The path on the host; empty for tmpfs.
    pub(crate) source: String,
    pub(crate) destination: String,
    /// `local` for volumes.
    pub(crate) driver: String,
    /// The options after the last colon of the short syntax.
    pub(crate) mode: String,
    pub(crate) writable: bool,
    pub(crate) propagation: String,
}

/// `NetworkSettings` of inspect.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkState {
    /// Endpoints by network name. Addresses are empty while the container is not running.
    pub(crate) endpoints: BTreeMap<String, EndpointSettings>,
    /// Host bindings by port (`80/tcp`). An empty list means exposed but not published.
    pub(crate) ports: BTreeMap<String, Vec<PortBinding>>,
    pub(crate) sandbox_id: String,
    /// The network namespace's path.
    pub(crate) sandbox_key: String,
}

/// Host paths that inspect reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostFiles {
    pub(crate) resolv_conf: String,
    pub(crate) hostname: String,
    pub(crate) hosts: String,
    pub(crate) log: String,
    /// `LowerDir`, `MergedDir`, `UpperDir`, `WorkDir`.
    pub(crate) overlay: BTreeMap<String, String>,
}

/// Disk usage in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerSize {
    pub(crate) writable: i64,
    /// Includes the image's layers.
    pub(crate) root: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RemoveOptions {
    /// Kills the container first if it is running.
    pub(crate) force: bool,
    /// Also removes its anonymous volumes.
    pub(crate) volumes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WaitCondition {
    /// Resolves immediately if the container is not running.
    #[default]
    NotRunning,
    /// Waits for the next exit, even if the container has not started yet.
    NextExit,
    /// Waits until the container is removed.
    Removed,
}

/// Resolves when the container exits.
pub(crate) type ExitFuture = Pin<Box<dyn Future<Output = Result<ContainerExit>> + Send>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerExit {
    pub(crate) code: i64,
    /// Set if no valid exit code is available.
    pub(crate) error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Modified = 0,
    Added = 1,
    Deleted = 2,
}

/// A difference from the image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) path: String,
    pub(crate) kind: ChangeKind,
}

/// Metadata of a file in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathStat {
    /// The last path component.
    pub(crate) name: String,
    pub(crate) size: i64,
    /// The kernel's `st_mode`. The API converts it to Go's `FileMode`.
    pub(crate) mode: u32,
    pub(crate) modified: WallTime,
    /// The symlink's target, resolved inside the container.
    pub(crate) link_target: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArchivePutOptions {
    /// Refuses to replace a directory with a file, or a file with a directory.
    pub(crate) no_overwrite_dir_non_dir: bool,
    /// Makes the container's user the owner of the files, instead of the owner in the archive.
    pub(crate) copy_owner: bool,
}

/// An exec session, as reported by inspect.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exec {
    pub(crate) id: String,
    pub(crate) container: ContainerId,
    pub(crate) config: ExecConfig,
    pub(crate) running: bool,
    /// `None` until it has ended.
    pub(crate) exit_code: Option<i64>,
    /// 0 before the start.
    pub(crate) pid: u32,
}
