//! Reconciles skep's nftables tables in each container's namespace: the redirect to its resolver,
//! and one VIP table per network.
//!
//! Invariants: a table is replaced atomically and only if it differs. It is encoded once for all
//! containers on its network. Conntrack entries for removed backends are deleted, and other flows
//! are unaffected.
//!
//! The netlink sockets stay open for the container's lifetime, because entering a namespace needs a
//! thread.

use crate::controller::NetworkController;
use crate::dns::Server;
use crate::kernel::conntrack_flush::{ConntrackFlusher, FlushTask, SharedSocket};
use crate::kernel::netlink::NetlinkSocket;
use crate::kernel::netns::run_in_netns;
use crate::kernel::nft::{Firewall, PreparedTable};
use crate::service::vip::{self, VipBackends};
use skep_base::error::Result;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A network's VIP backends and the encoded table for them.
type VipTable = (Arc<VipBackends>, Arc<PreparedTable>);
/// The VIP tables by network ID.
type VipTables = BTreeMap<String, VipTable>;

/// The load-balancing state shared by all containers.
#[derive(Default)]
pub(crate) struct LoadBalancer {
    networks: VipTables,
    pub(crate) flusher: ConntrackFlusher,
}

#[cfg(test)]
impl LoadBalancer {
    pub(crate) fn vip_backends(&self, network: &str) -> VipBackends {
        let vips = self.networks.get(network).map(|(vips, _)| (**vips).clone());
        vips.unwrap_or_default()
    }
}

/// One container's tables.
pub(crate) struct ContainerTables {
    firewall: Firewall,
    conntrack: SharedSocket,
    resolver: Option<Arc<PreparedTable>>,
    /// The VIP tables that were last assigned.
    vip_tables: VipTables,
    /// Set when the tables change, to notify a conntrack cleanup that is still pending or running.
    is_outdated: Arc<AtomicBool>,
}

impl ContainerTables {
    pub(crate) fn open(netns: &Path) -> Result<Self> {
        let open = || Ok((Firewall::open()?, NetlinkSocket::open_netfilter()?));
        let (firewall, conntrack) = run_in_netns(netns, open)?;
        Ok(Self {
            firewall,
            conntrack: Arc::new(Mutex::new(conntrack)),
            resolver: None,
            vip_tables: BTreeMap::new(),
            is_outdated: Arc::default(),
        })
    }

    /// Installs the table that redirects DNS queries to the container's resolver.
    pub(crate) fn redirect_dns(&mut self, prepared: PreparedTable) -> Result<()> {
        self.resolver = Some(Arc::new(prepared));
        self.reconcile()
    }

    /// Installs the VIP tables of exactly these networks. Returns whether they changed.
    fn set_vip_tables(&mut self, desired: VipTables) -> Result<bool> {
        let is_same = |(network, (_, table)): (&String, &VipTable)| {
            let current = self.vip_tables.get(network);
            current.is_some_and(|(_, current)| Arc::ptr_eq(current, table))
        };
        if desired.len() == self.vip_tables.len() && desired.iter().all(is_same) {
            return Ok(false);
        }
        std::mem::take(&mut self.is_outdated).store(true, Ordering::SeqCst);
        self.vip_tables = desired;
        self.reconcile().map(|()| true)
    }

    /// Builds the conntrack cleanup task for this container. UDP clients keep their source port and
    /// would otherwise stay with a removed backend. TCP connections may continue until their
    /// backend is gone.
    fn flush_task(&self, alive: &Arc<BTreeSet<IpAddr>>, gone: &BTreeSet<IpAddr>) -> FlushTask {
        FlushTask {
            socket: Arc::clone(&self.conntrack),
            vips: self
                .vip_tables
                .values()
                .map(|(vips, _)| Arc::clone(vips))
                .collect(),
            is_outdated: Arc::clone(&self.is_outdated),
            alive: Arc::clone(alive),
            gone: gone.clone(),
        }
    }

