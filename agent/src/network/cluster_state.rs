//! Applies and saves the state received from the cluster: networks, endpoint locations and
//! services.
//!
//! The state is saved in the run directory, so that a restarted agent has correct rules before it
//! receives the next update.

use super::core::{Core, warn};
use super::nft::Protocol;
use super::ports::Refusal;
use super::publish::{ANY_V4, ANY_V6};
use super::services::Services;
use crate::disk::{self, Durability};
use crate::error::Result;
use serde::Serialize;
use skep_control::model::Network as NetworkRecord;
use skep_control::routes::Routes;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

impl Core {
    /// Replaces all service names, ports and backends.
    pub(super) fn set_routes(&mut self, routes: &Routes) -> Result<()> {
        self.is_told = true;
        // Make the backends reachable before forwarding any traffic to them.
        warn("tunnels", self.set_tunnels(routes));
        let (ingress, own) = (self.ingress(), self.own_addresses());
        let set = self.set_services(Services::of(routes, ingress.as_ref(), &own));
        self.flush_gone(routes);
        set
    }

    /// Returns whether the tunnel state is known. Right after a restart, it comes from the previous
    /// agent.
    pub(super) fn leads_on(&self) -> bool {
        self.tunnels.here.is_some()
    }

    /// Clears the restored services if no update has arrived since the agent started.
    pub(super) fn give_services_up(&mut self) -> Result<()> {
        if self.is_told {
            return Ok(());
        }
        self.set_services(Services::default())
    }

    fn set_services(&mut self, services: Services) -> Result<()> {
        if services == self.services {
            self.reconcile_returns(false);
            // A port that was in use may be free by now.
            self.take_service_ports();
            self.apply_firewall()?;
            return self.apply_balance();
        }
        let leads = !self.services.ports.is_empty();
        let last = std::mem::replace(&mut self.services, services);
        let before = last.backends();
        if leads == self.services.ports.is_empty() {
            // The first published port needs the ingress bridge, and removing the last one removes
            // it.
            warn("links", self.reconcile_links());
        }
        let backends = self.services.backends();
        let (had, has) = (last.holders(), self.services.holders());
        self.ended
            .retain(|address| backends.contains(address) && had.get(address) == has.get(address));
        // Do this before forwarding traffic, since tasks only accept their published ports.
        self.reconcile_returns(false);
        self.take_service_ports();
        self.refresh_names();
        self.apply_firewall()?;
        self.apply_balance()?;
        // UDP clients keep their source port and would stay with a removed backend. TCP connections
        // may continue until they close.
        let gone: BTreeSet<IpAddr> = before.difference(&backends).copied().collect();
        self.remember("services", &self.services);
        self.balance.forgetting.add_here(gone, true);
        Ok(())
    }

    /// Allocates the services' host ports. A port that cannot be allocated causes a warning and is
    /// not forwarded.
    pub(super) fn take_service_ports(&mut self) {
        let wanted = self.wanted_ports();
        let places = wanted.iter().map(|port| {
            let of = &port.published;
            (port.owner.as_str(), (of.protocol, of.host, of.port))
        });
        let places: BTreeSet<(&str, (Protocol, IpAddr, u16))> = places.collect();
        let containers = &self.containers;
        self.ports.retain(|owner, place| {
            containers.contains_key(owner) || places.contains(&(owner, place))
        });
        let troubles = std::mem::take(&mut self.troubles).into_iter();
        let (known, others): (BTreeSet<String>, BTreeSet<String>) =
            troubles.partition(|trouble| trouble.contains(" of service "));
        self.troubles = others;
        self.troubles.extend(self.without_interface());
        let (now, mut had) = (Instant::now(), BTreeSet::new());
        for port in &wanted {
            let owner = &port.owner;
            let of = &port.published;
            let (protocol, host, number) = (of.protocol, of.host, of.port);
            // If the IPv4 port is in use, skip IPv6 too. For UDP, the kernel might otherwise let
            // both sockets share it.
            if self.ports.holds(owner, protocol, host, number)
                || host == ANY_V6 && had.contains(&(protocol, number))
            {
                continue;
            }
            let taken = self.ports.take_if_left(owner, protocol, host, number, now);
            if let Err(refusal) = taken {
                if host == ANY_V4 && matches!(refusal, Refusal::InUse(..)) {
                    had.insert((protocol, number));
                }
                let what =
                    format!("WARNING: port {number} of {owner} is not published on this node: ");
                let why = refusal.to_string();
                let mut known = known
                    .range(what.clone()..)
                    .take_while(|of| of.starts_with(&what));
                let known = known.find(|of| of.ends_with(&why));
                let trouble = known.cloned().unwrap_or_else(|| {
                    let trouble = what + &refusal.with_holder();
                    log::warn!("network: {trouble}");
                    trouble
                });
                self.troubles.insert(trouble);
            }
        }
    }

    /// Retries the allocation of service ports that were in use.
    pub(super) fn take_left_ports(&mut self) {
        let mut troubles = self.troubles.iter();
        if troubles.any(|trouble| trouble.contains(" of service ")) {
            self.take_service_ports();
        }
    }

    /// Saves a record for the next agent. It needs no fsync, since the run directory is in memory.
    pub(super) fn remember<T: Serialize>(&self, name: &str, what: &T) {
        let path = self.told.join(name);
        let written = disk::write_record(&path, what, Durability::Cached);
        warn("what the next agent is to know", written);
    }

    /// Restores the state that the previous agent saved. Ignores damaged records.
    pub(super) fn recall(&mut self) {
        let networks: Result<Option<Vec<NetworkRecord>>> =
            disk::read_record(&self.told.join("networks"));
        if let Ok(Some(networks)) = networks {
            self.catalog.set_cluster(networks);
        }
        if let Ok(Some(underlay)) = disk::read_record(&self.told.join("underlay")) {
            self.underlay = Some(underlay);
        }
        if let Ok(Some(translated)) = disk::read_record(&self.told.join("translated")) {
            self.beyond.translated = translated;
        }
        if let Ok(Some(path)) = disk::read_record(&self.told.join("path")) {
            self.beyond.path = path;
        }
        if let Ok(Some(tunnels)) = disk::read_record(&self.told.join("tunnels")) {
            self.tunnels = tunnels;
        }
        if let Ok(Some(services)) = disk::read_record(&self.told.join("services")) {
            self.services = services;
        }
    }
}

#[cfg(test)]
mod compat {
    use crate::network::attach::Live;
    use crate::network::overlay::{Tunnels, Underlay};
    use crate::network::services::Services;
    use skep_control::model::Network as NetworkRecord;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Vec<NetworkRecord>>("networks");
        skep_compat::json::<Underlay>("network-underlay");
        skep_compat::json::<Tunnels>("network-tunnels");
        skep_compat::json::<Services>("network-services");
        skep_compat::json::<Live>("container-live");
    }
}
