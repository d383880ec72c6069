//! The node's desired network state, and the operations that apply it to the kernel.
//!
//! Blocking and single-threaded. [`super::Network`] runs it off the executor's threads, one call at
//! a time.
//!
//! Invariant: a call either completes or rolls back everything it started.

use super::attach::{Attach, Sandbox};
use super::catalog::{Catalog, is_predefined};
use super::container_names::Called;
use super::datapath::Beyond;
use super::dns::{NodeResolvers, Server, SharedZone};
use super::files::append_extra;
use super::interfaces::Interfaces;
use super::ipam::Pool;
use super::links::Links;
use super::listeners::Listening;
use super::macvlan_reconcile::Lans;
use super::netns::Folder;
use super::overlay::{Tunnels, Underlay};
use super::ports::Ports;
use super::return_path::Way;
use super::services::{OpenPorts, Services};
use super::shape::{Carrier, Shape, shape};
use super::tables::{Balance, Tables};
use super::teardown::Leaving;
use super::{Options, endpoint, publish};
use crate::disk;
use crate::error::{Error, Result};
use skep_control::model::{
    EndpointSettings, Network as NetworkRecord, NetworkId, NetworkSpec, WallTime,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The host files from which containers' `resolv.conf` and `hosts` files are generated.
pub(super) struct HostFiles {
    pub(super) resolv_conf: PathBuf,
    /// Used instead of `resolv_conf` if that lists only systemd-resolved's stub.
    pub(super) resolv_conf_behind_stub: PathBuf,
    pub(super) hosts: PathBuf,
}

impl Default for HostFiles {
    fn default() -> Self {
        Self {
            resolv_conf: "/etc/resolv.conf".into(),
            resolv_conf_behind_stub: "/run/systemd/resolve/resolv.conf".into(),
            hosts: "/etc/hosts".into(),
        }
    }
}

/// The network state of an attached container.
pub(super) struct Attached {
    pub(super) wish: Attach,
    pub(super) sandbox: Sandbox,
    /// The embedded DNS server. `None` if none of the container's networks has DNS.
    pub(super) resolver: Option<Server>,
    /// The VIP tables in the container's namespace. Like `resolver`, only needed on networks with
    /// DNS, where names resolve to VIPs.
    pub(super) tables: Option<Tables>,
}

pub(super) struct Core {
    pub(super) catalog: Catalog,
    pub(super) pools: BTreeMap<String, Vec<Pool>>,
    /// The endpoints with fixed addresses, each with its network's name or ID.
    pub(super) fixed: Vec<(String, EndpointSettings)>,
    pub(super) folder: Folder,
    pub(super) containers: BTreeMap<String, Attached>,
    pub(super) ports: Ports,
    /// The host's interfaces, as of the last link scan.
    pub(super) interfaces: Interfaces,
    /// Bridges that skep did not create, as of the last link scan. A network may be configured to
    /// use one.
    pub(super) foreign_bridges: BTreeSet<String>,
    /// The host's listening ports, as of the last scan.
    pub(super) listening: Listening,
    pub(super) services: Services,
    pub(super) balance: Balance,
    /// Each container's resolver sockets, kept open from the previous agent.
    pub(super) held: BTreeMap<String, Vec<OwnedFd>>,
    /// Addresses of backends that have exited on this node. They are excluded from load balancing
    /// until the cluster state catches up.
    pub(super) ended: BTreeSet<IpAddr>,
    /// Services have been received since this agent started.
    pub(super) is_told: bool,
    /// The host UDP ports that currently have forwarding rules in the kernel.
    pub(super) udp_ports: BTreeSet<u16>,
    pub(super) links: Links,
    pub(super) zone: SharedZone,
    pub(super) node_resolvers: Arc<NodeResolvers>,
    pub(super) host_files: HostFiles,
    /// This node's underlay configuration. `None` until it has been received.
    pub(super) underlay: Option<Underlay>,
    pub(super) tunnels: Tunnels,
    /// The overlay datapath and its MTU.
    pub(super) beyond: Beyond,
    pub(super) lans: Lans,
    pub(super) called: Called,
    pub(super) leaving: Leaving,
    /// RUN/network: the directory where state received from the cluster is saved for the next
    /// agent.
    pub(super) told: PathBuf,
    /// Containers that reply to clients through the ingress node, with their installed return
    /// routes.
    pub(super) returning: BTreeMap<String, (BTreeSet<Way>, OpenPorts)>,
    /// The container in `returning` that was checked last.
    pub(super) looked_at: String,
    /// The addresses of all containers in the cluster, as last received.
    pub(super) living: BTreeSet<IpAddr>,
    /// The operator wants packets forwarded between the node's own links.
    pub(super) is_router: bool,
    /// Active problems to report to the operator.
    pub(super) troubles: BTreeSet<String>,
}

/// The parsed `NetworkMode`.
enum Mode {
    Networks,
    Host,
    Nothing,
    /// The namespace of another container, by full id.
    Container(String),
}

impl Core {
    pub(super) fn open(options: &Options, host_files: HostFiles, now: WallTime) -> Result<Self> {
        let folder = Folder::open(&options.run_dir)?;
        let mut links = Links::open()?;
        let (beyond, occupied) = (Beyond::open(&mut links, options.no_vxlan)?, links.routes()?);
        let mut core = Self {
            catalog: Catalog::open(&options.data_dir, &occupied, now)?,
            pools: BTreeMap::new(),
            fixed: Vec::new(),
            folder,
            containers: BTreeMap::new(),
            ports: Ports::default(),
            interfaces: Interfaces::default(),
            foreign_bridges: BTreeSet::new(),
            listening: Listening::default(),
            services: Services::default(),
            balance: Balance::default(),
            held: BTreeMap::new(),
            ended: BTreeSet::new(),
            is_told: false,
            udp_ports: BTreeSet::new(),
            links,
            zone: SharedZone::default(),
            node_resolvers: Arc::new(NodeResolvers::new(host_files.resolv_conf.clone())),
            host_files,
            underlay: None,
            tunnels: Tunnels::default(),
            beyond,
            lans: Lans::default(),
            called: Called::default(),
            leaving: Leaving::default(),
            told: options.run_dir.join("network"),
            returning: BTreeMap::new(),
            looked_at: String::new(),
            living: BTreeSet::new(),
            is_router: options.is_router,
            troubles: BTreeSet::new(),
        };
        std::fs::create_dir_all(&core.told).map_err(|e| disk::failure("create", &core.told, &e))?;
        core.recall();
        core.enable_forwarding(super::nft::Family::V4);
        Ok(core)
    }

    pub(super) fn attach(&mut self, wish: Attach) -> Result<Sandbox> {
        let container = wish.container.clone();
        if self.containers.contains_key(&container) {
            self.detach(&container);
        }
        // The namespace of the container's previous run has the same path.
        self.reap(|leaving| leaving == container);
        let made = match self.mode(&wish)? {
            Mode::Host => self.attach_host(wish),
            Mode::Nothing => self.attach_nothing(wish),
            Mode::Container(of) => self.attach_to(&of, wish),
            Mode::Networks => self.attach_networks(wish),
        };
        if made.is_err() {
            self.detach(&container);
            self.reap(|leaving| leaving == container);
        }
        made
    }

    fn mode(&self, wish: &Attach) -> Result<Mode> {
        if let Some(of) = wish.mode.strip_prefix("container:") {
            return Ok(Mode::Container(of.to_owned()));
        }
        for (name, _) in self.wanted_endpoints(wish)? {
            match shape(self.catalog.joinable(&name)?).carrier {
                Carrier::Host => return Ok(Mode::Host),
                Carrier::Nothing => return Ok(Mode::Nothing),
                Carrier::Bridge | Carrier::Link => {}
            }
        }
        Ok(Mode::Networks)
    }

    /// Returns the requested endpoint settings by network name, for every network that the
    /// container specifies.
    fn wanted_endpoints(&self, wish: &Attach) -> Result<BTreeMap<String, EndpointSettings>> {
        let default = |name: &str| matches!(name, "" | "default").then_some("bridge");
        let mode = default(&wish.mode).unwrap_or(&wish.mode);
        let mut wanted = BTreeMap::new();
        for (name, settings) in &wish.endpoints {
            let name = default(name).unwrap_or(name);
            let record = self.catalog.find(name)?;
            wanted.insert(record.spec.name.clone(), settings.clone());
        }
        let is_chosen = !matches!(wish.mode.as_str(), "" | "default" | "bridge");
        if wanted.is_empty() || is_chosen {
            let record = self.catalog.find(mode)?;
            wanted.entry(record.spec.name.clone()).or_default();
        }
        Ok(wanted)
    }

    fn attach_host(&mut self, wish: Attach) -> Result<Sandbox> {
        let mut hosts = std::fs::read_to_string(&self.host_files.hosts).unwrap_or_default();
        append_extra(&mut hosts, &wish.extra_hosts, Some("127.0.0.1"));
        let sandbox = Sandbox {
            netns: None,
            id: super::random_hex::<32>(),
            endpoints: self.bare_endpoint("host")?,
            ports: BTreeMap::new(),
            resolv_conf: self.resolv_conf(&wish, &Sandbox::default()),
            hosts,
        };
        self.keep(wish, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_nothing(&mut self, wish: Attach) -> Result<Sandbox> {
        let netns = self.folder.make(&wish.container)?;
        super::sandbox_setup::prepare(&netns)?;
        let mut sandbox = Sandbox {
            netns: Some(netns),
            id: super::random_hex::<32>(),
            endpoints: self.bare_endpoint("none")?,
            ..Sandbox::default()
        };
        sandbox.ports = publish::take(&mut self.ports, &wish, &sandbox, None, &self.interfaces)?;
        self.write_texts(&wish, &mut sandbox);
        self.keep(wish, sandbox.clone());
        Ok(sandbox)
    }

    /// Attaches a container that shares another container's namespace, `resolv.conf` and `hosts`.
    fn attach_to(&mut self, of: &str, wish: Attach) -> Result<Sandbox> {
        let Some(other) = self.containers.get(of) else {
            let short = of.get(..12).unwrap_or(of);
            return Err(Error::conflict(format!(
                "cannot join network namespace of a non running container: {short}"
            )));
        };
        let sandbox = Sandbox {
            netns: other.sandbox.netns.clone(),
            id: String::new(),
            endpoints: BTreeMap::new(),
            ports: BTreeMap::new(),
            resolv_conf: other.sandbox.resolv_conf.clone(),
            hosts: other.sandbox.hosts.clone(),
        };
        self.keep(wish, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_networks(&mut self, wish: Attach) -> Result<Sandbox> {
        let container = wish.container.clone();
        let mut sandbox = Sandbox {
            netns: Some(self.folder.path(&container)),
            id: super::random_hex::<32>(),
            ..Sandbox::default()
        };
        let wanted = self.wanted_endpoints(&wish)?;
        self.keep(wish.clone(), sandbox.clone());
        for (name, settings) in wanted {
            let endpoint = self.decide(&name, &settings, &wish)?;
            sandbox.endpoints.insert(name, endpoint);
            // Record each endpoint immediately, so that a later error releases all of them.
            self.keep(wish.clone(), sandbox.clone());
        }
        let netns = self.folder.make(&container)?;
        super::sandbox_setup::prepare(&netns)?;
        self.place(&container)?;
        let led_to = self.led_to(&sandbox).into_owned();
        let host_binding = self.host_binding(&led_to, &wish.mode);
        let (ports, interfaces) = (&mut self.ports, &self.interfaces);
        sandbox.ports = publish::take(ports, &wish, &led_to, host_binding, interfaces)?;
        self.write_texts(&wish, &mut sandbox);
        self.keep(wish, sandbox.clone());
        self.refresh_resolver(&container)?;
        self.refresh_names();
        self.apply_firewall()?;
        self.reconcile_returns(false);
        self.apply_balance()?;
        Ok(sandbox)
    }

    fn keep(&mut self, wish: Attach, sandbox: Sandbox) {
        let attached = Attached {
            resolver: None,
            tables: None,
            sandbox,
            wish,
        };
        self.containers
            .insert(attached.wish.container.clone(), attached);
    }

    /// Creates an endpoint on `host` or `none`, which has an ID but no address.
    fn bare_endpoint(&self, name: &str) -> Result<BTreeMap<String, EndpointSettings>> {
        let record = self.catalog.find(name)?;
        let endpoint = EndpointSettings {
            network_id: record.id.0.clone(),
            endpoint_id: super::random_hex::<32>(),
            ..EndpointSettings::default()
        };
        Ok(BTreeMap::from([(name.to_owned(), endpoint)]))
    }

    pub(super) fn decide(
        &mut self,
        network: &str,
        settings: &EndpointSettings,
        wish: &Attach,
    ) -> Result<EndpointSettings> {
        let record = self.catalog.find(network)?.clone();
        let shape = shape(&record);
        self.wait_for_addresses(record.id.as_str(), settings);
        let settings = &*self.with_mac_of_link(&record, settings)?;
        if shape.vni == 0 {
            self.refuse_taken(&record, settings)?;
        }
        let is_here = |name: &str| self.catalog.find(name).is_ok_and(|of| of.id == record.id);
        let fixed = self.fixed.iter().filter(|(name, _)| is_here(name));
        let fixed: Vec<IpAddr> = fixed.flat_map(|(_, of)| endpoint::asked(of)).collect();
        let pools = self.pools_of(&record.id, &shape);
        for pool in pools.iter_mut() {
            pool.reserve(&fixed);
        }
        let mut decided = endpoint::decide(wish, settings, &record, &shape, pools);
        if decided.is_err() && !self.leaving.is_empty() {
            // A container that is being torn down may still hold the address.
            self.reap(|_| true);
            let pools = self.pools_of(&record.id, &shape);
            decided = endpoint::decide(wish, settings, &record, &shape, pools);
        }
        for prefix in decided.iter().flat_map(endpoint::addresses) {
            self.ended.remove(&prefix.address);
        }
        decided
    }

    /// Rejects a fixed address that a running container uses. The error names that container.
    fn refuse_taken(&self, network: &NetworkRecord, settings: &EndpointSettings) -> Result<()> {
        for address in endpoint::asked(settings) {
            let has_it = |of: &EndpointSettings| {
                of.network_id == network.id.0
                    && endpoint::addresses(of)
                        .iter()
                        .any(|held| held.address == address)
            };
            let mut all = self.containers.values();
            if let Some(holder) = all.find(|of| of.sandbox.endpoints.values().any(has_it)) {
                return Err(Error::forbidden(format!(
                    "Address already in use: container {} has {address} on network {}: restart it, or choose another address",
                    holder.wish.name, network.spec.name
                )));
            }
        }
        Ok(())
    }

    /// Whether an attached container is in that network namespace.
    pub(super) fn is_in_use(&self, netns: &Path) -> bool {
        let mut all = self.containers.values();
        all.any(|of| of.sandbox.netns.as_deref() == Some(netns))
    }

    pub(super) fn pools_of(&mut self, network: &NetworkId, shape: &Shape) -> &mut Vec<Pool> {
        self.pools.entry(network.0.clone()).or_insert_with(|| {
            let subnets = shape.subnets.iter();
            subnets
                .map(|s| Pool::new(s.prefix, s.range, &s.taken))
                .collect()
        })
    }

    fn host_binding(&self, sandbox: &Sandbox, mode: &str) -> Option<IpAddr> {
        let (name, _) = publish::endpoint(sandbox, mode)?;
        shape(self.catalog.find(name).ok()?).host_binding
    }

    /// Returns whether any of the sandbox's networks provides DNS names.
    pub(super) fn has_names(&self, sandbox: &Sandbox) -> bool {
        let known = sandbox
            .endpoints
            .values()
            .filter_map(|endpoint| self.catalog.get(&endpoint.network_id));
        known
            .map(shape)
            .any(|shape| shape.has_names && shape.carrier.has_places())
    }

    /// Removes all network state of a container. Logs errors and continues.
    pub(super) fn detach(&mut self, container: &str) {
        let Some(attached) = self.containers.remove(container) else {
            if !self.is_in_use(&self.folder.path(container)) {
                self.folder.remove(container);
            }
            return;
        };
        // Stop forwarding traffic to the container before tearing it down.
        self.ports.release(container, |_, _, _| false);
        let endpoints = attached.sandbox.endpoints.values();
        let addresses = endpoints
            .flat_map(endpoint::addresses)
            .map(|prefix| prefix.address);
        // A container that stops slowly may outlive its network. Another container may have its
        // addresses by then, since a redeployed stack gets the same ones.
        let holders = self.services.holders();
        let is_its = |address: &IpAddr| holders.get(address).is_none_or(|of| *of == container);
        let addresses: BTreeSet<IpAddr> = addresses.filter(is_its).collect();
        self.ended
            .extend(addresses.intersection(&self.services.backends()));
        self.refresh_names();
        warn("rules", self.apply_firewall());
        warn("virtual addresses", self.apply_balance());
        self.forget_dead_inside(&addresses);
        drop((attached.resolver, attached.tables));
        // The last user removes a namespace. Until then, a restarted owner reuses it, so the
        // containers that share it get their network back.
        let unused = attached
            .sandbox
            .netns
            .filter(|netns| !self.is_in_use(netns));
        let owner = unused
            .as_deref()
            .and_then(|netns| netns.file_name()?.to_str());
        if let Some(other) = owner.filter(|owner| *owner != container) {
            self.folder.remove(other);
        }
        let folder = (owner == Some(container)).then(|| self.folder.clone());
        let endpoints = attached.sandbox.endpoints.into_values().collect();
        let beside = self.lans.leave(container);
        let gone = self.leaving.begin(container, endpoints, beside, folder);
        self.give_back(&gone);
    }

    /// Releases the addresses of containers whose teardown has finished. First waits for the
    /// containers that `wait` selects.
    pub(super) fn reap(&mut self, wait: impl Fn(&str) -> bool) {
        let gone = self.leaving.reap(wait);
        self.give_back(&gone);
    }

    pub(super) fn give_back(&mut self, endpoints: &[EndpointSettings]) {
        for endpoint in endpoints {
            // The network may be gone. It can return when the node joins again.
            let Some(pools) = self.pools.get_mut(&endpoint.network_id) else {
                continue;
            };
            for prefix in endpoint::addresses(endpoint) {
                for pool in pools.iter_mut() {
                    if pool.subnet().contains(prefix.address) {
                        pool.give_back(prefix.address);
                    }
                }
            }
        }
    }

    pub(super) fn rename(&mut self, container: &str, name: &str) {
        let Some(attached) = self.containers.get_mut(container) else {
            return;
        };
        attached.wish.name = name.to_owned();
        for endpoint in attached.sandbox.endpoints.values_mut() {
            if !endpoint.dns_names.is_empty() {
                endpoint.dns_names = endpoint::names(&attached.wish, &endpoint.aliases);
            }
        }
        self.refresh_names();
    }

    pub(super) fn create(&mut self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        let occupied = self.links.routes()?;
        let id = self.catalog.create(spec, &occupied, now)?;
        let made = self.place(id.as_str());
        let made = made.and_then(|()| self.apply_firewall());
        if let Err(e) = made {
            warn("network table", self.catalog.remove(&id));
            warn("links", self.reconcile_links());
            return Err(e);
        }
        Ok(id)
    }

    pub(super) fn remove(&mut self, network: &str) -> Result<()> {
        let view = self.view(network)?;
        let (id, name) = (view.network.id.clone(), view.network.spec.name.clone());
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
        self.pools.remove(&id.0);
        warn("links", self.reconcile_links());
        warn("rules", self.apply_firewall());
        Ok(())
    }

    pub(super) fn set_cluster_networks(&mut self, networks: Vec<NetworkRecord>) -> Result<()> {
        if !self.catalog.set_cluster(networks.clone()) {
            return Ok(());
        }
        self.remember("networks", &networks);
        let catalog = &self.catalog;
        self.pools.retain(|id, _| catalog.get(id).is_some());
        self.hold_addresses();
        self.reconcile_links()?;
        self.refresh_names();
        self.apply_firewall()
    }

    /// Marks the addresses of attached containers as allocated in the pools.
    pub(super) fn hold_addresses(&mut self) {
        let held: Vec<EndpointSettings> = self
            .containers
            .values()
            .flat_map(|attached| attached.sandbox.endpoints.values().cloned())
            .collect();
        for endpoint in held {
            let Some(record) = self.catalog.get(&endpoint.network_id).cloned() else {
                continue;
            };
            for pool in self.pools_of(&record.id, &shape(&record)) {
                for prefix in endpoint::addresses(&endpoint) {
                    pool.hold(prefix.address);
                }
            }
        }
    }
}

pub(super) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Logs an error as a warning, so that cleanup can continue.
pub(super) fn warn(what: &str, result: Result<()>) {
    if let Err(e) = result {
        log::warn!("network: {what}: {e}");
    }
}
