//! Bodies of the `/containers` and `/exec` routes.
//!
//! Fields are declared in the byte order of their JSON names, which is the order on the wire.

mod create;
mod exec;
mod inspect;
mod stats;
mod summary;
mod written;

pub use create::{
    CreateRequest, CreateResponse, ImageOptions, MountRequest, UpdateRequest, UpdateResponse,
};
pub use exec::{ExecCreateRequest, ExecInspect, ExecProcess, ExecStartRequest};
pub use inspect::{
    ContainerInspect, ContainerState, GraphDriver, Health, HealthProbe, InspectConfig, MountPoint,
    NetworkSettings, SecondaryAddress,
};
pub use stats::{
    BlkioEntry, BlkioStats, ContainerStats, CpuStats, CpuUsage, MemoryStats, NetworkStats,
    PidsStats, ThrottlingData,
};
pub use summary::{ContainerSummary, Port, SummaryHostConfig, SummaryNetworkSettings};
pub use written::{FetchedFile, Writing, WrittenFile, WrittenFiles};

use crate::go_json::{is_default, null_if_empty};
use serde::{Deserialize, Serialize};
use skep_model::WallTime;

/// The response to creating an exec or committing a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IdResponse {
    pub id: String,
}

/// The response to `POST /containers/{id}/wait`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitResponse {
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<WaitError>,
    pub status_code: i64,
}

/// Why waiting for a container failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitError {
    pub message: String,
}

/// One element of `GET /containers/{id}/changes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FilesystemChange {
    /// 0 for modified, 1 for added, 2 for deleted.
    pub kind: u8,
    pub path: String,
}

/// The response to `GET /containers/{id}/top`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProcessTable {
    /// One row per process, with one cell per title.
    pub processes: Vec<Vec<String>>,
    pub titles: Vec<String>,
}

/// The response to `POST /containers/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub containers_deleted: Vec<String>,
    /// Bytes.
    pub space_reclaimed: i64,
}

/// The content of the `X-Docker-Container-Path-Stat` header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    pub link_target: String,
    /// In the bit layout of Go's `os.FileMode`.
    pub mode: u32,
    pub mtime: WallTime,
    pub name: String,
    pub size: i64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn members_are_sorted_by_name() {
        fn check(body: impl Serialize) {
            let sent = serde_json::to_string(&body).unwrap();
            assert_eq!(sent, json!(body).to_string());
        }
        let inspect = json!({
            "SizeRw": 1, "SizeRootFs": 1,
            "State": {"Health": {"Log": [{}]}},
            "Mounts": [{"Name": "v", "Driver": "local"}],
            "NetworkSettings": {"Networks": {"n": {}}, "Ports": {"80/tcp": [{}]}},
        });
        check(crate::decode::<ContainerInspect>(inspect).unwrap());
        let summary = json!({"SizeRw": 1, "SizeRootFs": 1, "Ports": [{"IP": "", "PublicPort": 1}]});
        check(crate::decode::<ContainerSummary>(summary).unwrap());
        let stats = json!({
            "blkio_stats": {"io_serviced_recursive": [{}]},
            "cpu_stats": {"cpu_usage": {"percpu_usage": [1]}, "online_cpus": 1, "system_cpu_usage": 1},
            "memory_stats": {"failcnt": 1, "limit": 1, "max_usage": 1, "stats": {"a": 1}, "usage": 1},
            "networks": {"eth0": {}},
            "pids_stats": {"current": 1, "limit": 1},
        });
        check(crate::decode::<ContainerStats>(stats).unwrap());
        check(crate::decode::<ExecInspect>(json!({"ProcessConfig": {"user": "u"}})).unwrap());
        check(PathStat::default());
    }
}
