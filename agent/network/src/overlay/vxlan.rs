//! Reconciles the tunnel devices on each overlay's bridge, and their FDB and neighbour entries.
//!
//! Invariants: the cluster assigns overlay addresses, and this node uses them unchanged. A tunnel
//! that cannot be created causes a warning and does not affect anything else.

use super::{QuicScope, Tunnels, Underlay, VXLAN_PORT};
use crate::controller::NetworkController;
use crate::kernel::bridge_port::BridgePortKind;
use crate::kernel::fdb::FdbEntry;
use crate::kernel::links::{LinkOp, LinkSnapshot, Vxlan};
use crate::kernel::sysctl;
use crate::plan::{DesiredPort, DesiredTunnel};
use crate::sandbox::endpoint;
use crate::store::config::{NetworkConfig, network_config};
use ipnet::IpNet;
use skep_base::error::{Error, Kind, Result};
use skep_control::discovery::Routes;
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The prefix of all tunnel warnings.
pub(super) const WARNING_PREFIX: &str = "WARNING: overlay networks ";

impl NetworkController {
    /// Sets this node's ID and VXLAN port.
    pub(crate) fn set_underlay(&mut self, underlay: Underlay) -> Result<()> {
        if self.underlay.as_ref() == Some(&underlay) {
            return Ok(());
        }
        self.save_state("underlay", &underlay);
        let port = underlay.port;
        self.underlay = Some(underlay);
        if self.tunnels.local_vtep.is_none() || self.tunnels.port == port {
            return Ok(());
        }
        self.tunnels.port = port;
        self.save_state("tunnels", &self.tunnels);
        self.reconcile_links()
    }

    /// Updates the tunnels from the current locations of nodes and endpoints.
    pub(crate) fn set_tunnels(&mut self, routes: &Routes) -> Result<()> {
        let tunnels = self
            .underlay
            .as_ref()
            .map_or_else(Tunnels::default, |underlay| {
                Tunnels::from_routes(routes, underlay)
            });
        if tunnels == self.tunnels {
            return Ok(());
        }
        self.tunnels = tunnels;
        self.save_state("tunnels", &self.tunnels);
        if self.tunnels.local_vtep.is_none() {
            // Clear the path MTU, also for the next agent, since the next cluster has different
            // paths.
            self.set_path_mtus(&BTreeMap::new());
        }
        self.reconcile_links()
    }

    /// Returns a network's configuration with this node's MTU, bridge MAC address and bridge
    /// ownership.
    pub(crate) fn network_config(&self, record: &NetworkRecord) -> NetworkConfig {
        let mut config = network_config(record);
        if config.vni != 0 && config.mtu == 0 {
            config.mtu = self.datapath.mtu(&config);
        }
        if let Some(mac) = self.tunnels.bridge_mac(&record.id) {
            config.mac = mac;
        }
        config.is_foreign = self.foreign_bridges.contains(&config.bridge);
        config
    }

    /// The UDP port of VXLAN; `None` outside of a swarm.
    pub(crate) fn tunnel_port(&self) -> Option<u16> {
        self.tunnels
            .local_vtep
            .as_ref()
            .map(|_| match self.tunnels.port {
                0 => VXLAN_PORT,
                port => port,
            })
    }

    /// The addresses of a network's bridge.
    pub(crate) fn bridge_addresses(&self, network: &str, config: &NetworkConfig) -> Vec<IpNet> {
        if config.is_ingress {
            return self.tunnels.node_addresses(network);
        }
        if config.vni != 0 && config.internal {
            return Vec::new();
        }
        let gateways = config
            .subnets
            .iter()
            .filter_map(|subnet| IpNet::new(subnet.gateway?, subnet.prefix.prefix_len()).ok());
        gateways.collect()
    }

