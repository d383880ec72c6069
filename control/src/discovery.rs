//! Builds the routing table of DNS names, published ports and backends. It combines the leader's
//! service directory with the tasks that nodes report as running. The caller programs the datapath.
//!
//! Invariant: a task is a backend only while it is running, healthy and desired to run.

use crate::wire::DirectoryEntry;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// One running task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub task: TaskId,
    /// Name of its container.
    pub name: String,
    pub slot: u64,
    pub node: NodeId,
    pub container: ContainerId,
    pub addresses: Vec<Address>,
}

/// A service's name on one network, and its other names there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceNames {
    pub network: NetworkId,
    /// Service name first, then aliases. For each NAME there is also
    /// `tasks.NAME`.
    pub names: Vec<String>,
    /// The VIPs that the names resolve to, at most one per family. Empty for `dnsrr`.
    pub virtual_ips: Vec<IpAddr>,
}

/// A container's address on a cluster network, regardless of its health. Frames for the address are
/// sent to its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    pub address: Address,
    pub node: NodeId,
    /// The container's MAC address on that network.
    pub mac: [u8; 6],
}

/// The information that other nodes need to reach a node's containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRoute {
    pub node: NodeId,
    /// The node's tunnel endpoint address.
    pub data_path: IpAddr,
    /// The UDP port for node-to-node connections at that address.
    pub port: u16,
    /// The node has no VXLAN and accepts frames only as QUIC datagrams.
    pub lacks_vxlan: bool,
    /// The MTU of its link, or its path MTU to all other nodes, in bytes. `None` if unknown.
    pub link_mtu: Option<u32>,
    /// The node's own addresses on cluster networks. Replies to the ingress traffic that it
    /// forwards to other nodes return to these addresses.
    pub addresses: Vec<Address>,
}

/// Derives a locally administered MAC address from an IP address: `02:42` followed by the four
/// bytes of an IPv4 address, as in Docker, or by a hash of an IPv6 address. A container with
/// several addresses on a network uses the lowest.
pub fn mac_for_ip(ip: IpAddr) -> [u8; 6] {
    let tail = match ip {
        IpAddr::V4(ip) => ip.octets(),
        // FNV-1a, 32 bits.
        IpAddr::V6(ip) => ip
            .octets()
            .iter()
            .fold(0x811c_9dc5_u32, |hash, byte| {
                (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
            })
            .to_be_bytes(),
    };
    let [a, b, c, d] = tail;
    [0x02, 0x42, a, b, c, d]
}

/// Derives the id of a container's endpoint on a cluster network: 64 hexadecimal digits, as in
/// Docker. Every node computes the same id.
pub fn endpoint_id(network: &NetworkId, container: &ContainerId) -> String {
    let quarter = |part: u8| {
        let bytes = network.as_str().bytes().chain(container.as_str().bytes());
        // FNV-1a, 64 bits.
        let hash = [part].into_iter().chain(bytes);
        hash.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    };
    (0..4)
        .map(|part| format!("{:016x}", quarter(part)))
        .collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRoute {
    pub service: ServiceId,
    pub name: String,
    /// `dnsrr`: there is no VIP, and names resolve to all backends.
    pub is_dnsrr: bool,
    /// Ports in `ingress` mode, which every node publishes and forwards to any backend.
    pub ports: Vec<PortConfig>,
    pub names: Vec<ServiceNames>,
    /// Sorted by slot and task.
    pub backends: Vec<Backend>,
    /// Connections go to backends on the client's own node, if there are any.
    pub prefers_local: bool,
}

/// A running container on a cluster network with its own DNS names: a standalone container, or a
/// task with a custom hostname.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedContainer {
    pub node: NodeId,
    pub names: ContainerNames,
    pub addresses: Vec<IpAddr>,
}

/// The complete routing table, with services sorted by id. Each value replaces the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routes {
    pub services: Vec<Arc<ServiceRoute>>,
    /// Every live container on a network of the cluster, this node's included.
    pub endpoints: Endpoints,
    /// Every node that is not known to be down, including this one, sorted by id.
    pub nodes: Vec<NodeRoute>,
    /// Other nodes' containers that have their own DNS names, sorted.
    pub containers: Vec<NamedContainer>,
}

impl Routes {
    /// Returns the number of entries, as a measure of the cost of applying the routes.
    pub(crate) fn entry_count(&self) -> usize {
        let backends = self.services.iter().map(|it| 1 + it.backends.len());
        backends.sum::<usize>() + self.nodes.len() + self.endpoints.iter().count()
    }
}

