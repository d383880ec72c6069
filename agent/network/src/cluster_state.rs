//! Applies and saves the state received from the cluster: networks, endpoint locations and
//! services.
//!
//! The state is saved in the run directory, so that a restarted agent has correct rules before it
//! receives the next update.

use crate::controller::{NetworkController, warn_on_error};
use crate::kernel::nft::Protocol;
use crate::ports::reservation::PortError;
use crate::ports::{ANY_V4, ANY_V6};
use crate::service::Services;
use serde::Serialize;
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_control::discovery::Routes;
use skep_control::model::Network as NetworkRecord;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

impl NetworkController {
    /// Replaces all service names, ports and backends.
    pub(crate) fn set_routes(&mut self, routes: &Routes) -> Result<()> {
        self.has_routes = true;
        // Make the backends reachable before forwarding any traffic to them.
        warn_on_error("tunnels", self.set_tunnels(routes));
        let (ingress, own) = (self.ingress(), self.local_addresses());
        let result = self.set_services(Services::from_routes(routes, ingress.as_ref(), &own));
        self.flush_departed(routes);
        result
    }

    /// Returns whether the tunnel state is known. Right after a restart, it comes from the previous
    /// agent.
    pub(crate) fn has_tunnel_state(&self) -> bool {
        self.tunnels.local_vtep.is_some()
    }

    /// Clears the restored services if no update has arrived since the agent started.
    pub(crate) fn expire_restored_services(&mut self) -> Result<()> {
        if self.has_routes {
            return Ok(());
        }
        self.set_services(Services::default())
    }

    fn set_services(&mut self, services: Services) -> Result<()> {
        if services == self.services {
            self.reconcile_return_routes(false);
            // A port that was in use may be free by now.
            self.allocate_service_ports();
            self.apply_firewall()?;
            return self.apply_vips();
        }
        let had_ports = !self.services.ports.is_empty();
        let previous = std::mem::replace(&mut self.services, services);
        let before = previous.backends();
        if had_ports == self.services.ports.is_empty() {
            // The first published port needs the ingress bridge, and removing the last one removes
            // it.
            warn_on_error("links", self.reconcile_links());
        }
        let backends = self.services.backends();
        let (old_owners, new_owners) = (previous.address_owners(), self.services.address_owners());
        self.exited_backends.retain(|address| {
            backends.contains(address) && old_owners.get(address) == new_owners.get(address)
        });
        // Do this before forwarding traffic, since tasks only accept their published ports.
        self.reconcile_return_routes(false);
        self.allocate_service_ports();
        self.rebuild_zone();
        self.apply_firewall()?;
        self.apply_vips()?;
        // UDP clients keep their source port and would stay with a removed backend. TCP connections
        // may continue until they close.
        let gone: BTreeSet<IpAddr> = before.difference(&backends).copied().collect();
        self.save_state("services", &self.services);
        self.balance.flusher.enqueue_host(gone, true);
        Ok(())
    }

    /// Allocates the services' host ports. A port that cannot be allocated causes a warning and is
    /// not forwarded.
    pub(crate) fn allocate_service_ports(&mut self) {
        let desired = self.desired_ports();
        let bindings = desired.iter().map(|port| {
            let item = &port.expand_port;
            (port.owner.as_str(), (item.protocol, item.host, item.port))
        });
        let bindings: BTreeSet<(&str, (Protocol, IpAddr, u16))> = bindings.collect();
        let containers = &self.containers;
        self.ports.retain(|owner, binding| {
            containers.contains_key(owner) || bindings.contains(&(owner, binding))
        });
        let warnings = std::mem::take(&mut self.problems).into_iter();
        let (previous, others): (BTreeSet<String>, BTreeSet<String>) =
            warnings.partition(|warning| warning.contains(" of service "));
        self.problems = others;
        self.problems.extend(self.missing_interface_warnings());
        let (now, mut busy_v4) = (Instant::now(), BTreeSet::new());
        for port in &desired {
            let owner = &port.owner;
            let item = &port.expand_port;
            let (protocol, host, number) = (item.protocol, item.host, item.port);
            // If the IPv4 port is in use, skip IPv6 too. For UDP, the kernel might otherwise let
            // both sockets share it.
            if self.ports.holds(owner, protocol, host, number)
                || host == ANY_V6 && busy_v4.contains(&(protocol, number))
            {
                continue;
            }
            let allocated = self
                .ports
                .allocate_after_cooldown(owner, protocol, host, number, now);
            if let Err(error) = allocated {
                if host == ANY_V4 && matches!(error, PortError::InUse(..)) {
                    busy_v4.insert((protocol, number));
                }
                let prefix =
                    format!("WARNING: port {number} of {owner} is not published on this node: ");
                let reason = error.to_string();
                let mut previous = previous
                    .range(prefix.clone()..)
                    .take_while(|item| item.starts_with(&prefix));
                let previous = previous.find(|item| item.ends_with(&reason));
                let warning = previous.cloned().unwrap_or_else(|| {
                    let warning = prefix + &error.with_holder();
                    log::warn!("network: {warning}");
                    warning
                });
                self.problems.insert(warning);
            }
        }
    }

    /// Retries the allocation of service ports that were in use.
    pub(crate) fn retry_service_ports(&mut self) {
        let mut warnings = self.problems.iter();
        if warnings.any(|warning| warning.contains(" of service ")) {
            self.allocate_service_ports();
        }
    }

    /// Saves a record for the next agent. It needs no fsync, since the run directory is in memory.
    pub(crate) fn save_state<T: Serialize>(&self, name: &str, value: &T) {
        let path = self.state_dir.join(name);
        let written = disk::write_record(&path, value, Durability::Cached);
        warn_on_error("failed to save state for the next agent", written);
    }

    /// Restores the state that the previous agent saved. Ignores damaged records.
    pub(crate) fn restore_state(&mut self) {
        let networks: Result<Option<Vec<NetworkRecord>>> =
            disk::read_record(&self.state_dir.join("networks"));
        if let Ok(Some(networks)) = networks {
            self.catalog.set_cluster(networks);
        }
        if let Ok(Some(underlay)) = disk::read_record(&self.state_dir.join("underlay")) {
            self.underlay = Some(underlay);
        }
        if let Ok(Some(translated)) = disk::read_record(&self.state_dir.join("translated")) {
            self.datapath.nat_address = translated;
        }
        if let Ok(Some(path)) = disk::read_record(&self.state_dir.join("path")) {
            self.datapath.path_mtu = path;
        }
        if let Ok(Some(tunnels)) = disk::read_record(&self.state_dir.join("tunnels")) {
            self.tunnels = tunnels;
        }
        if let Ok(Some(services)) = disk::read_record(&self.state_dir.join("services")) {
            self.services = services;
        }
    }
}

#[cfg(test)]
mod compat {
    use crate::overlay::{Tunnels, Underlay};
    use crate::sandbox::LiveContainer;
    use crate::service::Services;
    use skep_control::model::Network as NetworkRecord;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Vec<NetworkRecord>>("networks");
        skep_compat::json::<Underlay>("network-underlay");
        skep_compat::json::<Tunnels>("network-tunnels");
        skep_compat::json::<Services>("network-services");
        skep_compat::json::<LiveContainer>("container-live");
    }
}
