//! This node's view of the overlay networks. No I/O.
//!
//! Derives from the cluster's routes which node hosts each remote endpoint, and whether its frames
//! use VXLAN or QUIC datagrams.
//!
//! Invariant: the state is serializable, so a restarted agent changes nothing until it receives new
//! routes.

use super::fdb::Entry;
use super::links::Found;
use super::nft::Prefix;
use super::userspace_fdb::Behind;
use serde::{Deserialize, Serialize};
use skep_control::model::{Address, NetworkId, NodeId};
use skep_control::routes::{Routes, mac_on};
use skep_control::wire::Contact;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The default UDP port for VXLAN, assigned by IANA.
pub(super) const PORT: u16 = 4789;
/// The link MTU assumed when none is known.
const MTU_USUAL: u32 = 1500;
/// The VXLAN overhead in bytes: Ethernet, IP, UDP and VXLAN headers. If any node uses IPv6, all
/// nodes assume the IPv6 overhead. Otherwise that node's containers would drop the others' packets.
const AROUND_IN_V4: u32 = 50;
const AROUND_IN_V6: u32 = 70;
/// The overhead in bytes of a frame in a QUIC datagram, on every node: the Ethernet and skep
/// headers (18), QUIC as `quinn` counts it (36), and UDP with IPv6 (48). IPv4 leaves 20 spare
/// bytes, a margin for imprecise path MTU discovery.
const AROUND_IN_QUIC: u32 = 102;
/// The largest overlay MTU over QUIC. Path MTU discovery does not probe beyond Ethernet's MTU.
const MTU_IN_QUIC: u32 = MTU_USUAL - AROUND_IN_QUIC;
/// The minimum MTU of IPv6. A smaller reported link MTU is raised to this, because QUIC between
/// nodes needs about as much, and one node's report affects all overlays.
pub(super) const MTU_MIN: u32 = 1280;
/// The number of bytes by which QUIC's path MTU discovery may underestimate.
const MISSED_BY_SEARCH: u32 = 4;

/// This node's identity and tunnel port on the underlay network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Underlay {
    pub(crate) node: NodeId,
    /// The VXLAN UDP port, which is the same on every node.
    pub(crate) port: u16,
}

/// This node's tunnel endpoint and overlay addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Here {
    /// The local tunnel endpoint address.
    pub(super) data_path: IpAddr,
    /// The node's own addresses on cluster networks.
    pub(super) addresses: Vec<Address>,
}

/// An overlay endpoint on another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Far {
    pub(super) ip: IpAddr,
    pub(super) mac: [u8; 6],
    pub(super) node: NodeId,
}

/// Another node's tunnel endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    /// The node's data path address.
    data_path: IpAddr,
    /// The node's QUIC port.
    port: u16,
    lacks_vxlan: bool,
    /// The node's link MTU, or a smaller path MTU that it discovered. `None` if unknown.
    link_mtu: Option<u32>,
}

/// The tunnel endpoints of all nodes, and the remote endpoints of each network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Tunnels {
    /// `None` if not known yet, or if the node is not in a cluster.
    pub(super) here: Option<Here>,
    /// The VXLAN port, or 0 if unknown.
    pub(super) port: u16,
    ends: BTreeMap<NodeId, End>,
    /// The remote endpoints by network ID.
    far: BTreeMap<String, BTreeSet<Far>>,
}

/// Which part of a network's traffic uses QUIC datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Carried {
    /// All traffic, because the network is encrypted or this node has no VXLAN.
    All,
    /// Only traffic to nodes that have no VXLAN or whose address is of the other IP family.
    Rest,
}

impl Tunnels {
    pub(super) fn of(routes: &Routes, underlay: &Underlay) -> Self {
        let mut tunnels = Self {
            here: None,
            port: underlay.port,
            ..Self::default()
        };
        for place in &routes.nodes {
            if place.node == underlay.node {
                tunnels.here = Some(Here {
                    data_path: place.data_path,
                    addresses: place.addresses.clone(),
                });
                continue;
            }
            let end = End {
                data_path: place.data_path,
                port: place.port,
                lacks_vxlan: place.lacks_vxlan,
                link_mtu: place.link_mtu,
            };
            tunnels.ends.insert(place.node.clone(), end);
            for address in &place.addresses {
                if let Some(mac) = mac_on(&place.addresses, &address.network) {
                    tunnels.add(address, mac, &place.node);
                }
            }
        }
        for endpoint in &routes.endpoints {
            // Skip endpoints on this node or on a node that is gone.
            if tunnels.ends.contains_key(&endpoint.node) {
                tunnels.add(&endpoint.address, endpoint.mac, &endpoint.node);
            }
        }
        tunnels
    }

