//! Overlay networks, which connect the bridges of all nodes through tunnels.
//!
//! This file derives from the cluster's routes which node hosts each remote endpoint, and whether
//! its frames use VXLAN or QUIC datagrams. It does no I/O. [`Overlay`] applies the result.
//!
//! Invariant: the state is serializable, so a restarted agent changes nothing until it receives new
//! routes.

mod datapath;
mod mtu;
mod reconcile;
pub(crate) mod userspace;

pub(crate) use reconcile::Overlay;

use crate::kernel::fdb::FdbEntry;
use crate::kernel::links::LinkSnapshot;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_control::discovery::{Routes, mac_on_network};
use skep_control::wire::Contact;
use skep_model::{Address, NetworkId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use userspace::forwarding_table::ForwardingTable;

/// The default UDP port for VXLAN, assigned by IANA.
const VXLAN_PORT: u16 = 4789;
/// The link MTU assumed when none is known.
const MTU_DEFAULT: u32 = 1500;
/// The VXLAN overhead in bytes: Ethernet, IP, UDP and VXLAN headers. If any node uses IPv6, all
/// nodes assume the IPv6 overhead. Otherwise that node's containers would drop the others' packets.
const VXLAN_OVERHEAD_V4: u32 = 50;
const VXLAN_OVERHEAD_V6: u32 = 70;
/// The overhead in bytes of a frame in a QUIC datagram, on every node: the Ethernet and skep
/// headers (18), QUIC as `quinn` counts it (36), and UDP with IPv6 (48). IPv4 leaves 20 spare
/// bytes, a margin for imprecise path MTU discovery.
const QUIC_OVERHEAD: u32 = 102;
/// The largest overlay MTU over QUIC. Path MTU discovery does not probe beyond Ethernet's MTU.
const QUIC_MTU_MAX: u32 = MTU_DEFAULT - QUIC_OVERHEAD;
/// The minimum MTU of IPv6. A smaller reported link MTU is raised to this, because QUIC between
/// nodes needs about as much, and one node's report affects all overlays.
const MTU_MIN: u32 = 1280;
/// The number of bytes by which QUIC's path MTU discovery may underestimate.
const PMTUD_SLACK: u32 = 4;

/// This node's identity and tunnel port on the underlay network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Underlay {
    pub node: NodeId,
    /// The VXLAN UDP port, which is the same on every node.
    pub port: u16,
}

/// This node's tunnel endpoint and overlay addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LocalVtep {
    /// The local tunnel endpoint address.
    data_path: IpAddr,
    /// The node's own addresses on cluster networks.
    addresses: Vec<Address>,
}

/// An overlay endpoint on another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct RemoteEndpoint {
    ip: IpAddr,
    mac: [u8; 6],
    node: NodeId,
}

/// Another node's tunnel endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RemoteVtep {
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
pub(crate) struct Tunnels {
    /// `None` if not known yet, or if the node is not in a cluster.
    #[serde(rename = "here")]
    local_vtep: Option<LocalVtep>,
    /// The VXLAN port, or 0 if unknown.
    port: u16,
    #[serde(rename = "ends")]
    vteps: BTreeMap<NodeId, RemoteVtep>,
    /// The remote endpoints by network ID.
    #[serde(rename = "far")]
    endpoints: BTreeMap<String, BTreeSet<RemoteEndpoint>>,
}

/// Which part of a network's traffic uses QUIC datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuicScope {
    /// All traffic, because the network is encrypted or this node has no VXLAN.
    All,
    /// Only traffic to nodes that have no VXLAN or whose address is of the other IP family.
    Fallback,
}

impl Tunnels {
    fn from_routes(routes: &Routes, underlay: &Underlay) -> Self {
        let mut tunnels = Self {
            local_vtep: None,
            port: underlay.port,
            ..Self::default()
        };
        for peer in &routes.nodes {
            if peer.node == underlay.node {
                tunnels.local_vtep = Some(LocalVtep {
                    data_path: peer.data_path,
                    addresses: peer.addresses.clone(),
                });
                continue;
            }
            let vtep = RemoteVtep {
                data_path: peer.data_path,
                port: peer.port,
                lacks_vxlan: peer.lacks_vxlan,
                link_mtu: peer.link_mtu,
            };
            tunnels.vteps.insert(peer.node.clone(), vtep);
            for address in &peer.addresses {
                if let Some(mac) = mac_on_network(&peer.addresses, &address.network) {
                    tunnels.add_endpoint(address, mac, &peer.node);
                }
            }
        }
        for endpoint in &routes.endpoints {
            // Skip endpoints on this node or on a node that is gone.
            if tunnels.vteps.contains_key(&endpoint.node) {
                tunnels.add_endpoint(&endpoint.address, endpoint.mac, &endpoint.node);
            }
        }
        tunnels
    }

