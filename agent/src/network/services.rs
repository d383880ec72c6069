//! Derives this node's view of services from the cluster's routes: published ports and their
//! backends, DNS names, and return routes. No I/O.
//!
//! Invariant: the state is serializable, so a restarted agent keeps the previous agent's view until
//! it receives new routes.

use super::nft::Protocol;
use super::ports::SERVICE;
use super::publish::{ANY_V4, ANY_V6};
use super::return_path::{Way, ways};
use super::rules::Published;
use serde::{Deserialize, Serialize};
use skep_control::model::{NetworkId, PortConfig};
use skep_control::routes::{Backend, NamedContainer, Routes, ServiceRoute};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A service port that is published on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServicePort {
    /// The port's owner, `service NAME`. The prefix distinguishes it from a container ID.
    pub(super) owner: String,
    /// If set, the port is published at this interface's addresses of the same IP family as
    /// `published.host`. If empty, it is published at `published.host`.
    #[serde(default)]
    pub(super) interface: String,
    /// The port and its backends on the ingress network, which every node can reach.
    pub(super) published: Published,
    /// Backends that are not on the ingress network, which only their own node can reach.
    #[serde(default)]
    pub(super) near: Vec<(IpAddr, u16)>,
    /// The port that the tasks listen on. `None` in state saved by an older agent.
    #[serde(default)]
    pub(super) target: Option<u16>,
}

/// The ports on which a service's tasks accept ingress traffic. `None` if unknown.
pub(super) type OpenPorts = Option<BTreeSet<(Protocol, u16)>>;

/// A service's names, VIPs and tasks on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) network: String,
    /// The service's name, followed by its aliases.
    pub(super) names: Vec<String>,
    /// If empty, the names resolve to the tasks' addresses.
    pub(super) virtual_ips: Vec<IpAddr>,
    /// The running, healthy tasks.
    pub(super) tasks: Vec<TaskPlace>,
    /// Clients are balanced only to tasks on this node, if there are any.
    pub(super) prefers_local: bool,
    pub(super) ports: Vec<NamedPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TaskPlace {
    /// The name of the task's container.
    pub(super) name: String,
    /// The container's full ID.
    pub(super) container: String,
    pub(super) addresses: Vec<IpAddr>,
}

/// A service port, as used for SRV lookups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamedPort {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) published: u16,
    pub(super) target: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Services {
    pub(super) ports: Vec<ServicePort>,
    pub(super) places: Vec<Place>,
    /// The return routes through the ingress nodes.
    pub(super) ways: BTreeSet<Way>,
    /// The backend addresses that belonged to this node's containers when the routes arrived.
    pub(super) here: BTreeSet<IpAddr>,
    /// Standalone containers on other nodes.
    pub(super) others: Vec<Other>,
    /// Services that publish nothing, by name.
    pub(super) unpublished: BTreeSet<String>,
}

/// The names and addresses of a remote container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Other {
    pub(super) network: String,
    pub(super) names: Vec<String>,
    pub(super) addresses: Vec<IpAddr>,
}

impl Services {
    /// Derives the services from `routes`. `ingress` is the network over which nodes reach remote
    /// backends. `own` holds the addresses of this node's containers.
    pub(super) fn of(routes: &Routes, ingress: Option<&NetworkId>, own: &BTreeSet<IpAddr>) -> Self {
        let services = routes.services.iter().map(|service| &**service);
        let ports = services.clone().flat_map(|service| ports(service, ingress));
        let unpublished = services.clone().filter(|service| service.ports.is_empty());
        let unpublished = unpublished.map(|service| service.name.clone()).collect();
        let mut of = Self {
            ports: ports.collect(),
            places: services.flat_map(places).collect(),
            ways: ingress.map_or_else(BTreeSet::new, |ingress| ways(&routes.nodes, ingress)),
            here: BTreeSet::new(),
            others: routes.containers.iter().map(other).collect(),
            unpublished,
        };
        of.here = of.backends().intersection(own).copied().collect();
        of
    }

    /// Returns the addresses of all backends.
    pub(super) fn backends(&self) -> BTreeSet<IpAddr> {
        let ports = self.ports.iter();
        let ports = ports.flat_map(|port| port.near.iter().chain(&port.published.targets));
        let tasks = self.places.iter().flat_map(|place| &place.tasks);
        ports
            .map(|(address, _)| *address)
            .chain(tasks.flat_map(|task| task.addresses.iter().copied()))
            .collect()
    }

    /// Returns the ports on which a task accepts ingress traffic. The task's name starts with its
    /// service's name.
    pub(super) fn open_ports(&self, task: &str) -> OpenPorts {
        let service = task.split('.').next().unwrap_or_default();
        let owner = format!("{SERVICE}{service}");
        let ports = self.ports.iter().filter(|port| port.owner == owner);
        let ports = ports.map(|port| Some((port.published.protocol, port.target?)));
        let open: BTreeSet<(Protocol, u16)> = ports.collect::<Option<_>>()?;
        (!open.is_empty() || self.unpublished.contains(service)).then_some(open)
    }

    /// Returns the full container ID for each task address.
    pub(super) fn holders(&self) -> BTreeMap<IpAddr, &str> {
        let tasks = self.places.iter().flat_map(|place| &place.tasks);
        let held = tasks.flat_map(|task| {
            let addresses = task.addresses.iter();
            addresses.map(|address| (*address, task.container.as_str()))
        });
        held.collect()
    }

