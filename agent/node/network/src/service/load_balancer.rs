//! Balances connections over the live tasks of each service: to its VIPs, through nftables tables
//! in the client's namespace, and to its published ports, through targets for the host's table.
//!
//! Invariant: a task that exits on this node gets no new connection, even before the cluster state
//! says so.
//!
//! A change of backends rewrites a table in every container on the network. A node with many
//! containers therefore pauses after a rewrite, and collects the further backends of VIPs that
//! already have some. Every other change is applied at once.

use super::container_tables::{ContainerTables, VipTables, encode};
use super::{Services, service_of, vip};
use crate::firewall::PublishedPort;
use crate::kernel::conntrack_flush::ConntrackFlusher;
use crate::kernel::nft::PreparedTable;
use crate::ports::ServicePort;
use crate::sandbox::containers::Containers;
use crate::state_dir::StateDir;
use skep_base::error::Result;
use skep_control::discovery::Routes;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The name of the record in the state directory.
const SERVICES_RECORD: &str = "services";

/// A node with fewer containers never pauses, because its rewrites are cheap.
const PAUSE_CONTAINERS_MIN: usize = 32;
/// About thirty times the time of one container's rewrite on a PC.
const PAUSE_PER_CONTAINER: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

pub(crate) struct LoadBalancer {
    services: Services,
    /// Addresses of backends that have exited on this node. They are excluded from load balancing
    /// until the cluster state catches up.
    exited_backends: BTreeSet<IpAddr>,
    /// The addresses of all containers in the cluster, as last received.
    cluster_addresses: BTreeSet<IpAddr>,
    /// The VIP table of each network, shared by all containers on it.
    networks: VipTables,
    /// The tables in each container's namespace, by container ID. Only containers with a resolver
    /// have them, since only there do names resolve to VIPs.
    containers: BTreeMap<String, ContainerTables>,
    /// A VIP table has changed since the last pause started.
    has_rewritten: bool,
    is_paused: bool,
    flusher: ConntrackFlusher,
    state_dir: StateDir,
}

