//! Coordinates the parts of the node's network: overlay, ports, load balancer, DNS and macvlan.
//!
//! Each part owns its state. The controller passes it what it needs from the others, and decides
//! the order in which changes reach the kernel. It is blocking and single-threaded:
//! [`crate::Network`] runs it off the executor's threads, one call at a time.
//!
//! Invariant: a call either completes or rolls back everything it started.

mod attach;
mod cluster_state;
mod connect;
mod inspect;
mod lan;
mod links;
mod shared;

pub(crate) use shared::SharedController;

use crate::Options;
use crate::dns::{self, ContainerNamePublisher, Resolvers};
use crate::docker_firewall::{DOCKER_CHAIN, DockerFirewall};
use crate::firewall::{self, PublishedPort};
use crate::forwarding::Forwarding;
use crate::kernel::limits;
use crate::kernel::links::Links;
use crate::kernel::netns::NetnsDir;
use crate::kernel::nft::{Family, Firewall};
use crate::lan::{Confinement, Lan};
use crate::macvlan::{self, Macvlan};
use crate::overlay::Overlay;
use crate::ports::{self, Ports};
use crate::sandbox::LiveContainer;
use crate::sandbox::address_pools::AddressPools;
use crate::sandbox::containers::Containers;
use crate::sandbox::etc_contents::HostFiles;
use crate::sandbox::teardown::Teardowns;
use crate::service::{IngressRouting, LoadBalancer};
use crate::state_dir::StateDir;
use crate::store::config::NetworkConfig;
use crate::store::{Catalog, is_predefined};
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_model::{ContainerNames, NetworkId, NetworkSpec, WallTime};
use smol::channel::Receiver;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

/// The name of the swarm networks' record in the state directory.
const NETWORKS_RECORD: &str = "networks";

pub(crate) struct NetworkController {
    catalog: Catalog,
    containers: Containers,
    pools: AddressPools,
    teardowns: Teardowns,
    overlay: Overlay,
    macvlan: Macvlan,
    ports: Ports,
    balancer: LoadBalancer,
    ingress: IngressRouting,
    resolvers: Resolvers,
    name_publisher: ContainerNamePublisher,
    forwarding: Forwarding,
    docker_firewall: DockerFirewall,
    lan: Lan,
    confinement: Confinement,
    /// The node's DNS servers that were seen in containers. They are not on the LAN while stopped.
    own_resolvers: Vec<IpAddr>,
    /// The address that the operator wants for the default bridge.
    bip: Option<IpNet>,
    /// Set while the default bridge cannot take that address.
    bip_warning: Option<String>,
    links: Links,
    netns_dir: NetnsDir,
    state_dir: StateDir,
    host_files: HostFiles,
    /// Bridges that skep did not create, as of the last link scan. A network may be configured to
    /// use one.
    foreign_bridges: BTreeSet<String>,
    /// Routes have been received since this agent started.
    has_routes: bool,
    /// Set if the host's nftables table could not be installed since the agent started.
    firewall_warning: Option<String>,
}

impl NetworkController {
    /// Loads the networks and the previous agent's state, and enables IPv4 forwarding.
    pub(crate) fn open(options: &Options, host_files: HostFiles, now: WallTime) -> Result<Self> {
        let netns_dir = NetnsDir::open(&options.run_dir)?;
        let state_dir = StateDir::open(&options.run_dir)?;
        let mut links = Links::open()?;
        let overlay = Overlay::open(&mut links, options.no_vxlan, state_dir.clone())?;
        let mut catalog = Catalog::open(&options.data_dir, &links.routes()?, now)?;
        if let Some(networks) = state_dir.load(NETWORKS_RECORD) {
            catalog.set_cluster(networks);
        }
        let mut forwarding = Forwarding::new(state_dir.clone(), options.is_router);
        forwarding.enable(Family::V4);
        Ok(Self {
            catalog,
            containers: Containers::default(),
            pools: AddressPools::default(),
            teardowns: Teardowns::default(),
            overlay,
            macvlan: Macvlan::default(),
            ports: Ports::default(),
            balancer: LoadBalancer::open(state_dir.clone()),
            ingress: IngressRouting::default(),
            resolvers: Resolvers::new(host_files.resolv_conf.clone()),
            name_publisher: ContainerNamePublisher::default(),
            forwarding,
            docker_firewall: DockerFirewall::default(),
            lan: Lan::default(),
            confinement: Confinement::default(),
            bip: options.bip.map(|address| address.network),
            own_resolvers: Vec::new(),
            bip_warning: None,
            links,
            netns_dir,
            state_dir,
            host_files,
            foreign_bridges: BTreeSet::new(),
            has_routes: false,
            firewall_warning: None,
        })
    }

