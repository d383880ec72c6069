//! Computes the operations that turn the kernel's links into the desired bridges, tunnels and
//! endpoints. No I/O.
//!
//! Invariant: planning again after applying a plan yields no operations.

use super::bridge_port::Plug;
use super::links::{Found, Link, MARK, Operation, Vxlan};
use super::nft::Prefix;
use std::collections::{BTreeMap, BTreeSet};

/// A desired bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WantedBridge {
    pub(super) name: String,
    pub(super) network: String,
    /// The gateway addresses, each with its subnet's prefix length.
    pub(super) addresses: Vec<Prefix>,
    pub(super) mac: [u8; 6],
    /// 0 uses the kernel's default.
    pub(super) mtu: u32,
}

/// A desired bridge port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WantedPort {
    /// The link's name. For a container, this is the host end of its veth.
    pub(super) name: String,
    pub(super) bridge: String,
    pub(super) plug: Plug,
    /// 0 uses the kernel's default.
    pub(super) mtu: u32,
}

/// A desired tunnel device, attached to its network's bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WantedTunnel {
    pub(super) network: String,
    /// `None` means a TAP device, whose frames are sent in QUIC datagrams.
    pub(super) vxlan: Option<Vxlan>,
    pub(super) port: WantedPort,
}

/// The desired links of the host namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) bridges: Vec<WantedBridge>,
    pub(super) tunnels: Vec<WantedTunnel>,
    pub(super) ports: Vec<WantedPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) operations: Vec<Operation>,
    /// The operations for each tunnel, by device name. They are separate so that one failing tunnel
    /// does not block the others.
    pub(super) tunnels: BTreeMap<String, Vec<Operation>>,
    /// Ports whose veth does not exist and must be created.
    pub(super) missing: BTreeSet<String>,
}

/// The alias that marks a network's bridge.
pub(super) fn bridge_alias(network: &str) -> String {
    format!("{MARK} {network}")
}

/// The alias that marks a container's veth.
pub(super) fn veth_alias(network: &str, container: &str) -> String {
    format!("{MARK} {network} {container}")
}

/// Returns the changes needed in the host namespace.
pub(super) fn plan(wanted: &Wanted, found: &Found) -> Plan {
    let mut plan = Plan::default();
    remove_strangers(wanted, found, &mut plan.operations);
    for bridge in &wanted.bridges {
        plan_bridge(bridge, found, &mut plan.operations);
    }
    for tunnel in &wanted.tunnels {
        let operations = plan_tunnel(tunnel, found);
        if !operations.is_empty() {
            plan.tunnels.insert(tunnel.port.name.clone(), operations);
        }
    }
    for port in &wanted.ports {
        if found.link(&port.name).is_none() {
            plan.missing.insert(port.name.clone());
        }
        plan_port(port, found, &mut plan.operations);
    }
    plan
}

/// Returns operations that restore the routes to bridge subnets that are missing from `routes`.
pub(super) fn lost_routes(bridges: &[WantedBridge], routes: &[Prefix]) -> Vec<Operation> {
    let mut operations = Vec::new();
    for bridge in bridges {
        let blocks = bridge.addresses.iter().map(|address| address.block());
        let lost = blocks.filter(|block| !routes.contains(block));
        operations.extend(lost.map(|block| Operation::OnLink {
            name: bridge.name.clone(),
            block,
        }));
    }
    operations
}

/// Plans the changes to an existing port.
fn plan_port(port: &WantedPort, found: &Found, operations: &mut Vec<Operation>) {
    let Some(link) = found.link(&port.name) else {
        return;
    };
    let name = || port.name.clone();
    let bridge = found.link(&port.bridge).map(|bridge| bridge.index);
    if bridge.is_none() || link.controller != bridge || link.plug != Some(port.plug) {
        operations.push(Operation::SetController {
            name: name(),
            bridge: port.bridge.clone(),
            plug: port.plug,
        });
    }
    if port.mtu != 0 && link.mtu != port.mtu {
        operations.push(Operation::SetMtu {
            name: name(),
            mtu: port.mtu,
        });
    }
    if !link.is_up {
        operations.push(Operation::Up { name: name() });
    }
}