    /// Reconciles the container's tables in the kernel.
    pub(super) fn reconcile(&mut self) -> Result<()> {
        let installed = self.firewall.installed()?;
        let tables = self.vip_tables.values().map(|(_, table)| table);
        let desired: Vec<&Arc<PreparedTable>> = tables.chain(&self.resolver).collect();
        for prepared in &desired {
            if !installed.is_current(prepared) {
                self.firewall.install(&installed, prepared)?;
            }
        }
        let prefix = vip::table_name("");
        let is_desired = |name: &str| desired.iter().any(|table| table.table == name);
        for name in installed.tables() {
            if name.starts_with(&prefix) && !is_desired(name) {
                self.firewall.remove(name)?;
            }
        }
        Ok(())
    }
}

impl NetworkController {
    /// Updates the VIP tables of every container from the current services.
    pub(crate) fn apply_vips(&mut self) -> Result<()> {
        let local = self.local_addresses();
        let vips =
            vip::backends_by_network(&self.services.attachments, &self.exited_backends, &local);
        let mut before = std::mem::take(&mut self.balance.networks);
        for (network, vips) in vips {
            let existing = before
                .remove(&network)
                .filter(|(existing, _)| **existing == vips);
            let entry = existing.unwrap_or_else(|| {
                let table = PreparedTable::new(&vip::table_name(&network), &vip::table(&vips));
                (Arc::new(vips), Arc::new(table))
            });
            self.balance.networks.insert(network, entry);
        }
        let mut result = Ok(());
        let addresses = &self.cluster_addresses;
        // Clone lazily: the set is large in a big cluster, and usually nothing has changed.
        let alive = LazyCell::new(|| Arc::new(addresses.clone()));
        let none_gone = BTreeSet::new();
        for attached in self.containers.values_mut() {
            let Some(tables) = &mut attached.tables else {
                continue;
            };
            let endpoints = attached.sandbox.endpoints.values();
            let networks = endpoints.map(|endpoint| &endpoint.network_id);
            let desired = networks.filter_map(|network| {
                let (vips, table) = self.balance.networks.get(network)?;
                Some((network.clone(), (Arc::clone(vips), Arc::clone(table))))
            });
            match tables.set_vip_tables(desired.collect()) {
                Ok(false) => {}
                Ok(true) => self
                    .balance
                    .flusher
                    .enqueue(tables.flush_task(&alive, &none_gone)),
                Err(e) => {
                    let container = &attached.request.container;
                    log::warn!("network: failed to update the VIPs of container {container}: {e}");
                    result = result.and(Err(e));
                }
            }
        }
        result
    }

    /// Returns duplicates of a container's resolver sockets.
    pub(crate) fn resolver_sockets(&self, container: &str) -> Vec<OwnedFd> {
        let attached = self.containers.get(container);
        let resolver = attached.and_then(|attached| attached.resolver.as_ref());
        resolver.map_or_else(Vec::new, Server::sockets)
    }

    /// Reverts external changes to the tables inside containers.
    pub(crate) fn repair_tables(&mut self) {
        for (container, attached) in &mut self.containers {
            if let Some(tables) = &mut attached.tables
                && let Err(e) = tables.reconcile()
            {
                log::warn!(
                    "network: failed to repair the nftables tables of container {container}: \
                     {e}"
                );
            }
        }
    }

    /// Queues the deletion of containers' conntrack entries for the addresses in `gone`, which have
    /// left the cluster or exited here. Those flows would otherwise be black-holed.
    pub(crate) fn flush_container_flows(&mut self, gone: &BTreeSet<IpAddr>) {
        if gone.is_empty() {
            return;
        }
        let alive = Arc::new(self.cluster_addresses.clone());
        let tables = self
            .containers
            .values()
            .flat_map(|attached| &attached.tables);
        for tables in tables.filter(|tables| !tables.vip_tables.is_empty()) {
            self.balance
                .flusher
                .enqueue(tables.flush_task(&alive, gone));
        }
    }
}
