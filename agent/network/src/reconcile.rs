//! Level-triggered reconciliation: recomputes the desired state, dumps the kernel's state and
//! applies the difference.

use crate::controller::{AttachedContainer, NetworkController, warn_on_error};
use crate::dns::{ClientView, Server, Service, Sockets, SrvPort, Zone, select_upstreams};
use crate::firewall::{self, PublishedPort};
use crate::kernel::bridge_port::BridgePortKind;
use crate::kernel::conntrack::{self, FlowFilter};
use crate::kernel::links::{LinkOp, Veth};
use crate::kernel::nft::{Family, Firewall, PreparedTable, Protocol, TABLE};
use crate::kernel::{netns, sysctl};
use crate::plan::{
    DesiredBridge, DesiredLinks, DesiredPort, plan, plan_missing_routes, veth_alias,
};
use crate::sandbox::endpoint::{self, by_priority};
use crate::sandbox::nft_tables::ContainerTables;
use crate::sandbox::{LiveContainer, Sandbox, setup};
use crate::service::ServiceAttachment;
use crate::store::config::{DriverKind, NetworkConfig, network_config, parse_mac};
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

/// An endpoint that needs a veth.
struct VethEndpoint {
    container: String,
    netns: PathBuf,
    endpoint: EndpointSettings,
    config: NetworkConfig,
}

impl NetworkController {
    /// Reconciles bridges, tunnels, veths and macvlan interfaces.
    pub(crate) fn reconcile_links(&mut self) -> Result<()> {
        let actual = self.links.snapshot()?;
        self.datapath
            .update_mtu(Instant::now(), &self.tunnels, &actual);
        self.update_interfaces(&actual);
        let foreign = actual
            .links
            .iter()
            .filter(|item| item.is_bridge && item.owner().is_none());
        self.foreign_bridges = foreign.map(|item| item.name.clone()).collect();
        let networks = self.active_bridge_networks();
        let veth = self.veth_endpoints();
        let desired = DesiredLinks {
            bridges: self.desired_bridges(&networks),
            tunnels: self.desired_tunnels(&networks, &actual),
            ports: veth.iter().map(desired_port).collect(),
        };
        let mut plan = plan(&desired, &actual);
        // Keep the links of networks that are not known yet. Swarm networks arrive later.
        let kept = self.unknown_networks();
        let network = |name: &str| Some((*actual.link(name)?.owner()?.first()?).to_owned());
        plan.operations.retain(|operation| match operation {
            LinkOp::Remove { name } => {
                !self.teardowns.has_link(name)
                    && !network(name).is_some_and(|id| kept.contains(&id))
            }
            _ => true,
        });
        for operation in &plan.operations {
            if let LinkOp::SetMtu { name, mtu } = operation {
                set_peer_mtu(&veth, name, *mtu)?;
            }
            self.links.apply(std::slice::from_ref(operation))?;
            if let LinkOp::AddBridge { name, .. } = operation {
                self.set_up_bridge(name, &desired.bridges)?;
            }
        }
        self.reconcile_tunnels(&desired.tunnels, plan.tunnels, &networks);
        let missing: Vec<&VethEndpoint> = veth
            .iter()
            .filter(|veth| plan.missing.contains(&endpoint::veth_name(&veth.endpoint)))
            .collect();
        for veth in &missing {
            self.create_veth(veth)?;
        }
        let mut awaited: BTreeSet<String> = missing
            .iter()
            .flat_map(|veth| {
                [
                    endpoint::veth_name(&veth.endpoint),
                    veth.config.bridge.clone(),
                ]
            })
            .collect();
        for operation in plan.operations {
            if let LinkOp::SetController { name, bridge, .. } = operation {
                awaited.extend([name, bridge]);
            }
        }
        for name in &awaited {
            self.links.await_carrier(name)?;
        }
        self.reconcile_macvlans(&actual);
        Ok(())
    }

    /// Restores missing routes to skep's bridges. The kernel creates these routes only when an
    /// address is added.
    pub(crate) fn repair_bridge_routes(&mut self) -> Result<()> {
        let mut networks = self.active_bridge_networks();
        networks.retain(|(_, config)| !config.is_foreign);
        let bridges = self.desired_bridges(&networks);
        for bridge in &bridges {
            allow_loopback(&bridge.name)?;
        }
        let routes = self.links.routes()?;
        self.links.apply(&plan_missing_routes(&bridges, &routes))
    }