fn plan_tunnel(tunnel: &WantedTunnel, found: &Found) -> Vec<Operation> {
    let mut operations = Vec::new();
    let port = &tunnel.port;
    let link = found.link(&port.name);
    let is_right = |link: &&Link| link.vxlan == tunnel.vxlan && link.is_tap != link.vxlan.is_some();
    if link.filter(is_right).is_some() {
        plan_port(port, found, &mut operations);
        return operations;
    }
    if link.is_some_and(|link| link.owner().is_some()) {
        operations.push(Operation::Remove {
            name: port.name.clone(),
        });
    }
    let (name, alias) = (port.name.clone(), bridge_alias(&tunnel.network));
    let mtu = port.mtu;
    operations.push(match tunnel.vxlan.clone() {
        Some(vxlan) => Operation::AddVxlan {
            name,
            alias,
            vxlan,
            mtu,
        },
        None => Operation::AddTap { name, alias, mtu },
    });
    operations.push(Operation::SetController {
        name: port.name.clone(),
        bridge: port.bridge.clone(),
        plug: port.plug,
    });
    operations
}

/// Plans the removal of links that have skep's mark but are not desired.
fn remove_strangers(wanted: &Wanted, found: &Found, operations: &mut Vec<Operation>) {
    let bridges = wanted.bridges.iter().map(|bridge| bridge.name.as_str());
    let tunnels = wanted.tunnels.iter().map(|tunnel| &tunnel.port);
    let ports = wanted.ports.iter().chain(tunnels);
    let wanted: BTreeSet<&str> = bridges
        .chain(ports.map(|port| port.name.as_str()))
        .collect();
    let strangers = found
        .links
        .iter()
        .filter(|link| link.owner().is_some() && !wanted.contains(link.name.as_str()));
    operations.extend(strangers.map(|link| Operation::Remove {
        name: link.name.clone(),
    }));
}

fn plan_bridge(bridge: &WantedBridge, found: &Found, operations: &mut Vec<Operation>) {
    let name = || bridge.name.clone();
    let add = |address: &Prefix| Operation::AddAddress {
        name: name(),
        address: *address,
    };
    let Some(link) = found.link(&bridge.name) else {
        operations.push(Operation::AddBridge {
            name: name(),
            alias: bridge_alias(&bridge.network),
            mac: bridge.mac,
            mtu: bridge.mtu,
        });
        operations.extend(bridge.addresses.iter().map(add));
        return;
    };
    let has: Vec<Prefix> = found
        .addresses
        .iter()
        .filter(|(index, _)| *index == link.index)
        .map(|(_, address)| *address)
        .collect();
    // An operator's bridge that a network is configured to use keeps its addresses.
    let is_ours = link.owner().is_some();
    let surplus = has
        .iter()
        .filter(|_| is_ours)
        .filter(|address| !is_link_local(address) && !bridge.addresses.contains(address));
    operations.extend(surplus.map(|address| Operation::RemoveAddress {
        name: name(),
        address: *address,
    }));
    let missing = bridge.addresses.iter().filter(|a| !has.contains(a));
    operations.extend(missing.map(add));
    if is_ours && link.mac != bridge.mac {
        operations.push(Operation::SetMac {
            name: name(),
            mac: bridge.mac,
        });
    }
    if is_ours && bridge.mtu != 0 && link.mtu != bridge.mtu {
        operations.push(Operation::SetMtu {
            name: name(),
            mtu: bridge.mtu,
        });
    }
    if !link.is_up {
        operations.push(Operation::Up { name: name() });
    }
}

