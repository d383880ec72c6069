//! Reconciles the tunnel devices on each overlay's bridge, and their FDB and neighbour entries.
//!
//! Invariants: the cluster assigns overlay addresses, and this node uses them unchanged. A tunnel
//! that cannot be created causes a warning and does not affect anything else.

use super::bridge_port::Plug;
use super::core::Core;
use super::endpoint;
use super::fdb::Entry;
use super::links::{Found, Operation, Vxlan};
use super::nft::Prefix;
use super::overlay::{Carried, PORT, Tunnels, Underlay};
use super::plan::{WantedPort, WantedTunnel};
use super::shape::{Shape, shape};
use super::sysctl;
use crate::error::{Error, Kind, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use skep_control::routes::Routes;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The prefix of all tunnel warnings.
pub(super) const TROUBLE: &str = "WARNING: overlay networks ";

impl Core {
    /// Sets this node's ID and VXLAN port.
    pub(super) fn set_underlay(&mut self, underlay: Underlay) -> Result<()> {
        if self.underlay.as_ref() == Some(&underlay) {
            return Ok(());
        }
        self.remember("underlay", &underlay);
        let port = underlay.port;
        self.underlay = Some(underlay);
        if self.tunnels.here.is_none() || self.tunnels.port == port {
            return Ok(());
        }
        self.tunnels.port = port;
        self.remember("tunnels", &self.tunnels);
        self.reconcile_links()
    }

    /// Updates the tunnels from the current locations of nodes and endpoints.
    pub(super) fn set_tunnels(&mut self, routes: &Routes) -> Result<()> {
        let tunnels = self
            .underlay
            .as_ref()
            .map_or_else(Tunnels::default, |underlay| Tunnels::of(routes, underlay));
        if tunnels == self.tunnels {
            return Ok(());
        }
        self.tunnels = tunnels;
        self.remember("tunnels", &self.tunnels);
        if self.tunnels.here.is_none() {
            // Clear the path MTU, also for the next agent, since the next cluster has different
            // paths.
            self.set_paths(&BTreeMap::new());
        }
        self.reconcile_links()
    }

    /// Returns a network's configuration with this node's MTU, bridge MAC address and bridge
    /// ownership.
    pub(super) fn shape_of(&self, record: &NetworkRecord) -> Shape {
        let mut shape = shape(record);
        if shape.vni != 0 && shape.mtu == 0 {
            shape.mtu = self.beyond.mtu(&shape);
        }
        if let Some(mac) = self.tunnels.mac(&record.id) {
            shape.mac = mac;
        }
        shape.is_foreign = self.foreign_bridges.contains(&shape.bridge);
        shape
    }

    /// The UDP port of VXLAN; `None` outside of a swarm.
    pub(super) fn tunnel_port(&self) -> Option<u16> {
        self.tunnels.here.as_ref().map(|_| match self.tunnels.port {
            0 => PORT,
            port => port,
        })
    }

    /// The addresses of a network's bridge.
    pub(super) fn bridge_addresses(&self, network: &str, shape: &Shape) -> Vec<Prefix> {
        if shape.is_ingress {
            return self.tunnels.own(network);
        }
        if shape.vni != 0 && shape.internal {
            return Vec::new();
        }
        let gateways = shape.subnets.iter().filter_map(|subnet| {
            Some(Prefix {
                address: subnet.gateway?,
                length: subnet.prefix.length,
            })
        });
        gateways.collect()
    }

    pub(super) fn wanted_tunnels(
        &self,
        realised: &[(String, Shape)],
        found: &Found,
    ) -> Vec<WantedTunnel> {
        let (Some(here), Some(port)) = (&self.tunnels.here, self.tunnel_port()) else {
            return Vec::new();
        };
        let local = self.tunnels.local(found);
        // A VXLAN device without a local address would use IPv4.
        let any = IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED);
        let local = local.or_else(|| here.data_path.is_ipv6().then_some(any));
        let vxlan = |shape: &Shape| Vxlan {
            vni: shape.vni,
            port,
            local,
            is_open: false,
            answers: true,
        };
        let mut wanted = Vec::new();
        for (network, shape) in realised.iter().filter(|(_, shape)| shape.vni != 0) {
            let mut want = |name: String, vxlan: Option<Vxlan>| {
                wanted.push(WantedTunnel {
                    network: network.clone(),
                    vxlan,
                    port: WantedPort {
                        name,
                        bridge: shape.bridge.clone(),
                        plug: Plug::Tunnel,
                        mtu: shape.mtu,
                    },
                });
            };
            let carried = self.beyond.carried(shape);
            if carried == Carried::Rest {
                want(shape.tunnel(), Some(vxlan(shape)));
            }
            if carried == Carried::All || self.tunnels.has_carried(network, carried) {
                want(shape.ferry(), None);
            }
        }
        wanted
    }

    /// Reconciles the tunnel devices and their entries.
    pub(super) fn reconcile_tunnels(
        &mut self,
        wanted: &[WantedTunnel],
        mut operations: BTreeMap<String, Vec<Operation>>,
        realised: &[(String, Shape)],
    ) {
        let mut troubles = Vec::new();
        for tunnel in wanted {
            let operations = operations.remove(&tunnel.port.name).unwrap_or_default();
            let mut shapes = realised.iter();
            let Some((_, shape)) = shapes.find(|(network, _)| *network == tunnel.network) else {
                continue;
            };
            if let Err(e) = self.dig(tunnel, &operations, shape) {
                troubles.push(trouble(&e, tunnel));
            }
        }
        self.disembark(wanted, realised);
        if self.tunnels.here.is_some() {
            troubles.extend(self.beyond.advice());
        }
        let is_new = |trouble: &String| !self.troubles.contains(trouble);
        for trouble in troubles.iter().filter(|trouble| is_new(trouble)) {
            log::warn!("network: {trouble}");
        }
        self.troubles
            .retain(|trouble| !trouble.starts_with(TROUBLE));
        self.troubles.extend(troubles);
    }

    /// Reconciles one tunnel device and its entries.
    fn dig(
        &mut self,
        tunnel: &WantedTunnel,
        operations: &[Operation],
        shape: &Shape,
    ) -> Result<()> {
        let name = &tunnel.port.name;
        let mut is_new = false;
        for operation in operations {
            self.links.apply(std::slice::from_ref(operation))?;
            let is_made = matches!(
                operation,
                Operation::AddVxlan { .. } | Operation::AddTap { .. }
            );
            if is_made {
                is_new = true;
                speaks_for_others(tunnel, shape);
            }
        }
        if tunnel.vxlan.is_some() {
            let entries = self.tunnels.entries(&tunnel.network);
            return self.set_entries(name, &entries);
        }
        let carried = self.beyond.carried(shape);
        let entries = self.tunnels.carried(&tunnel.network, carried);
        self.set_entries(name, &entries)?;
        let behind = self.tunnels.behind(&tunnel.network, carried);
        self.beyond.ferries.open(shape.vni, name, is_new, behind)
    }

    pub(super) fn set_entries(&mut self, name: &str, entries: &BTreeSet<Entry>) -> Result<()> {
        let index = self.links.index(name)?;
        let changed = self.links.set_entries(index, entries)?;
        if changed > 0 {
            log::debug!("network: {changed} entries of {name} changed");
        }
        Ok(())
    }

    /// Waits for the teardown of any containers that still hold the addresses assigned to this
    /// endpoint.
    pub(super) fn wait_for_addresses(&mut self, network: &str, given: &EndpointSettings) {
        let given = endpoint::asked(given);
        let holders = self.leaving.holders(network, &given);
        if !holders.is_empty() {
            self.reap(|container| holders.contains(container));
        }
    }

    /// Reverts external changes to the kernel's network state.
    pub(super) fn repair(&mut self) -> Result<()> {
        self.reap(|_| false);
        self.enable_forwarding(super::nft::Family::V4);
        self.reconcile_links()?;
        self.reconcile_returns(true);
        self.repair_tables();
        self.take_left_ports();
        self.apply_firewall()?;
        self.repair_ways()
    }
}

/// Prevents a tunnel device from getting an IPv6 address of its own. IPv6 stays enabled only on a
/// VXLAN device that must proxy NDP.
fn speaks_for_others(tunnel: &WantedTunnel, shape: &Shape) {
    let mut subnets = shape.subnets.iter();
    let answers = tunnel.vxlan.is_some() && subnets.any(|of| of.prefix.address.is_ipv6());
    let disabled = if answers { "0" } else { "1" };
    // A kernel without IPv6 has no such file.
    for (key, value) in [("addr_gen_mode", "1"), ("disable_ipv6", disabled)] {
        let _ = sysctl::set(&format!("net/ipv6/conf/{}/{key}", tunnel.port.name), value);
    }
}

fn trouble(error: &Error, tunnel: &WantedTunnel) -> String {
    let (name, network) = (&tunnel.port.name, &tunnel.network);
    let why = match &tunnel.vxlan {
        Some(vxlan) if error.kind == Kind::Conflict => format!(
            "UDP port {} is taken by what `ss -ulpn` names: end that, or start the agent with --no-vxlan",
            vxlan.port
        ),
        _ => format!("{name} of network {network}: {error}"),
    };
    format!("{TROUBLE}end at this node, where containers still reach each other: {why}")
}
