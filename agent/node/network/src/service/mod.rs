//! Swarm services on this node: load balancing and the routing mesh.
//!
//! This file derives the node's view of services from the cluster's routes: published ports and
//! their backends, DNS names, and return routes. It does no I/O. [`LoadBalancer`] and
//! [`IngressRouting`] apply the result.
//!
//! Invariant: the state is serializable, so a restarted agent keeps the previous agent's view until
//! it receives new routes.

mod container_tables;
mod ingress;
mod load_balancer;
mod return_path;
pub(crate) mod vip;

pub(crate) use ingress::IngressRouting;
pub(crate) use load_balancer::LoadBalancer;

use crate::firewall::PublishedPort;
use crate::kernel::fib_rules::ReturnRoute;
use crate::kernel::nft::Protocol;
use crate::ports::{ANY_V4, ANY_V6, SERVICE_OWNER_PREFIX, ServicePort};
use return_path::return_routes;
use serde::{Deserialize, Serialize};
use skep_control::discovery::{Backend, NamedContainer, Routes, ServiceRoute};
use skep_model::{NetworkId, PortConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The ports on which a service's tasks accept ingress traffic. `None` if unknown.
pub(crate) type OpenPorts = Option<BTreeSet<(Protocol, u16)>>;

/// A service's names, VIPs and tasks on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceAttachment {
    pub(crate) network: String,
    /// The service's name, followed by its aliases.
    pub(crate) names: Vec<String>,
    /// If empty, the names resolve to the tasks' addresses.
    pub(crate) virtual_ips: Vec<IpAddr>,
    /// The running, healthy tasks.
    pub(crate) tasks: Vec<TaskAddresses>,
    /// Clients are balanced only to tasks on this node, if there are any.
    pub(super) prefers_local: bool,
    pub(crate) ports: Vec<NamedPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TaskAddresses {
    /// The name of the task's container.
    pub(crate) name: String,
    /// The container's full ID.
    pub(crate) container: String,
    pub(crate) addresses: Vec<IpAddr>,
}

/// A service port, as used for SRV lookups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamedPort {
    pub(crate) name: String,
    pub(crate) protocol: String,
    pub(crate) published: u16,
    pub(crate) target: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Services {
    pub(crate) ports: Vec<ServicePort>,
    #[serde(rename = "places")]
    pub(crate) attachments: Vec<ServiceAttachment>,
    /// The return routes through the ingress nodes.
    #[serde(rename = "ways")]
    pub(super) return_routes: BTreeSet<ReturnRoute>,
    /// The backend addresses that belonged to this node's containers when the routes arrived.
    #[serde(rename = "here")]
    pub(super) local_backends: BTreeSet<IpAddr>,
    /// Standalone containers on other nodes.
    #[serde(rename = "others")]
    pub(crate) remote_containers: Vec<RemoteContainer>,
    /// Services that publish nothing, by name.
    pub(super) unpublished: BTreeSet<String>,
}

/// The names and addresses of a remote container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RemoteContainer {
    pub(crate) network: String,
    pub(crate) names: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
}

/// Returns the name of the service that the task with this name belongs to.
pub(crate) fn service_of(task: &str) -> &str {
    task.split('.').next().unwrap_or_default()
}

impl Services {
    /// Derives the services from `routes`. `ingress` is the network over which nodes reach remote
    /// backends. `own` holds the addresses of this node's containers.
    pub(crate) fn from_routes(
        routes: &Routes,
        ingress: Option<&NetworkId>,
        own: &BTreeSet<IpAddr>,
    ) -> Self {
        let services = routes.services.iter().map(|service| &**service);
        let ports = services
            .clone()
            .flat_map(|service| service_ports(service, ingress, own));
        let unpublished = services.clone().filter(|service| service.ports.is_empty());
        let unpublished = unpublished.map(|service| service.name.clone()).collect();
        let mut state = Self {
            ports: ports.collect(),
            attachments: services.flat_map(service_attachments).collect(),
            return_routes: ingress.map_or_else(BTreeSet::new, |ingress| {
                return_routes(&routes.nodes, ingress)
            }),
            local_backends: BTreeSet::new(),
            remote_containers: routes.containers.iter().map(remote_container).collect(),
            unpublished,
        };
        state.local_backends = state.backends().intersection(own).copied().collect();
        state
    }