/// Returns whether this is an IPv6 link-local address, which the kernel assigns itself.
fn is_link_local(prefix: &Prefix) -> bool {
    match prefix.address {
        std::net::IpAddr::V4(_) => false,
        std::net::IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge(name: &str, address: &str) -> WantedBridge {
        WantedBridge {
            name: name.into(),
            network: format!("net-{name}"),
            addresses: vec![Prefix::parse(address).unwrap()],
            mac: [2, 0, 0, 0, 0, 1],
            mtu: 0,
        }
    }

    fn port(name: &str, bridge: &str) -> WantedPort {
        WantedPort {
            name: name.into(),
            bridge: bridge.into(),
            plug: Plug::Container { is_isolated: false },
            mtu: 0,
        }
    }

    fn tunnel(name: &str, bridge: &str) -> WantedTunnel {
        WantedTunnel {
            network: format!("net-{bridge}"),
            vxlan: Some(Vxlan {
                vni: 4097,
                port: 4789,
                local: "192.0.2.1".parse().ok(),
                is_open: false,
                answers: true,
            }),
            port: WantedPort {
                plug: Plug::Tunnel,
                mtu: 1450,
                ..port(name, bridge)
            },
        }
    }

    /// Simulates an operation's effect on the kernel state that the planner sees.
    fn apply(found: &mut Found, operation: &Operation) {
        let index = |found: &Found, name: &str| found.link(name).map(|link| link.index);
        let next = |found: &Found| found.links.iter().map(|l| l.index).max().unwrap_or(0) + 1;
        let link = |found: &'_ mut Found, name: &str| -> usize {
            let mut links = found.links.iter();
            links.position(|link| link.name == name).unwrap()
        };
        match operation {
            Operation::AddBridge {
                name,
                alias,
                mtu,
                mac,
            } => found.links.push(Link {
                index: next(found),
                name: name.clone(),
                is_bridge: true,
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                mac: *mac,
                ..Link::default()
            }),
            Operation::AddVxlan {
                name,
                alias,
                mtu,
                vxlan,
            } => found.links.push(Link {
                index: next(found),
                name: name.clone(),
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                vxlan: Some(vxlan.clone()),
                ..Link::default()
            }),
            Operation::AddTap { name, alias, mtu } => found.links.push(Link {
                index: next(found),
                name: name.clone(),
                alias: alias.clone(),
                mtu: *mtu,
                is_up: true,
                is_tap: true,
                ..Link::default()
            }),
            Operation::Remove { name } => found.links.retain(|link| link.name != *name),
            Operation::SetController { name, bridge, plug } => {
                let (at, bridge) = (link(found, name), index(found, bridge));
                found.links[at].controller = bridge;
                found.links[at].plug = Some(*plug);
            }
            Operation::SetMac { name, mac } => {
                let at = link(found, name);
                found.links[at].mac = *mac;
            }
            Operation::SetMtu { name, mtu } => {
                let at = link(found, name);
                found.links[at].mtu = *mtu;
            }
            Operation::Up { name } => {
                let at = link(found, name);
                found.links[at].is_up = true;
            }
            Operation::AddAddress { name, address } => {
                let index = index(found, name).unwrap();
                found.addresses.push((index, *address));
            }
            Operation::RemoveAddress { name, address } => {
                let index = index(found, name).unwrap();
                found.addresses.retain(|held| *held != (index, *address));
            }
            other => panic!("{other:?} is no part of a node's plan"),
        }
    }

    #[test]
    fn replanning_after_apply_yields_no_operations() {
        let wanted = Wanted {
            bridges: vec![
                bridge("skep0", "172.17.0.1/16"),
                bridge("br-1", "10.0.0.1/24"),
            ],
            tunnels: vec![
                tunnel("vx-1", "br-1"),
                tunnel("vx-2", "skep0"),
                WantedTunnel {
                    vxlan: None,
                    ..tunnel("qx-1", "br-1")
                },
            ],
            ports: vec![port("veth1", "br-1")],
        };
        let mut found = Found {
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
            addresses: vec![(4, Prefix::parse("10.9.0.1/24").unwrap())],
        };
        let first = plan(&wanted, &found);
        assert!(first.missing.is_empty());
        let tunnels = first.tunnels.values().flatten();
        let all = first.operations.iter().chain(tunnels);
        all.for_each(|op| apply(&mut found, op));
        assert!(found.link("docker0").is_some(), "another's bridge stays");
        assert!(found.link("br-old").is_none());
        assert_eq!(plan(&wanted, &found), Plan::default());
        // Simulate another program enabling learning on the tunnel port.
        let mut links = found.links.iter_mut();
        let tunnel = links.find(|link| link.name == "vx-1").unwrap();
        tunnel.plug = None;
        let again = plan(&wanted, &found).tunnels;
        assert!(matches!(
            again["vx-1"][..],
            [Operation::SetController { .. }]
        ));
    }

    #[test]
    fn port_without_a_veth_is_reported_as_missing() {
        let found = Found::default();
        let wanted = Wanted {
            ports: vec![port("veth1", "br-1")],
            ..Wanted::default()
        };
        let plan = plan(&wanted, &found);
        assert_eq!(plan.missing.into_iter().collect::<Vec<_>>(), ["veth1"]);
    }
}