    /// Takes over the running containers after an agent restart.
    pub(crate) fn adopt(
        &mut self,
        live: &[LiveContainer],
        inherited_sockets: BTreeMap<String, Vec<OwnedFd>>,
    ) -> Result<()> {
        self.resolvers.inherit_sockets(inherited_sockets);
        for LiveContainer { attach, sandbox } in live {
            self.ports.adopt(&attach.container, sandbox);
            self.containers.insert(attach.clone(), sandbox.clone());
        }
        self.pools
            .mark_allocated(&self.catalog, self.containers.endpoints());
        let alive = self.containers.addresses();
        self.balancer.retain_backends(&alive);
        self.reserve_service_ports();
        match self.scan_links().and_then(|_| self.links.all_routes()) {
            Ok(routes) => _ = self.follow_lan(&routes),
            Err(e) => log::warn!("network: cannot read the node's routes: {e}"),
        }
        warn_on_error("bridges and veths", self.reconcile_links());
        self.reconcile_return_routes(false);
        self.rebuild_zone();
        for container in &self.containers.ids() {
            warn_on_error("resolver", self.refresh_resolver(container));
        }
        warn_on_error(
            "virtual addresses",
            self.balancer.apply_vips(&self.containers),
        );
        for name in self.netns_dir.list()? {
            if !self.containers.contains(&name)
                && !self.containers.is_in_use(&self.netns_dir.path(&name))
            {
                self.netns_dir.remove(&name);
            }
        }
        if let Err(e) = self.apply_firewall() {
            // Continue anyway: containers without a network can still run.
            let problem = format!("published ports and outbound connections do not work: {e}");
            log::error!("network: {problem}");
            self.firewall_warning = Some(problem);
        }
        limits::raise();
        Ok(())
    }

    /// Reverts external changes to the kernel's network state.
    pub(crate) fn repair(&mut self) -> Result<()> {
        self.reap(|_| false);
        self.forwarding.enable(Family::V4);
        self.overlay.forget_entries();
        self.reconcile_links()?;
        let mut routes = self.links.all_routes()?;
        if self.follow_lan(&routes) {
            self.reconcile_links()?;
            routes = self.links.all_routes()?;
        }
        self.reconcile_return_routes(true);
        self.balancer.repair_tables();
        if self.ports.has_service_failures() {
            self.reserve_service_ports();
        }
        self.apply_firewall()?;
        self.repair_bridges(&routes)
    }

    /// Creates a local network.
    pub(crate) fn create(&mut self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        let mut occupied = self.links.routes()?;
        occupied.extend(self.lan.prefixes());
        let id = self.catalog.create(spec, &occupied, now)?;
        let result = self.reconcile_for(id.as_str());
        let result = result.and_then(|()| self.apply_firewall());
        if let Err(e) = result {
            warn_on_error("network table", self.catalog.remove(&id));
            warn_on_error("links", self.reconcile_links());
            return Err(e);
        }
        Ok(id)
    }

    /// Removes a local network that is not in use.
    pub(crate) fn remove(&mut self, network: &str) -> Result<()> {
        let view = self.view(network)?;
        let id = view.network.id.clone();
        let name = view.network.spec.name.clone();
        if is_predefined(&name) && self.catalog.is_local(&id) {
            return Err(Error::forbidden(format!(
                "{name} is a pre-defined network and cannot be removed"
            )));
        }
        let users: Vec<String> = view
            .members
            .iter()
            .map(|(id, member)| {
                format!(
                    "name:\"{}\" id:\"{}\"",
                    member.name,
                    id.get(..12).unwrap_or(id)
                )
            })
            .collect();
        if !users.is_empty() {
            return Err(Error::forbidden(format!(
                "error while removing network: network {name} has active endpoints ({})",
                users.join(", ")
            )));
        }
        if self.catalog.is_inherited(&view.network) {
            return Err(Error::forbidden(format!(
                "error while removing network: configuration network \"{name}\" is in use"
            )));
        }
        self.catalog.remove(&id)?;
        self.pools.retain_known(&self.catalog);
        warn_on_error("links", self.reconcile_links());
        warn_on_error("rules", self.apply_firewall());
        Ok(())
    }

    /// Returns a channel that receives the containers' names now and after every change.
    pub(crate) fn subscribe_names(&mut self) -> Receiver<Vec<ContainerNames>> {
        let receiver = self.name_publisher.subscribe();
        self.name_publisher.publish(&self.catalog, &self.containers);
        receiver
    }

