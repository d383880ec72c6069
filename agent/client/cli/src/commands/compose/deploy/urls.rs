//! Prints the URLs of a stack's services.

use crate::client::Client;
use crate::commands::stack::stack_query;
use skep_control::labels::{ADDRESS_LABEL, MDNS_LABEL};
use skep_types::node::Node;
use skep_types::service::{Port, Service};
use skep_types::task::Task;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Container ports whose usual protocol is not HTTP: mail, SSH, DNS, databases and brokers.
const OTHER_PORTS: [u32; 18] = [
    21, 22, 25, 53, 139, 445, 587, 853, 993, 1433, 1883, 3306, 5432, 5672, 6379, 8883, 11211, 27017,
];
const HTTPS_PORTS: [u32; 3] = [443, 8443, 9443];
/// The most URLs of one service. A range may have thousands of ports.
const URLS_MAX: usize = 8;

/// Returns the lines that end a deploy.
pub(crate) fn lines(client: &Client, stack: &str) -> Vec<String> {
    let mut lines = vec![format!("Stack {stack} is up.")];
    // The deploy has succeeded, whether or not these requests do.
    let list = |path| stack_query(stack).append_to(path);
    let mut services: Vec<Service> = client.get_as(&list("/services")).unwrap_or_default();
    let tasks: Vec<Task> = client.get_as(&list("/tasks")).unwrap_or_default();
    let nodes: Vec<Node> = client.get_as("/nodes").unwrap_or_default();
    services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
    for service in &services {
        let urls = urls_of(service, &tasks, &nodes);
        for url in urls.iter().take(URLS_MAX) {
            lines.push(format!("  {}: {url}", service.spec.name));
        }
        if urls.len() > URLS_MAX {
            lines.push(format!(
                "  {}: and {} more",
                service.spec.name,
                urls.len() - URLS_MAX
            ));
        }
    }
    lines
}

pub(crate) fn urls_of(service: &Service, tasks: &[Task], nodes: &[Node]) -> Vec<String> {
    let labels = &service.spec.labels;
    let floating = labels
        .get(ADDRESS_LABEL)
        .and_then(|text| text.split('/').next());
    let name = labels
        .get(MDNS_LABEL)
        .map(|name| format!("{}.local", name.trim_end_matches(".local")));
    let running = tasks.iter().filter(|task| {
        task.service_id.as_str() == service.id.as_str() && task.status.state == "running"
    });
    let mut urls = Vec::new();
    let mut has_ingress = false;
    for task in running {
        let Some(node) = nodes
            .iter()
            .find(|node| node.id.as_str() == task.node_id.as_str())
        else {
            continue;
        };
        let address = node.status.addr.as_str();
        // Any node answers for an ingress port, so one is enough.
        let ingress = service
            .endpoint
            .ports
            .iter()
            .filter(|port| port.publish_mode == "ingress" && !has_ingress);
        for port in ingress {
            urls.extend(name.iter().map(|name| url(port, name)));
            urls.push(url(port, floating.unwrap_or(address)));
        }
        has_ingress = true;
        let own = task.status.port_status.ports.iter();
        urls.extend(
            own.filter(|port| port.publish_mode != "ingress")
                .map(|port| url(port, address)),
        );
    }
    let mut seen = BTreeSet::new();
    urls.retain(|url| seen.insert(url.clone()));
    urls
}

fn url(port: &Port, host: &str) -> String {
    let scheme = match port.protocol.as_str() {
        "tcp" if HTTPS_PORTS.contains(&port.target_port) => "https",
        "tcp" if !OTHER_PORTS.contains(&port.target_port) => "http",
        protocol => protocol,
    };
    let number = u16::try_from(port.published_port).unwrap_or_default();
    let bound = port
        .host_ip
        .parse::<IpAddr>()
        .ok()
        .filter(|address| !address.is_unspecified());
    match bound.or(host.parse().ok()) {
        Some(address) if address.is_loopback() && bound.is_some() => {
            format!(
                "{scheme}://{}, only on the node {host}",
                SocketAddr::new(address, number)
            )
        }
        Some(address) => format!("{scheme}://{}", SocketAddr::new(address, number)),
        None => format!("{scheme}://{host}:{number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_the_ports_protocol_and_the_address_that_answers() {
        for (protocol, target_port, host_ip, host, expected) in [
            ("tcp", 80, "", "10.0.0.1", "http://10.0.0.1:8080"),
            ("tcp", 443, "", "fd00::1", "https://[fd00::1]:8080"),
            (
                "tcp",
                3306,
                "0.0.0.0",
                "shop.local",
                "tcp://shop.local:8080",
            ),
            ("udp", 80, "10.0.0.2", "10.0.0.1", "udp://10.0.0.2:8080"),
            (
                "tcp",
                80,
                "127.0.0.1",
                "10.0.0.1",
                "http://127.0.0.1:8080, only on the node 10.0.0.1",
            ),
        ] {
            let port = Port {
                protocol: protocol.to_owned(),
                host_ip: host_ip.to_owned(),
                published_port: 8080,
                target_port,
                ..Port::default()
            };
            assert_eq!(url(&port, host), expected);
        }
    }
}