/// Endpoints sorted by node and address. Clones share each node's list, so that an update from one
/// node does not copy 100,000 endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    by_node: BTreeMap<NodeId, Arc<Vec<Endpoint>>>,
}

impl Endpoints {
    pub fn iter(&self) -> impl Iterator<Item = &Endpoint> {
        self.into_iter()
    }
    pub fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// Replaces the endpoints of `node`. Returns true if they changed.
    fn replace(&mut self, node: &NodeId, mut new: Vec<Endpoint>) -> bool {
        new.sort();
        let old = self.by_node.get(node).map_or(&[][..], |old| old);
        if *old == new[..] {
            return false;
        }
        new.shrink_to_fit();
        if new.is_empty() {
            self.by_node.remove(node);
        } else {
            self.by_node.insert(node.clone(), Arc::new(new));
        }
        true
    }
}

impl<'a> IntoIterator for &'a Endpoints {
    type Item = &'a Endpoint;
    type IntoIter = Box<dyn Iterator<Item = &'a Endpoint> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.by_node.values().flat_map(|it| it.iter()))
    }
}

impl FromIterator<Endpoint> for Endpoints {
    fn from_iter<T: IntoIterator<Item = Endpoint>>(all: T) -> Self {
        let mut nodes: BTreeMap<NodeId, Vec<Endpoint>> = BTreeMap::new();
        for one in all {
            nodes.entry(one.node.clone()).or_default().push(one);
        }
        let mut endpoints = Self::default();
        for (node, it) in nodes {
            endpoints.replace(&node, it);
        }
        endpoints
    }
}

/// Maintains the routes incrementally, so that an update from one node touches only that node's
/// tasks.
#[derive(Debug, Default)]
pub(crate) struct RouteBuilder {
    routes: Routes,
    /// For each node, the services that have backends on it.
    services_by_node: BTreeMap<NodeId, BTreeSet<ServiceId>>,
    /// The cluster's overlay networks. Addresses on other networks are node-local and ignored.
    overlays: BTreeSet<NetworkId>,
    /// Endpoints of standalone containers, as received from the leader.
    attached: Vec<Endpoint>,
    attachments: Vec<Attachment>,
}

/// The routing information that one node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeRouteInfo {
    pub(crate) running: Vec<RunningTask>,
    /// Tasks that are not healthy yet. Their host names resolve, because they may need each other
    /// to become so.
    pub(crate) starting: Vec<RunningTask>,
    /// The addresses of each live container, whether or not it is a backend.
    pub(crate) addresses: Vec<Vec<Address>>,
    /// `None` if the node is down.
    pub(crate) route: Option<NodeRoute>,
    /// The DNS names of its containers. Empty for this node, which resolves its own containers
    /// locally.
    pub(crate) names: Vec<ContainerNames>,
}

impl RouteBuilder {
    /// Builds the routes from the service directory and `info`, the reports of all nodes including
    /// this one.
    pub(crate) fn new(
        directory: &[DirectoryEntry],
        networks: &[Network],
        attachments: &[Attachment],
        info: impl Iterator<Item = (NodeId, NodeRouteInfo)>,
    ) -> Self {
        let overlays = networks.iter().filter(|network| network.is_overlay());
        let mut routing = Self {
            overlays: overlays.map(|network| network.id.clone()).collect(),
            attachments: attachments.to_vec(),
            ..Self::default()
        };
        let mut by_service: BTreeMap<ServiceId, Vec<RunningTask>> = BTreeMap::new();
        let mut all = Vec::new();
        for (node, info) in info {
            let named =
                routing.named_containers(&node, info.names, [&info.running, &info.starting]);
            routing.routes.containers.extend(named);
            for task in info.running {
                by_service
                    .entry(task.service.clone())
                    .or_default()
                    .push(task);
            }
            all.extend(overlay_endpoints(&node, info.addresses, &routing.overlays));
            routing.routes.nodes.extend(info.route);
        }
        routing.routes.containers.sort();
        let attached = attachments.iter();
        let attached = attached.flat_map(|it| container_endpoints(&it.node, &it.addresses));
        routing.attached = attached.collect();
        let attached = routing.attached.iter().cloned();
        routing.routes.endpoints = all.into_iter().chain(attached).collect();
        let nodes = &mut routing.routes.nodes;
        nodes.sort_by(|task, other| task.node.cmp(&other.node));
        for entry in directory {
            let running = by_service.remove(&entry.service).unwrap_or_default();
            for task in &running {
                let services = routing
                    .services_by_node
                    .entry(task.node.clone())
                    .or_default();
                services.insert(entry.service.clone());
            }
            let route = Arc::new(service_route(entry, running));
            routing.routes.services.push(route);
        }
        routing
    }

