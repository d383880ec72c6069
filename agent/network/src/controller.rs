//! The node's desired network state, and the operations that apply it to the kernel.
//!
//! Blocking and single-threaded. [`crate::Network`] runs it off the executor's threads, one call at
//! a time.
//!
//! Invariant: a call either completes or rolls back everything it started.

use crate::dns::container_names::ContainerNamePublisher;
use crate::dns::{NodeResolvers, Server, SharedZone};
use crate::ipam::Pool;
use crate::kernel::links::Links;
use crate::kernel::netns::NetnsDir;
use crate::macvlan::reconcile::MacvlanState;
use crate::overlay::datapath::Datapath;
use crate::overlay::{Tunnels, Underlay};
use crate::ports::host_listeners::ListenerCache;
use crate::ports::interface_binding::Interfaces;
use crate::ports::reservation::PortAllocator;
use crate::sandbox::etc_files::append_extra_hosts;
use crate::sandbox::nft_tables::{ContainerTables, LoadBalancer};
use crate::sandbox::teardown::Teardowns;
use crate::sandbox::{AttachRequest, Sandbox, endpoint};
use crate::service::return_path::ReturnRoute;
use crate::service::{OpenPorts, Services};
use crate::store::config::{DriverKind, NetworkConfig, network_config};
use crate::store::{Catalog, is_predefined};
use crate::{Options, ports};
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_control::model::{
    EndpointSettings, Network as NetworkRecord, NetworkId, NetworkSpec, WallTime,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The host files from which containers' `resolv.conf` and `hosts` files are generated.
pub(crate) struct HostFiles {
    pub(crate) resolv_conf: PathBuf,
    /// Used instead of `resolv_conf` if that lists only systemd-resolved's stub.
    pub(crate) resolv_conf_behind_stub: PathBuf,
    pub(crate) hosts: PathBuf,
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
pub(crate) struct AttachedContainer {
    pub(crate) request: AttachRequest,
    pub(crate) sandbox: Sandbox,
    /// The embedded DNS server. `None` if none of the container's networks has DNS.
    pub(crate) resolver: Option<Server>,
    /// The VIP tables in the container's namespace. Like `resolver`, only needed on networks with
    /// DNS, where names resolve to VIPs.
    pub(crate) tables: Option<ContainerTables>,
}

pub(crate) struct NetworkController {
    pub(crate) catalog: Catalog,
    pub(super) pools: BTreeMap<String, Vec<Pool>>,
    /// The endpoints with fixed addresses, each with its network's name or ID.
    pub(crate) static_endpoints: Vec<(String, EndpointSettings)>,
    pub(crate) netns_dir: NetnsDir,
    pub(crate) containers: BTreeMap<String, AttachedContainer>,
    pub(crate) ports: PortAllocator,
    /// The host's interfaces, as of the last link scan.
    pub(crate) interfaces: Interfaces,
    /// Bridges that skep did not create, as of the last link scan. A network may be configured to
    /// use one.
    pub(crate) foreign_bridges: BTreeSet<String>,
    /// The host's listening ports, as of the last scan.
    pub(crate) listening: ListenerCache,
    pub(crate) services: Services,
    pub(crate) balance: LoadBalancer,
    /// Each container's resolver sockets, kept open from the previous agent.
    pub(crate) inherited_sockets: BTreeMap<String, Vec<OwnedFd>>,
    /// Addresses of backends that have exited on this node. They are excluded from load balancing
    /// until the cluster state catches up.
    pub(crate) exited_backends: BTreeSet<IpAddr>,
    /// Services have been received since this agent started.
    pub(crate) has_routes: bool,
    /// The host UDP ports that currently have forwarding rules in the kernel.
    pub(crate) udp_ports: BTreeSet<u16>,
    pub(crate) links: Links,
    pub(crate) zone: SharedZone,
    pub(crate) node_resolvers: Arc<NodeResolvers>,
    pub(crate) host_files: HostFiles,
    /// This node's underlay configuration. `None` until it has been received.
    pub(crate) underlay: Option<Underlay>,
    pub(crate) tunnels: Tunnels,
    /// The overlay datapath and its MTU.
    pub(crate) datapath: Datapath,
    pub(crate) macvlan: MacvlanState,
    pub(crate) name_publisher: ContainerNamePublisher,
    pub(crate) teardowns: Teardowns,
    /// RUN/network: the directory where state received from the cluster is saved for the next
    /// agent.
    pub(crate) state_dir: PathBuf,
    /// Containers that reply to clients through the ingress node, with their installed return
    /// routes.
    pub(crate) return_routes: BTreeMap<String, (BTreeSet<ReturnRoute>, OpenPorts)>,
    /// The container in `return_routes` that was checked last.
    pub(crate) return_scan_cursor: String,
    /// The addresses of all containers in the cluster, as last received.
    pub(crate) cluster_addresses: BTreeSet<IpAddr>,
    /// The operator wants packets forwarded between the node's own links.
    pub(crate) is_router: bool,
    /// Active problems to report to the operator.
    pub(crate) problems: BTreeSet<String>,
}

/// The parsed `NetworkMode`.
enum NetworkMode {
    Networks,
    Host,
    Disabled,
    /// The namespace of another container, by full id.
    Container(String),
}

impl NetworkController {
    pub(crate) fn open(options: &Options, host_files: HostFiles, now: WallTime) -> Result<Self> {
        let netns_dir = NetnsDir::open(&options.run_dir)?;
        let mut links = Links::open()?;
        let (datapath, occupied) = (
            Datapath::open(&mut links, options.no_vxlan)?,
            links.routes()?,
        );
        let mut core = Self {
            catalog: Catalog::open(&options.data_dir, &occupied, now)?,
            pools: BTreeMap::new(),
            static_endpoints: Vec::new(),
            netns_dir,
            containers: BTreeMap::new(),
            ports: PortAllocator::default(),
            interfaces: Interfaces::default(),
            foreign_bridges: BTreeSet::new(),
            listening: ListenerCache::default(),
            services: Services::default(),
            balance: LoadBalancer::default(),
            inherited_sockets: BTreeMap::new(),
            exited_backends: BTreeSet::new(),
            has_routes: false,
            udp_ports: BTreeSet::new(),
            links,
            zone: SharedZone::default(),
            node_resolvers: Arc::new(NodeResolvers::new(host_files.resolv_conf.clone())),
            host_files,
            underlay: None,
            tunnels: Tunnels::default(),
            datapath,
            macvlan: MacvlanState::default(),
            name_publisher: ContainerNamePublisher::default(),
            teardowns: Teardowns::default(),
            state_dir: options.run_dir.join("network"),
            return_routes: BTreeMap::new(),
            return_scan_cursor: String::new(),
            cluster_addresses: BTreeSet::new(),
            is_router: options.is_router,
            problems: BTreeSet::new(),
        };
        std::fs::create_dir_all(&core.state_dir)
            .map_err(|e| disk::io_error("create", &core.state_dir, &e))?;
        core.restore_state();
        core.enable_forwarding(crate::kernel::nft::Family::V4);
        Ok(core)
    }

    pub(crate) fn attach(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let container = request.container.clone();
        if self.containers.contains_key(&container) {
            self.detach(&container);
        }
        // The namespace of the container's previous run has the same path.
        self.reap(|id| id == container);
        let result = match self.network_mode(&request)? {
            NetworkMode::Host => self.attach_host(request),
            NetworkMode::Disabled => self.attach_none(request),
            NetworkMode::Container(owner) => self.attach_shared(&owner, request),
            NetworkMode::Networks => self.attach_networks(request),
        };
        if result.is_err() {
            self.detach(&container);
            self.reap(|id| id == container);
        }
        result
    }

    fn network_mode(&self, request: &AttachRequest) -> Result<NetworkMode> {
        if let Some(owner) = request.mode.strip_prefix("container:") {
            return Ok(NetworkMode::Container(owner.to_owned()));
        }
        for (name, _) in self.requested_endpoints(request)? {
            match network_config(self.catalog.find_joinable(&name)?).driver {
                DriverKind::Host => return Ok(NetworkMode::Host),
                DriverKind::Null => return Ok(NetworkMode::Disabled),
                DriverKind::Bridge | DriverKind::Macvlan => {}
            }
        }
        Ok(NetworkMode::Networks)
    }

    /// Returns the requested endpoint settings by network name, for every network that the
    /// container specifies.
    fn requested_endpoints(
        &self,
        request: &AttachRequest,
    ) -> Result<BTreeMap<String, EndpointSettings>> {
        let default = |name: &str| matches!(name, "" | "default").then_some("bridge");
        let mode = default(&request.mode).unwrap_or(&request.mode);
        let mut requested = BTreeMap::new();
        for (name, settings) in &request.endpoints {
            let name = default(name).unwrap_or(name);
            let record = self.catalog.find(name)?;
            requested.insert(record.spec.name.clone(), settings.clone());
        }
        let is_explicit = !matches!(request.mode.as_str(), "" | "default" | "bridge");
        if requested.is_empty() || is_explicit {
            let record = self.catalog.find(mode)?;
            requested.entry(record.spec.name.clone()).or_default();
        }
        Ok(requested)
    }

    fn attach_host(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let mut hosts = std::fs::read_to_string(&self.host_files.hosts).unwrap_or_default();
        append_extra_hosts(&mut hosts, &request.extra_hosts, Some("127.0.0.1"));
        let sandbox = Sandbox {
            netns: None,
            id: crate::random_hex::<32>(),
            endpoints: self.bare_endpoint("host")?,
            ports: BTreeMap::new(),
            resolv_conf: self.resolv_conf(&request, &Sandbox::default()),
            hosts,
        };
        self.record_attached(request, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_none(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let netns = self.netns_dir.create(&request.container)?;
        crate::sandbox::setup::prepare(&netns)?;
        let mut sandbox = Sandbox {
            netns: Some(netns),
            id: crate::random_hex::<32>(),
            endpoints: self.bare_endpoint("none")?,
            ..Sandbox::default()
        };
        sandbox.ports =
            ports::allocate_ports(&mut self.ports, &request, &sandbox, None, &self.interfaces)?;
        self.render_etc_files(&request, &mut sandbox);
        self.record_attached(request, sandbox.clone());
        Ok(sandbox)
    }

    /// Attaches a container that shares another container's namespace, `resolv.conf` and `hosts`.
    fn attach_shared(&mut self, owner: &str, request: AttachRequest) -> Result<Sandbox> {
        let Some(other) = self.containers.get(owner) else {
            let short = owner.get(..12).unwrap_or(owner);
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
        self.record_attached(request, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_networks(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let container = request.container.clone();
        let mut sandbox = Sandbox {
            netns: Some(self.netns_dir.path(&container)),
            id: crate::random_hex::<32>(),
            ..Sandbox::default()
        };
        let requested = self.requested_endpoints(&request)?;
        self.record_attached(request.clone(), sandbox.clone());
        for (name, settings) in requested {
            let endpoint = self.allocate_endpoint(&name, &settings, &request)?;
            sandbox.endpoints.insert(name, endpoint);
            // Record each endpoint immediately, so that a later error releases all of them.
            self.record_attached(request.clone(), sandbox.clone());
        }
        let netns = self.netns_dir.create(&container)?;
        crate::sandbox::setup::prepare(&netns)?;
        self.reconcile_for(&container)?;
        let target = self.without_macvlan(&sandbox).into_owned();
        let host_binding = self.host_binding(&target, &request.mode);
        let (ports, interfaces) = (&mut self.ports, &self.interfaces);
        sandbox.ports = ports::allocate_ports(ports, &request, &target, host_binding, interfaces)?;
        self.render_etc_files(&request, &mut sandbox);
        self.record_attached(request, sandbox.clone());
        self.refresh_resolver(&container)?;
        self.rebuild_zone();
        self.apply_firewall()?;
        self.reconcile_return_routes(false);
        self.apply_vips()?;
        Ok(sandbox)
    }

    fn record_attached(&mut self, request: AttachRequest, sandbox: Sandbox) {
        let attached = AttachedContainer {
            resolver: None,
            tables: None,
            sandbox,
            request,
        };
        self.containers
            .insert(attached.request.container.clone(), attached);
    }

    /// Creates an endpoint on `host` or `none`, which has an ID but no address.
    fn bare_endpoint(&self, name: &str) -> Result<BTreeMap<String, EndpointSettings>> {
        let record = self.catalog.find(name)?;
        let endpoint = EndpointSettings {
            network_id: record.id.0.clone(),
            endpoint_id: crate::random_hex::<32>(),
            ..EndpointSettings::default()
        };
        Ok(BTreeMap::from([(name.to_owned(), endpoint)]))
    }

    pub(crate) fn allocate_endpoint(
        &mut self,
        network: &str,
        settings: &EndpointSettings,
        request: &AttachRequest,
    ) -> Result<EndpointSettings> {
        let record = self.catalog.find(network)?.clone();
        let config = network_config(&record);
        self.wait_for_addresses(record.id.as_str(), settings);
        let settings = &*self.with_parent_mac(&record, settings)?;
        if config.vni == 0 {
            self.check_address_free(&record, settings)?;
        }
        let is_same_network = |name: &str| {
            self.catalog
                .find(name)
                .is_ok_and(|other| other.id == record.id)
        };
        let fixed = self
            .static_endpoints
            .iter()
            .filter(|(name, _)| is_same_network(name));
        let fixed: Vec<IpAddr> = fixed
            .flat_map(|(_, other)| endpoint::static_addresses(other))
            .collect();
        let pools = self.network_pools(&record.id, &config);
        for pool in pools.iter_mut() {
            pool.reserve(&fixed);
        }
        let mut allocated = endpoint::allocate(request, settings, &record, &config, pools);
        if allocated.is_err() && !self.teardowns.is_empty() {
            // A container that is being torn down may still hold the address.
            self.reap(|_| true);
            let pools = self.network_pools(&record.id, &config);
            allocated = endpoint::allocate(request, settings, &record, &config, pools);
        }
        for prefix in allocated.iter().flat_map(endpoint::addresses) {
            self.exited_backends.remove(&prefix.addr());
        }
        allocated
    }

    /// Rejects a fixed address that a running container uses. The error names that container.
    fn check_address_free(
        &self,
        network: &NetworkRecord,
        settings: &EndpointSettings,
    ) -> Result<()> {
        for address in endpoint::static_addresses(settings) {
            let has_address = |other: &EndpointSettings| {
                other.network_id == network.id.0
                    && endpoint::addresses(other)
                        .iter()
                        .any(|prefix| prefix.addr() == address)
            };
            let mut all = self.containers.values();
            if let Some(holder) =
                all.find(|other| other.sandbox.endpoints.values().any(has_address))
            {
                return Err(Error::forbidden(format!(
                    "Address already in use: container {} has {address} on network {}: restart it, or choose another address",
                    holder.request.name, network.spec.name
                )));
            }
        }
        Ok(())
    }

    /// Whether an attached container is in that network namespace.
    pub(crate) fn is_in_use(&self, netns: &Path) -> bool {
        let mut all = self.containers.values();
        all.any(|attached| attached.sandbox.netns.as_deref() == Some(netns))
    }

    pub(super) fn network_pools(
        &mut self,
        network: &NetworkId,
        config: &NetworkConfig,
    ) -> &mut Vec<Pool> {
        self.pools.entry(network.0.clone()).or_insert_with(|| {
            let subnets = config.subnets.iter();
            subnets
                .map(|s| Pool::new(s.prefix, s.range, &s.reserved))
                .collect()
        })
    }

    fn host_binding(&self, sandbox: &Sandbox, mode: &str) -> Option<IpAddr> {
        let (name, _) = ports::target_endpoint(sandbox, mode)?;
        network_config(self.catalog.find(name).ok()?).host_binding
    }

    /// Returns whether any of the sandbox's networks provides DNS names.
    pub(crate) fn has_dns(&self, sandbox: &Sandbox) -> bool {
        let known = sandbox
            .endpoints
            .values()
            .filter_map(|endpoint| self.catalog.get(&endpoint.network_id));
        known
            .map(network_config)
            .any(|config| config.has_dns && config.driver.has_endpoints())
    }

    /// Removes all network state of a container. Logs errors and continues.
    pub(crate) fn detach(&mut self, container: &str) {
        let Some(attached) = self.containers.remove(container) else {
            if !self.is_in_use(&self.netns_dir.path(container)) {
                self.netns_dir.remove(container);
            }
            return;
        };
        // Stop forwarding traffic to the container before tearing it down.
        self.ports.release(container, |_, _, _| false);
        let endpoints = attached.sandbox.endpoints.values();
        let addresses = endpoints
            .flat_map(endpoint::addresses)
            .map(|prefix| prefix.addr());
        // A container that stops slowly may outlive its network. Another container may have its
        // addresses by then, since a redeployed stack gets the same ones.
        let holders = self.services.address_owners();
        let is_owned = |address: &IpAddr| {
            holders
                .get(address)
                .is_none_or(|holder| *holder == container)
        };
        let addresses: BTreeSet<IpAddr> = addresses.filter(is_owned).collect();
        self.exited_backends
            .extend(addresses.intersection(&self.services.backends()));
        self.rebuild_zone();
        warn_on_error("rules", self.apply_firewall());
        warn_on_error("virtual addresses", self.apply_vips());
        self.flush_container_flows(&addresses);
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
            self.netns_dir.remove(other);
        }
        let netns_dir = (owner == Some(container)).then(|| self.netns_dir.clone());
        let endpoints = attached.sandbox.endpoints.into_values().collect();
        let macvlan_links = self.macvlan.remove_container(container);
        let released = self
            .teardowns
            .start(container, endpoints, macvlan_links, netns_dir);
        self.release_addresses(&released);
    }

    /// Releases the addresses of containers whose teardown has finished. First waits for the
    /// containers that `wait` selects.
    pub(crate) fn reap(&mut self, wait: impl Fn(&str) -> bool) {
        let released = self.teardowns.reap(wait);
        self.release_addresses(&released);
    }

    pub(crate) fn release_addresses(&mut self, endpoints: &[EndpointSettings]) {
        for endpoint in endpoints {
            // The network may be gone. It can return when the node joins again.
            let Some(pools) = self.pools.get_mut(&endpoint.network_id) else {
                continue;
            };
            for prefix in endpoint::addresses(endpoint) {
                for pool in pools.iter_mut() {
                    if pool.subnet().contains(&prefix.addr()) {
                        pool.release(prefix.addr());
                    }
                }
            }
        }
    }

    pub(crate) fn rename(&mut self, container: &str, name: &str) {
        let Some(attached) = self.containers.get_mut(container) else {
            return;
        };
        attached.request.name = name.to_owned();
        for endpoint in attached.sandbox.endpoints.values_mut() {
            if !endpoint.dns_names.is_empty() {
                endpoint.dns_names = endpoint::dns_names(&attached.request, &endpoint.aliases);
            }
        }
        self.rebuild_zone();
    }

    pub(crate) fn create(&mut self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        let occupied = self.links.routes()?;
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

    pub(crate) fn remove(&mut self, network: &str) -> Result<()> {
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
        warn_on_error("links", self.reconcile_links());
        warn_on_error("rules", self.apply_firewall());
        Ok(())
    }

    pub(crate) fn set_cluster_networks(&mut self, networks: Vec<NetworkRecord>) -> Result<()> {
        if !self.catalog.set_cluster(networks.clone()) {
            return Ok(());
        }
        self.save_state("networks", &networks);
        let catalog = &self.catalog;
        self.pools.retain(|id, _| catalog.get(id).is_some());
        self.mark_allocated();
        self.reconcile_links()?;
        self.rebuild_zone();
        self.apply_firewall()
    }

    /// Marks the addresses of attached containers as allocated in the pools.
    pub(crate) fn mark_allocated(&mut self) {
        let endpoints: Vec<EndpointSettings> = self
            .containers
            .values()
            .flat_map(|attached| attached.sandbox.endpoints.values().cloned())
            .collect();
        for endpoint in endpoints {
            let Some(record) = self.catalog.get(&endpoint.network_id).cloned() else {
                continue;
            };
            for pool in self.network_pools(&record.id, &network_config(&record)) {
                for prefix in endpoint::addresses(&endpoint) {
                    pool.mark_allocated(prefix.addr());
                }
            }
        }
    }
}

pub(crate) fn read_or_empty(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Logs an error as a warning, so that cleanup can continue.
pub(crate) fn warn_on_error(what: &str, result: Result<()>) {
    if let Err(e) = result {
        log::warn!("network: {what}: {e}");
    }
}
