//! The routing mesh on this node: makes each task on the ingress network reply through the node
//! that received the client's connection.
//!
//! Invariant: state that is already correct is not touched, so adding or removing a container does
//! not disturb other flows.

use super::return_path::{self, lacks_default_route};
use super::{OpenPorts, Services};
use crate::kernel::fib_rules::{PolicyRouting, ReturnRoute};
use crate::kernel::links::{LinkOp, Links};
use crate::kernel::netns::{exists, run_in_netns};
use crate::kernel::nft::{Firewall, RETURN_TABLE};
use crate::kernel::sysctl;
use crate::sandbox::Sandbox;
use crate::sandbox::containers::Containers;
use crate::sandbox::endpoint::{addresses, by_priority, gateways};
use ipnet::IpNet;
use skep_base::error::Result;
use skep_model::{EndpointSettings, NetworkId};
use std::collections::{BTreeMap, BTreeSet};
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

/// The return routes in the namespaces of the containers on the ingress network.
#[derive(Default)]
pub(crate) struct IngressRouting {
    /// What was last installed in each container, by container ID.
    installed: BTreeMap<String, (BTreeSet<ReturnRoute>, OpenPorts)>,
    /// The container that the periodic scan checked last.
    scan_cursor: String,
}

impl IngressRouting {
    /// Makes the next reconciliation check this container.
    pub(crate) fn invalidate(&mut self, container: &str) {
        self.installed.remove(container);
    }

    /// Installs return routes in every container on the ingress network, so that replies go through
    /// the ingress node. Failures are logged and retried on the next scan.
    ///
    /// `is_scan` marks the periodic scan, which also rechecks containers whose configuration has
    /// not changed.
    pub(crate) fn reconcile(
        &mut self,
        ingress: &NetworkId,
        containers: &Containers,
        services: &Services,
        is_scan: bool,
    ) {
        let members = containers.iter().filter_map(|(container, attached)| {
            let (netns, endpoint) = on_network(&attached.sandbox, ingress)?;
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
        self.installed
            .retain(|container, _| members.iter().any(|(member, _)| member == container));
        if is_scan && !members.is_empty() {
            let next = members.partition_point(|(container, _)| *container <= self.scan_cursor);
            let count = members.len();
            members.rotate_left(next % count);
            members.truncate(CONTAINERS_PER_SCAN);
            self.scan_cursor = members
                .last()
                .map_or_else(String::new, |last| last.0.clone());
        }
        for (container, member) in members {
            let routes = &services.return_routes;
            let open = services.open_ports(member.task);
            let installed = self.installed.get(&container);
            if !is_scan
                && installed.is_some_and(|(old_routes, old_ports)| {
                    old_routes == routes && *old_ports == open
                })
            {
                continue;
            }
            match install_return_routes(&member, routes, &open) {
                Ok(()) => drop(self.installed.insert(container, (routes.clone(), open))),
                Err(e) => {
                    self.installed.remove(&container);
                    log::warn!(
                        "network: failed to set up the return path of container {container}: {e}"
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