    pub(crate) fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Replaces the routing information of the given nodes. Returns true if the routes changed.
    pub(crate) fn update(&mut self, info: Vec<(NodeId, NodeRouteInfo)>) -> bool {
        let mut is_changed = false;
        let mut nodes = BTreeSet::new();
        let mut running: BTreeMap<ServiceId, Vec<RunningTask>> = BTreeMap::new();
        for (node, info) in info {
            is_changed |= self.update_node(&node, info.route);
            is_changed |= self.update_endpoints(&node, info.addresses);
            is_changed |= self.update_names(&node, info.names, [&info.running, &info.starting]);
            for service in self.services_by_node.remove(&node).unwrap_or_default() {
                running.entry(service).or_default();
            }
            for task in info.running {
                running.entry(task.service.clone()).or_default().push(task);
            }
            nodes.insert(node);
        }
        self.update_backends(&nodes, running) || is_changed
    }

    /// Matches a node's container names with addresses. A standalone container's addresses come
    /// from the leader, so a node cannot claim another node's address.
    fn named_containers(
        &self,
        node: &NodeId,
        names: Vec<ContainerNames>,
        tasks: [&[RunningTask]; 2],
    ) -> Vec<NamedContainer> {
        let named = names.into_iter().filter_map(|names| {
            let mut attached = self.attachments.iter();
            let attachment = attached.find(|it| {
                it.node == *node && it.container == names.container && it.network == names.network
            });
            let mut tasks = tasks.into_iter().flatten();
            let addresses = match attachment {
                Some(attachment) => &attachment.addresses,
                None => &tasks.find(|it| it.container == names.container)?.addresses,
            };
            let on_network = addresses.iter().filter(|it| it.network == names.network);
            let addresses: Vec<IpAddr> = on_network.map(|address| address.ip).collect();
            Some(NamedContainer {
                node: node.clone(),
                names,
                addresses,
            })
        });
        named.collect()
    }

    fn update_names(
        &mut self,
        node: &NodeId,
        names: Vec<ContainerNames>,
        tasks: [&[RunningTask]; 2],
    ) -> bool {
        let mut new = self.named_containers(node, names, tasks);
        new.sort();
        let all = &mut self.routes.containers;
        if all.iter().filter(|it| it.node == *node).eq(&new) {
            return false;
        }
        all.retain(|it| it.node != *node);
        all.append(&mut new);
        all.sort();
        true
    }

    fn update_node(&mut self, node: &NodeId, route: Option<NodeRoute>) -> bool {
        let nodes = &mut self.routes.nodes;
        let index = nodes.binary_search_by(|it| it.node.cmp(node));
        match (index, route) {
            (Ok(index), Some(route)) if nodes[index] == route => return false,
            (Ok(index), Some(route)) => nodes[index] = route,
            (Ok(index), None) => drop(nodes.remove(index)),
            (Err(index), Some(route)) => nodes.insert(index, route),
            (Err(_), None) => return false,
        }
        true
    }

    fn update_endpoints(&mut self, node: &NodeId, addresses: Vec<Vec<Address>>) -> bool {
        let attached = self.attached.iter().filter(|it| it.node == *node);
        let own = overlay_endpoints(node, addresses, &self.overlays);
        let new = own.chain(attached.cloned()).collect();
        self.routes.endpoints.replace(node, new)
    }

    /// Replaces the backends on `nodes`. `running` has all their tasks by service, with an empty
    /// list for a service that no longer runs there. Returns true if anything changed.
    fn update_backends(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        mut running: BTreeMap<ServiceId, Vec<RunningTask>>,
    ) -> bool {
        let mut is_changed = false;
        for service in &mut self.routes.services {
            let Some(running) = running.remove(&service.service) else {
                continue;
            };
            for one in &running {
                let services = self.services_by_node.entry(one.node.clone()).or_default();
                services.insert(service.service.clone());
            }
            let running = running.into_iter();
            let mut new: Vec<Backend> =
                running.map(|one| new_backend(&service.name, one)).collect();
            new.sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
            let is_affected = |it: &&Backend| nodes.contains(&it.node);
            if service.backends.iter().filter(is_affected).eq(&new) {
                continue;
            }
            is_changed = true;
            let service = Arc::make_mut(service);
            service.backends.retain(|it| !is_affected(&it));
            service.backends.extend(new);
            service
                .backends
                .sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
        }
        is_changed
    }
}

