//! Level-triggered reconciliation: recomputes the desired state, dumps the kernel's state and
//! applies the difference.

use super::attach::{Live, Sandbox};
use super::bridge_port::Plug;
use super::conntrack::Flows;
use super::core::{Attached, Core, warn};
use super::dns::{Asker, Server, Service, Sockets, SrvPort, Zone, upstreams};
use super::endpoint::{self, in_order};
use super::links::{Operation, Veth};
use super::nft::{Family, Firewall, Prefix, Prepared, Protocol, TABLE};
use super::plan::{Wanted, WantedBridge, WantedPort, lost_routes, plan, veth_alias};
use super::rules::{self, Published};
use super::services::Place;
use super::shape::{Carrier, Shape, parse_mac, shape};
use super::sysctl;
use super::tables::Tables;
use super::{conntrack, netns, sandbox_setup};
use crate::error::{Error, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

/// An endpoint that needs a veth.
struct Wired {
    container: String,
    netns: PathBuf,
    endpoint: EndpointSettings,
    shape: Shape,
}

impl Core {
    /// Reconciles bridges, tunnels, veths and macvlan interfaces.
    pub(super) fn reconcile_links(&mut self) -> Result<()> {
        let found = self.links.found()?;
        self.beyond.measure(Instant::now(), &self.tunnels, &found);
        self.follow_interfaces(&found);
        let foreign = found
            .links
            .iter()
            .filter(|of| of.is_bridge && of.owner().is_none());
        self.foreign_bridges = foreign.map(|of| of.name.clone()).collect();
        let realised = self.realised();
        let wired = self.wired();
        let wanted = Wanted {
            bridges: self.wanted_bridges(&realised),
            tunnels: self.wanted_tunnels(&realised, &found),
            ports: wired.iter().map(wanted_port).collect(),
        };
        let mut plan = plan(&wanted, &found);
        // Keep the links of networks that are not known yet. Swarm networks arrive later.
        let kept = self.unknown_networks();
        let network = |name: &str| Some((*found.link(name)?.owner()?.first()?).to_owned());
        plan.operations.retain(|operation| match operation {
            Operation::Remove { name } => {
                !self.leaving.has_link(name) && !network(name).is_some_and(|id| kept.contains(&id))
            }
            _ => true,
        });
        for operation in &plan.operations {
            if let Operation::SetMtu { name, mtu } = operation {
                set_mtu_inside(&wired, name, *mtu)?;
            }
            self.links.apply(std::slice::from_ref(operation))?;
            if let Operation::AddBridge { name, .. } = operation {
                self.set_up_bridge(name, &wanted.bridges)?;
            }
        }
        self.reconcile_tunnels(&wanted.tunnels, plan.tunnels, &realised);
        let missing: Vec<&Wired> = wired
            .iter()
            .filter(|wired| plan.missing.contains(&endpoint::veth_name(&wired.endpoint)))
            .collect();
        for wired in &missing {
            self.plug(wired)?;
        }
        let mut awaited: BTreeSet<String> = missing
            .iter()
            .flat_map(|wired| {
                [
                    endpoint::veth_name(&wired.endpoint),
                    wired.shape.bridge.clone(),
                ]
            })
            .collect();
        for operation in plan.operations {
            if let Operation::SetController { name, bridge, .. } = operation {
                awaited.extend([name, bridge]);
            }
        }
        for name in &awaited {
            self.links.await_carrier(name)?;
        }
        self.reconcile_lans(&found);
        Ok(())
    }

    /// Restores missing routes to skep's bridges. The kernel creates these routes only when an
    /// address is added.
    pub(super) fn repair_ways(&mut self) -> Result<()> {
        let mut realised = self.realised();
        realised.retain(|(_, shape)| !shape.is_foreign);
        let bridges = self.wanted_bridges(&realised);
        for bridge in &bridges {
            allow_loopback(&bridge.name)?;
        }
        let routes = self.links.routes()?;
        self.links.apply(&lost_routes(&bridges, &routes))
    }

    /// Sets the sysctls of a newly created bridge.
    fn set_up_bridge(&mut self, bridge: &str, bridges: &[WantedBridge]) -> Result<()> {
        allow_loopback(bridge)?;
        let has_v6 = bridges
            .iter()
            .any(|b| b.name == bridge && b.addresses.iter().any(|a| a.address.is_ipv6()));
        let disabled = if has_v6 { "0" } else { "1" };
        let set = sysctl::set(&format!("net/ipv6/conf/{bridge}/disable_ipv6"), disabled);
        if has_v6 {
            set?;
            // Do not accept router advertisements from containers.
            sysctl::set(&format!("net/ipv6/conf/{bridge}/accept_ra"), "0")?;
            sysctl::keep_hearing_routers();
            self.enable_forwarding(Family::V6);
        }
        Ok(())
    }

    /// Returns the networks that need a bridge on this node: all local bridge networks, swarm
    /// networks with a container here, and the ingress network once a port is published.
    pub(super) fn realised(&self) -> Vec<(String, Shape)> {
        let used: BTreeSet<&str> = self
            .containers
            .values()
            .flat_map(|attached| attached.sandbox.endpoints.values())
            .map(|endpoint| endpoint.network_id.as_str())
            .collect();
        let leads = !self.services.ports.is_empty();
        let is_used = |record: &NetworkRecord| {
            used.contains(record.id.as_str()) || leads && record.spec.ingress
        };
        self.catalog
            .all()
            .filter(|record| self.catalog.is_local(&record.id) || is_used(record))
            .map(|record| (record.id.0.clone(), self.shape_of(record)))
            .filter(|(_, shape)| shape.carrier == Carrier::Bridge)
            .collect()
    }

    fn wanted_bridges(&self, realised: &[(String, Shape)]) -> Vec<WantedBridge> {
        let bridges = realised.iter().map(|(network, shape)| WantedBridge {
            name: shape.bridge.clone(),
            network: network.clone(),
            addresses: self.bridge_addresses(network, shape),
            mac: shape.mac,
            mtu: shape.mtu,
        });
        bridges.collect()
    }

    fn wired(&self) -> Vec<Wired> {
        let mut wired = Vec::new();
        for (container, attached) in &self.containers {
            let Some(netns) = &attached.sandbox.netns else {
                continue;
            };
            for (_, endpoint) in in_order(&attached.sandbox.endpoints, &attached.wish.mode) {
                let Some(record) = self.catalog.get(&endpoint.network_id) else {
                    continue;
                };
                let shape = self.shape_of(record);
                if shape.carrier == Carrier::Bridge {
                    wired.push(Wired {
                        container: container.clone(),
                        netns: netns.clone(),
                        endpoint: endpoint.clone(),
                        shape,
                    });
                }
            }
        }
        wired
    }

    fn unknown_networks(&self) -> BTreeSet<String> {
        self.containers
            .values()
            .flat_map(|attached| attached.sandbox.endpoints.values())
            .filter(|endpoint| self.catalog.get(&endpoint.network_id).is_none())
            .map(|endpoint| endpoint.network_id.clone())
            .collect()
    }

    /// Attaches a container to a bridge with a new veth pair.
    fn plug(&mut self, wired: &Wired) -> Result<()> {
        let endpoint = &wired.endpoint;
        if !netns::exists(&wired.netns) {
            return Err(Error::internal(format!(
                "network: the namespace {} of container {} is not there",
                wired.netns.display(),
                wired.container
            )));
        }
        let name = sandbox_setup::next_interface(&wired.netns, endpoint)?;
        let veth = Veth {
            name: endpoint::veth_name(endpoint),
            alias: veth_alias(&endpoint.network_id, &wired.container),
            bridge: wired.shape.bridge.clone(),
            inside: name.clone(),
            mac: parse_mac(&endpoint.mac_address)
                .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?,
            mtu: wired.shape.mtu,
            is_isolated: !wired.shape.between_containers,
        };
        let namespace = std::fs::File::open(&wired.netns)?;
        self.links.add_veth(&veth, namespace.as_raw_fd())?;
        // The host end of the veth needs no IPv6 of its own.
        let _ = sysctl::set(&format!("net/ipv6/conf/{}/disable_ipv6", veth.name), "1");
        sandbox_setup::configure(&wired.netns, &name, endpoint, &wired.shape.subnets)?;
        self.lead_out(&wired.container)
    }

    pub(super) fn lead_out(&self, container: &str) -> Result<()> {
        let Some(attached) = self.containers.get(container) else {
            return Ok(());
        };
        let Some(netns) = &attached.sandbox.netns else {
            return Ok(());
        };
        let ordered: Vec<&EndpointSettings> =
            in_order(&attached.sandbox.endpoints, &attached.wish.mode)
                .into_iter()
                .map(|(_, endpoint)| endpoint)
                .collect();
        sandbox_setup::lead_out(netns, &ordered)
    }

    /// Reconciles the host's nftables table atomically.
    pub(super) fn apply_firewall(&mut self) -> Result<()> {
        let shapes: Vec<Shape> = self.realised().into_iter().map(|(_, s)| s).collect();
        let shapes: Vec<&Shape> = shapes.iter().collect();
        let published = self.published();
        let mut ruleset = rules::node(&shapes, &published, self.tunnel_port());
        if let Some(chain) = ruleset
            .chains
            .iter_mut()
            .find(|chain| chain.name == rules::FORWARD)
        {
            chain.rules.extend(self.routing_rules(&shapes));
        }
        rules::spare_loopback(&mut ruleset, self.ports.beside_loopback());
        Firewall::open()?.apply(&ruleset)?;
        // Enable the proxies after the DNAT rules, or they would hide early clients' addresses.
        self.ports.lead(&published);
        let leads = |port: &&Published| port.protocol == Protocol::Udp && !port.targets.is_empty();
        let udp_ports: BTreeSet<u16> = published.iter().filter(leads).map(|p| p.port).collect();
        let new: BTreeSet<u16> = udp_ports.difference(&self.udp_ports).copied().collect();
        self.udp_ports = udp_ports;
        // Flows that began before the port had a DNAT rule would keep bypassing it.
        warn("flows", conntrack::forget(Flows::NotRedirected(&new)));
        Ok(())
    }

    /// Rebuilds the DNS zone.
    pub(super) fn refresh_names(&mut self) {
        let mut zone = Zone::default();
        for record in self.catalog.all() {
            let shape = shape(record);
            if shape.has_names && shape.carrier.has_places() {
                let blocks = shape.subnets.iter().map(|subnet| subnet.prefix);
                zone.add_network(record.id.as_str(), &record.spec.name, blocks.collect());
            }
        }
        // The ingress network gets no names, since it only serves published ports.
        let ingress = self.ingress().map(|network| network.0);
        for attached in self.containers.values() {
            let endpoints = attached.sandbox.endpoints.values();
            for endpoint in endpoints.filter(|of| ingress.as_ref() != Some(&of.network_id)) {
                for prefix in endpoint::addresses(endpoint) {
                    for name in &endpoint.dns_names {
                        zone.add(&endpoint.network_id, name, Some(prefix.address));
                    }
                }
            }
        }
        for other in &self.services.others {
            for (name, address) in pairs(&other.names, &other.addresses) {
                zone.add(&other.network, name, Some(*address));
            }
        }
        for place in &self.services.places {
            self.name_place(&mut zone, place);
        }
        self.tell_names();
        *self.zone.write().unwrap_or_else(PoisonError::into_inner) = zone;
    }

    /// Adds the names of a service and its tasks to the zone.
    fn name_place(&self, zone: &mut Zone, place: &Place) {
        let mut tasks = Vec::new();
        for task in &place.tasks {
            let alive = task.addresses.iter().filter(|a| !self.ended.contains(a));
            let addresses: Vec<IpAddr> = alive.copied().collect();
            let short = task.container.get(..12).unwrap_or(&task.container);
            for name in [task.name.as_str(), short] {
                for address in addresses.iter().filter(|_| !name.is_empty()) {
                    zone.add(&place.network, name, Some(*address));
                }
            }
            tasks.push((task.name.clone(), addresses));
        }
        let ports = place.ports.iter().map(|port| SrvPort {
            name: port.name.to_lowercase(),
            protocol: port.protocol.clone(),
            published: port.published,
            target: port.target,
        });
        let service = Service {
            virtual_ips: place.virtual_ips.clone(),
            tasks,
            ports: ports.collect(),
        };
        for name in &place.names {
            zone.add_service(&place.network, name, &service);
        }
    }

    /// Starts a container's resolver if it needs one, or updates the running one.
    pub(super) fn refresh_resolver(&mut self, container: &str) -> Result<()> {
        let Some(attached) = self.containers.get(container) else {
            return Ok(());
        };
        let Some(netns) = attached.sandbox.netns.clone() else {
            return Ok(());
        };
        if attached.sandbox.id.is_empty() || !self.has_names(&attached.sandbox) {
            return Ok(());
        }
        let asker = self.asker(attached);
        if let Some(resolver) = &attached.resolver {
            resolver.set_asker(asker);
            return Ok(());
        }
        let held = self.held.remove(container).unwrap_or_default();
        let sockets = match Sockets::kept(held) {
            Some(sockets) => sockets,
            None => sandbox_setup::open_resolver(&netns, container)?,
        };
        let (udp, tcp) = sockets.ports()?;
        let mut tables = Tables::open(&netns)?;
        tables.lead_to_resolver(Prepared::new(TABLE, &rules::container(udp, tcp)))?;
        let resolver = Server::start(
            sockets,
            Arc::clone(&self.zone),
            Arc::clone(&self.node_resolvers),
            asker,
            netns,
        )?;
        if let Some(attached) = self.containers.get_mut(container) {
            attached.resolver = Some(resolver);
            attached.tables = Some(tables);
        }
        Ok(())
    }

    fn asker(&self, attached: &Attached) -> Asker {
        let ordered = in_order(&attached.sandbox.endpoints, &attached.wish.mode);
        let links = ordered
            .iter()
            .flat_map(|(_, endpoint)| &endpoint.links)
            .map(|link| {
                // `name:alias`, or the name alone.
                let (name, alias) = link.split_once(':').unwrap_or((link, link));
                (
                    alias.to_lowercase(),
                    name.trim_start_matches('/').to_owned(),
                )
            });
        let own: Vec<Prefix> = ordered
            .iter()
            .flat_map(|(_, endpoint)| endpoint::addresses(endpoint))
            .collect();
        // A container on internal networks only must not send DNS queries outside either.
        let leads_out = ordered
            .iter()
            .any(|(_, endpoint)| !endpoint::gateways(endpoint).is_empty());
        Asker {
            networks: ordered
                .iter()
                .map(|(_, endpoint)| endpoint.network_id.clone())
                .collect(),
            links: links.collect::<BTreeMap<_, _>>(),
            upstreams: upstreams(&attached.wish.dns, &own, leads_out),
        }
    }

    /// Takes over the running containers after an agent restart.
    pub(super) fn adopt(&mut self, live: &[Live]) -> Result<()> {
        for live in live {
            let (wish, sandbox) = (live.attach.clone(), live.sandbox.clone());
            self.readopt_ports(&wish.container, &sandbox);
            let attached = Attached {
                wish,
                sandbox,
                resolver: None,
                tables: None,
            };
            self.containers
                .insert(attached.wish.container.clone(), attached);
        }
        self.hold_addresses();
        let alive = self.own_addresses();
        self.services.keep_backends(&alive);
        self.take_service_ports();
        warn("bridges and veths", self.reconcile_links());
        self.reconcile_returns(false);
        self.refresh_names();
        let containers: Vec<String> = self.containers.keys().cloned().collect();
        for container in &containers {
            warn("resolver", self.refresh_resolver(container));
        }
        warn("virtual addresses", self.apply_balance());
        for name in self.folder.list()? {
            if !self.containers.contains_key(&name) && !self.is_in_use(&self.folder.path(&name)) {
                self.folder.remove(&name);
            }
        }
        if let Err(e) = self.apply_firewall() {
            // Continue anyway: containers without a network can still run.
            let trouble =
                format!("WARNING: published ports and outbound connections do not work: {e}");
            log::error!("network: {trouble}");
            self.troubles.insert(trouble);
        }
        conntrack::make_room();
        Ok(())
    }

    fn readopt_ports(&mut self, container: &str, sandbox: &Sandbox) {
        for (port, bindings) in &sandbox.ports {
            let Some((_, protocol)) = super::ports::parse_port(port) else {
                continue;
            };
            for binding in bindings {
                let (Ok(host), Ok(number)) = (
                    binding.host_ip.parse::<IpAddr>(),
                    binding.host_port.parse::<u16>(),
                ) else {
                    continue;
                };
                let range = Some(number..=number);
                if let Err(refusal) = self.ports.take(container, protocol, &[host], range) {
                    log::warn!(
                        "network: cannot reserve port {number} again for container \
                         {container}, which keeps it: {refusal}"
                    );
                }
            }
        }
    }
}

/// Enables `route_localnet`, so that ports published at 127.0.0.1 can be routed over the bridge.
fn allow_loopback(bridge: &str) -> std::io::Result<()> {
    sysctl::set(&format!("net/ipv4/conf/{bridge}/route_localnet"), "1")
}

/// Sets the MTU of a veth's inner end. This must precede the host end, which is the only one that
/// reconciliation checks. Otherwise a failure here would go unnoticed.
fn set_mtu_inside(wired: &[Wired], veth: &str, mtu: u32) -> Result<()> {
    let mut wired = wired.iter();
    match wired.find(|wired| endpoint::veth_name(&wired.endpoint) == veth) {
        Some(wired) => sandbox_setup::set_mtu(&wired.netns, &wired.endpoint, mtu),
        None => Ok(()),
    }
}

fn pairs<'a>(
    names: &'a [String],
    addresses: &'a [IpAddr],
) -> impl Iterator<Item = (&'a String, &'a IpAddr)> {
    let each = names.iter();
    each.flat_map(|name| addresses.iter().map(move |address| (name, address)))
}

fn wanted_port(wired: &Wired) -> WantedPort {
    WantedPort {
        name: endpoint::veth_name(&wired.endpoint),
        bridge: wired.shape.bridge.clone(),
        plug: Plug::Container {
            is_isolated: !wired.shape.between_containers,
        },
        mtu: wired.shape.mtu,
    }
}
