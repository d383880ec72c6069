//! A container's requested network configuration, and the result of attaching it.
//!
//! Both are plain data that the executor stores in the container's record. That record is the only
//! place where an address is persisted. After an agent restart, `adopt` rebuilds all other tables
//! from it.

pub(crate) mod address_pools;
pub(crate) mod containers;
pub(crate) mod endpoint;
pub(crate) mod etc_contents;
pub(crate) mod etc_files;
pub(crate) mod setup;
pub(crate) mod teardown;

use crate::store::Catalog;
use crate::store::config::network_config;
use serde::{Deserialize, Serialize};
use skep_model::{EndpointSettings, PortBinding};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A container's network configuration, as requested by the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AttachRequest {
    /// The container's full id.
    pub container: String,
    /// The container's name, without Docker's leading slash.
    pub name: String,
    pub hostname: String,
    pub domainname: String,
    /// `HostConfig.NetworkMode`: empty, `default`, `bridge`, `host`, `none`,
    /// `container:ID` (a full id), or a network's name or id.
    pub mode: String,
    /// The requested endpoint settings by network name or ID. The network named by `mode` need not
    /// be listed.
    pub endpoints: BTreeMap<String, EndpointSettings>,
    /// `HostConfig.PortBindings`: the host bindings of each port, such as `80/tcp`.
    pub ports: BTreeMap<String, Vec<PortBinding>>,
    /// `Config.ExposedPorts`: `80/tcp` or `8000-8010/udp`.
    pub exposed: Vec<String>,
    /// `-P`: publishes every exposed port on a host port.
    pub publish_all: bool,
    /// The DNS servers. If empty, the node's servers are used.
    pub dns: Vec<String>,
    pub dns_options: Vec<String>,
    pub dns_search: Vec<String>,
    /// The container runs a service task, so its DNS names come from the service.
    pub is_task: bool,
    /// Each of its networks is to it as an internal one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// The container's Compose project, whose services take precedence in its DNS lookups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Entries of the form `name:ip`. The IP `host-gateway` stands for the bridge's address.
    pub extra_hosts: Vec<String>,
    /// Legacy links on the default bridge, as `ID:ALIAS` with full container IDs.
    pub links: Vec<String>,
}

/// The result of attaching a container. The namespace has its addresses, routes and ports before
/// the container's first process runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sandbox {
    /// The network namespace to join. `None` means the host's namespace.
    pub netns: Option<PathBuf>,
    /// Docker's `SandboxID`. Empty if the namespace belongs to another container.
    pub id: String,
    /// The endpoints by network name, with all addresses assigned.
    pub endpoints: BTreeMap<String, EndpointSettings>,
    /// Exposed and published ports with the host ports that were chosen.
    pub ports: BTreeMap<String, Vec<PortBinding>>,
    /// Text of /etc/resolv.conf.
    pub resolv_conf: String,
    /// Text of /etc/hosts.
    pub hosts: String,
}

impl Sandbox {
    pub(crate) fn publishes_ports(&self) -> bool {
        self.ports.values().any(|bindings| !bindings.is_empty())
    }

    /// Returns whether any of the sandbox's networks provides DNS names.
    pub(crate) fn has_dns(&self, catalog: &Catalog) -> bool {
        let known = self
            .endpoints
            .values()
            .filter_map(|endpoint| catalog.get(&endpoint.network_id));
        known
            .map(network_config)
            .any(|config| config.has_dns && config.driver.has_endpoints())
    }
}

/// A container that was already running when the agent started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LiveContainer {
    pub attach: AttachRequest,
    pub sandbox: Sandbox,
}
