//! Allocates a container's published host ports and derives their DNAT targets.

pub(crate) mod host_listeners;
pub(crate) mod interface_binding;
mod owner_lookup;
pub(crate) mod reservation;
pub(crate) mod userland_proxy;

use crate::firewall::PublishedPort;
use crate::kernel::nft::{Family, Protocol};
use crate::sandbox::endpoint::{addresses, by_priority};
use crate::sandbox::{AttachRequest, Sandbox};
use interface_binding::Interfaces;
use reservation::{PortAllocator, has_v6, parse_port, parse_range};
use skep_base::error::{Error, Result};
use skep_control::model::{EndpointSettings, PortBinding, interface};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The limit on exposed ports per container: twice the full port range.
const EXPOSED_MAX: usize = 1 << 17;

pub(crate) const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(crate) const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// Returns the endpoint that published ports are forwarded to, which is the one with the default
/// route.
pub(crate) fn target_endpoint<'a>(
    sandbox: &'a Sandbox,
    mode: &str,
) -> Option<(&'a String, &'a EndpointSettings)> {
    by_priority(&sandbox.endpoints, mode)
        .into_iter()
        .find(|(_, endpoint)| !endpoint.gateway.is_empty() || !endpoint.ipv6_gateway.is_empty())
}

/// Allocates the host ports that the container requests and returns the bindings. On error, the
/// caller must release the container's ports.
pub(crate) fn allocate_ports(
    ports: &mut PortAllocator,
    request: &AttachRequest,
    sandbox: &Sandbox,
    host_binding: Option<IpAddr>,
    interfaces: &Interfaces,
) -> Result<BTreeMap<String, Vec<PortBinding>>> {
    let mut requested = expand_exposed(&request.exposed)?;
    for (port, bindings) in &request.ports {
        let (number, protocol) = container_port(port)?;
        let key = format!("{number}/{}", protocol.as_str());
        requested
            .entry(key)
            .or_default()
            .extend(bindings.iter().cloned());
    }
    if request.publish_all {
        for bindings in requested.values_mut().filter(|b| b.is_empty()) {
            bindings.push(PortBinding::default());
        }
    }
    let Some((_, endpoint)) = target_endpoint(sandbox, &request.mode) else {
        // No endpoint is reachable from outside, so the ports are exposed but not published.
        requested.values_mut().for_each(Vec::clear);
        return Ok(requested);
    };
    let container_has_v6 = !endpoint.global_ipv6_address.is_empty();
    // If the container has no IPv6 address, IPv6 clients are proxied to it.
    let has_v6 = container_has_v6 || has_v6();
    let mut allocated = BTreeMap::new();
    for (port, bindings) in requested {
        let (_, protocol) = container_port(&port)?;
        let mut chosen = Vec::new();
        for binding in bindings {
            let has_v6 = has_v6 && (container_has_v6 || protocol != Protocol::Sctp);
            let hosts = match interface(&binding.host_ip) {
                Some(name) => interfaces.addresses(name).collect(),
                None => host_addresses(&binding.host_ip, host_binding, has_v6)?,
            };
            let range = parse_range(&binding.host_port).ok_or_else(|| {
                Error::invalid(format!(
                    "invalid port specification: \"{}\"",
                    binding.host_port
                ))
            })?;
            let number = ports
                .allocate(&request.container, protocol, &hosts, range)
                .map_err(|error| {
                    Error::internal(format!(
                        "driver failed programming external connectivity on endpoint {} ({}): {}",
                        request.name,
                        endpoint.endpoint_id,
                        error.with_holder()
                    ))
                })?;
            chosen.extend(hosts.iter().map(|host| PortBinding {
                host_ip: host.to_string(),
                host_port: number.to_string(),
            }));
        }
        allocated.insert(port, chosen);
    }
    Ok(allocated)
}

fn container_port(text: &str) -> Result<(u16, Protocol)> {
    parse_port(text)
        .ok_or_else(|| Error::invalid(format!("invalid port specification: \"{text}\"")))
}

/// Parses the exposed ports and expands ranges such as `8000-8010/udp`.
fn expand_exposed(ports: &[String]) -> Result<BTreeMap<String, Vec<PortBinding>>> {
    let mut all = BTreeMap::new();
    for text in ports {
        let invalid = || Error::invalid(format!("invalid port specification: \"{text}\""));
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = Protocol::parse(protocol).ok_or_else(invalid)?;
        let range = parse_range(numbers).flatten().ok_or_else(invalid)?;
        for number in range {
            if all.len() == EXPOSED_MAX {
                return Err(invalid());
            }
            all.insert(format!("{number}/{}", protocol.as_str()), Vec::new());
        }
    }
    Ok(all)
}

