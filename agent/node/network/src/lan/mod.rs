//! Keeps container networks from hiding the node's LAN.
//!
//! A bridge's subnet may come to overlap the LAN at any time, and the same address may then exist
//! on both. The bridge is then *confined*: the host's routing tables know only the LAN, and the
//! bridge's routes move to a table that only marked packets use. Nothing changes inside containers
//! or between nodes, so no container restarts and each node decides alone.
//!
//! This file finds the overlaps, and does no I/O.
//!
//! Invariant: a node without an overlap has none of the routes and rules of this module.

mod routing;
pub(crate) mod rules;

pub(crate) use routing::{Confinement, return_routes};

use crate::cidr;
use crate::kernel::host_routes::{Route, TABLE_LOCAL, is_specific};
use crate::kernel::links::{Link, LinkSnapshot};
use ipnet::IpNet;
use skep_model::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// A subnet of a bridge that overlaps the LAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Confined {
    pub(crate) bridge: String,
    /// The node's address on the bridge, with the subnet's prefix length.
    pub(crate) address: IpNet,
}

/// What a subnet would hide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overlap<'a> {
    Subnet(&'a str, IpNet),
    Route(IpNet),
    Node(IpAddr),
    Resolver(IpAddr),
}

impl fmt::Display for Overlap<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subnet(link, subnet) => write!(f, "this node's own LAN ({subnet} on {link})"),
            Self::Route(prefix) => write!(f, "this node's route to {prefix}"),
            Self::Node(address) => write!(f, "the node at {address}"),
            Self::Resolver(address) => write!(f, "this node's DNS server {address}"),
        }
    }
}

/// The addresses that the node must reach through its own interfaces.
#[derive(Default)]
pub(crate) struct Lan {
    /// The subnets by interface name and by whether they are IPv6. An interface that has lost its
    /// lease keeps its entry, because it is probably still on that LAN.
    subnets: BTreeMap<(String, bool), Vec<IpNet>>,
    /// The indexes of the links other than loopback and skep's bridges.
    links: BTreeSet<u32>,
    /// The destinations and gateways of the routes over those links, also in a VPN's own table.
    routes: BTreeSet<IpNet>,
    nodes: BTreeMap<NodeId, IpAddr>,
    resolvers: Vec<IpAddr>,
}

impl Lan {
    pub(crate) fn set_links(&mut self, snapshot: &LinkSnapshot) {
        let is_inner = |link: &Link| link.name == "lo" || link.is_bridge && link.owner().is_some();
        let outer = snapshot.links.iter().filter(|link| !is_inner(link));
        let names: BTreeMap<u32, &String> = outer.map(|link| (link.index, &link.name)).collect();
        let mut current: BTreeMap<(String, bool), Vec<IpNet>> = BTreeMap::new();
        for (index, address) in &snapshot.addresses {
            if let Some(name) = names.get(index).filter(|_| !cidr::is_link_local(address)) {
                let key = ((*name).clone(), address.addr().is_ipv6());
                current.entry(key).or_default().push(address.trunc());
            }
        }
        self.subnets
            .retain(|(name, _), _| snapshot.link(name).is_some());
        // A floating address outlasts the lease for a moment, and says nothing new about the LAN.
        current.retain(|key, new| {
            let old = self.subnets.get(key).map_or(&[][..], Vec::as_slice);
            let is_host = |it: &IpNet| it.prefix_len() == it.max_prefix_len();
            !new.iter()
                .all(|it| is_host(it) && old.iter().any(|old| !is_host(old) && old.contains(it)))
        });
        self.subnets.extend(current);
        self.links = names.into_keys().collect();
    }

    /// Sets the host's routes and DNS servers. Returns whether they changed.
    pub(crate) fn set_routes(&mut self, routes: &[Route], resolvers: Vec<IpAddr>) -> bool {
        let routes: BTreeSet<IpNet> = routes
            .iter()
            .filter(|route| route.table != TABLE_LOCAL && self.links.contains(&route.link))
            .flat_map(|route| [Some(route.destination), route.gateway.map(IpNet::from)])
            .flatten()
            .filter(is_specific)
            .collect();
        let has_changed = routes != self.routes || resolvers != self.resolvers;
        self.routes = routes;
        self.resolvers = resolvers;
        has_changed
    }