    fn add_endpoint(&mut self, address: &Address, mac: [u8; 6], node: &NodeId) {
        let ip = address.ip;
        let node = node.clone();
        let endpoints = self.endpoints.entry(address.network.0.clone()).or_default();
        endpoints.insert(RemoteEndpoint { ip, mac, node });
    }

    /// Returns each remote endpoint of a network, with its node and whether it is reached over
    /// QUIC.
    fn remote_endpoints(
        &self,
        network: &str,
        scope: QuicScope,
    ) -> impl Iterator<Item = (&RemoteEndpoint, &RemoteVtep, bool)> {
        let is_v4 = |ip: IpAddr| ip.is_ipv4();
        let local = self.local_vtep.as_ref().map(|local| is_v4(local.data_path));
        let remote = self.endpoints.get(network).into_iter().flatten();
        remote.filter_map(move |remote| {
            let vtep = self.vteps.get(&remote.node)?;
            // Both ends of a VXLAN tunnel must use the same IP family.
            let has_tunnel = !vtep.lacks_vxlan && is_v4(vtep.data_path) == local?;
            Some((remote, vtep, scope == QuicScope::All || !has_tunnel))
        })
    }

    /// The node's own addresses on a network.
    fn node_addresses(&self, network: &str) -> Vec<IpNet> {
        let local = self.local_vtep.iter().flat_map(|local| &local.addresses);
        local
            .filter(|address| address.network.as_str() == network)
            .filter_map(|address| IpNet::new(address.ip, address.prefix_len).ok())
            .collect()
    }

    /// The MAC address of the node's bridge on a network where it has one.
    fn bridge_mac(&self, network: &NetworkId) -> Option<[u8; 6]> {
        mac_on_network(&self.local_vtep.as_ref()?.addresses, network)
    }

    /// The entries of a network's VXLAN device.
    fn vxlan_entries(&self, network: &str) -> BTreeSet<FdbEntry> {
        let remotes = self.remote_endpoints(network, QuicScope::Fallback);
        let over_vxlan = remotes.filter(|(_, _, over_quic)| !over_quic);
        let entries = over_vxlan.flat_map(|(remote, vtep, _)| {
            let mac = remote.mac;
            let to = vtep.data_path;
            [
                FdbEntry::Port { mac },
                FdbEntry::Tunnel { mac, to },
                FdbEntry::Neighbour { ip: remote.ip, mac },
            ]
        });
        entries.collect()
    }

    /// Returns whether any endpoint of the network is reached over QUIC.
    fn uses_quic(&self, network: &str, scope: QuicScope) -> bool {
        let mut remotes = self.remote_endpoints(network, scope);
        remotes.any(|(_, _, over_quic)| over_quic)
    }

    /// Returns the bridge FDB entries for the network's TAP device.
    fn tap_entries(&self, network: &str, scope: QuicScope) -> BTreeSet<FdbEntry> {
        let remotes = self.remote_endpoints(network, scope);
        let scope = remotes.filter(|(_, _, over_quic)| *over_quic);
        scope
            .map(|(remote, ..)| FdbEntry::Port { mac: remote.mac })
            .collect()
    }

    /// Returns the network's forwarding table for the QUIC datapath.
    fn forwarding_table(&self, network: &str, scope: QuicScope) -> ForwardingTable {
        let contacts = self.vteps.iter().map(|(node, vtep)| {
            let node = node.clone();
            let addr = SocketAddr::new(vtep.data_path, vtep.port);
            (node.clone(), Arc::new(Contact { node, addr }))
        });
        let contacts: BTreeMap<NodeId, Arc<Contact>> = contacts.collect();
        let mut table = ForwardingTable::default();
        for (remote, _, over_quic) in self.remote_endpoints(network, scope) {
            if let Some(contact) = contacts.get(&remote.node) {
                table.add(remote.ip, remote.mac, contact, over_quic);
            }
        }
        table
    }

