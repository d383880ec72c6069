//! Reconciles skep's nftables tables in each container's namespace: the redirect to its resolver,
//! and one VIP table per network.
//!
//! Invariants: a table is replaced atomically and only if it differs. It is encoded once for all
//! containers on its network. Conntrack entries for removed backends are deleted, and other flows
//! are unaffected.
//!
//! The netlink sockets stay open for the container's lifetime, because entering a namespace needs a
//! thread.

use super::conntrack_flush::{Forgetting, Socket, Task};
use super::core::Core;
use super::dns::Server;
use super::netlink::Conversation;
use super::netns::within;
use super::nft::{Firewall, Prepared};
use super::vip::{self, Led};
use crate::error::Result;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A network's VIP backends and the encoded table for them.
type Shared = (Arc<Led>, Arc<Prepared>);
/// The VIP tables by network ID.
type Given = BTreeMap<String, Shared>;

/// The load-balancing state shared by all containers.
#[derive(Default)]
pub(super) struct Balance {
    networks: Given,
    pub(super) forgetting: Forgetting,
}

#[cfg(test)]
impl Balance {
    pub(super) fn led(&self, network: &str) -> Led {
        let led = self.networks.get(network).map(|(led, _)| (**led).clone());
        led.unwrap_or_default()
    }
}

/// One container's tables.
pub(super) struct Tables {
    firewall: Firewall,
    flows: Socket,
    resolver: Option<Arc<Prepared>>,
    /// The VIP tables that were last assigned.
    given: Given,
    /// Set when the tables change, to notify a conntrack cleanup that is still pending or running.
    is_outdated: Arc<AtomicBool>,
}

impl Tables {
    pub(super) fn open(netns: &Path) -> Result<Self> {
        let open = || Ok((Firewall::open()?, Conversation::open_netfilter()?));
        let (firewall, flows) = within(netns, open)?;
        Ok(Self {
            firewall,
            flows: Arc::new(Mutex::new(flows)),
            resolver: None,
            given: BTreeMap::new(),
            is_outdated: Arc::default(),
        })
    }

    /// Installs the table that redirects DNS queries to the container's resolver.
    pub(super) fn lead_to_resolver(&mut self, prepared: Prepared) -> Result<()> {
        self.resolver = Some(Arc::new(prepared));
        self.put_right()
    }

    /// Installs the VIP tables of exactly these networks. Returns whether they changed.
    fn give(&mut self, wanted: Given) -> Result<bool> {
        let is_same = |(network, (_, table)): (&String, &Shared)| {
            let given = self.given.get(network);
            given.is_some_and(|(_, given)| Arc::ptr_eq(given, table))
        };
        if wanted.len() == self.given.len() && wanted.iter().all(is_same) {
            return Ok(false);
        }
        std::mem::take(&mut self.is_outdated).store(true, Ordering::SeqCst);
        self.given = wanted;
        self.put_right().map(|()| true)
    }

    /// Builds the conntrack cleanup task for this container. UDP clients keep their source port and
    /// would otherwise stay with a removed backend. TCP connections may continue until their
    /// backend is gone.
    fn misled(&self, alive: &Arc<BTreeSet<IpAddr>>, gone: &BTreeSet<IpAddr>) -> Task {
        Task {
            socket: Arc::clone(&self.flows),
            led: self
                .given
                .values()
                .map(|(led, _)| Arc::clone(led))
                .collect(),
            is_outdated: Arc::clone(&self.is_outdated),
            alive: Arc::clone(alive),
            gone: gone.clone(),
        }
    }

    /// Reconciles the container's tables in the kernel.
    pub(super) fn put_right(&mut self) -> Result<()> {
        let present = self.firewall.present()?;
        let tables = self.given.values().map(|(_, table)| table);
        let wanted: Vec<&Arc<Prepared>> = tables.chain(&self.resolver).collect();
        for prepared in &wanted {
            if !present.has(prepared) {
                self.firewall.change(&present, prepared)?;
            }
        }
        let prefix = vip::table_name("");
        let known = |name: &str| wanted.iter().any(|table| table.table == name);
        for name in present.tables() {
            if name.starts_with(&prefix) && !known(name) {
                self.firewall.remove(name)?;
            }
        }
        Ok(())
    }
}

impl Core {
    /// Updates the VIP tables of every container from the current services.
    pub(super) fn apply_balance(&mut self) -> Result<()> {
        let local = self.own_addresses();
        let led = vip::led(&self.services.places, &self.ended, &local);
        let mut before = std::mem::take(&mut self.balance.networks);
        for (network, led) in led {
            let known = before.remove(&network).filter(|(known, _)| **known == led);
            let kept = known.unwrap_or_else(|| {
                let table = Prepared::new(&vip::table_name(&network), &vip::table(&led));
                (Arc::new(led), Arc::new(table))
            });
            self.balance.networks.insert(network, kept);
        }
        let mut first = Ok(());
        let living = &self.living;
        // Clone lazily: the set is large in a big cluster, and usually nothing has changed.
        let alive = LazyCell::new(|| Arc::new(living.clone()));
        let nobody = BTreeSet::new();
        for attached in self.containers.values_mut() {
            let Some(tables) = &mut attached.tables else {
                continue;
            };
            let endpoints = attached.sandbox.endpoints.values();
            let networks = endpoints.map(|endpoint| &endpoint.network_id);
            let wanted = networks.filter_map(|network| {
                let (led, table) = self.balance.networks.get(network)?;
                Some((network.clone(), (Arc::clone(led), Arc::clone(table))))
            });
            match tables.give(wanted.collect()) {
                Ok(false) => {}
                Ok(true) => self.balance.forgetting.add(tables.misled(&alive, &nobody)),
                Err(e) => {
                    let container = &attached.wish.container;
                    log::warn!("network: failed to update the VIPs of container {container}: {e}");
                    first = first.and(Err(e));
                }
            }
        }
        first
    }

    /// Returns duplicates of a container's resolver sockets.
    pub(super) fn resolver_sockets(&self, container: &str) -> Vec<OwnedFd> {
        let attached = self.containers.get(container);
        let resolver = attached.and_then(|attached| attached.resolver.as_ref());
        resolver.map_or_else(Vec::new, Server::sockets)
    }

    /// Reverts external changes to the tables inside containers.
    pub(super) fn repair_tables(&mut self) {
        for (container, attached) in &mut self.containers {
            if let Some(tables) = &mut attached.tables
                && let Err(e) = tables.put_right()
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
    pub(super) fn forget_dead_inside(&mut self, gone: &BTreeSet<IpAddr>) {
        if gone.is_empty() {
            return;
        }
        let alive = Arc::new(self.living.clone());
        let tables = self.containers.values().flat_map(|of| &of.tables);
        for tables in tables.filter(|tables| !tables.given.is_empty()) {
            self.balance.forgetting.add(tables.misled(&alive, gone));
        }
    }
}
