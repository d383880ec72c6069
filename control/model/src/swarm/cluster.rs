//! The cluster object: cluster-wide defaults, policies, join tokens and CA material.

use crate::*;

/// Docker's default interval between a node's heartbeats: 5 s.
pub const HEARTBEAT_NANOS: i64 = 5 * SECOND;
/// The label of a `swarm init` request that presets the worker token, for cards that were written
/// before the swarm existed. The swarm does not keep the label.
pub const PRESET_TOKEN_LABEL: &str = "skep.join.worker.token";
/// Heartbeats that a node may miss, as in Docker.
const HEARTBEATS_MISSED: u64 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OrchestrationConfig {
    /// Number of finished tasks kept per slot. `None` means Docker's default of 5.
    pub task_history_retention_limit: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfig {
    pub snapshot_interval: u64,
    pub keep_old_snapshots: Option<u64>,
    pub log_entries_for_slow_followers: u64,
    pub election_tick: i64,
    pub heartbeat_tick: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DispatcherConfig {
    pub heartbeat_period: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExternalCa {
    pub protocol: String,
    #[serde(rename = "URL")]
    pub url: String,
    pub options: Labels,
    #[serde(rename = "CACert")]
    pub ca_cert: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    pub node_cert_expiry: i64,
    #[serde(rename = "ExternalCAs")]
    pub external_cas: Vec<ExternalCa>,
    #[serde(rename = "SigningCACert")]
    pub signing_ca_cert: String,
    #[serde(rename = "SigningCAKey")]
    pub signing_ca_key: String,
    pub force_rotate: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    pub log_driver: Option<Driver>,
}

/// Cluster-wide settings chosen by the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterSpec {
    pub name: String,
    pub labels: Labels,
    pub orchestration: OrchestrationConfig,
    pub raft: RaftConfig,
    pub dispatcher: DispatcherConfig,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub task_defaults: TaskDefaults,
    pub encryption_config: EncryptionConfig,
}

/// The cluster object as stored in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub meta: Meta,
    pub spec: ClusterSpec,
    pub data_path_port: u32,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    /// `SWMTKN-1-…` for workers.
    pub worker_token: String,
    /// `SWMTKN-1-…` for managers.
    pub manager_token: String,
    /// The cluster CA's certificate, PEM.
    pub ca_cert_pem: String,
    /// The cluster CA's private key, PEM. Never leaves the replicated state. Empty if only external
    /// CAs hold the key.
    pub ca_key_pem: String,
    /// Certificates of previous CAs, PEM, newest first. They stay trusted until every node has a
    /// certificate from the new CA.
    pub ca_certs_retiring: Vec<String>,
    /// Cross-signed certificates, PEM, newest first: each CA's subject and key, signed by the
    /// previous CA. They let a node that trusts only a retiring CA verify the next one. Empty when
    /// no CA is retiring.
    pub ca_crosses_pem: Vec<String>,
}

impl Cluster {
    /// Returns the certificates of all trusted CAs, starting with the current signing CA.
    pub fn ca_certs_pem(&self) -> Vec<String> {
        let current = std::iter::once(&self.ca_cert_pem).filter(|pem| !pem.is_empty());
        current.chain(&self.ca_certs_retiring).cloned().collect()
    }
    /// Returns true while a CA rotation is in progress.
    pub fn is_rotating_ca(&self) -> bool {
        !self.ca_certs_retiring.is_empty()
    }
    /// Returns the minimum time, in ms, before the tasks of an unresponsive node are rescheduled.
    /// With Docker's default heartbeat period it is 0, and the link's history determines the delay.
    pub fn patience_ms(&self) -> u64 {
        let period = self.spec.dispatcher.heartbeat_period;
        if period > HEARTBEAT_NANOS {
            Millis(0).plus_nanos(period).0 * HEARTBEATS_MISSED
        } else {
            0
        }
    }
    /// Returns the number of tasks kept per slot. Defaults to 5, as in Docker.
    pub fn history_limit(&self) -> i64 {
        let limit = self.spec.orchestration.task_history_retention_limit;
        limit.unwrap_or(5)
    }
}