    /// Returns the addresses of all backends.
    pub(crate) fn backends(&self) -> BTreeSet<IpAddr> {
        let ports = self.ports.iter();
        let ports = ports.flat_map(|port| port.local_targets.iter().chain(&port.published.targets));
        let tasks = self
            .attachments
            .iter()
            .flat_map(|attachment| &attachment.tasks);
        ports
            .map(|(address, _)| *address)
            .chain(tasks.flat_map(|task| task.addresses.iter().copied()))
            .collect()
    }

    /// Returns the addresses of the backends of published UDP ports.
    fn udp_backends(&self) -> BTreeSet<IpAddr> {
        let ports = self.ports.iter();
        ports
            .filter(|port| port.published.protocol == Protocol::Udp)
            .flat_map(|port| port.local_targets.iter().chain(&port.published.targets))
            .map(|(address, _)| *address)
            .collect()
    }

    /// Returns the ports on which a task accepts ingress traffic. The task's name starts with its
    /// service's name.
    pub(super) fn open_ports(&self, task: &str) -> OpenPorts {
        let service = service_of(task);
        let owner = format!("{SERVICE_OWNER_PREFIX}{service}");
        let ports = self.ports.iter().filter(|port| port.owner == owner);
        let ports = ports.map(|port| Some((port.published.protocol, port.target?)));
        let open: BTreeSet<(Protocol, u16)> = ports.collect::<Option<_>>()?;
        (!open.is_empty() || self.unpublished.contains(service)).then_some(open)
    }

    /// Returns the full container ID for each task address.
    pub(crate) fn address_owners(&self) -> BTreeMap<IpAddr, &str> {
        let tasks = self
            .attachments
            .iter()
            .flat_map(|attachment| &attachment.tasks);
        let owned = tasks.flat_map(|task| {
            let addresses = task.addresses.iter();
            addresses.map(|address| (*address, task.container.as_str()))
        });
        owned.collect()
    }

    /// Removes the local backends that are not in `alive`.
    pub(crate) fn retain_backends(&mut self, alive: &BTreeSet<IpAddr>) {
        let local = &self.local_backends;
        let is_kept = |address: &IpAddr| !local.contains(address) || alive.contains(address);
        for port in &mut self.ports {
            let targets = &mut port.published.targets;
            targets.retain(|(address, _)| is_kept(address));
            port.local_targets.retain(|(address, _)| is_kept(address));
        }
        for attachment in &mut self.attachments {
            for task in &mut attachment.tasks {
                task.addresses.retain(is_kept);
            }
            attachment.tasks.retain(|task| !task.addresses.is_empty());
        }
    }
}

fn remote_container(container: &NamedContainer) -> RemoteContainer {
    RemoteContainer {
        network: container.names.network.0.clone(),
        names: container.names.names.clone(),
        addresses: container.addresses.clone(),
    }
}

fn service_ports(
    service: &ServiceRoute,
    ingress: Option<&NetworkId>,
    own: &BTreeSet<IpAddr>,
) -> Vec<ServicePort> {
    let ports = service.ports.iter();
    ports
        .flat_map(|port| expand_port(service, port, ingress, own))
        .collect()
}