/// A task that is running, healthy and desired to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningTask {
    pub(crate) service: ServiceId,
    pub(crate) slot: u64,
    pub(crate) task: TaskId,
    pub(crate) node: NodeId,
    pub(crate) container: ContainerId,
    pub(crate) addresses: Vec<Address>,
}

impl RunningTask {
    pub(crate) fn from_attempt(
        assigned: &NodeAssignment,
        attempt: &Attempt,
        node: &NodeId,
    ) -> Self {
        let status = attempt.status.container.as_ref();
        Self {
            service: assigned.service.clone(),
            slot: assigned.slot,
            task: attempt.task.clone(),
            node: node.clone(),
            container: status.map_or_else(ContainerId::default, |status| status.container.clone()),
            addresses: attempt.addresses.clone(),
        }
    }
}

fn overlay_endpoints<'a>(
    node: &'a NodeId,
    containers: Vec<Vec<Address>>,
    overlays: &'a BTreeSet<NetworkId>,
) -> impl Iterator<Item = Endpoint> + 'a {
    let all = containers.into_iter();
    let all =
        all.flat_map(move |addresses| container_endpoints(node, &addresses).collect::<Vec<_>>());
    all.filter(|it| overlays.contains(&it.address.network))
}

/// Returns the endpoints of one container.
fn container_endpoints(node: &NodeId, addresses: &[Address]) -> impl Iterator<Item = Endpoint> {
    addresses.iter().filter_map(|address| {
        Some(Endpoint {
            address: address.clone(),
            node: node.clone(),
            mac: mac_on_network(addresses, &address.network)?,
        })
    })
}

/// Returns the MAC address on `network` of the container with these addresses.
pub fn mac_on_network(addresses: &[Address], network: &NetworkId) -> Option<[u8; 6]> {
    let on_network = addresses.iter().filter(|it| it.network == *network);
    // IPv4 sorts before IPv6.
    on_network.map(|it| it.ip).min().map(mac_for_ip)
}

fn service_route(entry: &DirectoryEntry, running: Vec<RunningTask>) -> ServiceRoute {
    let names = entry.names.iter().map(|(network, names)| ServiceNames {
        network: network.clone(),
        names: names.clone(),
        virtual_ips: virtual_ips(entry, network),
    });
    let running = running.into_iter();
    let mut backends: Vec<Backend> = running.map(|one| new_backend(&entry.name, one)).collect();
    backends.sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
    ServiceRoute {
        service: entry.service.clone(),
        name: entry.name.clone(),
        is_dnsrr: entry.is_dnsrr,
        ports: entry.ports.clone(),
        names: names.collect(),
        backends,
        prefers_local: entry.prefers_local,
    }
}

fn virtual_ips(entry: &DirectoryEntry, network: &NetworkId) -> Vec<IpAddr> {
    let all = entry.virtual_ips.iter();
    let on_network = all.filter(|address| address.network == *network);
    on_network.map(|address| address.ip).collect()
}

fn sort_key(backend: &Backend) -> (u64, &TaskId) {
    (backend.slot, &backend.task)
}

