//! Computes the operations that turn the kernel's links into the desired bridges, tunnels and
//! endpoints. No I/O.
//!
//! Invariant: planning again after applying a plan yields no operations.

use crate::cidr::is_link_local;
use crate::kernel::bridge_port::BridgePortKind;
use crate::kernel::links::{ALIAS_PREFIX, Link, LinkOp, LinkSnapshot, Vxlan};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// A desired bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredBridge {
    pub(crate) name: String,
    pub(crate) network: String,
    /// The gateway addresses, each with its subnet's prefix length.
    pub(crate) addresses: Vec<IpNet>,
    pub(crate) mac: [u8; 6],
    /// 0 uses the kernel's default.
    pub(crate) mtu: u32,
}

/// A desired bridge port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredPort {
    /// The link's name. For a container, this is the host end of its veth.
    pub(crate) name: String,
    pub(crate) bridge: String,
    pub(crate) port_kind: BridgePortKind,
    /// 0 uses the kernel's default.
    pub(crate) mtu: u32,
}

/// A desired tunnel device, attached to its network's bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredTunnel {
    pub(crate) network: String,
    /// `None` means a TAP device, whose frames are sent in QUIC datagrams.
    pub(crate) vxlan: Option<Vxlan>,
    pub(crate) port: DesiredPort,
}

/// The desired links of the host namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DesiredLinks {
    pub(crate) bridges: Vec<DesiredBridge>,
    pub(crate) tunnels: Vec<DesiredTunnel>,
    pub(crate) ports: Vec<DesiredPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LinkPlan {
    pub(crate) operations: Vec<LinkOp>,
    /// The operations for each tunnel, by device name. They are separate so that one failing tunnel
    /// does not block the others.
    pub(crate) tunnels: BTreeMap<String, Vec<LinkOp>>,
    /// Ports whose veth does not exist and must be created.
    pub(crate) missing: BTreeSet<String>,
}

/// The alias that marks a network's bridge.
pub(super) fn bridge_alias(network: &str) -> String {
    format!("{ALIAS_PREFIX} {network}")
}

/// The alias that marks a container's veth.
pub(crate) fn veth_alias(network: &str, container: &str) -> String {
    format!("{ALIAS_PREFIX} {network} {container}")
}

/// Returns the changes needed in the host namespace.
pub(crate) fn plan(desired: &DesiredLinks, actual: &LinkSnapshot) -> LinkPlan {
    let mut plan = LinkPlan::default();
    plan_removals(desired, actual, &mut plan.operations);
    for bridge in &desired.bridges {
        plan_bridge(bridge, actual, &mut plan.operations);
    }
    for tunnel in &desired.tunnels {
        let operations = plan_tunnel(tunnel, actual);
        if !operations.is_empty() {
            plan.tunnels.insert(tunnel.port.name.clone(), operations);
        }
    }
    for port in &desired.ports {
        if actual.link(&port.name).is_none() {
            plan.missing.insert(port.name.clone());
        }
        plan_port(port, actual, &mut plan.operations);
    }
    plan
}

/// Returns operations that restore the routes to bridge subnets that are missing from `routes`.
pub(crate) fn plan_missing_routes(bridges: &[DesiredBridge], routes: &[IpNet]) -> Vec<LinkOp> {
    let mut operations = Vec::new();
    for bridge in bridges {
        let subnets = bridge.addresses.iter().map(|address| address.trunc());
        let missing = subnets.filter(|prefix| !routes.contains(prefix));
        operations.extend(missing.map(|prefix| LinkOp::AddOnLinkRoute {
            name: bridge.name.clone(),
            prefix,
        }));
    }
    operations
}

/// Plans the changes to an existing port.
fn plan_port(port: &DesiredPort, actual: &LinkSnapshot, operations: &mut Vec<LinkOp>) {
    let Some(link) = actual.link(&port.name) else {
        return;
    };
    let name = || port.name.clone();
    let bridge = actual.link(&port.bridge).map(|bridge| bridge.index);
    if bridge.is_none() || link.controller != bridge || link.port_kind != Some(port.port_kind) {
        operations.push(LinkOp::SetController {
            name: name(),
            bridge: port.bridge.clone(),
            port_kind: port.port_kind,
        });
    }
    if port.mtu != 0 && link.mtu != port.mtu {
        operations.push(LinkOp::SetMtu {
            name: name(),
            mtu: port.mtu,
        });
    }
    if !link.is_up {
        operations.push(LinkOp::SetUp { name: name() });
    }
}