/// Returns one entry per IP family, or a single one if the port has an explicit host address.
fn expand_port(
    service: &ServiceRoute,
    port: &PortConfig,
    ingress: Option<&NetworkId>,
    own: &BTreeSet<IpAddr>,
) -> Vec<ServicePort> {
    let protocol = match port.protocol.as_str() {
        "" => Some(Protocol::Tcp),
        name => Protocol::parse(name),
    };
    let numbers = (
        u16::try_from(port.published_port),
        u16::try_from(port.target_port),
    );
    let Some(protocol) = protocol else {
        return Vec::new();
    };
    let (Ok(number @ 1..), Ok(target)) = numbers else {
        return Vec::new();
    };
    if port.publish_mode == "host" {
        return Vec::new();
    }
    let backends = |is_v4: bool| {
        let mut targets = Vec::new();
        let mut local_targets = Vec::new();
        for backend in &service.backends {
            let by_ingress =
                ingress.and_then(|ingress| backend_address(backend, is_v4, Some(ingress)));
            targets.extend(by_ingress.map(|ip| (ip, target)));
            if by_ingress.is_none() {
                local_targets.extend(backend_address(backend, is_v4, None).map(|ip| (ip, target)));
            }
        }
        (targets, local_targets)
    };
    let to_family = |host: IpAddr| {
        let (mut targets, mut local_targets) = backends(host.is_ipv4());
        let has_own = local_targets
            .iter()
            .any(|(address, _)| own.contains(address));
        if host.is_ipv6() && targets.is_empty() && !has_own {
            // This node reaches no backend over IPv6, so it proxies IPv6 clients to the IPv4 ones.
            (targets, local_targets) = backends(true);
        }
        ServicePort {
            owner: format!("{SERVICE_OWNER_PREFIX}{}", service.name),
            interface: port.interface().unwrap_or_default().to_owned(),
            published: PublishedPort {
                host,
                port: number,
                protocol,
                targets,
            },
            local_targets,
            target: Some(target),
        }
    };
    let hosts = match port.host_ip.parse() {
        Ok(host) => vec![host],
        // All addresses, or those of an interface.
        Err(_) => vec![ANY_V4, ANY_V6],
    };
    hosts.into_iter().map(to_family).collect()
}

/// Returns a backend's first address of the given IP family, on `network` if one is given.
fn backend_address(backend: &Backend, is_v4: bool, network: Option<&NetworkId>) -> Option<IpAddr> {
    let mut addresses = backend.addresses.iter().filter(|address| {
        address.ip.is_ipv4() == is_v4 && network.is_none_or(|network| address.network == *network)
    });
    addresses.next().map(|address| address.ip)
}