    pub(crate) fn desired_tunnels(
        &self,
        active: &[(String, NetworkConfig)],
        links: &LinkSnapshot,
    ) -> Vec<DesiredTunnel> {
        let (Some(local_vtep), Some(port)) = (&self.tunnels.local_vtep, self.tunnel_port()) else {
            return Vec::new();
        };
        let local = self.tunnels.source_address(links);
        // A VXLAN device without a local address would use IPv4.
        let any = IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED);
        let local = local.or_else(|| local_vtep.data_path.is_ipv6().then_some(any));
        let vxlan = |config: &NetworkConfig| Vxlan {
            vni: config.vni,
            port,
            local,
            learns_or_floods: false,
            proxy: true,
        };
        let mut desired = Vec::new();
        for (network, config) in active.iter().filter(|(_, config)| config.vni != 0) {
            let mut add_tunnel = |name: String, vxlan: Option<Vxlan>| {
                desired.push(DesiredTunnel {
                    network: network.clone(),
                    vxlan,
                    port: DesiredPort {
                        name,
                        bridge: config.bridge.clone(),
                        port_kind: BridgePortKind::Tunnel,
                        mtu: config.mtu,
                    },
                });
            };
            let quic_scope = self.datapath.quic_scope(config);
            if quic_scope == QuicScope::Fallback {
                add_tunnel(config.vxlan_name(), Some(vxlan(config)));
            }
            if quic_scope == QuicScope::All || self.tunnels.uses_quic(network, quic_scope) {
                add_tunnel(config.tap_name(), None);
            }
        }
        desired
    }

    /// Reconciles the tunnel devices and their entries.
    pub(crate) fn reconcile_tunnels(
        &mut self,
        desired: &[DesiredTunnel],
        mut operations: BTreeMap<String, Vec<LinkOp>>,
        active: &[(String, NetworkConfig)],
    ) {
        let mut warnings = Vec::new();
        for tunnel in desired {
            let operations = operations.remove(&tunnel.port.name).unwrap_or_default();
            let mut configs = active.iter();
            let Some((_, config)) = configs.find(|(network, _)| *network == tunnel.network) else {
                continue;
            };
            if let Err(e) = self.reconcile_tunnel(tunnel, &operations, config) {
                warnings.push(tunnel_warning(&e, tunnel));
            }
        }
        self.close_unused_taps(desired, active);
        if self.tunnels.local_vtep.is_some() {
            warnings.extend(self.datapath.warning());
        }
        let is_new = |warning: &String| !self.problems.contains(warning);
        for warning in warnings.iter().filter(|warning| is_new(warning)) {
            log::warn!("network: {warning}");
        }
        self.problems
            .retain(|warning| !warning.starts_with(WARNING_PREFIX));
        self.problems.extend(warnings);
    }

    /// Reconciles one tunnel device and its entries.
    fn reconcile_tunnel(
        &mut self,
        tunnel: &DesiredTunnel,
        operations: &[LinkOp],
        config: &NetworkConfig,
    ) -> Result<()> {
        let name = &tunnel.port.name;
        let mut is_new = false;
        for operation in operations {
            self.links.apply(std::slice::from_ref(operation))?;
            let is_created = matches!(operation, LinkOp::AddVxlan { .. } | LinkOp::AddTap { .. });
            if is_created {
                is_new = true;
                disable_ipv6_autoconf(tunnel, config);
            }
        }
        if tunnel.vxlan.is_some() {
            let entries = self.tunnels.vxlan_entries(&tunnel.network);
            return self.set_entries(name, &entries);
        }
        let quic_scope = self.datapath.quic_scope(config);
        let entries = self.tunnels.tap_entries(&tunnel.network, quic_scope);
        self.set_entries(name, &entries)?;
        let table = self.tunnels.forwarding_table(&tunnel.network, quic_scope);
        self.datapath
            .forwarders
            .open(config.vni, name, is_new, table)
    }

    pub(super) fn set_entries(&mut self, name: &str, entries: &BTreeSet<FdbEntry>) -> Result<()> {
        let index = self.links.index(name)?;
        let changed = self.links.set_fdb_entries(index, entries)?;
        if changed > 0 {
            log::debug!("network: {changed} entries of {name} changed");
        }
        Ok(())
    }

    /// Waits for the teardown of any containers that still hold the addresses assigned to this
    /// endpoint.
    pub(crate) fn wait_for_addresses(&mut self, network: &str, requested: &EndpointSettings) {
        let requested = endpoint::static_addresses(requested);
        let holders = self.teardowns.address_owners(network, &requested);
        if !holders.is_empty() {
            self.reap(|container| holders.contains(container));
        }
    }

    /// Reverts external changes to the kernel's network state.
    pub(crate) fn repair(&mut self) -> Result<()> {
        self.reap(|_| false);
        self.enable_forwarding(crate::kernel::nft::Family::V4);
        self.reconcile_links()?;
        self.reconcile_return_routes(true);
        self.repair_tables();
        self.retry_service_ports();
        self.apply_firewall()?;
        self.repair_bridge_routes()
    }
}

/// Prevents a tunnel device from getting an IPv6 address of its own. IPv6 stays enabled only on a
/// VXLAN device that must proxy NDP.
fn disable_ipv6_autoconf(tunnel: &DesiredTunnel, config: &NetworkConfig) {
    let mut subnets = config.subnets.iter();
    let proxies_ndp =
        tunnel.vxlan.is_some() && subnets.any(|subnet| subnet.prefix.addr().is_ipv6());
    let disabled = if proxies_ndp { "0" } else { "1" };
    // A kernel without IPv6 has no such file.
    for (key, value) in [("addr_gen_mode", "1"), ("disable_ipv6", disabled)] {
        let _ = sysctl::set(&format!("net/ipv6/conf/{}/{key}", tunnel.port.name), value);
    }
}

fn tunnel_warning(error: &Error, tunnel: &DesiredTunnel) -> String {
    let (name, network) = (&tunnel.port.name, &tunnel.network);
    let reason = match &tunnel.vxlan {
        Some(vxlan) if error.kind == Kind::Conflict => format!(
            "UDP port {} is taken by what `ss -ulpn` names: end that, or start the agent with --no-vxlan",
            vxlan.port
        ),
        _ => format!("{name} of network {network}: {error}"),
    };
    format!("{WARNING_PREFIX}end at this node, where containers still reach each other: {reason}")
}
