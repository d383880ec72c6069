//! The routing mesh on this node: finds the containers on the ingress network, prefers local
//! backends, and makes each task reply through the node that received the client's connection.
//!
//! Invariant: state that is already correct is not touched, so adding or removing a container does
//! not disturb other flows.

use super::attach::Sandbox;
use super::core::{Core, warn};
use super::endpoint::{addresses, gateways, in_order};
use super::fib_rules::Policy;
use super::links::{Links, Operation};
use super::netns::{exists, within};
use super::nft::{Firewall, Prefix, RETURN_TABLE};
use super::return_path::{self, Way, is_closed};
use super::rules::Published;
use super::services::OpenPorts;
use super::sysctl;
use crate::error::Result;
use skep_control::model::{EndpointSettings, NetworkId};
use skep_control::routes::Routes;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

/// A container on the ingress network.
struct Place<'a> {
    /// The container's name.
    task: &'a str,
    netns: PathBuf,
    own: Vec<Prefix>,
    /// The source addresses of its default routes, at most one per IP family.
    out: Vec<IpAddr>,
}

/// Containers checked per periodic scan, in round-robin order. Entering a namespace needs a thread,
/// and an idle node should stay idle.
const LOOKS_AT_ONCE: usize = 4;

impl Core {
    /// Returns the ingress network, over which nodes forward clients to tasks on other nodes.
    pub(super) fn ingress(&self) -> Option<NetworkId> {
        let mut all = self.catalog.all();
        let found = all.find(|record| record.spec.ingress);
        found.map(|record| record.id.clone())
    }

    /// Returns the service ports that this node has bound, with their backends. Uses only local
    /// backends if there are any.
    pub(super) fn service_ports(&self) -> Vec<Published> {
        let near = self.own_addresses();
        let ports = self.wanted_ports().into_iter().filter(|port| {
            let Published {
                host,
                port: number,
                protocol,
                ..
            } = port.published;
            self.ports.holds(&port.owner, protocol, host, number)
        });
        let ports = ports.map(|port| {
            let mut published = port.published;
            let here = port.near.iter().chain(&published.targets);
            let mut here: Vec<(IpAddr, u16)> = here
                .filter(|(address, _)| near.contains(address))
                .copied()
                .collect();
            if here.iter().all(|(address, _)| self.ended.contains(address)) {
                here = published.targets;
            }
            here.retain(|(address, _)| !self.ended.contains(address));
            published.targets = here;
            published
        });
        ports.collect()
    }

    /// Addresses of this node's containers.
    pub(super) fn own_addresses(&self) -> BTreeSet<IpAddr> {
        let containers = self.containers.values();
        let endpoints = containers.flat_map(|attached| attached.sandbox.endpoints.values());
        let prefixes = endpoints.flat_map(addresses);
        prefixes.map(|prefix| prefix.address).collect()
    }

    /// Deletes the conntrack entries of containers that have left the cluster. Further packets of
    /// those flows reach another backend, which rejects them instead of leaving the client waiting.
    pub(super) fn flush_gone(&mut self, routes: &Routes) {
        let living = routes.endpoints.iter().map(|of| of.address.ip).collect();
        let before = std::mem::replace(&mut self.living, living);
        let gone: BTreeSet<IpAddr> = before.difference(&self.living).copied().collect();
        self.forget_dead_inside(&gone);
        self.balance.forgetting.add_here(gone, false);
    }

