//! Derives a container's `/etc/hosts` and `/etc/resolv.conf` from the node's files, the container's
//! endpoints and its legacy links.

use super::containers::Containers;
use super::etc_files::{ResolvConf, append_extra_hosts, render_hosts};
use super::{AttachRequest, Sandbox, endpoint};
use crate::store::Catalog;
use crate::store::config::{DriverKind, network_config};
use skep_model::EndpointSettings;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The network that has no DNS. Docker's legacy `--link` adds its containers to the hosts file.
const DEFAULT_NETWORK: &str = "bridge";

/// The host files from which containers' `resolv.conf` and `hosts` files are generated.
pub(crate) struct HostFiles {
    pub(crate) resolv_conf: PathBuf,
    /// Used instead of `resolv_conf` if that lists only systemd-resolved's stub.
    pub(crate) resolv_conf_behind_stub: PathBuf,
    pub(crate) hosts: PathBuf,
}

impl Default for HostFiles {
    fn default() -> Self {
        Self {
            resolv_conf: "/etc/resolv.conf".into(),
            resolv_conf_behind_stub: "/run/systemd/resolve/resolv.conf".into(),
            hosts: "/etc/hosts".into(),
        }
    }
}

impl HostFiles {
    /// Returns the contents of the files from which `resolv.conf` is derived.
    pub(crate) fn resolver_files(&self) -> Vec<String> {
        vec![
            read_or_empty(&self.resolv_conf),
            read_or_empty(&self.resolv_conf_behind_stub),
        ]
    }

    /// Returns the addresses of the node's DNS servers.
    pub(crate) fn name_servers(&self) -> Vec<IpAddr> {
        let files = self.resolver_files().into_iter();
        let servers = files.flat_map(|text| ResolvConf::parse(&text).servers);
        servers.filter_map(|server| server.parse().ok()).collect()
    }

    /// Returns the hosts file of a container in the host's network namespace.
    pub(crate) fn host_mode_hosts(&self, request: &AttachRequest) -> String {
        let mut hosts = read_or_empty(&self.hosts);
        append_extra_hosts(&mut hosts, &request.extra_hosts, Some("127.0.0.1"));
        hosts
    }

    /// Returns a container's `resolv.conf`.
    pub(crate) fn render_resolv_conf(
        &self,
        catalog: &Catalog,
        request: &AttachRequest,
        sandbox: &Sandbox,
    ) -> String {
        let mut resolvers = ResolvConf::parse(&read_or_empty(&self.resolv_conf));
        let is_host = sandbox.netns.is_none();
        let has_dns = sandbox.has_dns(catalog);
        if !is_host && !has_dns && resolvers.servers == ["127.0.0.53"] {
            resolvers = ResolvConf::parse(&read_or_empty(&self.resolv_conf_behind_stub));
        }
        let resolvers =
            resolvers.with_overrides(&request.dns, &request.dns_search, &request.dns_options);
        match (has_dns, is_host || !request.dns.is_empty()) {
            (true, _) => resolvers.with_embedded().render(),
            (false, false) => resolvers.without_loopback().render(),
            (false, true) => resolvers.render(),
        }
    }

    /// Stores the text of both files in the sandbox.
    pub(crate) fn render(
        &self,
        catalog: &Catalog,
        containers: &Containers,
        request: &AttachRequest,
        sandbox: &mut Sandbox,
    ) {
        sandbox.resolv_conf = self.render_resolv_conf(catalog, request, sandbox);
        let ordered = endpoint::by_priority(&sandbox.endpoints, &request.mode);
        let addresses: Vec<String> = ordered
            .iter()
            .flat_map(|(_, e)| endpoint::addresses(e))
            .map(|prefix| prefix.addr().to_string())
            .collect();
        let gateway = host_gateway(catalog, ordered.iter().map(|(_, endpoint)| *endpoint));
        let others = [
            request.extra_hosts.clone(),
            linked_hosts(containers, request),
        ]
        .concat();
        let hostname = &request.hostname;
        let domain = &request.domainname;
        sandbox.hosts = render_hosts(&addresses, hostname, domain, &others, gateway.as_deref());
    }
}

/// Returns the node's address for `host-gateway`. Only a bridge's gateway is the node itself. A
/// macvlan network's gateway is the LAN router.
fn host_gateway<'a>(
    catalog: &Catalog,
    mut endpoints: impl Iterator<Item = &'a EndpointSettings>,
) -> Option<String> {
    let bridged = endpoints.find(|item| {
        let network = catalog.get(&item.network_id);
        !item.gateway.is_empty()
            && network.is_some_and(|item| network_config(item).driver == DriverKind::Bridge)
    });
    if let Some(endpoint) = bridged {
        return Some(endpoint.gateway.clone());
    }
    let default_bridge = network_config(catalog.find("bridge").ok()?);
    Some(default_bridge.subnets.first()?.gateway?.to_string())
}

/// Returns the containers that this one links to, in `--add-host` format. Skips those that are
/// not running.
fn linked_hosts(containers: &Containers, request: &AttachRequest) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, alias) in request.links.iter().filter_map(|link| link.split_once(':')) {
        let Some(other) = containers.get(id) else {
            continue;
        };
        let Some(endpoint) = other.sandbox.endpoints.get(DEFAULT_NETWORK) else {
            continue;
        };
        let mut names = vec![alias];
        for name in [other.request.hostname.as_str(), other.request.name.as_str()] {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        let names = names.join(" ");
        let addresses = endpoint::addresses(endpoint);
        lines.extend(
            addresses
                .iter()
                .map(|prefix| format!("{names}:{}", prefix.addr())),
        );
    }
    lines
}

fn read_or_empty(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