    fn add(&mut self, address: &Address, mac: [u8; 6], node: &NodeId) {
        let (ip, node) = (address.ip, node.clone());
        let of_network = self.far.entry(address.network.0.clone()).or_default();
        of_network.insert(Far { ip, mac, node });
    }

    /// Returns each remote endpoint of a network, with its node and whether it is reached over
    /// QUIC.
    fn beyond(&self, network: &str, carried: Carried) -> impl Iterator<Item = (&Far, &End, bool)> {
        let is_v4 = |at: IpAddr| at.is_ipv4();
        let here = self.here.as_ref().map(|here| is_v4(here.data_path));
        let far = self.far.get(network).into_iter().flatten();
        far.filter_map(move |far| {
            let end = self.ends.get(&far.node)?;
            // Both ends of a VXLAN tunnel must use the same IP family.
            let has_tunnel = !end.lacks_vxlan && is_v4(end.data_path) == here?;
            Some((far, end, carried == Carried::All || !has_tunnel))
        })
    }

    /// The node's own addresses on a network.
    pub(super) fn own(&self, network: &str) -> Vec<Prefix> {
        let here = self.here.iter().flat_map(|here| &here.addresses);
        here.filter(|address| address.network.as_str() == network)
            .map(|address| Prefix {
                address: address.ip,
                length: address.prefix_len,
            })
            .collect()
    }

    /// The MAC address of the node's bridge on a network where it has one.
    pub(super) fn mac(&self, network: &NetworkId) -> Option<[u8; 6]> {
        mac_on(&self.here.as_ref()?.addresses, network)
    }

    /// The entries of a network's VXLAN device.
    pub(super) fn entries(&self, network: &str) -> BTreeSet<Entry> {
        let beyond = self.beyond(network, Carried::Rest);
        let tunnelled = beyond.filter(|(_, _, is_carried)| !is_carried);
        let entries = tunnelled.flat_map(|(far, end, _)| {
            let (mac, to) = (far.mac, end.data_path);
            [
                Entry::Port { mac },
                Entry::Tunnel { mac, to },
                Entry::Neighbour { ip: far.ip, mac },
            ]
        });
        entries.collect()
    }

    /// Returns whether any endpoint of the network is reached over QUIC.
    pub(super) fn has_carried(&self, network: &str, carried: Carried) -> bool {
        let mut beyond = self.beyond(network, carried);
        beyond.any(|(_, _, is_carried)| is_carried)
    }

    /// Returns the bridge FDB entries for the network's TAP device.
    pub(super) fn carried(&self, network: &str, carried: Carried) -> BTreeSet<Entry> {
        let beyond = self.beyond(network, carried);
        let carried = beyond.filter(|(_, _, is_carried)| *is_carried);
        carried
            .map(|(far, ..)| Entry::Port { mac: far.mac })
            .collect()
    }

    /// Returns the network's forwarding table for the QUIC datapath.
    pub(super) fn behind(&self, network: &str, carried: Carried) -> Behind {
        let contacts = self.ends.iter().map(|(node, end)| {
            let (node, addr) = (node.clone(), SocketAddr::new(end.data_path, end.port));
            (node.clone(), Arc::new(Contact { node, addr }))
        });
        let contacts: BTreeMap<NodeId, Arc<Contact>> = contacts.collect();
        let mut behind = Behind::default();
        for (far, _, is_carried) in self.beyond(network, carried) {
            if let Some(contact) = contacts.get(&far.node) {
                behind.add(far.ip, far.mac, contact, is_carried);
            }
        }
        behind
    }

    /// Returns the MTU of the link with the data path address, or `None` if that address is not
    /// local.
    pub(super) fn own_link(&self, found: &Found) -> Option<u32> {
        mtu_of(found, self.here.as_ref()?.data_path)
    }

