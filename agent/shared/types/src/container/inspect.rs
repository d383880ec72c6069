//! The response to `GET /containers/{id}/json`, with the same members and omissions as Docker's.

use super::create::{HealthConfigRequest, NIL_LISTS, mount_object};
use crate::go_json::{Object, is_default, null_if_empty};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use skep_model::{Config, EndpointSettings, HostConfig, PortBinding, WallTime};
use std::collections::BTreeMap;

/// A container's configuration and state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerInspect {
    pub app_armor_profile: String,
    pub args: Vec<String>,
    pub config: InspectConfig,
    pub created: WallTime,
    pub driver: String,
    #[serde(rename = "ExecIDs", serialize_with = "null_if_empty")]
    pub exec_ids: Vec<String>,
    pub graph_driver: GraphDriver,
    #[serde(serialize_with = "serialize_host_config")]
    pub host_config: HostConfig,
    pub hostname_path: String,
    pub hosts_path: String,
    pub id: String,
    /// The image's ID.
    pub image: String,
    pub log_path: String,
    pub mount_label: String,
    pub mounts: Vec<MountPoint>,
    /// With a leading slash.
    pub name: String,
    pub network_settings: NetworkSettings,
    /// The program that the container runs.
    pub path: String,
    /// The operating system.
    pub platform: String,
    pub process_label: String,
    pub resolv_conf_path: String,
    pub restart_count: u64,
    /// Bytes in all layers, if sizes were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub size_root_fs: Option<i64>,
    /// Bytes in the writable layer, if sizes were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub size_rw: Option<i64>,
    pub state: ContainerState,
}

/// The `Config` member: the settings of the create request, and the legacy MAC address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InspectConfig {
    #[serde(flatten)]
    pub settings: Config,
    /// The address requested on the container's first network. Clients older than API 1.44 read it
    /// here, and Docker reports it for all versions.
    pub mac_address: String,
}

impl Serialize for InspectConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let health = self
            .settings
            .healthcheck
            .as_ref()
            .map(|config| HealthConfigRequest { config });
        Object::of(&self.settings)
            .with("Healthcheck", health)
            .with("MacAddress", &self.mac_address)
            .omit_empty(&[
                "ExposedPorts",
                "MacAddress",
                "NetworkDisabled",
                "Shell",
                "StopSignal",
            ])
            .omit_null(&["Healthcheck", "StopTimeout"])
            .null_empty(&["Cmd", "Entrypoint", "Env", "OnBuild", "Volumes"])
            .serialize(serializer)
    }
}

fn serialize_host_config<S: Serializer>(
    host: &HostConfig,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    const WINDOWS_LIMITS: [&str; 4] = [
        "CpuCount",
        "CpuPercent",
        "IOMaximumBandwidth",
        "IOMaximumIOps",
    ];
    let mounts: Vec<Object> = host.mounts.iter().map(mount_object).collect();
    let object = Object::of(host)
        .with("Mounts", mounts)
        .omit_empty(&["Annotations", "Mounts", "StorageOpt", "Sysctls", "Tmpfs"])
        .omit_null(&["Init"])
        .null_empty(NIL_LISTS)
        .null_empty(&["Binds"]);
    WINDOWS_LIMITS
        .into_iter()
        .fold(object, |object, name| object.with(name, 0))
        .serialize(serializer)
}

/// The state of a container's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    pub dead: bool,
    /// Why the container failed to start.
    pub error: String,
    pub exit_code: i64,
    pub finished_at: WallTime,
    #[serde(skip_serializing_if = "is_default")]
    pub health: Option<Health>,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub paused: bool,
    pub pid: i64,
    pub restarting: bool,
    /// Also true while the container is paused or restarting.
    pub running: bool,
    pub started_at: WallTime,
    /// Such as `running`.
    pub status: String,
}

/// The results of a container's health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    pub failing_streak: u32,
    pub log: Vec<HealthProbe>,
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
}

/// One run of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthProbe {
    pub end: WallTime,
    pub exit_code: i64,
    pub output: String,
    pub start: WallTime,
}

/// The storage driver of a container or image, and its directories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GraphDriver {
    pub data: BTreeMap<String, String>,
    pub name: String,
}

/// A volume, bind mount or tmpfs in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    pub destination: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    pub mode: String,
    /// The volume's name.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub propagation: String,
    #[serde(rename = "RW")]
    pub writable: bool,
    pub source: String,
    #[serde(rename = "Type")]
    pub kind: String,
}