    /// Reconciles the host's nftables table atomically.
    fn apply_firewall(&mut self) -> Result<()> {
        let networks = self.active_bridge_networks();
        let configs: Vec<&NetworkConfig> = networks.iter().map(|(_, config)| config).collect();
        let published = self.published_ports();
        let mut ruleset = firewall::host_ruleset(&configs, &published, self.overlay.tunnel_port());
        let interfaces = self.lan.interfaces();
        self.forwarding
            .extend(&mut ruleset, &configs, &self.foreign_bridges, &interfaces);
        let overlaps = self.lan_overlaps().into_iter();
        let overlapping = IpNet::aggregate(&overlaps.map(|(_, subnet, _)| subnet).collect());
        crate::lan::rules::extend(&mut ruleset, self.confinement.subnets(), &overlapping);
        macvlan::masquerade_clients(&mut ruleset, &self.catalog, &self.containers);
        firewall::exempt_loopback(&mut ruleset, self.ports.shared_with_loopback());
        let mut tables = Firewall::open()?;
        tables.apply(&ruleset)?;
        let bridges = configs.iter().map(|config| config.bridge.clone());
        self.docker_firewall
            .reconcile(&bridges.collect(), &tables.forward_chains(DOCKER_CHAIN)?);
        if self.firewall_warning.take().is_some() {
            limits::raise();
        }
        self.ports.activate(&published);
        Ok(())
    }

    /// Returns all published ports, first those of containers and then those of services.
    fn published_ports(&self) -> Vec<PublishedPort> {
        let containers = self.containers.values().flat_map(|a| {
            ports::published_ports(
                &macvlan::without_macvlan(&self.catalog, &a.sandbox),
                &a.request.mode,
            )
        });
        containers.chain(self.service_ports()).collect()
    }

    /// Returns the service ports that this node has reserved, with their backends.
    pub(crate) fn service_ports(&self) -> Vec<PublishedPort> {
        let local = self.containers.addresses();
        let reserved = self
            .ports
            .reserved_service_ports(&self.balancer.services().ports);
        reserved
            .into_iter()
            .map(|port| self.balancer.select_backends(port, &local))
            .collect()
    }

    fn reserve_service_ports(&mut self) {
        self.ports
            .reserve_service_ports(&self.balancer.services().ports, &self.containers);
    }

    /// See [`IngressRouting::reconcile`].
    pub(crate) fn reconcile_return_routes(&mut self, is_scan: bool) {
        if let Some(network) = self.catalog.ingress() {
            self.ingress
                .reconcile(network, &self.containers, self.balancer.services(), is_scan);
        }
    }

    /// Rebuilds the DNS zone, and publishes the containers' names to the other nodes.
    fn rebuild_zone(&mut self) {
        let zone = dns::build_zone(&self.catalog, &self.containers, &self.balancer);
        self.name_publisher.publish(&self.catalog, &self.containers);
        self.resolvers.set_zone(zone);
    }

    /// Starts a container's resolver if it needs one, or updates the running one.
    fn refresh_resolver(&mut self, container: &str) -> Result<()> {
        let Some(attached) = self.containers.get(container) else {
            return Ok(());
        };
        let Some(netns) = &attached.sandbox.netns else {
            return Ok(());
        };
        if attached.sandbox.id.is_empty() || !attached.sandbox.has_dns(&self.catalog) {
            return Ok(());
        }
        let install = |redirect| self.balancer.add_container(container, netns, redirect);
        self.resolvers.start_or_update(attached, netns, install)
    }
}

/// Access to the parts for the tests against the kernel.
#[cfg(test)]
impl NetworkController {
    pub(crate) fn catalog(&mut self) -> &mut Catalog {
        &mut self.catalog
    }

    pub(crate) fn containers(&mut self) -> &mut Containers {
        &mut self.containers
    }

    pub(crate) fn pools(&mut self) -> &mut AddressPools {
        &mut self.pools
    }

    pub(crate) fn balancer(&mut self) -> &mut LoadBalancer {
        &mut self.balancer
    }

    pub(crate) fn netns_dir(&mut self) -> &mut NetnsDir {
        &mut self.netns_dir
    }

    pub(crate) fn overlay_mut(&mut self) -> &mut Overlay {
        &mut self.overlay
    }
}

/// Logs an error as a warning, so that cleanup can continue.
fn warn_on_error(what: &str, result: Result<()>) {
    if let Err(e) = result {
        log::warn!("network: {what}: {e}");
    }
}
