//! Service specs, with Docker's fields and defaults.

use crate::*;
use std::net::IpAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    pub name: String,
    pub options: Labels,
}

/// Default monitoring period of a new task: 5 s, as in Docker.
pub const MONITOR_NANOS: i64 = 5 * SECOND;

/// A counted or named node resource other than CPU and memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    pub named_resource_spec: Option<NamedResource>,
    pub discrete_resource_spec: Option<DiscreteResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    pub kind: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    pub kind: String,
    pub value: i64,
}

/// CPU in billionths of a core and memory in bytes. Describes both reservations and a node's
/// capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: i64,
    pub memory_bytes: i64,
    pub generic_resources: Vec<GenericResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Limits {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: i64,
    pub memory_bytes: i64,
    pub pids: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceRequirements {
    pub limits: Option<Limits>,
    pub reservations: Option<Resources>,
    pub swap_bytes: Option<i64>,
    pub memory_swappiness: Option<i64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    None,
    OnFailure,
    #[default]
    Any,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub condition: Option<RestartCondition>,
    /// `None` is Docker's 5 s.
    pub delay: Option<i64>,
    /// `None` or 0: no limit.
    pub max_attempts: Option<u64>,
    /// `None` or 0: the window is unlimited.
    pub window: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SpreadOver {
    pub spread_descriptor: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementPreference {
    pub spread: Option<SpreadOver>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    pub constraints: Vec<String>,
    pub preferences: Vec<PlacementPreference>,
    pub max_replicas: u64,
    pub platforms: Vec<Platform>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachmentConfig {
    /// Name or id as the user wrote it; the id once it is resolved.
    pub target: String,
    pub aliases: Vec<String>,
    pub driver_opts: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    pub nameservers: Vec<String>,
    pub search: Vec<String>,
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    pub name: String,
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    pub mode: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretReference {
    pub file: Option<FileTarget>,
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    pub secret_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigReference {
    pub file: Option<FileTarget>,
    pub runtime: Option<Empty>,
    #[serde(rename = "ConfigID")]
    pub config_id: String,
    pub config_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SeccompOpts {
    pub mode: String,
    /// Base64-encoded, as in the API's JSON.
    pub profile: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Privileges {
    pub no_new_privileges: bool,
    pub seccomp: Option<SeccompOpts>,
    #[serde(rename = "SELinuxContext")]
    pub selinux_context: Option<SelinuxContext>,
    pub app_armor: Option<AppArmorOpts>,
    pub credential_spec: Option<CredentialSpec>,
}

impl Privileges {
    /// Returns true if version 1 of the Raft log format can represent all set fields.
    pub fn fits_log_v1(&self) -> bool {
        self.app_armor.is_none() && self.credential_spec.is_none()
    }

    /// Clears the fields added after version 1, before the spec is sent to nodes. No node uses
    /// them, and older nodes cannot decode them.
    pub fn strip_to_log_v1(&mut self) {
        self.app_armor = None;
        self.credential_spec = None;
    }
}

/// Stored only so that the API can return it. Nodes do not apply SELinux labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SelinuxContext {
    pub disable: bool,
    pub user: String,
    pub role: String,
    #[serde(rename = "Type")]
    pub kind: String,
    pub level: String,
}

/// Stored only so that the API can return it. Nodes do not apply AppArmor profiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AppArmorOpts {
    /// `default`, `disabled`.
    pub mode: String,
}

/// Source of a Windows container's account. One of the three fields is set. Stored only so that the
/// API can return it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CredentialSpec {
    /// The config's id.
    pub config: String,
    pub file: String,
    pub registry: String,
}

/// The container of a service's task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    pub labels: Labels,
    /// Docker's entrypoint.
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub hostname: String,
    pub env: Vec<String>,
    pub dir: String,
    pub user: String,
    pub groups: Vec<String>,
    #[serde(with = "privileges")]
    pub privileges: Option<Privileges>,
    pub init: Option<bool>,
    pub stop_signal: String,
    #[serde(rename = "TTY")]
    pub tty: bool,
    pub open_stdin: bool,
    pub read_only: bool,
    pub mounts: Vec<Mount>,
    /// `None` is Docker's 10 s.
    pub stop_grace_period: Option<i64>,
    /// Docker's API documentation spells this `HealthCheck`. Go matches JSON keys
    /// case-insensitively, so both spellings must work.
    #[serde(alias = "HealthCheck")]
    pub healthcheck: Option<HealthConfig>,
    /// `ip name…`, the /etc/hosts form.
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig")]
    pub dns_config: Option<DnsConfig>,
    pub secrets: Vec<SecretReference>,
    pub configs: Vec<ConfigReference>,
    pub isolation: String,
    pub sysctls: Labels,
    pub capability_add: Vec<String>,
    pub capability_drop: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adj: i64,
}

impl ContainerSpec {
    /// Returns true if neither the command nor the entrypoint replaces the image's.
    pub fn runs_image_command(&self) -> bool {
        self.command.is_empty() && self.args.is_empty()
    }
}

/// The template for a service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskSpec {
    pub container_spec: ContainerSpec,
    pub resources: Option<ResourceRequirements>,
    pub restart_policy: Option<RestartPolicy>,
    pub placement: Option<Placement>,
    pub networks: Vec<NetworkAttachmentConfig>,
    pub log_driver: Option<Driver>,
    /// Incremented by `--force` to trigger an update without any other change.
    pub force_update: u64,
    pub runtime: String,
}

/// A task that pauses or works for this many ms between its exits with 0 is meant to exit.
pub const PERIOD_MS_MIN: u64 = 10_000;

impl TaskSpec {
    /// Returns whether the task restarts after a pause by design, as a poller does.
    pub fn is_periodic(&self) -> bool {
        self.restart_policy.as_ref().is_some_and(|policy| {
            let restarts_after_success =
                policy.condition.unwrap_or_default() == RestartCondition::Any;
            let delay = Millis(0).plus_nanos(policy.delay.unwrap_or(0));
            restarts_after_success && delay >= Millis(PERIOD_MS_MIN)
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedService {
    /// `None` is Docker's 1.
    pub replicas: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    pub max_concurrent: Option<u64>,
    pub total_completions: Option<u64>,
}

impl ReplicatedJob {
    /// Returns the maximum number of concurrent tasks. Defaults to 1, as in Docker.
    pub fn at_once(&self) -> u64 {
        self.max_concurrent.unwrap_or(1)
    }
    /// Returns the number of tasks that must complete. Defaults to the concurrency limit.
    pub fn completions(&self) -> u64 {
        self.total_completions.unwrap_or_else(|| self.at_once())
    }
}

/// Exactly one is set; none means one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceMode {
    pub replicated: Option<ReplicatedService>,
    pub global: Option<Empty>,
    pub replicated_job: Option<ReplicatedJob>,
    pub global_job: Option<Empty>,
}

impl ServiceMode {
    /// Returns how many slots the service has: its replicas, or a job's completions.
    pub fn slots(&self) -> u64 {
        let job = self.replicated_job.as_ref();
        self.replicas()
            .max(job.map_or(0, ReplicatedJob::completions))
    }
    /// Returns the desired replica count, or a job's concurrency limit. Defaults to 1, as in
    /// Docker, and is 0 for global modes.
    pub fn replicas(&self) -> u64 {
        match (&self.replicated, &self.replicated_job) {
            (Some(replicated), _) => replicated.replicas.unwrap_or(1),
            (None, Some(job)) => job.at_once(),
            (None, None) if self.is_global() => 0,
            (None, None) => 1,
        }
    }
    pub fn is_global(&self) -> bool {
        self.global.is_some() || self.global_job.is_some()
    }
    /// Returns true for jobs, whose tasks run to completion.
    pub fn is_job(&self) -> bool {
        self.replicated_job.is_some() || self.global_job.is_some()
    }
}

/// Settings for a rolling update or a rollback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    /// 0: all at once.
    pub parallelism: u64,
    pub delay: i64,
    /// `pause`, `continue`, `rollback`; empty is `pause`.
    pub failure_action: String,
    /// 0 is Docker's 5 s.
    pub monitor: i64,
    /// Millionths, so that specs compare exactly; JSON has a fraction.
    #[serde(with = "ratio")]
    pub max_failure_ratio: i32,
    /// `stop-first`, `start-first`; empty is `stop-first`.
    pub order: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortConfig {
    pub name: String,
    /// `tcp`, `udp`, `sctp`; empty is `tcp`.
    pub protocol: String,
    pub target_port: u32,
    /// 0: the cluster chooses from 30000 to 32767.
    pub published_port: u32,
    /// `ingress`, `host`; empty is `ingress`.
    pub publish_mode: String,
    /// The node address or interface name on which the port is published. Empty means all
    /// addresses. An extension of Docker's API.
    #[serde(rename = "HostIP")]
    pub host_ip: String,
}

/// Prefix of a service label that publishes a port on one address or interface, for clients that do
/// not support `HostIP`: `skep.publish.8080=192.0.2.1`.
pub const PUBLISH_LABEL: &str = "skep.publish.";

/// The kernel's maximum length of an interface name.
const INTERFACE_LEN_MAX: usize = 15;

/// Returns `host` if it is an interface name rather than an address. It must begin with a letter,
/// as all kernel-assigned names do.
pub fn interface(host: &str) -> Option<&str> {
    let is_interface = host.starts_with(|c: char| c.is_ascii_alphabetic())
        && host.len() <= INTERFACE_LEN_MAX
        && host
            .chars()
            .all(|c| c.is_ascii_graphic() && !"/:%".contains(c));
    is_interface.then_some(host)
}

impl PortConfig {
    /// Returns true if the port is published on every node, not only where a task runs.
    pub fn is_ingress(&self) -> bool {
        self.publish_mode != "host"
    }
    /// Returns the interface on whose addresses the port is published, if `host_ip` names one.
    pub fn interface(&self) -> Option<&str> {
        interface(&self.host_ip)
    }
    pub fn protocol(&self) -> &str {
        if self.protocol.is_empty() {
            "tcp"
        } else {
            &self.protocol
        }
    }
    /// Fills in the default protocol and publish mode, and the host address from the service's
    /// labels.
    pub fn filled_in(mut self, labels: &Labels) -> Self {
        self.protocol = self.protocol().to_owned();
        if self.publish_mode.is_empty() {
            self.publish_mode = "ingress".into();
        }
        let label = format!("{PUBLISH_LABEL}{}", self.published_port);
        if let Some(address) = labels.get(&label).filter(|_| self.host_ip.is_empty()) {
            self.host_ip = address.clone();
        }
        self
    }
    /// Returns true if the two ports cannot both be published on one node.
    pub fn collides(&self, other: &Self) -> bool {
        let is_same = self.published_port == other.published_port
            && self.protocol() == other.protocol()
            && self.published_port != 0;
        let hosts = [&self.host_ip, &other.host_ip].map(|host| host.parse::<IpAddr>().ok());
        is_same
            && match hosts {
                [Some(one), Some(other)] => {
                    one == other
                        || one.is_ipv4() == other.is_ipv4()
                            && (one.is_unspecified() || other.is_unspecified())
                }
                // At least one has no fixed address, so they overlap unless they name different
                // interfaces.
                _ => match [self.interface(), other.interface()] {
                    [Some(one), Some(other)] => one == other,
                    _ => true,
                },
            }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    /// `vip`, `dnsrr`; empty is `vip`.
    pub mode: String,
    pub ports: Vec<PortConfig>,
}

/// Service label that limits the time from when a task has its image to its first healthy probe, as
/// a Docker duration (`90s`). A slower task fails, so that a stuck update triggers its failure
/// action.
pub const START_TIMEOUT_LABEL: &str = "skep.start-timeout";

/// Service label that chooses which secrets and configs a node stores on its disk.
pub const STORE_LABEL: &str = "skep.store-on-disk";

/// Service label that sets how long a node must be down before its tasks are rescheduled, as a
/// Docker duration (`10m`). Tasks of global and sticky services are never rescheduled this way.
pub const RESCHEDULE_LABEL: &str = "skep.reschedule-after";

/// If `true` on a service, a stack deployment switches to the service's image only once all of its
/// nodes have it. If `true` on a worker, the worker may fetch images that none of its tasks use.
pub const PREFETCH_LABEL: &str = "skep.prefetch";

/// Returns true if these service or node labels enable `PREFETCH_LABEL`.
pub fn is_prefetched(labels: &Labels) -> bool {
    label_bool(labels, PREFETCH_LABEL) == Some(true)
}

/// The desired state of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: Labels,
    pub task_template: TaskSpec,
    pub mode: ServiceMode,
    pub update_config: Option<UpdateConfig>,
    pub rollback_config: Option<UpdateConfig>,
    /// Deprecated location of `TaskTemplate.Networks`.
    pub networks: Vec<NetworkAttachmentConfig>,
    pub endpoint_spec: Option<EndpointSpec>,
}

/// Encoding of privileges in the Raft log. Version 1 stored an `Option` of three fields, which
/// encodes exactly like the first two variants of `Encoded`. Older versions can therefore read
/// privileges that use no newer field, and reject the third variant instead of misreading it.
mod privileges {
    use super::{Privileges, SeccompOpts, SelinuxContext};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    enum Encoded {
        Absent,
        #[serde(rename = "First")]
        V1(bool, Option<SeccompOpts>, Option<SelinuxContext>),
        #[serde(rename = "Second")]
        V2(Privileges),
    }

    pub(super) fn serialize<S: Serializer>(
        privileges: &Option<Privileges>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return privileges.serialize(serializer);
        }
        let encoded = match privileges.clone() {
            None => Encoded::Absent,
            Some(inner) if inner.fits_log_v1() => Encoded::V1(
                inner.no_new_privileges,
                inner.seccomp,
                inner.selinux_context,
            ),
            Some(inner) => Encoded::V2(inner),
        };
        encoded.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Privileges>, D::Error> {
        if deserializer.is_human_readable() {
            return Option::deserialize(deserializer);
        }
        Ok(match Encoded::deserialize(deserializer)? {
            Encoded::Absent => None,
            Encoded::V1(no_new_privileges, seccomp, selinux_context) => Some(Privileges {
                no_new_privileges,
                seccomp,
                selinux_context,
                ..Privileges::default()
            }),
            Encoded::V2(privileges) => Some(privileges),
        })
    }
}

/// Stores a fraction as millionths. JSON uses a float.
mod ratio {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(ratio: &i32, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_f64(f64::from(*ratio) / 1e6)
        } else {
            serializer.serialize_i32(*ratio)
        }
    }

    /// Keeps out-of-range values out of range, so that validation reports them.
    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
        if deserializer.is_human_readable() {
            f64::deserialize(deserializer).map(|ratio| (ratio * 1e6).round() as i32)
        } else {
            i32::deserialize(deserializer)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct CurrentLayout {
        #[serde(with = "privileges")]
        privileges: Option<Privileges>,
        next_field: u8,
    }

    /// The layout of log version 1.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct V1Layout {
        privileges: Option<V1Privileges>,
        next_field: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct V1Privileges {
        no_new_privileges: bool,
        seccomp: Option<SeccompOpts>,
        selinux_context: Option<SelinuxContext>,
    }

    fn encode(value: &impl Serialize) -> Vec<u8> {
        postcard::to_vec(value).unwrap()
    }

    #[test]
    fn privileges_keep_the_v1_encoding_unless_newer_fields_are_set() {
        assert_eq!(
            encode(&CurrentLayout {
                privileges: None,
                next_field: 7
            }),
            encode(&V1Layout {
                privileges: None,
                next_field: 7
            })
        );
        let seccomp = Some(SeccompOpts {
            mode: "custom".into(),
            profile: "e30=".into(),
        });
        let selinux_context = Some(SelinuxContext {
            disable: true,
            ..SelinuxContext::default()
        });
        let v1 = V1Layout {
            privileges: Some(V1Privileges {
                no_new_privileges: true,
                seccomp: seccomp.clone(),
                selinux_context: selinux_context.clone(),
            }),
            next_field: 7,
        };
        let mut privileges = Privileges {
            no_new_privileges: true,
            seccomp,
            selinux_context,
            ..Privileges::default()
        };
        let current = CurrentLayout {
            privileges: Some(privileges.clone()),
            next_field: 7,
        };
        assert_eq!(encode(&current), encode(&v1));
        assert_eq!(postcard::from_bytes(&encode(&v1)), Ok(current));

        privileges.credential_spec = Some(CredentialSpec {
            file: "spec.json".into(),
            ..CredentialSpec::default()
        });
        let extended = CurrentLayout {
            privileges: Some(privileges),
            next_field: 7,
        };
        assert!(postcard::from_bytes::<V1Layout>(&encode(&extended)).is_err());
        assert_eq!(postcard::from_bytes(&encode(&extended)), Ok(extended));
    }
}