    /// Sets the sysctls of a newly created bridge.
    fn set_up_bridge(&mut self, bridge: &str, bridges: &[DesiredBridge]) -> Result<()> {
        allow_loopback(bridge)?;
        let has_v6 = bridges
            .iter()
            .any(|b| b.name == bridge && b.addresses.iter().any(|a| a.addr().is_ipv6()));
        let disabled = if has_v6 { "0" } else { "1" };
        let set = sysctl::set(&format!("net/ipv6/conf/{bridge}/disable_ipv6"), disabled);
        if has_v6 {
            set?;
            // Do not accept router advertisements from containers.
            sysctl::set(&format!("net/ipv6/conf/{bridge}/accept_ra"), "0")?;
            sysctl::keep_accepting_ra();
            self.enable_forwarding(Family::V6);
        }
        Ok(())
    }

    /// Returns the networks that need a bridge on this node: all local bridge networks, swarm
    /// networks with a container here, and the ingress network once a port is published.
    pub(crate) fn active_bridge_networks(&self) -> Vec<(String, NetworkConfig)> {
        let used: BTreeSet<&str> = self
            .containers
            .values()
            .flat_map(|attached| attached.sandbox.endpoints.values())
            .map(|endpoint| endpoint.network_id.as_str())
            .collect();
        let has_ports = !self.services.ports.is_empty();
        let is_used = |record: &NetworkRecord| {
            used.contains(record.id.as_str()) || has_ports && record.spec.ingress
        };
        self.catalog
            .all()
            .filter(|record| self.catalog.is_local(&record.id) || is_used(record))
            .map(|record| (record.id.0.clone(), self.network_config(record)))
            .filter(|(_, config)| config.driver == DriverKind::Bridge)
            .collect()
    }

    fn desired_bridges(&self, networks: &[(String, NetworkConfig)]) -> Vec<DesiredBridge> {
        let bridges = networks.iter().map(|(network, config)| DesiredBridge {
            name: config.bridge.clone(),
            network: network.clone(),
            addresses: self.bridge_addresses(network, config),
            mac: config.mac,
            mtu: config.mtu,
        });
        bridges.collect()
    }

