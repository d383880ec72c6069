//! Published ports: reserves them on the host for containers and services, and derives the DNAT
//! targets of containers' ports.

mod host_listeners;
mod interface_binding;
mod owner_lookup;
mod reservation;
mod service_ports;
pub(crate) mod userland_proxy;

pub(crate) use reservation::SERVICE_OWNER_PREFIX;
pub(crate) use service_ports::ServicePort;

use crate::firewall::PublishedPort;
use crate::kernel::conntrack::{self, FlowFilter};
use crate::kernel::links::LinkSnapshot;
use crate::kernel::nft::{Family, Protocol};
use crate::sandbox::containers::Containers;
use crate::sandbox::endpoint::{addresses, by_priority};
use crate::sandbox::{AttachRequest, Sandbox};
use host_listeners::ListenerCache;
use interface_binding::Interfaces;
use reservation::{PortAllocator, has_v6, parse_port, parse_range};
use service_ports::Failures;
use skep_base::error::{Error, Result};
use skep_model::{EndpointSettings, Listener, PortBinding, interface};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The limit on exposed ports per container: twice the full port range.
const EXPOSED_MAX: usize = 1 << 17;

pub(crate) const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(crate) const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The host ports of this node's containers and services.
#[derive(Default)]
pub(crate) struct Ports {
    allocator: PortAllocator,
    /// The host's interfaces, as of the last link scan.
    interfaces: Interfaces,
    /// The host's listening ports, as of the last scan.
    listeners: ListenerCache,
    service_failures: Failures,
    /// The UDP ports that have DNAT rules in the kernel.
    forwarded_udp: BTreeSet<u16>,
}

impl Ports {
    /// Reserves the ports that a container requests and returns the bindings. `host_binding` is the
    /// default host address. On error, the caller must release the container's ports.
    pub(crate) fn reserve(
        &mut self,
        request: &AttachRequest,
        sandbox: &Sandbox,
        host_binding: Option<IpAddr>,
    ) -> Result<BTreeMap<String, Vec<PortBinding>>> {
        allocate_ports(
            &mut self.allocator,
            request,
            sandbox,
            host_binding,
            &self.interfaces,
        )
    }

    /// Reserves the ports of a container that was running when the agent started.
    pub(crate) fn adopt(&mut self, container: &str, sandbox: &Sandbox) {
        for (protocol, host, port) in host_ports(sandbox) {
            let range = Some(port..=port);
            if let Err(error) = self.allocator.allocate(container, protocol, &[host], range) {
                log::warn!(
                    "network: cannot reserve port {port} again for container {container}, which \
                     keeps it: {error}"
                );
            }
        }
    }

    /// Releases all ports of a container.
    pub(crate) fn release(&mut self, container: &str) {
        self.allocator.release(container, |_, _, _| false);
    }

    /// Reserves exactly these service ports, and leaves those of `containers` alone.
    pub(crate) fn reserve_service_ports(&mut self, ports: &[ServicePort], containers: &Containers) {
        service_ports::reserve(
            &mut self.allocator,
            &mut self.service_failures,
            &self.interfaces,
            ports,
            containers,
        );
    }

    /// Returns whether a service port could not be reserved.
    pub(crate) fn has_service_failures(&self) -> bool {
        !self.service_failures.is_empty()
    }

    /// Returns those of `ports` that this node has reserved, one entry per host address.
    pub(crate) fn reserved_service_ports(&self, ports: &[ServicePort]) -> Vec<ServicePort> {
        let mut ports = service_ports::expand_interfaces(ports, &self.interfaces);
        ports.retain(
            |ServicePort {
                 owner, published, ..
             }| {
                self.allocator
                    .holds(owner, published.protocol, published.host, published.port)
            },
        );
        ports
    }

    /// Moves published ports when the addresses of their interfaces change.
    pub(crate) fn update_interfaces(
        &mut self,
        snapshot: &LinkSnapshot,
        service_ports: &[ServicePort],
        containers: &mut Containers,
    ) {
        let interfaces = Interfaces::from_links(snapshot);
        if interfaces == self.interfaces {
            return;
        }
        self.interfaces = interfaces;
        if service_ports.iter().any(|port| !port.interface.is_empty()) {
            self.reserve_service_ports(service_ports, containers);
        }
        for attached in containers.values_mut() {
            interface_binding::move_ports(&mut self.allocator, &self.interfaces, attached);
        }
    }

    /// Starts forwarding the traffic that DNAT misses. Call it after installing the DNAT rules of
    /// `published`, or the proxies would hide early clients' addresses.
    pub(crate) fn activate(&mut self, published: &[PublishedPort]) {
        self.allocator.set_proxy_targets(published);
        let udp: BTreeSet<u16> = published
            .iter()
            .filter(|port| port.protocol == Protocol::Udp && !port.targets.is_empty())
            .map(|port| port.port)
            .collect();
        let new = udp.difference(&self.forwarded_udp).copied().collect();
        self.forwarded_udp = udp;
        // Flows that began before the port had a DNAT rule would keep bypassing it.
        if let Err(e) = conntrack::flush(FlowFilter::NotRedirected(&new)) {
            log::warn!("network: failed to flush the conntrack entries of new UDP ports: {e}");
        }
    }

    /// Returns the ports whose IPv4 loopback addresses belong to a process of the host.
    pub(crate) fn shared_with_loopback(&self) -> impl Iterator<Item = (Protocol, u16)> {
        self.allocator.shared_with_loopback()
    }

    /// Returns the ports used by host processes, followed by those of standalone containers.
    pub(crate) fn listeners(&mut self, containers: &Containers) -> Vec<Listener> {
        self.listeners.listeners(&self.allocator, containers)
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.service_failures.warnings()
    }
}

/// Returns the protocol, host address and host port of each of a container's bindings.
fn host_ports(sandbox: &Sandbox) -> impl Iterator<Item = (Protocol, IpAddr, u16)> {
    sandbox.ports.iter().flat_map(|(port, bindings)| {
        let protocol = parse_port(port).map(|(_, protocol)| protocol);
        bindings.iter().filter_map(move |binding| {
            let host = &binding.host_ip;
            let port = &binding.host_port;
            Some((protocol?, host.parse().ok()?, port.parse().ok()?))
        })
    })
}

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
fn allocate_ports(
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
            let Ok(host) = binding.host_ip.parse() else {
                continue;
            };
            let Ok(host_port) = binding.host_port.parse() else {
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
