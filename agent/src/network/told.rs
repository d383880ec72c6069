//! What the cluster tells: its networks, who is where, its services. Kept in RUN, so that the rules of an
//! agent that restarts are right before the cluster has spoken again.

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
    /// Services' names, ports and backends, all of them.
    pub(super) fn set_routes(&mut self, routes: &Routes) -> Result<()> {
        self.is_told = true;
        // First everybody can be reached, then anything is led there.
        warn("tunnels", self.set_tunnels(routes));
        let (ingress, own) = (self.ingress(), self.own_addresses());
        let set = self.set_services(Services::of(routes, ingress.as_ref(), &own));
        self.flush_gone(routes);
        set
    }

    /// Whether somebody told who is elsewhere: the last agent, before this one is.
    pub(super) fn leads_on(&self) -> bool {
        self.tunnels.here.is_some()
    }

    /// Nobody told of services: there are none.
    pub(super) fn give_services_up(&mut self) -> Result<()> {
        if self.is_told {
            return Ok(());
        }
        self.set_services(Services::default())
    }

    fn set_services(&mut self, services: Services) -> Result<()> {
        if services == self.services {
            self.reconcile_returns(false);
            // A port that was another's may be free by now.
            self.take_service_ports();
            self.apply_firewall()?;
            return self.apply_balance();
        }
        let leads = !self.services.ports.is_empty();
        let last = std::mem::replace(&mut self.services, services);
        let before = last.backends();
        if leads == self.services.ports.is_empty() {
            // The first port needs the way to backends elsewhere, and the last
            // one takes it along.
            warn("links", self.reconcile_links());
        }
        let backends = self.services.backends();
        let (had, has) = (last.holders(), self.services.holders());
        self.ended
            .retain(|address| backends.contains(address) && had.get(address) == has.get(address));
        // Before anybody is led there: tasks answer at published ports alone.
        self.reconcile_returns(false);
        self.take_service_ports();
        self.refresh_names();
        self.apply_firewall()?;
        self.apply_balance()?;
        // UDP clients keep their port, and would be led to who is gone; TCP
        // ends with its connection, and may go on until then.
        let gone: BTreeSet<IpAddr> = before.difference(&backends).copied().collect();
        self.remember("services", &self.services);
        self.balance.forgetting.add_here(gone, true);
        Ok(())
    }

    /// Holds the services' ports; what cannot be held is told, and not led
    /// anywhere.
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
            // Who has it of IPv4 has it of IPv6, too: the kernel would share some
            // of UDP.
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

    /// Takes services' ports that were somebody else's and are free by now.
    pub(super) fn take_left_ports(&mut self) {
        let mut troubles = self.troubles.iter();
        if troubles.any(|trouble| trouble.contains(" of service ")) {
            self.take_service_ports();
        }
    }

    /// Writes down for the next agent; the run folder is memory.
    pub(super) fn remember<T: Serialize>(&self, name: &str, what: &T) {
        let path = self.told.join(name);
        let written = disk::write_record(&path, what, Durability::Cached);
        warn("what the next agent is to know", written);
    }

    /// What the agent before this one was told; a damaged record is none.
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
