//! Attaches a starting container to its networks, and detaches it when it has exited.

use super::{NetworkController, warn_on_error};
use crate::random::random_hex;
use crate::sandbox::{AttachRequest, Sandbox, endpoint, setup};
use crate::store::config::{DriverKind, network_config};
use crate::{macvlan, ports};
use skep_base::error::{Error, Result};
use skep_model::EndpointSettings;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The parsed `NetworkMode`.
enum NetworkMode {
    Networks,
    Host,
    Disabled,
    /// The namespace of another container, by full id.
    Container(String),
}

impl NetworkController {
    pub(crate) fn attach(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let container = request.container.clone();
        if self.containers.contains(&container) {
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
        let sandbox = Sandbox {
            netns: None,
            id: random_hex::<32>(),
            endpoints: self.bare_endpoint("host")?,
            ports: BTreeMap::new(),
            resolv_conf: self.host_files.render_resolv_conf(
                &self.catalog,
                &request,
                &Sandbox::default(),
            ),
            hosts: self.host_files.host_mode_hosts(&request),
        };
        self.containers.insert(request, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_none(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let netns = self.netns_dir.create(&request.container)?;
        setup::prepare(&netns)?;
        let mut sandbox = Sandbox {
            netns: Some(netns),
            id: random_hex::<32>(),
            endpoints: self.bare_endpoint("none")?,
            ..Sandbox::default()
        };
        sandbox.ports = self.ports.reserve(&request, &sandbox, None)?;
        self.render_etc_files(&request, &mut sandbox);
        self.containers.insert(request, sandbox.clone());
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
        self.containers.insert(request, sandbox.clone());
        Ok(sandbox)
    }

    fn attach_networks(&mut self, request: AttachRequest) -> Result<Sandbox> {
        let container = request.container.clone();
        let mut sandbox = Sandbox {
            netns: Some(self.netns_dir.path(&container)),
            id: random_hex::<32>(),
            ..Sandbox::default()
        };
        let requested = self.requested_endpoints(&request)?;
        self.containers.insert(request.clone(), sandbox.clone());
        for (name, settings) in requested {
            let endpoint = self.allocate_endpoint(&name, &settings, &request)?;
            sandbox.endpoints.insert(name, endpoint);
            // Record each endpoint immediately, so that a later error releases all of them.
            self.containers.insert(request.clone(), sandbox.clone());
        }
        let netns = self.netns_dir.create(&container)?;
        setup::prepare(&netns)?;
        self.reconcile_for(&container)?;
        self.reserve_ports(&request, &mut sandbox)?;
        self.render_etc_files(&request, &mut sandbox);
        self.containers.insert(request, sandbox.clone());
        self.refresh_resolver(&container)?;
        self.rebuild_zone();
        self.apply_firewall()?;
        self.reconcile_return_routes(false);
        self.balancer.apply_vips(&self.containers)?;
        Ok(sandbox)
    }

    /// Reserves the ports of a container that has none yet, if one of its networks can publish them.
    pub(super) fn reserve_ports(
        &mut self,
        request: &AttachRequest,
        sandbox: &mut Sandbox,
    ) -> Result<()> {
        let target = macvlan::without_macvlan(&self.catalog, sandbox).into_owned();
        let host_binding = self.host_binding(&target, &request.mode);
        let reserved = self.ports.reserve(request, &target, host_binding);
        sandbox.ports = reserved.inspect_err(|_| self.ports.release(&request.container))?;
        Ok(())
    }

    /// Creates an endpoint on `host` or `none`, which has an ID but no address.
    fn bare_endpoint(&self, name: &str) -> Result<BTreeMap<String, EndpointSettings>> {
        let record = self.catalog.find(name)?;
        let endpoint = EndpointSettings {
            network_id: record.id.0.clone(),
            endpoint_id: random_hex::<32>(),
            ..EndpointSettings::default()
        };
        Ok(BTreeMap::from([(name.to_owned(), endpoint)]))
    }

    /// Sets the endpoints whose static addresses are excluded from dynamic allocation.
    pub(crate) fn set_static_endpoints(&mut self, endpoints: Vec<(String, EndpointSettings)>) {
        self.pools.set_static_endpoints(endpoints);
    }

    pub(super) fn allocate_endpoint(
        &mut self,
        network: &str,
        settings: &EndpointSettings,
        request: &AttachRequest,
    ) -> Result<EndpointSettings> {
        let record = self.catalog.find(network)?.clone();
        let settings = &*macvlan::with_assigned_address(&record.spec, settings)?;
        self.wait_for_addresses(record.id.as_str(), settings);
        let settings = &*macvlan::with_parent_mac(&mut self.links, &record, settings)?;
        if record.vni == 0 {
            self.containers.check_address_free(&record, settings)?;
        }
        let mut allocated = self
            .pools
            .allocate(&self.catalog, &record, request, settings);
        if allocated.is_err() && !self.teardowns.is_empty() {
            // A container that is being torn down may still hold the address.
            self.reap(|_| true);
            allocated = self
                .pools
                .allocate(&self.catalog, &record, request, settings);
        }
        for prefix in allocated.iter().flat_map(endpoint::addresses) {
            self.balancer.mark_reused(prefix.addr());
        }
        allocated
    }

    /// Waits for the teardown of any containers that still hold the addresses assigned to this
    /// endpoint.
    fn wait_for_addresses(&mut self, network: &str, requested: &EndpointSettings) {
        let requested = endpoint::static_addresses(requested);
        let holders = self.teardowns.address_owners(network, &requested);
        if !holders.is_empty() {
            self.reap(|container| holders.contains(container));
        }
    }

    fn host_binding(&self, sandbox: &Sandbox, mode: &str) -> Option<IpAddr> {
        let (name, _) = ports::target_endpoint(sandbox, mode)?;
        network_config(self.catalog.find(name).ok()?).host_binding
    }

    /// Stores the text of `/etc/hosts` and `/etc/resolv.conf` in the sandbox.
    pub(super) fn render_etc_files(&self, request: &AttachRequest, sandbox: &mut Sandbox) {
        self.host_files
            .render(&self.catalog, &self.containers, request, sandbox);
    }

    /// Removes all network state of a container. Logs errors and continues.
    pub(crate) fn detach(&mut self, container: &str) {
        let Some(attached) = self.containers.remove(container) else {
            if !self.containers.is_in_use(&self.netns_dir.path(container)) {
                self.netns_dir.remove(container);
            }
            return;
        };
        // Stop forwarding traffic to the container before tearing it down.
        self.ports.release(container);
        let tables = self.balancer.remove_container(container);
        let endpoints = attached.sandbox.endpoints.values();
        let addresses = endpoints
            .flat_map(endpoint::addresses)
            .map(|prefix| prefix.addr());
        let addresses = self.balancer.mark_exited(container, addresses);
        self.rebuild_zone();
        warn_on_error("rules", self.apply_firewall());
        warn_on_error(
            "virtual addresses",
            self.balancer.apply_vips(&self.containers),
        );
        self.balancer.flush_container_flows(&addresses);
        self.resolvers.stop(container);
        drop(tables);
        // The last user removes a namespace. Until then, a restarted owner reuses it, so the
        // containers that share it get their network back.
        let unused = attached
            .sandbox
            .netns
            .filter(|netns| !self.containers.is_in_use(netns));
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
        self.pools.release(&released);
    }

    /// Releases the addresses of containers whose teardown has finished. First waits for the
    /// containers that `wait` selects.
    pub(crate) fn reap(&mut self, wait: impl Fn(&str) -> bool) {
        let released = self.teardowns.reap(wait);
        self.pools.release(&released);
    }
}
