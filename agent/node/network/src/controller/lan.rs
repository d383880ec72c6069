//! Follows the node's LAN: decides which bridges are confined, and moves the default bridge.

use super::{NetworkController, warn_on_error};
use crate::cidr;
use crate::kernel::host_routes::Route;
use crate::lan::{Confined, Overlap, return_routes};
use crate::plan::DesiredBridge;
use crate::store::config::network_config;
use ipnet::IpNet;
use skep_base::error::Error;
use skep_model::Network as NetworkRecord;
use std::net::IpAddr;

impl NetworkController {
    /// Notes the host's routes and DNS servers, and moves the default bridge if that is due.
    /// Returns whether the caller must reconcile the links.
    pub(super) fn follow_lan(&mut self, routes: &[Route]) -> bool {
        let is_own =
            |it: &IpAddr| self.own_resolvers.contains(it) || self.is_container_address(*it);
        let (own, resolvers) = self.host_files.name_servers().into_iter().partition(is_own);
        self.own_resolvers = own;
        self.lan.set_routes(routes, resolvers) | self.move_default_bridge()
    }

    /// Returns whether `address` is a container or the gateway of a local bridge network. The node
    /// may use a DNS server that runs there.
    fn is_container_address(&self, address: IpAddr) -> bool {
        let bridges = self.catalog.all().filter(|it| it.spec.driver == "bridge");
        let mut subnets = bridges.flat_map(|record| network_config(record).subnets);
        subnets.any(|subnet| {
            subnet.gateway == Some(address)
                || subnet.prefix.contains(&address)
                    && self.containers.addresses().contains(&address)
        })
    }

    /// Moves the default bridge to `--bip`, or else off the LAN. Returns whether it has moved.
    fn move_default_bridge(&mut self) -> bool {
        let Some((id, current)) = self.catalog.default_bridge() else {
            return false;
        };
        let is_due = match self.bip {
            Some(requested) => requested != current,
            // A DNS server may be a container that has not started yet.
            None => !matches!(self.lan.overlap(current), None | Some(Overlap::Resolver(_))),
        };
        if !is_due {
            return false;
        }
        let occupied: Vec<IpNet> = self.lan.prefixes().collect();
        let moved = if self.containers.endpoints().any(|it| it.network_id == id.0) {
            Err(Error::conflict("stop the containers on network bridge"))
        } else {
            self.catalog.move_default_bridge(&id, self.bip, &occupied)
        };
        let failure = self.bip.zip(moved.as_ref().err());
        let warning = failure.map(|(bip, e)| format!("--bip {bip} is not in effect: {e}"));
        if let Some(text) = warning.as_ref().filter(|_| warning != self.bip_warning) {
            log::warn!("network: {text}");
        }
        self.bip_warning = warning;
        if moved.is_ok()
            && let Some((_, new)) = self.catalog.default_bridge()
        {
            log::warn!("network: the default bridge has moved from {current} to {new}");
            self.reap(|_| true);
            self.pools.forget(id.as_str());
        }
        moved.is_ok()
    }

    /// Confines the subnets that overlap the LAN, and returns the bridges as the kernel gets them.
    pub(super) fn confine(&mut self, bridges: &[DesiredBridge]) -> Vec<DesiredBridge> {
        self.lan
            .set_nodes(self.overlay.peers(), self.confinement.subnets());
        let mut confined = Vec::new();
        // An operator's bridge is part of the LAN.
        for bridge in bridges
            .iter()
            .filter(|it| !self.foreign_bridges.contains(&it.name))
        {
            let addresses = bridge.addresses.iter();
            let overlapping = addresses.filter(|it| self.lan.overlap(**it).is_some());
            confined.extend(overlapping.map(|address| Confined {
                bridge: bridge.name.clone(),
                address: *address,
            }));
        }
        for new in confined
            .iter()
            .filter(|it| !self.confinement.subnets().contains(it))
        {
            // A route through a container, such as a VPN client, is not the LAN's.
            let is_router = |gateway| !self.containers.addresses().contains(&gateway);
            warn_on_error(
                "the node's routes",
                return_routes(&mut self.links, new, is_router),
            );
        }
        self.confinement.set_subnets(confined);
        let bridges = bridges.iter();
        bridges.map(|it| self.confinement.apply_to(it)).collect()
    }

    /// Returns each subnet of a bridge or overlay network that overlaps the LAN.
    pub(super) fn lan_overlaps(&self) -> Vec<(&NetworkRecord, IpNet, Overlap<'_>)> {
        let mut overlaps = Vec::new();
        for record in self.catalog.all() {
            for config in &record.spec.ipam.config {
                if (record.vni != 0 || record.spec.driver == "bridge")
                    && let Some(subnet) = cidr::parse(&config.subnet)
                    && let Some(overlap) = self.lan.overlap(subnet)
                    && !self
                        .foreign_bridges
                        .contains(&network_config(record).bridge)
                {
                    overlaps.push((record, subnet.trunc(), overlap));
                }
            }
        }
        overlaps
    }

    /// Returns a warning for each subnet that overlaps the LAN.
    pub(super) fn lan_overlap_warnings(&self) -> Vec<String> {
        let warning = |(record, subnet, overlap): (&NetworkRecord, IpNet, Overlap<'_>)| {
            let name = &record.spec.name;
            let remedy = match (name.as_str(), self.bip, overlap) {
                ("bridge", Some(_), _) | ("bridge", _, Overlap::Resolver(_)) => {
                    "give the agent another --bip"
                }
                ("bridge", ..) => "stop its containers, and it moves to a free subnet",
                _ => "recreate it with another --subnet",
            };
            format!(
                "network {name} overlaps {overlap}: its containers cannot connect to \
                 hosts in {subnet}, and published ports do not see the addresses of clients \
                 there; {remedy}"
            )
        };
        self.lan_overlaps().into_iter().map(warning).collect()
    }
}