impl LoadBalancer {
    /// Restores the previous agent's services.
    pub(crate) fn open(state_dir: StateDir) -> Self {
        Self {
            services: state_dir.load(SERVICES_RECORD).unwrap_or_default(),
            exited_backends: BTreeSet::new(),
            cluster_addresses: BTreeSet::new(),
            networks: VipTables::new(),
            containers: BTreeMap::new(),
            has_rewritten: false,
            is_paused: false,
            flusher: ConntrackFlusher::default(),
            state_dir,
        }
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    /// Replaces the services and returns the previous ones. The caller updates the kernel's rules
    /// and then calls [`Self::finish_update`].
    pub(crate) fn start_update(&mut self, services: Services) -> Services {
        let previous = std::mem::replace(&mut self.services, services);
        let backends = self.services.backends();
        let old_owners = previous.address_owners();
        let new_owners = self.services.address_owners();
        self.exited_backends.retain(|address| {
            backends.contains(address) && old_owners.get(address) == new_owners.get(address)
        });
        previous
    }

    /// Saves the services for the next agent, and deletes the UDP flows to removed backends. UDP
    /// clients keep their source port and would stay with them. TCP connections may continue until
    /// they close.
    pub(crate) fn finish_update(&self, previous: &Services) {
        let gone = &previous.udp_backends() - &self.services.udp_backends();
        self.state_dir.save(SERVICES_RECORD, &self.services);
        self.flusher.enqueue_udp_backends(gone);
    }

    /// Removes the restored local backends that exited while no agent ran.
    pub(crate) fn retain_backends(&mut self, alive: &BTreeSet<IpAddr>) {
        self.services.retain_backends(alive);
    }

    /// Stops balancing to the addresses of an exited container. Returns those that it still owned.
    pub(crate) fn mark_exited(
        &mut self,
        container: &str,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> BTreeSet<IpAddr> {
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
        addresses
    }

    /// Notes that a new container has this address, which an exited backend may have had.
    pub(crate) fn mark_reused(&mut self, address: IpAddr) {
        self.exited_backends.remove(&address);
    }

    pub(crate) fn has_exited(&self, address: &IpAddr) -> bool {
        self.exited_backends.contains(address)
    }

    /// Returns a service port with its live backends. Uses only those in `local` if there are any.
    pub(crate) fn select_backends(
        &self,
        port: ServicePort,
        local: &BTreeSet<IpAddr>,
    ) -> PublishedPort {
        let mut published = port.published;
        let is_live = |(address, _): &(IpAddr, u16)| !self.has_exited(address);
        let all = port.local_targets.iter().chain(&published.targets).copied();
        let local: Vec<_> = all
            .filter(|(address, _)| local.contains(address))
            .filter(is_live)
            .collect();
        if local.is_empty() {
            published.targets.retain(is_live);
        } else {
            published.targets = local;
        }
        published
    }

    /// Starts managing the tables in a container's namespace, and installs `dns_redirect` there.
    pub(crate) fn add_container(
        &mut self,
        container: &str,
        netns: &Path,
        dns_redirect: PreparedTable,
    ) -> Result<()> {
        let mut tables = ContainerTables::open(netns)?;
        tables.redirect_dns(dns_redirect)?;
        self.containers.insert(container.to_owned(), tables);
        Ok(())
    }

    /// Stops managing a container's tables. Dropping the result closes their netlink sockets.
    pub(crate) fn remove_container(&mut self, container: &str) -> Option<ContainerTables> {
        self.containers.remove(container)
    }

    /// Updates the VIP tables of every container from the current services.
    pub(crate) fn apply_vips(&mut self, containers: &Containers) -> Result<()> {
        let local = containers.addresses();
        let vips =
            vip::backends_by_network(&self.services.attachments, &self.exited_backends, &local);
        let mut before = std::mem::take(&mut self.networks);
        for (network, vips) in vips {
            let existing = before.remove(&network).filter(|(existing, _)| {
                **existing == vips || self.is_paused && vip::only_adds_backends(existing, &vips)
            });
            let entry = existing.unwrap_or_else(|| {
                self.has_rewritten = true;
                encode(&network, vips)
            });
            self.networks.insert(network, entry);
        }
        let mut result = Ok(());
        let addresses = &self.cluster_addresses;
        // Clone lazily: the set is large in a big cluster, and usually nothing has changed.
        let alive = LazyCell::new(|| Arc::new(addresses.clone()));
        let none_gone = BTreeSet::new();
        // The VIPs of the services without a healthy task, by network and service.
        let unserved = self
            .services
            .attachments
            .iter()
            .filter(|it| it.tasks.is_empty());
        let unserved: BTreeMap<(&str, &str), &[IpAddr]> = unserved
            .filter_map(|it| Some(((&*it.network, &**it.names.first()?), &*it.virtual_ips)))
            .collect();
        for (container, attached) in containers.iter() {
            let Some(tables) = self.containers.get_mut(container) else {
                continue;
            };
            let endpoints = attached.sandbox.endpoints.values();
            let request = &attached.request;
            let desired = endpoints.filter_map(|endpoint| {
                let network = &endpoint.network_id;
                let shared = self.networks.get(network)?;
                let own_vips = unserved.get(&(network.as_str(), service_of(&request.name)));
                let own = own_vips.filter(|_| request.is_task).and_then(|own_vips| {
                    let addresses = crate::sandbox::endpoint::addresses(endpoint).into_iter();
                    vip::with_own_task(&shared.0, own_vips, addresses.map(|it| it.addr()))
                });
                let table = own.map(|vips| tables.private_table(network, vips));
                Some((network.clone(), table.unwrap_or_else(|| shared.clone())))
            });
            let desired = desired.collect();
            match tables.set_vip_tables(desired) {
                Ok(false) => {}
                Ok(true) => self.flusher.enqueue(tables.flush_task(&alive, &none_gone)),
                Err(e) => {
                    log::warn!("network: failed to update the VIPs of container {container}: {e}");
                    result = result.and(Err(e));
                }
            }
        }
        result
    }

    /// Starts a pause if one is due, and returns its length. The caller must then call
    /// [`Self::end_pause`].
    pub(crate) fn start_pause(&mut self) -> Option<Duration> {
        let count = self.containers.len();
        if self.is_paused || !self.has_rewritten || count < PAUSE_CONTAINERS_MIN {
            return None;
        }
        self.is_paused = true;
        self.has_rewritten = false;
        Some((PAUSE_PER_CONTAINER * count as u32).min(PAUSE_MAX))
    }

    /// Installs the backends that the pause has held back.
    pub(crate) fn end_pause(&mut self, containers: &Containers) -> Result<()> {
        self.is_paused = false;
        self.apply_vips(containers)
    }

    /// Reverts external changes to the tables inside containers.
    pub(crate) fn repair_tables(&mut self) {
        for (container, tables) in &mut self.containers {
            if let Err(e) = tables.reconcile() {
                log::warn!(
                    "network: failed to repair the nftables tables of container {container}: \
                     {e}"
                );
            }
        }
    }

    /// Deletes the conntrack entries of containers that have left the cluster. Further packets of
    /// those flows reach another backend, which rejects them instead of leaving the client waiting.
    pub(crate) fn flush_departed(&mut self, routes: &Routes, ingress_bridge: String) {
        let current = routes
            .endpoints
            .iter()
            .map(|endpoint| endpoint.address.ip)
            .collect();
        let before = std::mem::replace(&mut self.cluster_addresses, current);
        let gone: BTreeSet<IpAddr> = before
            .difference(&self.cluster_addresses)
            .copied()
            .collect();
        self.flush_container_flows(&gone);
        self.flusher.enqueue_departed(gone, ingress_bridge);
    }

    /// Queues the deletion of containers' conntrack entries for the addresses in `gone`, which have
    /// left the cluster or exited here. Those flows would otherwise be black-holed.
    pub(crate) fn flush_container_flows(&self, gone: &BTreeSet<IpAddr>) {
        if gone.is_empty() {
            return;
        }
        let alive = Arc::new(self.cluster_addresses.clone());
        for tables in self.containers.values().filter(|tables| tables.has_vips()) {
            self.flusher.enqueue(tables.flush_task(&alive, gone));
        }
    }
}

#[cfg(test)]
impl LoadBalancer {
    pub(crate) fn vip_backends(
        &self,
        network: &str,
    ) -> crate::kernel::conntrack_flush::VipBackends {
        let vips = self.networks.get(network).map(|(vips, _)| (**vips).clone());
        vips.unwrap_or_default()
    }

    /// Waits until all queued conntrack entries have been deleted.
    pub(crate) fn wait_for_flush(&self) {
        self.flusher.wait_idle();
    }
}