    /// Returns the MTU of the link with the data path address, or `None` if that address is not
    /// local.
    fn link_mtu(&self, snapshot: &LinkSnapshot) -> Option<u32> {
        mtu_for_address(snapshot, self.local_vtep.as_ref()?.data_path)
    }

    /// Returns the smallest path MTU to another node's tunnel endpoint. `paths` holds the known
    /// reduced path MTUs by destination.
    fn min_path_mtu(&self, paths: &BTreeMap<IpAddr, u32>) -> Option<u32> {
        let vteps = self.vteps.values();
        vteps
            .filter_map(|vtep| paths.get(&vtep.data_path).copied())
            .min()
    }

    /// Returns the smallest known link MTU of all nodes.
    fn min_link_mtu(&self, link_mtu: Option<u32>) -> Option<u32> {
        let others = self.vteps.values().filter_map(|vtep| vtep.link_mtu);
        others.chain(link_mtu).min()
    }

    /// Returns whether all nodes have IPv4 tunnel endpoints.
    fn is_v4(&self) -> bool {
        let local = self.local_vtep.iter().map(|local| local.data_path);
        let others = self.vteps.values().map(|vtep| vtep.data_path);
        others.chain(local).all(|ip| ip.is_ipv4())
    }

    /// Returns the source address for tunnels. Returns `None` if the data path address is not local
    /// because a router forwards it. The kernel then picks the source by route.
    fn source_address(&self, snapshot: &LinkSnapshot) -> Option<IpAddr> {
        let data_path = self.local_vtep.as_ref()?.data_path;
        let mut addresses = snapshot.addresses.iter();
        let is_own = addresses.any(|(_, own)| own.addr() == data_path);
        is_own.then_some(data_path)
    }
}

/// Returns the largest packet size that reaches every other node, given this node's link MTU and
/// the smallest path MTU.
fn effective_mtu(link: Option<u32>, path: Option<u32>) -> Option<u32> {
    let is_narrower = |path: &u32| path + PMTUD_SLACK < link.unwrap_or(MTU_DEFAULT);
    path.filter(is_narrower).or(link)
}

/// Returns the container MTU over VXLAN, given the smallest link MTU. `is_v4` means that all
/// tunnels use IPv4.
fn vxlan_mtu(link: Option<u32>, is_v4: bool) -> u32 {
    let overhead = if is_v4 {
        VXLAN_OVERHEAD_V4
    } else {
        VXLAN_OVERHEAD_V6
    };
    clamp_link_mtu(link) - overhead
}

/// Returns the container MTU that fits into one QUIC datagram, given the smallest link MTU.
fn quic_mtu(link: Option<u32>) -> u32 {
    (clamp_link_mtu(link) - QUIC_OVERHEAD).min(QUIC_MTU_MAX)
}

fn clamp_link_mtu(link: Option<u32>) -> u32 {
    link.unwrap_or(MTU_DEFAULT).max(MTU_MIN)
}