    /// Sets the other nodes' addresses. An absent node within a `confined` subnet is remembered,
    /// because it could not return otherwise.
    pub(crate) fn set_nodes<'a>(
        &mut self,
        nodes: impl Iterator<Item = (&'a NodeId, IpAddr)>,
        confined: &[Confined],
    ) {
        self.nodes
            .retain(|_, node| confined.iter().any(|it| it.address.contains(&*node)));
        self.nodes
            .extend(nodes.map(|(node, address)| (node.clone(), address)));
    }

    /// Returns the names of the interfaces that are on a LAN.
    pub(crate) fn interfaces(&self) -> BTreeSet<&str> {
        self.subnets.keys().map(|(name, _)| name.as_str()).collect()
    }

    /// Returns everything that a new subnet must avoid.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        let hosts = self.nodes.values().chain(&self.resolvers);
        let subnets = self.subnets.values().flatten().chain(&self.routes).copied();
        subnets.chain(hosts.map(|host| IpNet::from(*host)))
    }

    /// Returns something that a bridge on `subnet` would hide.
    pub(crate) fn overlap(&self, subnet: IpNet) -> Option<Overlap<'_>> {
        let lan = self.subnets.iter().find_map(|((link, _), lans)| {
            let lan = lans.iter().find(|lan| cidr::overlaps(**lan, subnet))?;
            Some(Overlap::Subnet(link, *lan))
        });
        let route = self.routes.iter().find(|it| cidr::overlaps(**it, subnet));
        let node = self.nodes.values().find(|it| subnet.contains(*it));
        let resolver = self.resolvers.iter().find(|it| subnet.contains(*it));
        lan.or(route.copied().map(Overlap::Route))
            .or(node.copied().map(Overlap::Node))
            .or(resolver.copied().map(Overlap::Resolver))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn eth0(addresses: &[&str]) -> LinkSnapshot {
        let link = Link {
            index: 2,
            name: "eth0".into(),
            ..Link::default()
        };
        LinkSnapshot {
            links: vec![link],
            addresses: addresses.iter().map(|it| (2, net(it))).collect(),
        }
    }

    #[test]
    fn finds_whatever_a_subnet_would_hide() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut lan = Lan::default();
        lan.set_links(&eth0(&["10.1.0.9/16", "fd00::9/64"]));
        let routes = ["0.0.0.0/0", "0.0.0.0/1", "10.3.0.0/24", "10.7.0.0/16"].map(|to| Route {
            table: 52,
            destination: net(to),
            gateway: Some(ip("10.2.0.1")),
            link: 2,
            is_local: false,
        });
        lan.set_routes(&routes, vec![ip("10.4.0.53")]);
        lan.set_nodes([(&"n".into(), ip("10.5.0.7"))].into_iter(), &[]);
        let own = |subnet| Some(Overlap::Subnet("eth0", net(subnet)));
        for (subnet, expected) in [
            ("10.1.7.0/24", own("10.1.0.0/16")),
            ("10.0.0.0/15", own("10.1.0.0/16")),
            ("fd00::/80", own("fd00::/64")),
            ("10.2.0.0/24", Some(Overlap::Route(net("10.2.0.1/32")))),
            ("10.3.0.0/24", Some(Overlap::Route(net("10.3.0.0/24")))),
            ("10.4.0.0/24", Some(Overlap::Resolver(ip("10.4.0.53")))),
            ("10.5.0.0/24", Some(Overlap::Node(ip("10.5.0.7")))),
            ("10.6.0.0/24", None),
            ("10.7.1.0/24", Some(Overlap::Route(net("10.7.0.0/16")))),
        ] {
            assert_eq!(lan.overlap(net(subnet)), expected, "{subnet}");
        }
    }

    #[test]
    fn a_lan_counts_until_its_interface_gets_another() {
        let mut lan = Lan::default();
        for (addresses, overlaps) in [
            (&["10.0.0.9/24"][..], true),
            (&["fd00::9/64"], true),
            (&["10.9.0.9/24"], false),
        ] {
            lan.set_links(&eth0(addresses));
            assert_eq!(lan.overlap(net("10.0.0.0/24")).is_some(), overlaps);
        }
    }
}