fn plan_tunnel(tunnel: &DesiredTunnel, actual: &LinkSnapshot) -> Vec<LinkOp> {
    let mut operations = Vec::new();
    let port = &tunnel.port;
    let link = actual.link(&port.name);
    let is_current =
        |link: &&Link| link.vxlan == tunnel.vxlan && link.is_tap != link.vxlan.is_some();
    if link.filter(is_current).is_some() {
        plan_port(port, actual, &mut operations);
        return operations;
    }
    if link.is_some_and(|link| link.owner().is_some()) {
        operations.push(LinkOp::Remove {
            name: port.name.clone(),
        });
    }
    let name = port.name.clone();
    let alias = bridge_alias(&tunnel.network);
    let mtu = port.mtu;
    operations.push(match tunnel.vxlan.clone() {
        Some(vxlan) => LinkOp::AddVxlan {
            name,
            alias,
            vxlan,
            mtu,
        },
        None => LinkOp::AddTap { name, alias, mtu },
    });
    operations.push(LinkOp::SetController {
        name: port.name.clone(),
        bridge: port.bridge.clone(),
        port_kind: port.port_kind,
    });
    operations
}

/// Plans the removal of links that have skep's mark but are not desired.
fn plan_removals(desired: &DesiredLinks, actual: &LinkSnapshot, operations: &mut Vec<LinkOp>) {
    let bridges = desired.bridges.iter().map(|bridge| bridge.name.as_str());
    let tunnels = desired.tunnels.iter().map(|tunnel| &tunnel.port);
    let ports = desired.ports.iter().chain(tunnels);
    let desired: BTreeSet<&str> = bridges
        .chain(ports.map(|port| port.name.as_str()))
        .collect();
    let stale = actual
        .links
        .iter()
        .filter(|link| link.owner().is_some() && !desired.contains(link.name.as_str()));
    operations.extend(stale.map(|link| LinkOp::Remove {
        name: link.name.clone(),
    }));
}