/// Returns the MTU of the link that has this address.
fn mtu_for_address(snapshot: &LinkSnapshot, address: IpAddr) -> Option<u32> {
    let mut addresses = snapshot.addresses.iter();
    let (index, _) = addresses.find(|(_, own)| own.addr() == address)?;
    let link = snapshot.links.iter().find(|link| link.index == *index)?;
    Some(link.mtu)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::links::Link;
    use skep_control::discovery::{Endpoint, NodeRoute};

    fn address(network: &str, ip: &str) -> Address {
        Address {
            network: network.into(),
            ip: ip.parse().unwrap(),
            prefix_len: 24,
        }
    }

    fn node_at(node: &str, data_path: &str, own: &str) -> NodeRoute {
        NodeRoute {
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
            mac: skep_control::discovery::mac_for_ip(ip.parse().unwrap()),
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
                node_at("one", "192.0.2.1", "10.0.0.2"),
                node_at("two", "192.0.2.2", "10.0.0.3"),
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
        let tunnels = Tunnels::from_routes(&routes(), &underlay);
        assert_eq!(
            tunnels.node_addresses("ingress")[0].to_string(),
            "10.0.0.2/24"
        );
        let entries = tunnels.vxlan_entries("front");
        let mac = [2, 0x42, 10, 0, 1, 4];
        let to: IpAddr = "192.0.2.2".parse().unwrap();
        assert!(entries.contains(&FdbEntry::Tunnel { mac, to }));
        assert_eq!(
            entries.len(),
            3,
            "local endpoints and those of removed nodes are excluded"
        );
        assert_eq!(
            tunnels.vxlan_entries("ingress").len(),
            3,
            "the other node itself"
        );
        assert!(tunnels.vxlan_entries("back").is_empty());
    }

    #[test]
    fn overlay_mtu_is_the_smallest_link_mtu_minus_overhead() {
        let underlay = Underlay {
            node: "one".into(),
            port: 4789,
        };
        let mut input = routes();
        let mut tunnels = Tunnels::from_routes(&input, &underlay);
        let mut snapshot = LinkSnapshot::default();
        let mtu = |tunnels: &Tunnels, snapshot: &LinkSnapshot| {
            let link = tunnels.min_link_mtu(tunnels.link_mtu(snapshot));
            (vxlan_mtu(link, tunnels.is_v4()), quic_mtu(link))
        };
        let usual = (1450, 1398);
        assert_eq!(mtu(&tunnels, &snapshot), usual, "an address of no link");
        assert_eq!(tunnels.source_address(&snapshot), None);
        snapshot.links.push(Link {
            index: 3,
            mtu: 9000,
            ..Link::default()
        });
        for address in ["192.0.2.1/24", "2001:db8::1/64"] {
            snapshot
                .addresses
                .push((3, crate::cidr::parse(address).unwrap()));
        }
        assert_eq!(mtu(&tunnels, &snapshot), (8950, 1398));
        tunnels.local_vtep.as_mut().unwrap().data_path = "2001:db8::1".parse().unwrap();
        assert_eq!(mtu(&tunnels, &snapshot), (8930, 1398));
        assert!(tunnels.source_address(&snapshot).is_some());
        assert!(
            tunnels.vxlan_entries("front").is_empty(),
            "of the other family"
        );
        for (other, expected) in [
            (9200, (8950, 1398)),
            (1400, (1350, 1298)),
            (100, (1230, 1178)),
        ] {
            input.nodes[1].link_mtu = Some(other);
            let tunnels = Tunnels::from_routes(&input, &underlay);
            assert_eq!(mtu(&tunnels, &snapshot), expected, "the other has {other}");
        }
    }

    #[test]
    fn smaller_path_mtu_to_a_tunnel_endpoint_applies() {
        let underlay = Underlay {
            node: "one".into(),
            port: 4789,
        };
        let tunnels = Tunnels::from_routes(&routes(), &underlay);
        let ip = |text: &str| -> IpAddr { text.parse().unwrap() };
        let elsewhere = (ip("192.0.2.9"), 1300_u32);
        assert_eq!(tunnels.min_path_mtu(&[elsewhere].into()), None);
        let peer = (ip("192.0.2.2"), 1400_u32);
        assert_eq!(tunnels.min_path_mtu(&[elsewhere, peer].into()), Some(1400));
        for (link, path, expected) in [
            (None, None, None),
            (Some(1500), None, Some(1500)),
            (Some(1500), Some(1488), Some(1488)),
            (None, Some(1488), Some(1488)),
            // The path MTU only reflects the local link's MTU.
            (Some(1400), Some(1396), Some(1400)),
            (Some(1400), Some(1420), Some(1400)),
        ] {
            assert_eq!(effective_mtu(link, path), expected, "{link:?} and {path:?}");
        }
    }

    #[test]
    fn all_nodes_assume_ipv6_overhead_if_one_uses_ipv6() {
        let v4 = "192.0.2.1";
        let v6 = "2001:db8::1";
        for (vteps, expected) in [
            ([v4, v4, v4], 1450),
            ([v4, v4, v6], 1430),
            ([v6, v6, v6], 1430),
        ] {
            let names = ["one", "two", "three"];
            let nodes = names.iter().zip(vteps);
            let nodes = nodes.map(|(node, vtep)| node_at(node, vtep, "10.0.0.2"));
            let input = Routes {
                nodes: nodes.collect(),
                ..Routes::default()
            };
            for node in names {
                let underlay = Underlay {
                    node: node.into(),
                    port: 4789,
                };
                let is_v4 = Tunnels::from_routes(&input, &underlay).is_v4();
                assert_eq!(vxlan_mtu(None, is_v4), expected, "{node} of {vteps:?}");
            }
        }
    }
}
