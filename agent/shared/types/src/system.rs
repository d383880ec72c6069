//! Bodies of `/version`, `/info`, `/events`, `/auth`, `/system/df` and `/build/prune`.

use crate::container::ContainerSummary;
use crate::go_json::{is_default, null_if_empty};
use crate::image::ImageSummary;
use crate::node::GenericResource;
use crate::state;
use crate::swarm::Swarm;
use crate::volume::Volume;
use serde::{Deserialize, Serialize};
use skep_model::Labels;
use std::collections::BTreeMap;

/// The response of `GET /version`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub api_version: String,
    pub arch: String,
    pub build_time: String,
    pub components: Vec<Component>,
    pub git_commit: String,
    pub go_version: String,
    pub kernel_version: String,
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    pub os: String,
    pub platform: Platform,
    pub version: String,
}

impl Version {
    /// Returns the members that the details of the `Engine` component repeat.
    pub fn engine_details(&self) -> [(&'static str, &str); 7] {
        [
            ("ApiVersion", &self.api_version),
            ("MinAPIVersion", &self.min_api_version),
            ("GoVersion", &self.go_version),
            ("GitCommit", &self.git_commit),
            ("BuildTime", &self.build_time),
            ("Os", &self.os),
            ("Arch", &self.arch),
        ]
    }
}

/// A versioned part of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Component {
    pub details: Labels,
    pub name: String,
    pub version: String,
}

impl Component {
    /// The name of the component that describes the daemon itself.
    pub const ENGINE: &str = "Engine";
}

/// The product that serves the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    pub name: String,
}

/// The response of `GET /info`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Info {
    pub architecture: String,
    #[serde(rename = "CDISpecDirs", serialize_with = "null_if_empty")]
    pub cdi_spec_dirs: Vec<String>,
    #[serde(rename = "CPUSet")]
    pub cpu_set: bool,
    #[serde(rename = "CPUShares")]
    pub cpu_shares: bool,
    pub cgroup_driver: String,
    pub cgroup_version: String,
    pub containerd_commit: Commit,
    pub containers: usize,
    pub containers_paused: usize,
    pub containers_running: usize,
    pub containers_stopped: usize,
    pub cpu_cfs_period: bool,
    pub cpu_cfs_quota: bool,
    pub debug: bool,
    /// Sent only by dockerd.
    #[serde(skip_serializing_if = "is_default")]
    pub default_address_pools: Vec<AddressPool>,
    pub default_runtime: String,
    pub docker_root_dir: String,
    /// The storage driver.
    pub driver: String,
    pub driver_status: Vec<(String, String)>,
    pub experimental_build: bool,
    #[serde(serialize_with = "null_if_empty")]
    pub generic_resources: Vec<GenericResource>,
    pub http_proxy: String,
    pub https_proxy: String,
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "IPv4Forwarding")]
    pub ipv4_forwarding: bool,
    pub images: usize,
    pub index_server_address: String,
    pub init_binary: String,
    pub init_commit: Commit,
    pub isolation: String,
    pub kernel_version: String,
    /// `key=value`.
    pub labels: Vec<String>,
    pub live_restore_enabled: bool,
    pub logging_driver: String,
    /// Bytes.
    pub mem_total: i64,
    pub memory_limit: bool,
    #[serde(rename = "NCPU")]
    pub cpus: u32,
    #[serde(rename = "NEventsListener")]
    pub events_listeners: i64,
    /// -1 if unknown.
    #[serde(rename = "NFd")]
    pub file_descriptors: i64,
    /// skep reports its threads, or -1 if unknown.
    #[serde(rename = "NGoroutines")]
    pub goroutines: i64,
    /// The hostname.
    pub name: String,
    pub no_proxy: String,
    #[serde(rename = "OSType")]
    pub os_type: String,
    #[serde(rename = "OSVersion")]
    pub os_version: String,
    pub oom_kill_disable: bool,
    pub operating_system: String,
    pub pids_limit: bool,
    pub plugins: Plugins,
    pub registry_config: RegistryConfig,
    pub runc_commit: Commit,
    pub runtimes: BTreeMap<String, Runtime>,
    /// `name=seccomp,profile=builtin`.
    pub security_options: Vec<String>,
    pub server_version: String,
    pub swap_limit: bool,
    pub swarm: SwarmInfo,
    /// Sent only by old versions of dockerd.
    #[serde(skip_serializing_if = "is_default")]
    pub system_status: Vec<(String, String)>,
    /// RFC 3339.
    pub system_time: String,
    #[serde(serialize_with = "null_if_empty")]
    pub warnings: Vec<String>,
    /// The same with their topics, if the request has `topics=1`. Docker leaves them out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_warnings: Option<Vec<crate::condition::AgentWarning>>,
}