fn plan_bridge(bridge: &DesiredBridge, actual: &LinkSnapshot, operations: &mut Vec<LinkOp>) {
    let name = || bridge.name.clone();
    let add = |address: &IpNet| LinkOp::AddAddress {
        name: name(),
        address: *address,
    };
    let Some(link) = actual.link(&bridge.name) else {
        operations.push(LinkOp::AddBridge {
            name: name(),
            alias: bridge_alias(&bridge.network),
            mac: bridge.mac,
            mtu: bridge.mtu,
        });
        operations.extend(bridge.addresses.iter().map(add));
        return;
    };
    let assigned: Vec<IpNet> = actual
        .addresses
        .iter()
        .filter(|(index, _)| *index == link.index)
        .map(|(_, address)| *address)
        .collect();
    // An operator's bridge that a network is configured to use keeps its addresses.
    let is_ours = link.owner().is_some();
    let surplus = assigned
        .iter()
        .filter(|_| is_ours)
        .filter(|address| !is_link_local(address) && !bridge.addresses.contains(address));
    operations.extend(surplus.map(|address| LinkOp::RemoveAddress {
        name: name(),
        address: *address,
    }));
    let missing = bridge.addresses.iter().filter(|a| !assigned.contains(a));
    operations.extend(missing.map(add));
    if is_ours && link.mac != bridge.mac {
        operations.push(LinkOp::SetMac {
            name: name(),
            mac: bridge.mac,
        });
    }
    if is_ours && bridge.mtu != 0 && link.mtu != bridge.mtu {
        operations.push(LinkOp::SetMtu {
            name: name(),
            mtu: bridge.mtu,
        });
    }
    if !link.is_up {
        operations.push(LinkOp::SetUp { name: name() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge(name: &str, address: &str) -> DesiredBridge {
        DesiredBridge {
            name: name.into(),
            network: format!("net-{name}"),
            addresses: vec![crate::cidr::parse(address).unwrap()],
            mac: [2, 0, 0, 0, 0, 1],
            mtu: 0,
        }
    }

    fn port(name: &str, bridge: &str) -> DesiredPort {
        DesiredPort {
            name: name.into(),
            bridge: bridge.into(),
            port_kind: BridgePortKind::Container { is_isolated: false },
            mtu: 0,
        }
    }

    fn tunnel(name: &str, bridge: &str) -> DesiredTunnel {
        DesiredTunnel {
            network: format!("net-{bridge}"),
            vxlan: Some(Vxlan {
                vni: 4097,
                port: 4789,
                local: "192.0.2.1".parse().ok(),
                learns_or_floods: false,
                proxy: true,
            }),
            port: DesiredPort {
                port_kind: BridgePortKind::Tunnel,
                mtu: 1450,
                ..port(name, bridge)
            },
        }
    }

    /// Simulates an operation's effect on the kernel state that the planner sees.
    fn apply(actual: &mut LinkSnapshot, operation: &LinkOp) {
        let index = |actual: &LinkSnapshot, name: &str| actual.link(name).map(|link| link.index);
        let next =
            |actual: &LinkSnapshot| actual.links.iter().map(|l| l.index).max().unwrap_or(0) + 1;
        let link = |actual: &'_ mut LinkSnapshot, name: &str| -> usize {
            let mut links = actual.links.iter();
            links.position(|link| link.name == name).unwrap()
        };
        match operation {
            LinkOp::AddBridge {
                name,
                alias,
                mtu,
                mac,
            } => actual.links.push(Link {
                index: next(actual),
                name: name.clone(),
                is_bridge: true,
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                mac: *mac,
                ..Link::default()
            }),
            LinkOp::AddVxlan {
                name,
                alias,
                mtu,
                vxlan,
            } => actual.links.push(Link {
                index: next(actual),
                name: name.clone(),
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                vxlan: Some(vxlan.clone()),
                ..Link::default()
            }),
            LinkOp::AddTap { name, alias, mtu } => actual.links.push(Link {
                index: next(actual),
                name: name.clone(),
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                is_tap: true,
                ..Link::default()
            }),
            LinkOp::Remove { name } => actual.links.retain(|link| link.name != *name),
            LinkOp::SetController {
                name,
                bridge,
                port_kind,
            } => {
                let at = link(actual, name);
                let bridge = index(actual, bridge);
                actual.links[at].controller = bridge;
                actual.links[at].port_kind = Some(*port_kind);
            }
            LinkOp::SetMac { name, mac } => {
                let at = link(actual, name);
                actual.links[at].mac = *mac;
            }
            LinkOp::SetMtu { name, mtu } => {
                let at = link(actual, name);
                actual.links[at].mtu = *mtu;
            }
            LinkOp::SetUp { name } => {
                let at = link(actual, name);
                actual.links[at].is_up = true;
            }
            LinkOp::AddAddress { name, address } => {
                let index = index(actual, name).unwrap();
                actual.addresses.push((index, *address));
            }
            LinkOp::RemoveAddress { name, address } => {
                let index = index(actual, name).unwrap();
                actual
                    .addresses
                    .retain(|assigned| *assigned != (index, *address));
            }
            other => panic!("{other:?} must not occur in a host plan"),
        }
    }

    #[test]
    fn replanning_after_apply_yields_no_operations() {
        let desired = DesiredLinks {
            bridges: vec![
                bridge("skep0", "172.17.0.1/16"),
                bridge("br-1", "10.0.0.1/24"),
            ],
            tunnels: vec![
                tunnel("vx-1", "br-1"),
                tunnel("vx-2", "skep0"),
                DesiredTunnel {
                    vxlan: None,
                    ..tunnel("qx-1", "br-1")
                },
            ],
            ports: vec![port("veth1", "br-1")],
        };
        let mut actual = LinkSnapshot {
            links: vec![
                Link {
                    index: 1,
                    name: "veth1".into(),
                    alias: veth_alias("net-br-1", "c1"),
                    ..Link::default()
                },
                Link {
                    index: 2,
                    name: "br-old".into(),
                    alias: bridge_alias("gone"),
                    is_bridge: true,
                    ..Link::default()
                },
                Link {
                    index: 3,
                    name: "docker0".into(),
                    is_bridge: true,
                    ..Link::default()
                },
                Link {
                    index: 5,
                    name: "vx-1".into(),
                    alias: bridge_alias("net-br-1"),
                    vxlan: Some(Vxlan::default()),
                    ..Link::default()
                },
                Link {
                    index: 4,
                    name: "br-1".into(),
                    is_bridge: true,
                    alias: bridge_alias("net-br-1"),
                    ..Link::default()
                },
            ],
            addresses: vec![(4, crate::cidr::parse("10.9.0.1/24").unwrap())],
        };
        let first = plan(&desired, &actual);
        assert!(first.missing.is_empty());
        let tunnels = first.tunnels.values().flatten();
        let all = first.operations.iter().chain(tunnels);
        all.for_each(|op| apply(&mut actual, op));
        assert!(actual.link("docker0").is_some(), "another's bridge stays");
        assert!(actual.link("br-old").is_none());
        assert_eq!(plan(&desired, &actual), LinkPlan::default());
        // Simulate another program enabling learning on the tunnel port.
        let mut links = actual.links.iter_mut();
        let tunnel = links.find(|link| link.name == "vx-1").unwrap();
        tunnel.port_kind = None;
        let again = plan(&desired, &actual).tunnels;
        assert!(matches!(again["vx-1"][..], [LinkOp::SetController { .. }]));
    }

    #[test]
    fn port_without_a_veth_is_reported_as_missing() {
        let actual = LinkSnapshot::default();
        let desired = DesiredLinks {
            ports: vec![port("veth1", "br-1")],
            ..DesiredLinks::default()
        };
        let plan = plan(&desired, &actual);
        assert_eq!(plan.missing.into_iter().collect::<Vec<_>>(), ["veth1"]);
    }
}
