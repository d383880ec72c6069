//! A container's requested network configuration, and the result of attaching it.
//!
//! Both are plain data that the executor stores in the container's record. That record is the only
//! place where an address is persisted. After an agent restart, `adopt` rebuilds all other tables
//! from it.

use serde::{Deserialize, Serialize};
use skep_control::model::{EndpointSettings, PortBinding};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A container's network configuration, as requested by the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AttachRequest {
    /// The container's full id.
    pub(crate) container: String,
    /// The container's name, without Docker's leading slash.
    pub(crate) name: String,
    pub(crate) hostname: String,
    pub(crate) domainname: String,
    /// `HostConfig.NetworkMode`: empty, `default`, `bridge`, `host`, `none`,
    /// `container:ID` (a full id), or a network's name or id.
    pub(crate) mode: String,
    /// The requested endpoint settings by network name or ID. The network named by `mode` need not
    /// be listed.
    pub(crate) endpoints: BTreeMap<String, EndpointSettings>,
    /// `HostConfig.PortBindings`: the host bindings of each port, such as `80/tcp`.
    pub(crate) ports: BTreeMap<String, Vec<PortBinding>>,
    /// `Config.ExposedPorts`: `80/tcp` or `8000-8010/udp`.
    pub(crate) exposed: Vec<String>,
    /// `-P`: publishes every exposed port on a host port.
    pub(crate) publish_all: bool,
    /// The DNS servers. If empty, the node's servers are used.
    pub(crate) dns: Vec<String>,
    pub(crate) dns_options: Vec<String>,
    pub(crate) dns_search: Vec<String>,
    /// The container runs a service task, so its DNS names come from the service.
    pub(crate) is_task: bool,
    /// Entries of the form `name:ip`. The IP `host-gateway` stands for the bridge's address.
    pub(crate) extra_hosts: Vec<String>,
    /// Legacy links on the default bridge, as `ID:ALIAS` with full container IDs.
    pub(crate) links: Vec<String>,
}

/// The result of attaching a container. The namespace has its addresses, routes and ports before
/// the container's first process runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sandbox {
    /// The network namespace to join. `None` means the host's namespace.
    pub(crate) netns: Option<PathBuf>,
    /// Docker's `SandboxID`. Empty if the namespace belongs to another container.
    pub(crate) id: String,
    /// The endpoints by network name, with all addresses assigned.
    pub(crate) endpoints: BTreeMap<String, EndpointSettings>,
    /// Exposed and published ports with the host ports that were chosen.
    pub(crate) ports: BTreeMap<String, Vec<PortBinding>>,
    /// Text of /etc/resolv.conf.
    pub(crate) resolv_conf: String,
    /// Text of /etc/hosts.
    pub(crate) hosts: String,
}

/// A container that was already running when the agent started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LiveContainer {
    pub(crate) attach: AttachRequest,
    pub(crate) sandbox: Sandbox,
}