/// Returns the host addresses for a binding's host IP.
fn host_addresses(host_ip: &str, default: Option<IpAddr>, has_v6: bool) -> Result<Vec<IpAddr>> {
    if host_ip.is_empty() {
        let v4 = default.unwrap_or(ANY_V4);
        return Ok(if has_v6 && v4.is_unspecified() {
            vec![ANY_V4, ANY_V6]
        } else {
            vec![v4]
        });
    }
    let plain = host_ip.trim_matches(['[', ']']);
    let address = plain
        .parse()
        .map_err(|_| Error::invalid(format!("invalid IP address: {host_ip}")))?;
    Ok(vec![address])
}

/// Returns the container's published ports with their targets.
pub(crate) fn published_ports(sandbox: &Sandbox, mode: &str) -> Vec<PublishedPort> {
    let Some((_, endpoint)) = target_endpoint(sandbox, mode) else {
        return Vec::new();
    };
    let targets = addresses(endpoint);
    let mut published = Vec::new();
    for (port, bindings) in &sandbox.ports {
        let Some((number, protocol)) = parse_port(port) else {
            continue;
        };
        for binding in bindings {
            let (Ok(host), Ok(host_port)) = (binding.host_ip.parse(), binding.host_port.parse())
            else {
                continue;
            };
            let host: IpAddr = host;
            let mut same_family = targets.iter();
            let same_family =
                same_family.find(|target| Family::of(target.addr()) == Family::of(host));
            let target = same_family.or_else(|| targets.first().filter(|_| host.is_ipv6()));
            published.extend(target.map(|target| PublishedPort {
                host,
                port: host_port,
                protocol,
                targets: vec![(target.addr(), number)],
            }));
        }
    }
    published
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attach_request() -> AttachRequest {
        AttachRequest {
            container: "c".into(),
            name: "web".into(),
            mode: "front".into(),
            exposed: vec!["80/tcp".into(), "9000-9002/udp".into()],
            ..AttachRequest::default()
        }
    }

    fn sandbox(gateway: &str) -> Sandbox {
        let endpoint = EndpointSettings {
            endpoint_id: "e1".into(),
            ip_address: "10.0.0.2".into(),
            ip_prefix_len: 24,
            gateway: gateway.into(),
            ..EndpointSettings::default()
        };
        Sandbox {
            endpoints: BTreeMap::from([("front".to_owned(), endpoint)]),
            ..Sandbox::default()
        }
    }

    #[test]
    fn all_exposed_ports_get_a_port_of_the_host() {
        let mut ports = PortAllocator::default();
        let mut request = attach_request();
        request.publish_all = true;
        let mut sandbox = sandbox("10.0.0.1");
        sandbox.ports =
            allocate_ports(&mut ports, &request, &sandbox, None, &Interfaces::default()).unwrap();
        assert_eq!(sandbox.ports.len(), 4);
        let published = published_ports(&sandbox, "front");
        let v4_ports = published.iter().filter(|p| p.host == ANY_V4);
        assert_eq!(v4_ports.count(), 4);
        assert!(
            published
                .iter()
                .all(|p| p.port >= 32768 && p.host.is_unspecified())
        );
        assert_eq!(
            published
                .iter()
                .find(|p| p.protocol == Protocol::Tcp)
                .unwrap()
                .targets,
            [("10.0.0.2".parse().unwrap(), 80)]
        );
    }

    #[test]
    fn an_internal_network_publishes_nothing() {
        let mut request = attach_request();
        request.publish_all = true;
        let allocated = allocate_ports(
            &mut PortAllocator::default(),
            &request,
            &sandbox(""),
            None,
            &Interfaces::default(),
        )
        .unwrap();
        assert!(allocated.len() == 4 && allocated.values().all(Vec::is_empty));
    }

    #[test]
    fn allocated_port_is_rejected_with_the_docker_message() {
        let mut ports = PortAllocator::default();
        let free = ports
            .allocate("other", Protocol::Tcp, &[ANY_V4], None)
            .unwrap();
        let mut request = attach_request();
        let binding = PortBinding {
            host_port: free.to_string(),
            ..PortBinding::default()
        };
        request.ports.insert("80/tcp".into(), vec![binding]);
        let refused = allocate_ports(
            &mut ports,
            &request,
            &sandbox("10.0.0.1"),
            None,
            &Interfaces::default(),
        )
        .unwrap_err();
        assert_eq!(
            refused.message,
            format!(
                "driver failed programming external connectivity on endpoint web (e1): Bind for 0.0.0.0:{free} failed: port is already allocated to container other"
            )
        );
    }
}