    /// Installs return routes in every container on the ingress network, so that replies go through
    /// the ingress node. Failures are logged and retried on the next scan.
    ///
    /// `is_look` marks the periodic scan, which also rechecks containers whose configuration has
    /// not changed.
    pub(super) fn reconcile_returns(&mut self, is_look: bool) {
        let Some(ingress) = self.ingress() else {
            return;
        };
        let wired = self.containers.iter().filter_map(|(container, attached)| {
            let (netns, endpoint) = on_network(&attached.sandbox, &ingress)?;
            let out = way_out(&attached.sandbox, &attached.wish.mode);
            let place = Place {
                task: &attached.wish.name,
                netns,
                own: addresses(&endpoint),
                out,
            };
            Some((container.clone(), place))
        });
        let mut wired: Vec<(String, Place)> = wired.collect();
        self.returning
            .retain(|container, _| wired.iter().any(|(wired, _)| wired == container));
        if is_look && !wired.is_empty() {
            let next = wired.partition_point(|(container, _)| *container <= self.looked_at);
            let count = wired.len();
            wired.rotate_left(next % count);
            wired.truncate(LOOKS_AT_ONCE);
            self.looked_at = wired.last().map_or_else(String::new, |last| last.0.clone());
        }
        for (container, place) in wired {
            let (ways, open) = (&self.services.ways, self.services.open_ports(place.task));
            let told = self.returning.get(&container);
            if !is_look && told.is_some_and(|(led, known)| led == ways && *known == open) {
                continue;
            }
            match lead_back(&place, ways, &open) {
                Ok(()) => drop(self.returning.insert(container, (ways.clone(), open))),
                Err(e) => {
                    self.returning.remove(&container);
                    warn(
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
fn way_out(sandbox: &Sandbox, mode: &str) -> Vec<IpAddr> {
    let ordered = in_order(&sandbox.endpoints, mode);
    let first_of = |is_v4: bool| {
        let mut out = ordered.iter().filter(|(_, endpoint)| {
            let mut gateways = gateways(endpoint).into_iter();
            gateways.any(|gateway| gateway.is_ipv4() == is_v4)
        });
        let own = addresses(out.next()?.1).into_iter();
        let mut own = own.map(|prefix| prefix.address);
        own.find(|address| address.is_ipv4() == is_v4)
    };
    [first_of(true), first_of(false)]
        .into_iter()
        .flatten()
        .collect()
}

/// Reconciles a namespace's return routes with `ways`, and its allowed ports with `open`.
fn lead_back(place: &Place<'_>, ways: &BTreeSet<Way>, open: &OpenPorts) -> Result<()> {
    let own: Vec<IpAddr> = place.own.iter().map(|prefix| prefix.address).collect();
    // Skip routes for an IP family that the container does not have.
    let has = |is_v4: bool| own.iter().any(|address| address.is_ipv4() == is_v4);
    let ways: BTreeSet<Way> = ways
        .iter()
        .copied()
        .filter(|way| has(way.gateway.is_ipv4()))
        .collect();
    within(&place.netns, || {
        let found = Links::open()?.found()?;
        let mut held = found.addresses.iter();
        let index = held.find(|(_, held)| own.contains(&held.address));
        let index = index.map(|(index, _)| *index);
        let Some(link) = found.links.iter().find(|link| Some(link.index) == index) else {
            return Ok(());
        };
        // Clients can have any address, and a container on internal networks has no route to them.
        // The kernel uses the larger of the two `rp_filter` values.
        for name in ["all", &link.name] {
            let _ = sysctl::set(&format!("net/ipv4/conf/{name}/rp_filter"), "0");
        }
        // Without a default route, a reply fails before it can be marked.
        let closed = own.iter().filter(|own| is_closed(**own, &place.out));
        let begin = closed.filter_map(|own| {
            let mut ways = ways.iter();
            let way = ways.find(|way| way.gateway.is_ipv4() == own.is_ipv4())?;
            Some(Operation::DefaultRoute {
                name: link.name.clone(),
                gateway: way.gateway,
            })
        });
        Links::open()?.apply(&begin.collect::<Vec<_>>())?;
        let mut policy = Policy::open()?;
        let found = policy.found()?;
        policy.apply(&return_path::plan(&ways, link.index, &found), link.index)?;
        let rules = return_path::ruleset(&link.name, &place.own, &place.out, open);
        Firewall::open()?.apply_to(RETURN_TABLE, &rules)
    })
}
