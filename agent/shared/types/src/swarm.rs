//! Bodies of the `/swarm` routes. The body of `POST /swarm/init` is
//! the engine's `SwarmInit`.

use crate::go_json::is_default;
use crate::node::TlsInfo;
use serde::{Deserialize, Serialize};
use skep_model::{
    ClusterId, DispatcherConfig, EncryptionConfig, Labels, OrchestrationConfig, Version, WallTime,
};

/// The response of `GET /swarm`, and `Swarm.Cluster` in `GET /info`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    pub created_at: WallTime,
    pub data_path_port: u32,
    pub default_addr_pool: Vec<String>,
    #[serde(rename = "ID")]
    pub id: ClusterId,
    /// `None` in `GET /info`, and for a caller that may not add nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
    pub root_rotation_in_progress: bool,
    pub spec: Spec,
    pub subnet_size: u32,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    pub updated_at: WallTime,
    pub version: Version,
}

/// The token that a node presents to join, for each role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub manager: String,
    pub worker: String,
}

/// The response of `GET /skep/v1/swarm/join-tokens/{role}`: what is left of a token's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinAllowance {
    /// The time until it expires, rounded up. `None` if it never does.
    pub seconds: Option<u64>,
    /// The number of nodes that it still admits. `None` if that is unlimited.
    pub uses: Option<u64>,
}

/// The swarm's settings as the API reports them. The CA's signing key is never included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub dispatcher: DispatcherConfig,
    pub encryption_config: EncryptionConfig,
    pub labels: Labels,
    pub name: String,
    pub orchestration: OrchestrationConfig,
    pub raft: RaftConfig,
    pub task_defaults: TaskDefaults,
}

impl From<&skep_model::ClusterSpec> for Spec {
    fn from(spec: &skep_model::ClusterSpec) -> Self {
        let ca = &spec.ca_config;
        let raft = &spec.raft;
        let log_driver = spec.task_defaults.log_driver.as_ref();
        Self {
            ca_config: CaConfig {
                external_cas: ca.external_cas.iter().map(Into::into).collect(),
                force_rotate: ca.force_rotate,
                node_cert_expiry: ca.node_cert_expiry,
                signing_ca_cert: String::new(),
            },
            dispatcher: spec.dispatcher.clone(),
            encryption_config: spec.encryption_config.clone(),
            labels: spec.labels.clone(),
            name: spec.name.clone(),
            orchestration: spec.orchestration.clone(),
            raft: RaftConfig {
                election_tick: raft.election_tick,
                heartbeat_tick: raft.heartbeat_tick,
                keep_old_snapshots: raft.keep_old_snapshots,
                log_entries_for_slow_followers: raft.log_entries_for_slow_followers,
                snapshot_interval: raft.snapshot_interval,
            },
            task_defaults: TaskDefaults {
                log_driver: log_driver.map(|driver| LogDriver {
                    name: driver.name.clone(),
                    options: driver.options.clone(),
                }),
            },
        }
    }
}

/// The settings of the swarm's certificate authority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    #[serde(rename = "ExternalCAs", skip_serializing_if = "is_default")]
    pub external_cas: Vec<ExternalCa>,
    /// A counter. Changing it rotates the root CA.
    #[serde(skip_serializing_if = "is_default")]
    pub force_rotate: u64,
    /// Nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub node_cert_expiry: i64,
    /// PEM. skep never reports it.
    #[serde(rename = "SigningCACert", skip_serializing_if = "is_default")]
    pub signing_ca_cert: String,
}

/// A server that signs node certificates for the swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExternalCa {
    #[serde(rename = "CACert", skip_serializing_if = "is_default")]
    pub ca_cert: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: String,
    #[serde(rename = "URL", skip_serializing_if = "is_default")]
    pub url: String,
}

impl From<&skep_model::ExternalCa> for ExternalCa {
    fn from(ca: &skep_model::ExternalCa) -> Self {
        Self {
            ca_cert: ca.ca_cert.clone(),
            options: ca.options.clone(),
            protocol: ca.protocol.clone(),
            url: ca.url.clone(),
        }
    }
}

/// Raft timing and log compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfig {
    pub election_tick: i64,
    pub heartbeat_tick: i64,
    pub keep_old_snapshots: Option<u64>,
    pub log_entries_for_slow_followers: u64,
    pub snapshot_interval: u64,
}

/// Settings for tasks whose service does not specify them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
}

/// A logging driver and its options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogDriver {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Labels,
}

/// The body of `POST /swarm/join`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    pub advertise_addr: String,
    pub availability: String,
    pub data_path_addr: String,
    pub join_token: String,
    pub listen_addr: String,
    /// `HOST[:PORT]` of managers, to be tried in turn.
    pub remote_addrs: Vec<String>,
}

/// The response of `GET /swarm/unlockkey` and the body of `POST /swarm/unlock`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    /// Empty if autolock is off.
    pub unlock_key: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_without_a_value_are_reported() {
        let options = Labels::from([("a".into(), String::new())]);
        let mut spec = skep_model::ClusterSpec::default();
        spec.task_defaults
            .log_driver
            .get_or_insert_default()
            .options = options.clone();
        spec.ca_config.external_cas.push(skep_model::ExternalCa {
            options: options.clone(),
            ..Default::default()
        });
        let spec = Spec::from(&spec);
        assert_eq!(spec.task_defaults.log_driver.unwrap().options, options);
        assert_eq!(spec.ca_config.external_cas[0].options, options);
    }
}