    /// Returns the smallest path MTU to another node's tunnel endpoint. `paths` holds the known
    /// reduced path MTUs by destination.
    pub(super) fn path(&self, paths: &BTreeMap<IpAddr, u32>) -> Option<u32> {
        let ends = self.ends.values();
        ends.filter_map(|end| paths.get(&end.data_path).copied())
            .min()
    }

    /// Returns the smallest known link MTU of all nodes.
    pub(super) fn narrowest(&self, own_link: Option<u32>) -> Option<u32> {
        let others = self.ends.values().filter_map(|end| end.link_mtu);
        others.chain(own_link).min()
    }

    /// Returns whether all nodes have IPv4 tunnel endpoints.
    pub(super) fn is_v4(&self) -> bool {
        let here = self.here.iter().map(|here| here.data_path);
        let others = self.ends.values().map(|end| end.data_path);
        others.chain(here).all(|at| at.is_ipv4())
    }

    /// Returns the source address for tunnels. Returns `None` if the data path address is not local
    /// because a router forwards it. The kernel then picks the source by route.
    pub(super) fn local(&self, found: &Found) -> Option<IpAddr> {
        let data_path = self.here.as_ref()?.data_path;
        let mut addresses = found.addresses.iter();
        let is_own = addresses.any(|(_, own)| own.address == data_path);
        is_own.then_some(data_path)
    }
}

/// Returns the largest packet size that reaches every other node, given this node's link MTU and
/// the smallest path MTU.
pub(super) fn way_out(link: Option<u32>, path: Option<u32>) -> Option<u32> {
    let is_narrower = |path: &u32| path + MISSED_BY_SEARCH < link.unwrap_or(MTU_USUAL);
    path.filter(is_narrower).or(link)
}

/// Returns the container MTU over VXLAN, given the smallest link MTU. `is_v4` means that all
/// tunnels use IPv4.
pub(super) fn mtu_tunnelled(link: Option<u32>, is_v4: bool) -> u32 {
    let around = if is_v4 { AROUND_IN_V4 } else { AROUND_IN_V6 };
    believed(link) - around
}

/// Returns the container MTU that fits into one QUIC datagram, given the smallest link MTU.
pub(super) fn mtu_carried(link: Option<u32>) -> u32 {
    (believed(link) - AROUND_IN_QUIC).min(MTU_IN_QUIC)
}

fn believed(link: Option<u32>) -> u32 {
    link.unwrap_or(MTU_USUAL).max(MTU_MIN)
}

/// Returns the MTU of the link that has this address.
fn mtu_of(found: &Found, address: IpAddr) -> Option<u32> {
    let mut addresses = found.addresses.iter();
    let (index, _) = addresses.find(|(_, own)| own.address == address)?;
    let link = found.links.iter().find(|link| link.index == *index)?;
    Some(link.mtu)
}

#[cfg(test)]
mod tests {
    use super::super::links::Link;
    use super::*;
    use skep_control::routes::{Endpoint, NodePlace};

    fn address(network: &str, ip: &str) -> Address {
        Address {
            network: network.into(),
            ip: ip.parse().unwrap(),
            prefix_len: 24,
        }
    }

    fn place(node: &str, data_path: &str, own: &str) -> NodePlace {
        NodePlace {
            node: node.into(),
            data_path: data_path.parse().unwrap(),
            port: 2377,
            lacks_vxlan: false,
            link_mtu: None,
            addresses: vec![address("ingress", own)],
        }
    }

    fn routes() -> Routes {
        let endpoint = |node: &str, ip: &str| Endpoint {
            address: address("front", ip),
            node: node.into(),
            mac: skep_control::routes::mac_of(ip.parse().unwrap()),
        };
        Routes {
            endpoints: [
                endpoint("one", "10.0.1.3"),
                endpoint("two", "10.0.1.4"),
                endpoint("gone", "10.0.1.5"),
            ]
            .into_iter()
            .collect(),
            nodes: vec![
                place("one", "192.0.2.1", "10.0.0.2"),
                place("two", "192.0.2.2", "10.0.0.3"),
            ],
            ..Routes::default()
        }
    }

