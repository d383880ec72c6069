//! The routing mesh on this node: finds the containers on the ingress network, prefers local
//! backends, and makes each task reply through the node that received the client's connection.
//!
//! Invariant: state that is already correct is not touched, so adding or removing a container does
//! not disturb other flows.

use super::OpenPorts;
use super::return_path::{self, ReturnRoute, lacks_default_route};
use crate::controller::{NetworkController, warn_on_error};
use crate::firewall::PublishedPort;
use crate::kernel::fib_rules::PolicyRouting;
use crate::kernel::links::{LinkOp, Links};
use crate::kernel::netns::{exists, run_in_netns};
use crate::kernel::nft::{Firewall, RETURN_TABLE};
use crate::kernel::sysctl;
use crate::sandbox::Sandbox;
use crate::sandbox::endpoint::{addresses, by_priority, gateways};
use ipnet::IpNet;
use skep_base::error::Result;
use skep_control::discovery::Routes;
use skep_control::model::{EndpointSettings, NetworkId};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

/// A container on the ingress network.
struct IngressContainer<'a> {
    /// The container's name.
    task: &'a str,
    netns: PathBuf,
    addresses: Vec<IpNet>,
    /// The source addresses of its default routes, at most one per IP family.
    default_sources: Vec<IpAddr>,
}

/// Containers checked per periodic scan, in round-robin order. Entering a namespace needs a thread,
/// and an idle node should stay idle.
const CONTAINERS_PER_SCAN: usize = 4;

impl NetworkController {
    /// Returns the ingress network, over which nodes forward clients to tasks on other nodes.
    pub(crate) fn ingress(&self) -> Option<NetworkId> {
        let mut all = self.catalog.all();
        let actual = all.find(|record| record.spec.ingress);
        actual.map(|record| record.id.clone())
    }

    /// Returns the service ports that this node has bound, with their backends. Uses only local
    /// backends if there are any.
    pub(crate) fn service_ports(&self) -> Vec<PublishedPort> {
        let local = self.local_addresses();
        let ports = self.desired_ports().into_iter().filter(|port| {
            let PublishedPort {
                host,
                port: number,
                protocol,
                ..
            } = port.expand_port;
            self.ports.holds(&port.owner, protocol, host, number)
        });
        let ports = ports.map(|port| {
            let mut published = port.expand_port;
            let backends = port.local_targets.iter().chain(&published.targets);
            let mut backends: Vec<(IpAddr, u16)> = backends
                .filter(|(address, _)| local.contains(address))
                .copied()
                .collect();
            if backends
                .iter()
                .all(|(address, _)| self.exited_backends.contains(address))
            {
                backends = published.targets;
            }
            backends.retain(|(address, _)| !self.exited_backends.contains(address));
            published.targets = backends;
            published
        });
        ports.collect()
    }

    /// Addresses of this node's containers.
    pub(crate) fn local_addresses(&self) -> BTreeSet<IpAddr> {
        let containers = self.containers.values();
        let endpoints = containers.flat_map(|attached| attached.sandbox.endpoints.values());
        let prefixes = endpoints.flat_map(addresses);
        prefixes.map(|prefix| prefix.addr()).collect()
    }

    /// Deletes the conntrack entries of containers that have left the cluster. Further packets of
    /// those flows reach another backend, which rejects them instead of leaving the client waiting.
    pub(crate) fn flush_departed(&mut self, routes: &Routes) {
        let current = routes
            .endpoints
            .iter()
            .map(|endpoint| endpoint.address.ip)
            .collect();
        let before = std::mem::replace(&mut self.cluster_addresses, current);
        let gone: BTreeSet<IpAddr> = before
            .difference(&self.cluster_addresses)
            .copied()
            .collect();
        self.flush_container_flows(&gone);
        self.balance.flusher.enqueue_host(gone, false);
    }