fn service_attachments(service: &ServiceRoute) -> Vec<ServiceAttachment> {
    let tasks_on = |network: &NetworkId| {
        let backends = service.backends.iter().map(|backend| {
            let local = backend.addresses.iter().filter(|a| a.network == *network);
            TaskAddresses {
                name: backend.name.clone(),
                container: backend.container.0.clone(),
                addresses: local.map(|address| address.ip).collect(),
            }
        });
        backends.filter(|task| !task.addresses.is_empty()).collect()
    };
    let ports = service.ports.iter().filter_map(|port| {
        Some(NamedPort {
            name: port.name.clone(),
            protocol: port.protocol().to_owned(),
            published: port.published_port.try_into().ok()?,
            target: port.target_port.try_into().ok()?,
        })
    });
    let ports: Vec<NamedPort> = ports.collect();
    let attachments = service.names.iter().map(|names| ServiceAttachment {
        network: names.network.0.clone(),
        names: names.names.clone(),
        virtual_ips: names.virtual_ips.clone(),
        tasks: tasks_on(&names.network),
        prefers_local: service.prefers_local,
        ports: ports.clone(),
    });
    attachments.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::discovery::{Backend, ServiceNames};
    use skep_model::Address;

    fn route() -> ServiceRoute {
        let backend = |ip: &str| Backend {
            task: "t".into(),
            name: String::new(),
            slot: 1,
            node: "n".into(),
            container: "c".into(),
            addresses: vec![Address {
                network: "front".into(),
                ip: ip.parse().unwrap(),
                prefix_len: 24,
            }],
        };
        let port = |mode: &str| PortConfig {
            target_port: 80,
            published_port: 8000,
            publish_mode: mode.into(),
            ..PortConfig::default()
        };
        ServiceRoute {
            service: "s".into(),
            name: "web".into(),
            is_dnsrr: false,
            ports: vec![port(""), port("host")],
            names: vec![ServiceNames {
                network: "front".into(),
                names: vec!["web".into(), "w".into()],
                virtual_ips: Vec::new(),
            }],
            backends: vec![backend("10.0.0.2"), backend("10.0.0.3")],
            prefers_local: false,
        }
    }

    #[test]
    fn a_service_has_its_ingress_ports_and_names() {
        let routes = Routes {
            services: vec![route().into()],
            ..Routes::default()
        };
        let own = BTreeSet::from(["10.0.0.2".parse().unwrap()]);
        let mut services = Services::from_routes(&routes, Some(&"front".into()), &own);
        assert_eq!(services.ports.len(), 2, "host mode is the container's own");
        for port in &services.ports {
            assert_eq!(port.published.targets.len(), 2, "IPv6 is proxied: {port:?}");
        }
        assert_eq!(services.attachments[0].names, ["web", "w"]);
        assert_eq!(services.attachments[0].tasks.len(), 2);
        assert_eq!(services.attachments[0].ports[0].target, 80);
        let open = BTreeSet::from([(Protocol::Tcp, 80)]);
        assert_eq!(services.open_ports("web.1.x"), Some(open));
        assert_eq!(services.open_ports("we.1.x"), None, "not known yet");
        services.retain_backends(&own);
        assert_eq!(services.backends().len(), 2, "one is another node's");
        services.retain_backends(&BTreeSet::new());
        assert_eq!(services.backends().len(), 1);
        assert_eq!(services.ports[0].published.targets.len(), 1);
        assert_eq!(services.attachments[0].tasks.len(), 1);
    }

    #[test]
    fn port_with_a_host_ip_is_published_only_there() {
        let mut service = route();
        service.ports[0].host_ip = "192.0.2.1".into();
        let routes = Routes {
            services: vec![service.into()],
            ..Routes::default()
        };
        let services = Services::from_routes(&routes, Some(&"front".into()), &BTreeSet::new());
        let hosts: Vec<IpAddr> = services.ports.iter().map(|p| p.published.host).collect();
        assert_eq!(hosts, ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(services.ports[0].interface.is_empty());
    }

    #[test]
    fn backend_outside_the_ingress_network_is_only_reachable_locally() {
        let routes = Routes {
            services: vec![route().into()],
            ..Routes::default()
        };
        let services = Services::from_routes(&routes, Some(&"ingress".into()), &BTreeSet::new());
        let port = &services.ports[0];
        assert_eq!(
            (port.published.targets.len(), port.local_targets.len()),
            (0, 2)
        );
    }

    #[test]
    fn ipv6_clients_get_a_backend_that_this_node_reaches() {
        let [over_ingress, over_ipv6]: [IpAddr; 2] =
            ["10.0.0.2", "fd00::2"].map(|text| text.parse().unwrap());
        let mut service = route();
        service.backends.truncate(1);
        let mut address = service.backends[0].addresses[0].clone();
        address.network = "dual-stack".into();
        address.ip = over_ipv6;
        service.backends[0].addresses.push(address);
        let routes = Routes {
            services: vec![service.into()],
            ..Routes::default()
        };
        for (own, expected) in [
            (BTreeSet::from([over_ingress, over_ipv6]), over_ipv6),
            (BTreeSet::new(), over_ingress),
        ] {
            let services = Services::from_routes(&routes, Some(&"front".into()), &own);
            let port = services
                .ports
                .iter()
                .find(|port| port.published.host == ANY_V6);
            let port = port.unwrap();
            let targets = [&port.published.targets[..], &port.local_targets].concat();
            assert_eq!(targets, [(expected, 80)], "the node has {own:?}");
        }
    }
}