    #[test]
    fn tunnel_entries_cover_only_endpoints_on_other_nodes() {
        let underlay = Underlay {
            node: "one".into(),
            port: 4789,
        };
        let tunnels = Tunnels::of(&routes(), &underlay);
        assert_eq!(tunnels.own("ingress")[0].to_string(), "10.0.0.2/24");
        let entries = tunnels.entries("front");
        let mac = [2, 0x42, 10, 0, 1, 4];
        let to: IpAddr = "192.0.2.2".parse().unwrap();
        assert!(entries.contains(&Entry::Tunnel { mac, to }));
        assert_eq!(entries.len(), 3, "neither who is here nor who is gone");
        assert_eq!(tunnels.entries("ingress").len(), 3, "the other node itself");
        assert!(tunnels.entries("back").is_empty());
    }

    #[test]
    fn overlay_mtu_is_the_smallest_link_mtu_minus_overhead() {
        let underlay = Underlay {
            node: "one".into(),
            port: 4789,
        };
        let mut told = routes();
        let mut tunnels = Tunnels::of(&told, &underlay);
        let mut found = Found::default();
        let mtu = |tunnels: &Tunnels, found: &Found| {
            let link = tunnels.narrowest(tunnels.own_link(found));
            (mtu_tunnelled(link, tunnels.is_v4()), mtu_carried(link))
        };
        let usual = (1450, 1398);
        assert_eq!(mtu(&tunnels, &found), usual, "an address of no link");
        assert_eq!(tunnels.local(&found), None);
        found.links.push(Link {
            index: 3,
            mtu: 9000,
            ..Link::default()
        });
        for address in ["192.0.2.1/24", "2001:db8::1/64"] {
            found.addresses.push((3, Prefix::parse(address).unwrap()));
        }
        assert_eq!(mtu(&tunnels, &found), (8950, 1398));
        tunnels.here.as_mut().unwrap().data_path = "2001:db8::1".parse().unwrap();
        assert_eq!(mtu(&tunnels, &found), (8930, 1398));
        assert!(tunnels.local(&found).is_some());
        assert!(tunnels.entries("front").is_empty(), "of the other family");
        for (other, wanted) in [
            (9200, (8950, 1398)),
            (1400, (1350, 1298)),
            (100, (1230, 1178)),
        ] {
            told.nodes[1].link_mtu = Some(other);
            let tunnels = Tunnels::of(&told, &underlay);
            assert_eq!(mtu(&tunnels, &found), wanted, "the other has {other}");
        }
    }

    #[test]
    fn smaller_path_mtu_to_a_tunnel_endpoint_applies() {
        let underlay = Underlay {
            node: "one".into(),
            port: 4789,
        };
        let tunnels = Tunnels::of(&routes(), &underlay);
        let at = |text: &str| -> IpAddr { text.parse().unwrap() };
        let elsewhere = (at("192.0.2.9"), 1300_u32);
        assert_eq!(tunnels.path(&[elsewhere].into()), None);
        let there = (at("192.0.2.2"), 1400_u32);
        assert_eq!(tunnels.path(&[elsewhere, there].into()), Some(1400));
        for (link, path, wanted) in [
            (None, None, None),
            (Some(1500), None, Some(1500)),
            (Some(1500), Some(1488), Some(1488)),
            (None, Some(1488), Some(1488)),
            // The path MTU only reflects the local link's MTU.
            (Some(1400), Some(1396), Some(1400)),
            (Some(1400), Some(1420), Some(1400)),
        ] {
            assert_eq!(way_out(link, path), wanted, "{link:?} and {path:?}");
        }
    }

    #[test]
    fn all_nodes_assume_ipv6_overhead_if_one_uses_ipv6() {
        let (v4, v6) = ("192.0.2.1", "2001:db8::1");
        for (ends, wanted) in [
            ([v4, v4, v4], 1450),
            ([v4, v4, v6], 1430),
            ([v6, v6, v6], 1430),
        ] {
            let names = ["one", "two", "three"];
            let nodes = names.iter().zip(ends);
            let nodes = nodes.map(|(node, end)| place(node, end, "10.0.0.2"));
            let told = Routes {
                nodes: nodes.collect(),
                ..Routes::default()
            };
            for node in names {
                let underlay = Underlay {
                    node: node.into(),
                    port: 4789,
                };
                let is_v4 = Tunnels::of(&told, &underlay).is_v4();
                assert_eq!(mtu_tunnelled(None, is_v4), wanted, "{node} of {ends:?}");
            }
        }
    }
}