/// The names of the available drivers, by type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugins {
    #[serde(serialize_with = "null_if_empty")]
    pub authorization: Vec<String>,
    pub log: Vec<String>,
    pub network: Vec<String>,
    pub volume: Vec<String>,
}

/// An OCI runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Runtime {
    #[serde(rename = "path")]
    pub path: String,
}

/// The Git commit that a helper program was built from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Commit {
    #[serde(rename = "ID")]
    pub id: String,
}

/// A range that the subnets of local networks are allocated from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AddressPool {
    pub base: String,
    /// The prefix length of each subnet.
    pub size: i64,
}

/// How the daemon reaches image registries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RegistryConfig {
    pub index_configs: BTreeMap<String, IndexInfo>,
    #[serde(rename = "InsecureRegistryCIDRs")]
    pub insecure_registry_cidrs: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub mirrors: Vec<String>,
}

/// The settings of one registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IndexInfo {
    pub mirrors: Vec<String>,
    pub name: String,
    /// True for Docker Hub.
    pub official: bool,
    pub secure: bool,
}

/// This node's swarm membership. Only a manager reports `cluster`, `managers` and `nodes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Swarm>,
    /// True on a manager.
    pub control_available: bool,
    pub error: String,
    pub local_node_state: state::LocalNodeState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers: Option<usize>,
    pub node_addr: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<usize>,
    #[serde(serialize_with = "null_if_empty")]
    pub remote_managers: Vec<ManagerAddress>,
}

/// A manager that this node knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerAddress {
    /// `ip:port`.
    pub addr: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
}

/// One line of `GET /events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Event {
    pub action: String,
    pub actor: Actor,
    #[serde(rename = "Type")]
    pub kind: String,
    /// Legacy: the image of a container.
    #[serde(rename = "from", skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Legacy: `actor.id`, for containers and images.
    #[serde(rename = "id", skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// `local` or `swarm`.
    #[serde(rename = "scope")]
    pub scope: String,
    /// Legacy: `action`, for containers and images.
    #[serde(rename = "status", skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// Seconds since 1970.
    #[serde(rename = "time")]
    pub time: i64,
    /// Nanoseconds since 1970.
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// The object that an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Actor {
    pub attributes: Labels,
    #[serde(rename = "ID")]
    pub id: String,
}

/// The response of `POST /auth`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthResponse {
    /// If not empty, the client stores it instead of the password.
    pub identity_token: String,
    pub status: String,
}

/// The response of `POST /build/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildPruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub caches_deleted: Vec<String>,
    pub space_reclaimed: u64,
}

/// The response of `GET /system/df`. A member is `None` if its type was not requested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_cache: Option<Vec<BuildCacheRecord>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub containers: Option<Vec<ContainerSummary>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images: Option<Vec<ImageSummary>>,
    /// Bytes of all image layers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layers_size: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<Volume>>,
    /// What replicated volumes take beside `volumes`. dockerd has no such member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skep_copies: Vec<CopyUsage>,
}

/// The space that one node gives to the restore points and the replica of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CopyUsage {
    pub volume: String,
    pub points: usize,
    pub point_bytes: u64,
    /// `None` if the node has no replica.
    pub replica_bytes: Option<u64>,
}

/// An entry of dockerd's build cache. skep has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildCacheRecord {
    pub in_use: bool,
    pub shared: bool,
    pub size: i64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn info_members_are_sent_in_sorted_order() {
        let mut info = Info::default();
        info.swarm.cluster = Some(Swarm::default());
        let sorted = serde_json::to_value(&info).unwrap().to_string();
        assert_eq!(serde_json::to_string(&info).unwrap(), sorted);
    }

    #[test]
    fn info_from_dockerd_is_decoded() {
        let info: Info = crate::decode(json!({
            "DriverStatus": [["Backing Filesystem", "extfs"]], "NFd": -1, "Warnings": null,
            "Runtimes": {"runc": {"path": "runc", "status": {"features": "{}"}}},
            "Swarm": {"RemoteManagers": null, "Cluster": {
                "CreatedAt": "2024-05-01T10:00:00.5+02:00", "DefaultAddrPool": null, "TLSInfo": {},
                "Spec": {"Raft": {"KeepOldSnapshots": 0}, "TaskDefaults": {}},
            }},
        }))
        .unwrap();
        assert_eq!(info.driver_status[0].1, "extfs");
        let raft = info.swarm.cluster.unwrap().spec.raft;
        assert_eq!(raft.keep_old_snapshots, Some(0));
    }
}
