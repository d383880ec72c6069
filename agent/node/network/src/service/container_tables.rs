//! Reconciles skep's nftables tables in each container's namespace: the redirect to its resolver,
//! and one VIP table per network.
//!
//! Invariants: a table is replaced atomically and only if it differs. It is encoded once for all
//! containers on its network. Conntrack entries for removed backends are deleted, and other flows
//! are unaffected.
//!
//! The netlink sockets stay open for the container's lifetime, because entering a namespace needs a
//! thread.

use super::vip;
use crate::kernel::conntrack_flush::{FlushTask, SharedSocket, VipBackends};
use crate::kernel::netlink::NetlinkSocket;
use crate::kernel::netns::run_in_netns;
use crate::kernel::nft::{Firewall, PreparedTable};
use skep_base::error::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A network's VIP backends and the encoded table for them.
pub(super) type VipTable = (Arc<VipBackends>, Arc<PreparedTable>);
/// The VIP tables by network ID.
pub(super) type VipTables = BTreeMap<String, VipTable>;

pub(super) fn encode(network: &str, vips: VipBackends) -> VipTable {
    let table = PreparedTable::new(&vip::table_name(network), &vip::table(&vips));
    (Arc::new(vips), Arc::new(table))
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
    /// The last change of the tables failed, so no cleanup followed it.
    has_failed: bool,
}

impl ContainerTables {
    pub(super) fn open(netns: &Path) -> Result<Self> {
        let open = || Ok((Firewall::open()?, NetlinkSocket::open_netfilter()?));
        let (firewall, conntrack) = run_in_netns(netns, open)?;
        Ok(Self {
            firewall,
            conntrack: Arc::new(Mutex::new(conntrack)),
            resolver: None,
            vip_tables: BTreeMap::new(),
            is_outdated: Arc::default(),
            has_failed: false,
        })
    }

    /// Installs the table that redirects DNS queries to the container's resolver.
    pub(super) fn redirect_dns(&mut self, prepared: PreparedTable) -> Result<()> {
        self.resolver = Some(Arc::new(prepared));
        self.reconcile()
    }

    /// Installs the VIP tables of exactly these networks. Returns whether a conntrack cleanup must
    /// follow. Further backends make no flow stale, and need none.
    pub(super) fn set_vip_tables(&mut self, desired: VipTables) -> Result<bool> {
        let is_same = |(network, (_, table)): (&String, &VipTable)| {
            let current = self.vip_tables.get(network);
            current.is_some_and(|(_, current)| Arc::ptr_eq(current, table))
        };
        if desired.len() == self.vip_tables.len() && desired.iter().all(is_same) {
            return Ok(false);
        }
        let is_addition = self.vip_tables.keys().eq(desired.keys())
            && std::iter::zip(self.vip_tables.values(), desired.values())
                .all(|((old, _), (new, _))| vip::only_adds_backends(old, new));
        let is_outdated = std::mem::take(&mut self.is_outdated);
        // An unfinished cleanup holds the flag too. It stops now, so another must replace it.
        let was_clean = Arc::strong_count(&is_outdated) == 1 && !self.has_failed;
        is_outdated.store(true, Ordering::SeqCst);
        self.vip_tables = desired;
        let result = self.reconcile();
        self.has_failed = result.is_err();
        result.map(|()| !(is_addition && was_clean))
    }

    /// Returns a table for this container alone: its current one, if that has these backends.
    pub(super) fn private_table(&self, network: &str, vips: VipBackends) -> VipTable {
        let current = self.vip_tables.get(network).filter(|(it, _)| **it == vips);
        current.cloned().unwrap_or_else(|| encode(network, vips))
    }

    pub(super) fn has_vips(&self) -> bool {
        !self.vip_tables.is_empty()
    }

    /// Builds the conntrack cleanup task for this container. UDP clients keep their source port and
    /// would otherwise stay with a removed backend. TCP connections may continue until their
    /// backend is gone.
    pub(super) fn flush_task(
        &self,
        alive: &Arc<BTreeSet<IpAddr>>,
        gone: &BTreeSet<IpAddr>,
    ) -> FlushTask {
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