    fn veth_endpoints(&self) -> Vec<VethEndpoint> {
        let mut veths = Vec::new();
        for (container, attached) in &self.containers {
            let Some(netns) = &attached.sandbox.netns else {
                continue;
            };
            for (_, endpoint) in by_priority(&attached.sandbox.endpoints, &attached.request.mode) {
                let Some(record) = self.catalog.get(&endpoint.network_id) else {
                    continue;
                };
                let config = self.network_config(record);
                if config.driver == DriverKind::Bridge {
                    veths.push(VethEndpoint {
                        container: container.clone(),
                        netns: netns.clone(),
                        endpoint: endpoint.clone(),
                        config,
                    });
                }
            }
        }
        veths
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
    fn create_veth(&mut self, target: &VethEndpoint) -> Result<()> {
        let endpoint = &target.endpoint;
        if !netns::exists(&target.netns) {
            return Err(Error::internal(format!(
                "network: the namespace {} of container {} does not exist",
                target.netns.display(),
                target.container
            )));
        }
        let name = setup::next_interface(&target.netns, endpoint)?;
        let veth = Veth {
            name: endpoint::veth_name(endpoint),
            alias: veth_alias(&endpoint.network_id, &target.container),
            bridge: target.config.bridge.clone(),
            peer_name: name.clone(),
            mac: parse_mac(&endpoint.mac_address)
                .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?,
            mtu: target.config.mtu,
            is_isolated: !target.config.icc,
        };
        let namespace = std::fs::File::open(&target.netns)?;
        self.links.add_veth(&veth, namespace.as_raw_fd())?;
        // The host end of the veth needs no IPv6 of its own.
        let _ = sysctl::set(&format!("net/ipv6/conf/{}/disable_ipv6", veth.name), "1");
        setup::configure(&target.netns, &name, endpoint, &target.config.subnets)?;
        self.set_default_routes(&target.container)
    }

    pub(crate) fn set_default_routes(&self, container: &str) -> Result<()> {
        let Some(attached) = self.containers.get(container) else {
            return Ok(());
        };
        let Some(netns) = &attached.sandbox.netns else {
            return Ok(());
        };
        let ordered: Vec<&EndpointSettings> =
            by_priority(&attached.sandbox.endpoints, &attached.request.mode)
                .into_iter()
                .map(|(_, endpoint)| endpoint)
                .collect();
        setup::set_default_routes(netns, &ordered)
    }

    /// Reconciles the host's nftables table atomically.
    pub(crate) fn apply_firewall(&mut self) -> Result<()> {
        let configs: Vec<NetworkConfig> = self
            .active_bridge_networks()
            .into_iter()
            .map(|(_, s)| s)
            .collect();
        let configs: Vec<&NetworkConfig> = configs.iter().collect();
        let published = self.published_ports();
        let mut ruleset = firewall::host_ruleset(&configs, &published, self.tunnel_port());
        if let Some(chain) = ruleset
            .chains
            .iter_mut()
            .find(|chain| chain.name == firewall::FORWARD_CHAIN)
        {
            chain.rules.extend(self.routing_rules(&configs));
        }
        firewall::exempt_loopback(&mut ruleset, self.ports.shared_with_loopback());
        Firewall::open()?.apply(&ruleset)?;
        // Enable the proxies after the DNAT rules, or they would hide early clients' addresses.
        self.ports.set_proxy_targets(&published);
        let is_udp_forwarded =
            |port: &&PublishedPort| port.protocol == Protocol::Udp && !port.targets.is_empty();
        let udp_ports: BTreeSet<u16> = published
            .iter()
            .filter(is_udp_forwarded)
            .map(|p| p.port)
            .collect();
        let new: BTreeSet<u16> = udp_ports.difference(&self.udp_ports).copied().collect();
        self.udp_ports = udp_ports;
        // Flows that began before the port had a DNAT rule would keep bypassing it.
        warn_on_error("flows", conntrack::flush(FlowFilter::NotRedirected(&new)));
        Ok(())
    }

    /// Rebuilds the DNS zone.
    pub(crate) fn rebuild_zone(&mut self) {
        let mut zone = Zone::default();
        for record in self.catalog.all() {
            let config = network_config(record);
            if config.has_dns && config.driver.has_endpoints() {
                let subnets = config.subnets.iter().map(|subnet| subnet.prefix);
                zone.add_network(record.id.as_str(), &record.spec.name, subnets.collect());
            }
        }
        // The ingress network gets no names, since it only serves published ports.
        let ingress = self.ingress().map(|network| network.0);
        for attached in self.containers.values() {
            let endpoints = attached.sandbox.endpoints.values();
            for endpoint in endpoints.filter(|item| ingress.as_ref() != Some(&item.network_id)) {
                for prefix in endpoint::addresses(endpoint) {
                    for name in &endpoint.dns_names {
                        zone.add(&endpoint.network_id, name, Some(prefix.addr()));
                    }
                }
            }
        }
        for remote in &self.services.remote_containers {
            for (name, address) in pairs(&remote.names, &remote.addresses) {
                zone.add(&remote.network, name, Some(*address));
            }
        }
        for entry in &self.services.attachments {
            self.add_service_names(&mut zone, entry);
        }
        self.publish_names();
        *self.zone.write().unwrap_or_else(PoisonError::into_inner) = zone;
    }

    /// Adds the names of a service and its tasks to the zone.
    fn add_service_names(&self, zone: &mut Zone, entry: &ServiceAttachment) {
        let mut tasks = Vec::new();
        for task in &entry.tasks {
            let alive = task
                .addresses
                .iter()
                .filter(|a| !self.exited_backends.contains(a));
            let addresses: Vec<IpAddr> = alive.copied().collect();
            let short = task.container.get(..12).unwrap_or(&task.container);
            for name in [task.name.as_str(), short] {
                for address in addresses.iter().filter(|_| !name.is_empty()) {
                    zone.add(&entry.network, name, Some(*address));
                }
            }
            tasks.push((task.name.clone(), addresses));
        }
        let ports = entry.ports.iter().map(|port| SrvPort {
            name: port.name.to_lowercase(),
            protocol: port.protocol.clone(),
            published: port.expand_port,
            target: port.target,
        });
        let service = Service {
            virtual_ips: entry.virtual_ips.clone(),
            tasks,
            ports: ports.collect(),
        };
        for name in &entry.names {
            zone.add_service(&entry.network, name, &service);
        }
    }

    /// Starts a container's resolver if it needs one, or updates the running one.
    pub(crate) fn refresh_resolver(&mut self, container: &str) -> Result<()> {
        let Some(attached) = self.containers.get(container) else {
            return Ok(());
        };
        let Some(netns) = attached.sandbox.netns.clone() else {
            return Ok(());
        };
        if attached.sandbox.id.is_empty() || !self.has_dns(&attached.sandbox) {
            return Ok(());
        }
        let client = self.client_view(attached);
        if let Some(resolver) = &attached.resolver {
            resolver.set_client(client);
            return Ok(());
        }
        let inherited = self.inherited_sockets.remove(container).unwrap_or_default();
        let sockets = match Sockets::from_inherited(inherited) {
            Some(sockets) => sockets,
            None => setup::open_resolver(&netns, container)?,
        };
        let (udp, tcp) = sockets.ports()?;
        let mut tables = ContainerTables::open(&netns)?;
        tables.redirect_dns(PreparedTable::new(
            TABLE,
            &firewall::container_ruleset(udp, tcp),
        ))?;
        let resolver = Server::start(
            sockets,
            Arc::clone(&self.zone),
            Arc::clone(&self.node_resolvers),
            client,
            netns,
        )?;
        if let Some(attached) = self.containers.get_mut(container) {
            attached.resolver = Some(resolver);
            attached.tables = Some(tables);
        }
        Ok(())
    }

    fn client_view(&self, attached: &AttachedContainer) -> ClientView {
        let ordered = by_priority(&attached.sandbox.endpoints, &attached.request.mode);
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
        let own: Vec<IpNet> = ordered
            .iter()
            .flat_map(|(_, endpoint)| endpoint::addresses(endpoint))
            .collect();
        // A container on internal networks only must not send DNS queries outside either.
        let has_external_route = ordered
            .iter()
            .any(|(_, endpoint)| !endpoint::gateways(endpoint).is_empty());
        ClientView {
            networks: ordered
                .iter()
                .map(|(_, endpoint)| endpoint.network_id.clone())
                .collect(),
            links: links.collect::<BTreeMap<_, _>>(),
            upstreams: select_upstreams(&attached.request.dns, &own, has_external_route),
        }
    }

    /// Takes over the running containers after an agent restart.
    pub(crate) fn adopt(&mut self, live: &[LiveContainer]) -> Result<()> {
        for live in live {
            let (request, sandbox) = (live.attach.clone(), live.sandbox.clone());
            self.readopt_ports(&request.container, &sandbox);
            let attached = AttachedContainer {
                request,
                sandbox,
                resolver: None,
                tables: None,
            };
            self.containers
                .insert(attached.request.container.clone(), attached);
        }
        self.mark_allocated();
        let alive = self.local_addresses();
        self.services.retain_backends(&alive);
        self.allocate_service_ports();
        warn_on_error("bridges and veths", self.reconcile_links());
        self.reconcile_return_routes(false);
        self.rebuild_zone();
        let containers: Vec<String> = self.containers.keys().cloned().collect();
        for container in &containers {
            warn_on_error("resolver", self.refresh_resolver(container));
        }
        warn_on_error("virtual addresses", self.apply_vips());
        for name in self.netns_dir.list()? {
            if !self.containers.contains_key(&name) && !self.is_in_use(&self.netns_dir.path(&name))
            {
                self.netns_dir.remove(&name);
            }
        }
        if let Err(e) = self.apply_firewall() {
            // Continue anyway: containers without a network can still run.
            let problem =
                format!("WARNING: published ports and outbound connections do not work: {e}");
            log::error!("network: {problem}");
            self.problems.insert(problem);
        }
        conntrack::raise_limits();
        Ok(())
    }

    fn readopt_ports(&mut self, container: &str, sandbox: &Sandbox) {
        for (port, bindings) in &sandbox.ports {
            let Some((_, protocol)) = crate::ports::reservation::parse_port(port) else {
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
                if let Err(error) = self.ports.allocate(container, protocol, &[host], range) {
                    log::warn!(
                        "network: cannot reserve port {number} again for container \
                         {container}, which keeps it: {error}"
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
fn set_peer_mtu(veths: &[VethEndpoint], veth: &str, mtu: u32) -> Result<()> {
    let mut veths = veths.iter();
    match veths.find(|veths| endpoint::veth_name(&veths.endpoint) == veth) {
        Some(veths) => setup::set_mtu(&veths.netns, &veths.endpoint, mtu),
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

fn desired_port(target: &VethEndpoint) -> DesiredPort {
    DesiredPort {
        name: endpoint::veth_name(&target.endpoint),
        bridge: target.config.bridge.clone(),
        port_kind: BridgePortKind::Container {
            is_isolated: !target.config.icc,
        },
        mtu: target.config.mtu,
    }
}