    /// Installs return routes in every container on the ingress network, so that replies go through
    /// the ingress node. Failures are logged and retried on the next scan.
    ///
    /// `is_scan` marks the periodic scan, which also rechecks containers whose configuration has
    /// not changed.
    pub(crate) fn reconcile_return_routes(&mut self, is_scan: bool) {
        let Some(ingress) = self.ingress() else {
            return;
        };
        let members = self.containers.iter().filter_map(|(container, attached)| {
            let (netns, endpoint) = on_network(&attached.sandbox, &ingress)?;
            let sources = default_sources(&attached.sandbox, &attached.request.mode);
            let member = IngressContainer {
                task: &attached.request.name,
                netns,
                addresses: addresses(&endpoint),
                default_sources: sources,
            };
            Some((container.clone(), member))
        });
        let mut members: Vec<(String, IngressContainer)> = members.collect();
        self.return_routes
            .retain(|container, _| members.iter().any(|(members, _)| members == container));
        if is_scan && !members.is_empty() {
            let next =
                members.partition_point(|(container, _)| *container <= self.return_scan_cursor);
            let count = members.len();
            members.rotate_left(next % count);
            members.truncate(CONTAINERS_PER_SCAN);
            self.return_scan_cursor = members
                .last()
                .map_or_else(String::new, |last| last.0.clone());
        }
        for (container, member) in members {
            let (routes, open) = (
                &self.services.return_routes,
                self.services.open_ports(member.task),
            );
            let installed = self.return_routes.get(&container);
            if !is_scan
                && installed.is_some_and(|(old_routes, old_ports)| {
                    old_routes == routes && *old_ports == open
                })
            {
                continue;
            }
            match install_return_routes(&member, routes, &open) {
                Ok(()) => drop(self.return_routes.insert(container, (routes.clone(), open))),
                Err(e) => {
                    self.return_routes.remove(&container);
                    warn_on_error(
                        &format!("failed to set up the return path of container {container}"),
                        Err(e),
                    );
                }
            }
        }
    }
}

/// Returns a container's own namespace and its endpoint on the network.
fn on_network(sandbox: &Sandbox, network: &NetworkId) -> Option<(PathBuf, EndpointSettings)> {
    // An empty ID means that the namespace belongs to another container.
    let netns = sandbox.netns.clone().filter(|_| !sandbox.id.is_empty())?;
    let mut endpoints = sandbox.endpoints.values();
    let endpoint = endpoints.find(|endpoint| endpoint.network_id == network.0)?;
    (exists(&netns) && !addresses(endpoint).is_empty()).then(|| (netns, endpoint.clone()))
}

/// Returns the source addresses of a container's default routes.
fn default_sources(sandbox: &Sandbox, mode: &str) -> Vec<IpAddr> {
    let ordered = by_priority(&sandbox.endpoints, mode);
    let first_source = |is_v4: bool| {
        let mut out = ordered.iter().filter(|(_, endpoint)| {
            let mut gateways = gateways(endpoint).into_iter();
            gateways.any(|gateway| gateway.is_ipv4() == is_v4)
        });
        let own = addresses(out.next()?.1).into_iter();
        let mut own = own.map(|prefix| prefix.addr());
        own.find(|address| address.is_ipv4() == is_v4)
    };
    [first_source(true), first_source(false)]
        .into_iter()
        .flatten()
        .collect()
}

/// Reconciles a namespace's return routes with `routes`, and its allowed ports with `open`.
fn install_return_routes(
    member: &IngressContainer<'_>,
    routes: &BTreeSet<ReturnRoute>,
    open: &OpenPorts,
) -> Result<()> {
    let own: Vec<IpAddr> = member
        .addresses
        .iter()
        .map(|prefix| prefix.addr())
        .collect();
    // Skip routes for an IP family that the container does not have.
    let has = |is_v4: bool| own.iter().any(|address| address.is_ipv4() == is_v4);
    let routes: BTreeSet<ReturnRoute> = routes
        .iter()
        .copied()
        .filter(|route| has(route.gateway.is_ipv4()))
        .collect();
    run_in_netns(&member.netns, || {
        let actual = Links::open()?.snapshot()?;
        let mut assigned = actual.addresses.iter();
        let index = assigned.find(|(_, assigned)| own.contains(&assigned.addr()));
        let index = index.map(|(index, _)| *index);
        let Some(link) = actual.links.iter().find(|link| Some(link.index) == index) else {
            return Ok(());
        };
        // Clients can have any address, and a container on internal networks has no route to them.
        // The kernel uses the larger of the two `rp_filter` values.
        for name in ["all", &link.name] {
            let _ = sysctl::set(&format!("net/ipv4/conf/{name}/rp_filter"), "0");
        }
        // Without a default route, a reply fails before it can be marked.
        let closed = own
            .iter()
            .filter(|own| lacks_default_route(**own, &member.default_sources));
        let default_routes = closed.filter_map(|own| {
            let mut routes = routes.iter();
            let route = routes.find(|route| route.gateway.is_ipv4() == own.is_ipv4())?;
            Some(LinkOp::SetDefaultRoute {
                name: link.name.clone(),
                gateway: route.gateway,
            })
        });
        Links::open()?.apply(&default_routes.collect::<Vec<_>>())?;
        let mut policy = PolicyRouting::open()?;
        let actual = policy.snapshot()?;
        policy.apply(&return_path::plan(&routes, link.index, &actual), link.index)?;
        let rules =
            return_path::ruleset(&link.name, &member.addresses, &member.default_sources, open);
        Firewall::open()?.apply_to(RETURN_TABLE, &rules)
    })
}