/// A container's networks and ports. The addresses at this level are legacy members, which describe
/// only the default bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    pub bridge: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u8,
    pub hairpin_mode: bool,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
    #[serde(rename = "LinkLocalIPv6Address")]
    pub link_local_ipv6_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    pub link_local_ipv6_prefix_len: u8,
    pub mac_address: String,
    /// By network name.
    #[serde(serialize_with = "serialize_endpoints")]
    pub networks: BTreeMap<String, EndpointSettings>,
    /// Where each exposed port, such as `80/tcp`, is published.
    #[serde(serialize_with = "serialize_ports")]
    pub ports: BTreeMap<String, Vec<PortBinding>>,
    #[serde(rename = "SandboxID")]
    pub sandbox_id: String,
    pub sandbox_key: String,
    #[serde(rename = "SecondaryIPAddresses")]
    pub secondary_ip_addresses: Option<Vec<SecondaryAddress>>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    pub secondary_ipv6_addresses: Option<Vec<SecondaryAddress>>,
}

/// An additional address on the default bridge. skep assigns none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecondaryAddress {
    pub addr: String,
    pub prefix_len: u8,
}

pub(super) fn serialize_endpoints<S: Serializer>(
    endpoints: &BTreeMap<String, EndpointSettings>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let endpoints = endpoints.iter();
    serializer.collect_map(
        endpoints.map(|(network, endpoint)| (network, GoEndpoint { settings: endpoint })),
    )
}

/// Serializes an endpoint as Docker does. It does not use [`Object`], which would be a fifth of the
/// cost of listing containers.
struct GoEndpoint<'a> {
    settings: &'a EndpointSettings,
}

impl Serialize for GoEndpoint<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fn or_null<T: Default + PartialEq>(value: &T) -> Option<&T> {
            (!is_default(value)).then_some(value)
        }
        let endpoint = self.settings;
        let ipam = endpoint.ipam_config.as_ref();
        let ipam = ipam.map(|ipam| Object::of(ipam).omit_all_empty());
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("Aliases", &or_null(&endpoint.aliases))?;
        map.serialize_entry("DNSNames", &or_null(&endpoint.dns_names))?;
        map.serialize_entry("DriverOpts", &or_null(&endpoint.driver_opts))?;
        map.serialize_entry("EndpointID", &endpoint.endpoint_id)?;
        map.serialize_entry("Gateway", &endpoint.gateway)?;
        map.serialize_entry("GlobalIPv6Address", &endpoint.global_ipv6_address)?;
        map.serialize_entry("GlobalIPv6PrefixLen", &endpoint.global_ipv6_prefix_len)?;
        map.serialize_entry("GwPriority", &endpoint.gw_priority)?;
        map.serialize_entry("IPAMConfig", &ipam)?;
        map.serialize_entry("IPAddress", &endpoint.ip_address)?;
        map.serialize_entry("IPPrefixLen", &endpoint.ip_prefix_len)?;
        map.serialize_entry("IPv6Gateway", &endpoint.ipv6_gateway)?;
        map.serialize_entry("Links", &or_null(&endpoint.links))?;
        map.serialize_entry("MacAddress", &endpoint.mac_address)?;
        map.serialize_entry("NetworkID", &endpoint.network_id)?;
        map.end()
    }
}

/// Writes `null` for a port that is exposed but not published.
fn serialize_ports<S: Serializer>(
    ports: &BTreeMap<String, Vec<PortBinding>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let ports = ports.iter();
    serializer.collect_map(ports.map(|(port, to)| (port, (!to.is_empty()).then_some(to))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_has_all_its_members_in_order() {
        let text = |name: &str| name.to_owned();
        let full = EndpointSettings {
            ipam_config: None,
            links: vec![text("a")],
            aliases: vec![text("b")],
            driver_opts: [(text("c"), text("d"))].into(),
            gw_priority: 1,
            network_id: text("e"),
            endpoint_id: text("f"),
            gateway: text("g"),
            ip_address: text("h"),
            ip_prefix_len: 2,
            ipv6_gateway: text("i"),
            global_ipv6_address: text("j"),
            global_ipv6_prefix_len: 3,
            mac_address: text("k"),
            dns_names: vec![text("l")],
        };
        for endpoint in [full, EndpointSettings::default()] {
            let lists = ["Aliases", "DNSNames", "DriverOpts", "Links"];
            assert_eq!(
                serde_json::to_string(&GoEndpoint {
                    settings: &endpoint
                })
                .unwrap(),
                serde_json::to_string(&Object::of(&endpoint).null_empty(&lists)).unwrap()
            );
        }
    }
}
