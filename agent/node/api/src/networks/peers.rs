//! The `Peers` and `Services` sections of `network inspect`, which list an overlay network's
//! members on all nodes.

use skep_backend::NetworkSnapshot;
use skep_control::discovery::{ServiceRoute, endpoint_id};
use skep_control::engine::View;
use skep_model::{Address, ContainerId, NetworkId, NodeId};
use skep_types::network::{Peer, Service, Task, TaskInfo};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Returns the name and address of each node that participates in the network.
pub(super) fn peers(view: &View<'_>, snapshot: &NetworkSnapshot) -> Vec<Peer> {
    let routes = view.routes();
    let id = &snapshot.network.id;
    let endpoints = routes.endpoints.iter();
    let members = endpoints.filter(|item| item.address.network == *id);
    let members: BTreeSet<&NodeId> = members.map(|item| &item.node).collect();
    let hostname = |node: &NodeId| {
        let description = view.said_by(node).map(|record| record.description());
        description.unwrap_or_default().hostname
    };
    let nodes = routes.nodes.iter();
    // Every node joins the ingress network, whatever tasks it runs.
    nodes
        .filter(|peer| members.contains(&peer.node) || snapshot.network.spec.ingress)
        .map(|peer| Peer {
            ip: peer.data_path.to_string(),
            name: format!("{}-{}", hostname(&peer.node), peer.node.short()),
        })
        .collect()
}

/// Returns the network's services and their tasks. Standalone containers are listed under the empty
/// name, as in Docker.
pub(super) fn services(view: &View<'_>, snapshot: &NetworkSnapshot) -> BTreeMap<String, Service> {
    let routes = view.routes();
    let id = &snapshot.network.id;
    let hosts = routes.nodes.iter();
    let hosts: BTreeMap<&NodeId, IpAddr> = hosts.map(|item| (&item.node, item.data_path)).collect();
    let task = |name: &str, container: &ContainerId, ip: IpAddr, node: &NodeId| Task {
        endpoint_id: endpoint_id(id, container),
        endpoint_ip: ip.to_string(),
        info: TaskInfo {
            host_ip: hosts.get(node).map(IpAddr::to_string),
        },
        name: name.to_owned(),
    };
    let mut services = BTreeMap::new();
    for service in &routes.services {
        let on_network = service.backends.iter().filter_map(|item| {
            let ip = first_ip_on(&item.addresses, id)?;
            Some(task(&item.name, &item.container, ip, &item.node))
        });
        let tasks: Vec<Task> = on_network.collect();
        if !tasks.is_empty() {
            let ip = view.virtual_ip(&service.service, id);
            let entry = service_body(ip, ports(service), tasks);
            services.insert(service.name.clone(), entry);
        }
    }
    let remote = routes.containers.iter();
    let remote = remote.filter(|item| item.names.network == *id);
    // Tasks with their own hostname are already listed above.
    let backends = routes.services.iter().flat_map(|item| &item.backends);
    let tasks: BTreeSet<&ContainerId> = backends.map(|item| &item.container).collect();
    let remote = remote.filter(|item| !tasks.contains(&item.names.container));
    let remote = remote.filter_map(|item| {
        let name = item.names.names.first().map_or("", String::as_str);
        Some(task(
            name,
            &item.names.container,
            *item.addresses.first()?,
            &item.node,
        ))
    });
    let attached = view.attachments();
    let is_attached = |container: &ContainerId| {
        let mut attached = attached.iter();
        attached.any(|item| item.container == *container && item.network == *id)
    };
    let local = snapshot.containers.iter();
    let local = local.filter(|(container, _)| is_attached(container));
    let local = local.filter_map(|(container, member)| {
        let ip = [&member.ipv4_address, &member.ipv6_address];
        let mut ip = ip
            .into_iter()
            .filter_map(|ip| ip.split('/').next()?.parse().ok());
        Some(task(&member.name, container, ip.next()?, view.node_id()?))
    });
    let others: Vec<Task> = local.chain(remote).collect();
    if !others.is_empty() {
        services.insert(String::new(), service_body(None, Vec::new(), others));
    }
    services
}

fn service_body(ip: Option<IpAddr>, ports: Vec<String>, tasks: Vec<Task>) -> Service {
    Service {
        local_lb_index: 0,
        ports,
        tasks,
        vip: ip.map_or_else(String::new, |ip| ip.to_string()),
    }
}

fn ports(service: &ServiceRoute) -> Vec<String> {
    let ports = service.ports.iter();
    ports
        .map(|port| {
            let target = port.target_port;
            let published = port.published_port;
            format!("Target: {target}, Publish: {published}")
        })
        .collect()
}

fn first_ip_on(addresses: &[Address], network: &NetworkId) -> Option<IpAddr> {
    let mut on_network = addresses.iter().filter(|item| item.network == *network);
    on_network.next().map(|item| item.ip)
}