fn new_backend(service: &str, mut task: RunningTask) -> Backend {
    let mut name = task_name(service, task.slot, Some(&task.node), &task.task);
    // Every node stores one of these per relevant task, and spare capacity would be a fifth of its
    // size.
    name.shrink_to_fit();
    task.addresses.shrink_to_fit();
    Backend {
        name,
        task: task.task,
        slot: task.slot,
        node: task.node,
        container: task.container,
        addresses: task.addresses,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_addresses_on_a_network_share_its_mac() {
        let address = |network: &str, ip: &str| Address {
            network: network.into(),
            ip: ip.parse().unwrap(),
            prefix_len: 64,
        };
        let it = [
            address("a", "fd00::7"),
            address("a", "10.0.0.7"),
            address("b", "fd00::8"),
        ];
        let macs: Vec<[u8; 6]> = container_endpoints(&"n".into(), &it)
            .map(|it| it.mac)
            .collect();
        assert_eq!(macs[0], [2, 0x42, 10, 0, 0, 7]);
        assert_eq!(macs[1], macs[0]);
        assert_eq!(macs[2], mac_for_ip(it[2].ip));
    }

    #[test]
    fn a_task_name_resolves_to_its_address_on_the_named_network() {
        let services = |network: &str, last: u8| Address {
            network: network.into(),
            ip: [10, 0, 0, last].into(),
            prefix_len: 24,
        };
        let names_of = |container: &str| ContainerNames {
            container: container.into(),
            network: "n".into(),
            names: vec!["kafka-1".into()],
        };
        let info = NodeRouteInfo {
            running: vec![RunningTask {
                service: "kafka".into(),
                slot: 1,
                task: "t".into(),
                node: "n1".into(),
                container: "c".into(),
                addresses: vec![services("m", 8), services("n", 7)],
            }],
            names: vec![names_of("c"), names_of("another")],
            ..NodeRouteInfo::default()
        };
        let info = std::iter::once((NodeId::from("n1"), info));
        let routing = RouteBuilder::new(&[], &[], &[], info);
        let expected = NamedContainer {
            node: "n1".into(),
            names: names_of("c"),
            addresses: vec![[10, 0, 0, 7].into()],
        };
        assert_eq!(routing.routes().containers, [expected]);
    }

    #[test]
    fn incremental_updates_match_a_full_rebuild() {
        let entry = |service: &str| DirectoryEntry {
            service: service.into(),
            name: service.into(),
            ..DirectoryEntry::default()
        };
        let directory = ["a", "b", "c"].map(entry);
        let mut state = 7u64;
        let mut below = |bound: u64| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) % bound
        };
        let networks = ["n", "m"].map(|id| Network {
            id: id.into(),
            spec: NetworkSpec {
                driver: "overlay".into(),
                scope: "swarm".into(),
                ..NetworkSpec::default()
            },
            ..Network::default()
        });
        let names_of = |container: u64, name: u64| ContainerNames {
            container: ["db", "other"][container as usize].into(),
            network: "n".into(),
            names: vec![["db", "data"][name as usize].to_owned()],
        };
        let attachments = [Attachment {
            container: "db".into(),
            network: "n".into(),
            node: "n2".into(),
            addresses: vec![Address {
                network: "n".into(),
                ip: [10, 0, 0, 99].into(),
                prefix_len: 24,
            }],
        }];
        let mut all: BTreeMap<NodeId, NodeRouteInfo> = BTreeMap::new();
        let mut routing =
            RouteBuilder::new(&directory, &networks, &attachments, std::iter::empty());
        for _ in 0..300 {
            let node = NodeId::from(["n1", "n2", "n3"][below(3) as usize]);
            let count = below(4);
            let running = (0..count).map(|index| RunningTask {
                // Service `d` is not in the directory.
                service: ["a", "b", "c", "d"][below(4) as usize].into(),
                slot: 1 + below(3),
                task: format!("{node}{index}").as_str().into(),
                node: node.clone(),
                container: ContainerId::default(),
                addresses: Vec::new(),
            });
            let running: Vec<RunningTask> = running.collect();
            let count = below(4);
            let addresses = (0..count).map(|_| Address {
                // One network is node-local.
                network: ["n", "m", "own"][below(3) as usize].into(),
                ip: [10, 0, 0, below(9) as u8].into(),
                prefix_len: 24,
            });
            let mut info = NodeRouteInfo {
                running,
                addresses: addresses.map(|one| vec![one]).collect(),
                starting: Vec::new(),
                route: None,
                // Names reported for another node's containers must be ignored.
                names: (0..below(3))
                    .map(|index| names_of(index, below(2)))
                    .collect(),
            };
            info.route = (below(4) > 0).then(|| NodeRoute {
                node: node.clone(),
                data_path: [192, 168, 0, below(3) as u8].into(),
                port: 2377,
                lacks_vxlan: below(2) > 0,
                link_mtu: [None, Some(1400)][below(2) as usize],
                addresses: Vec::new(),
            });
            all.insert(node.clone(), info.clone());
            let before = routing.routes().clone();
            let is_changed = routing.update(vec![(node, info)]);
            let rebuilt =
                RouteBuilder::new(&directory, &networks, &attachments, all.clone().into_iter());
            assert_eq!(routing.routes(), rebuilt.routes());
            assert_eq!(is_changed, before != *routing.routes());
            let mut containers = routing.routes().containers.iter();
            assert!(containers.all(|it| it.node.as_str() == "n2" && it.addresses.len() == 1));
            let mut endpoints = routing.routes().endpoints.iter();
            assert!(endpoints.all(|it| it.address.network.as_str() != "own"));
        }
    }
}
