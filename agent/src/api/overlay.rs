//! The `Peers` and `Services` sections of `network inspect`, which list an overlay network's
//! members on all nodes.

use super::networks::is_on_each;
use crate::backend::NetworkSnapshot;
use serde_json::{Map, Value, json};
use skep_control::engine::View;
use skep_control::model::{Address, ContainerId, NetworkId, NodeId};
use skep_control::routes::{ServiceRoute, endpoint_id};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Length of the node ID prefix in a peer's name.
const SHORT: usize = 12;

/// Returns the name and address of each node that participates in the network.
pub(super) fn peers(view: &View<'_>, snapshot: &NetworkSnapshot) -> Vec<Value> {
    let (routes, id) = (view.routes(), &snapshot.network.id);
    let endpoints = routes.endpoints.iter();
    let there = endpoints.filter(|of| of.address.network == *id);
    let there: BTreeSet<&NodeId> = there.map(|of| &of.node).collect();
    let hostname = |node: &NodeId| {
        let about = view.said_by(node).map(|record| record.description());
        about.unwrap_or_default().hostname
    };
    let nodes = routes.nodes.iter();
    nodes
        .filter(|place| there.contains(&place.node) || is_on_each(&snapshot.network))
        .map(|place| {
            let (name, id) = (hostname(&place.node), place.node.as_str());
            let short = id.get(..SHORT).unwrap_or(id);
            json!({"Name": format!("{name}-{short}"), "IP": place.data_path})
        })
        .collect()
}

/// Returns the network's services and their tasks. Standalone containers are listed under the empty
/// name, as in Docker.
pub(super) fn services(view: &View<'_>, snapshot: &NetworkSnapshot) -> Map<String, Value> {
    let (routes, id) = (view.routes(), &snapshot.network.id);
    let hosts = routes.nodes.iter();
    let hosts: BTreeMap<&NodeId, IpAddr> = hosts.map(|of| (&of.node, of.data_path)).collect();
    let task = |name: &str, container: &ContainerId, ip: IpAddr, node: &NodeId| {
        json!({
            "Name": name,
            "EndpointID": endpoint_id(id, container),
            "EndpointIP": ip,
            "Info": {"Host IP": hosts.get(node)},
        })
    };
    let mut services = Map::new();
    for service in &routes.services {
        let here = service.backends.iter().filter_map(|of| {
            let ip = first_on(&of.addresses, id)?;
            Some(task(&of.name, &of.container, ip, &of.node))
        });
        let tasks: Vec<Value> = here.collect();
        if !tasks.is_empty() {
            let ip = view.virtual_ip(&service.service, id);
            let entry = service_json(ip, ports(service), tasks);
            services.insert(service.name.clone(), entry);
        }
    }
    let elsewhere = routes.containers.iter();
    let elsewhere = elsewhere.filter(|of| of.names.network == *id);
    // Tasks with their own hostname are already listed above.
    let backends = routes.services.iter().flat_map(|of| &of.backends);
    let tasks: BTreeSet<&ContainerId> = backends.map(|of| &of.container).collect();
    let elsewhere = elsewhere.filter(|of| !tasks.contains(&of.names.container));
    let elsewhere = elsewhere.filter_map(|of| {
        let name = of.names.names.first().map_or("", String::as_str);
        Some(task(
            name,
            &of.names.container,
            *of.addresses.first()?,
            &of.node,
        ))
    });
    let attached = view.attachments();
    let is_attached = |container: &ContainerId| {
        let mut attached = attached.iter();
        attached.any(|of| of.container == *container && of.network == *id)
    };
    let own = snapshot.containers.iter();
    let own = own.filter(|(container, _)| is_attached(container));
    let own = own.filter_map(|(container, member)| {
        let ip = [&member.ipv4_address, &member.ipv6_address];
        let mut ip = ip
            .into_iter()
            .filter_map(|ip| ip.split('/').next()?.parse().ok());
        Some(task(&member.name, container, ip.next()?, view.node_id()?))
    });
    let others: Vec<Value> = own.chain(elsewhere).collect();
    if !others.is_empty() {
        services.insert(String::new(), service_json(None, Vec::new(), others));
    }
    services
}

fn service_json(ip: Option<IpAddr>, ports: Vec<String>, tasks: Vec<Value>) -> Value {
    json!({
        "VIP": ip.map_or_else(String::new, |ip| ip.to_string()),
        "Ports": ports,
        // Docker's index of a kernel load balancer, which skep does not use.
        "LocalLBIndex": 0,
        "Tasks": tasks,
    })
}

fn ports(service: &ServiceRoute) -> Vec<String> {
    let ports = service.ports.iter();
    ports
        .map(|port| {
            let (target, published) = (port.target_port, port.published_port);
            format!("Target: {target}, Publish: {published}")
        })
        .collect()
}

fn first_on(addresses: &[Address], network: &NetworkId) -> Option<IpAddr> {
    let mut here = addresses.iter().filter(|of| of.network == *network);
    here.next().map(|of| of.ip)
}