    /// Removes the local backends that are not in `alive`.
    pub(super) fn keep_backends(&mut self, alive: &BTreeSet<IpAddr>) {
        let here = &self.here;
        let is_kept = |address: &IpAddr| !here.contains(address) || alive.contains(address);
        for port in &mut self.ports {
            let targets = &mut port.published.targets;
            targets.retain(|(address, _)| is_kept(address));
            port.near.retain(|(address, _)| is_kept(address));
        }
        for place in &mut self.places {
            for task in &mut place.tasks {
                task.addresses.retain(is_kept);
            }
            place.tasks.retain(|task| !task.addresses.is_empty());
        }
    }
}

fn other(of: &NamedContainer) -> Other {
    Other {
        network: of.names.network.0.clone(),
        names: of.names.names.clone(),
        addresses: of.addresses.clone(),
    }
}

fn ports(service: &ServiceRoute, ingress: Option<&NetworkId>) -> Vec<ServicePort> {
    let ports = service.ports.iter();
    ports
        .flat_map(|port| published(service, port, ingress))
        .collect()
}

/// Returns one entry per IP family, or a single one if the port has an explicit host address.
fn published(
    service: &ServiceRoute,
    port: &PortConfig,
    ingress: Option<&NetworkId>,
) -> Vec<ServicePort> {
    let protocol = match port.protocol.as_str() {
        "" => Some(Protocol::Tcp),
        name => Protocol::parse(name),
    };
    let numbers = (
        u16::try_from(port.published_port),
        u16::try_from(port.target_port),
    );
    let (Some(protocol), (Ok(number @ 1..), Ok(target)), false) =
        (protocol, numbers, port.publish_mode == "host")
    else {
        return Vec::new();
    };
    let backends = |is_v4: bool| {
        let (mut targets, mut near) = (Vec::new(), Vec::new());
        for backend in &service.backends {
            let by_ingress = ingress.and_then(|ingress| address(backend, is_v4, Some(ingress)));
            targets.extend(by_ingress.map(|ip| (ip, target)));
            if by_ingress.is_none() {
                near.extend(address(backend, is_v4, None).map(|ip| (ip, target)));
            }
        }
        (targets, near)
    };
    let to_family = |host: IpAddr| {
        let (mut targets, mut near) = backends(host.is_ipv4());
        if host.is_ipv6() && targets.is_empty() && near.is_empty() {
            // There are no IPv6 backends, so IPv6 clients are proxied to the IPv4 ones.
            (targets, near) = backends(true);
        }
        ServicePort {
            owner: format!("{SERVICE}{}", service.name),
            interface: port.interface().unwrap_or_default().to_owned(),
            published: Published {
                host,
                port: number,
                protocol,
                targets,
            },
            near,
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
fn address(backend: &Backend, is_v4: bool, network: Option<&NetworkId>) -> Option<IpAddr> {
    let mut addresses = backend.addresses.iter().filter(|address| {
        address.ip.is_ipv4() == is_v4 && network.is_none_or(|network| address.network == *network)
    });
    addresses.next().map(|address| address.ip)
}

fn places(service: &ServiceRoute) -> Vec<Place> {
    let on = |network: &NetworkId| {
        let backends = service.backends.iter().map(|backend| {
            let here = backend.addresses.iter().filter(|a| a.network == *network);
            TaskPlace {
                name: backend.name.clone(),
                container: backend.container.0.clone(),
                addresses: here.map(|address| address.ip).collect(),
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
    let places = service.names.iter().map(|names| Place {
        network: names.network.0.clone(),
        names: names.names.clone(),
        virtual_ips: names.virtual_ips.clone(),
        tasks: on(&names.network),
        prefers_local: service.prefers_local,
        ports: ports.clone(),
    });
    places.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::Address;
    use skep_control::routes::{Backend, Names};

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
            names: vec![Names {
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
        let mut services = Services::of(&routes, Some(&"front".into()), &own);
        assert_eq!(services.ports.len(), 2, "host mode is the container's own");
        for port in &services.ports {
            assert_eq!(port.published.targets.len(), 2, "IPv6 is carried: {port:?}");
        }
        assert_eq!(services.places[0].names, ["web", "w"]);
        assert_eq!(services.places[0].tasks.len(), 2);
        assert_eq!(services.places[0].ports[0].target, 80);
        let open = BTreeSet::from([(Protocol::Tcp, 80)]);
        assert_eq!(services.open_ports("web.1.x"), Some(open));
        assert_eq!(services.open_ports("we.1.x"), None, "not known yet");
        services.keep_backends(&own);
        assert_eq!(services.backends().len(), 2, "one is another node's");
        services.keep_backends(&BTreeSet::new());
        assert_eq!(services.backends().len(), 1);
        assert_eq!(services.ports[0].published.targets.len(), 1);
        assert_eq!(services.places[0].tasks.len(), 1);
    }

    #[test]
    fn port_with_a_host_ip_is_published_only_there() {
        let mut service = route();
        service.ports[0].host_ip = "192.0.2.1".into();
        let routes = Routes {
            services: vec![service.into()],
            ..Routes::default()
        };
        let services = Services::of(&routes, Some(&"front".into()), &BTreeSet::new());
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
        let services = Services::of(&routes, Some(&"ingress".into()), &BTreeSet::new());
        let port = &services.ports[0];
        assert_eq!((port.published.targets.len(), port.near.len()), (0, 2));
    }
}
