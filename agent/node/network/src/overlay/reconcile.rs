//! Reconciles the tunnel devices on each overlay's bridge, and their FDB and neighbour entries.
//!
//! Invariants: the cluster assigns overlay addresses, and this node uses them unchanged. A tunnel
//! that cannot be created causes a warning and does not affect anything else.

use super::datapath::Datapath;
use super::userspace::Forwarders;
use super::{QuicScope, Tunnels, Underlay, VXLAN_PORT};
use crate::kernel::bridge_port::BridgePortKind;
use crate::kernel::fdb::FdbEntry;
use crate::kernel::links::{LinkOp, LinkSnapshot, Links, Vxlan};
use crate::kernel::sysctl;
use crate::plan::{DesiredPort, DesiredTunnel};
use crate::state_dir::StateDir;
use crate::store::config::{NetworkConfig, network_config};
use ipnet::IpNet;
use skep_base::error::{Error, Kind, Result};
use skep_control::discovery::Routes;
use skep_model::{Network as NetworkRecord, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

/// The names of the records in the state directory.
const UNDERLAY_RECORD: &str = "underlay";
const TUNNELS_RECORD: &str = "tunnels";

/// This node's tunnels to the other nodes.
///
/// Each setter returns whether the caller must reconcile the links.
pub(crate) struct Overlay {
    /// `None` until it has been received.
    underlay: Option<Underlay>,
    tunnels: Tunnels,
    datapath: Datapath,
    forwarders: Forwarders,
    /// The entries last written to each tunnel device, by its name. They save a dump for each change.
    entries: BTreeMap<String, BTreeSet<FdbEntry>>,
    /// The warnings of the last reconciliation.
    warnings: BTreeSet<String>,
    /// Why its tunnels go over QUIC. That is no fault, because they work.
    quic_advice: Option<String>,
    state_dir: StateDir,
}

impl Overlay {
    /// Restores the previous agent's state. `no_vxlan` sends all frames over QUIC.
    pub(crate) fn open(links: &mut Links, no_vxlan: bool, state_dir: StateDir) -> Result<Self> {
        Ok(Self {
            underlay: state_dir.load(UNDERLAY_RECORD),
            tunnels: state_dir.load(TUNNELS_RECORD).unwrap_or_default(),
            datapath: Datapath::open(links, no_vxlan, state_dir.clone())?,
            forwarders: Forwarders::default(),
            entries: BTreeMap::new(),
            warnings: BTreeSet::new(),
            quic_advice: None,
            state_dir,
        })
    }

    /// Sets this node's ID and VXLAN port.
    #[must_use]
    pub(crate) fn set_underlay(&mut self, underlay: Underlay) -> bool {
        if self.underlay.as_ref() == Some(&underlay) {
            return false;
        }
        self.state_dir.save(UNDERLAY_RECORD, &underlay);
        let port = underlay.port;
        self.underlay = Some(underlay);
        if self.tunnels.local_vtep.is_none() || self.tunnels.port == port {
            return false;
        }
        self.tunnels.port = port;
        self.state_dir.save(TUNNELS_RECORD, &self.tunnels);
        true
    }

    /// Sets the current locations of nodes and endpoints.
    #[must_use]
    pub(crate) fn set_routes(&mut self, routes: &Routes) -> bool {
        let tunnels = match &self.underlay {
            Some(underlay) => Tunnels::from_routes(routes, underlay),
            None => Tunnels::default(),
        };
        if tunnels == self.tunnels {
            return false;
        }
        self.tunnels = tunnels;
        self.state_dir.save(TUNNELS_RECORD, &self.tunnels);
        if self.tunnels.local_vtep.is_none() {
            // Clear the path MTU, also for the next agent, since the next cluster has different
            // paths.
            self.datapath.set_path_mtu(None);
        }
        true
    }

    /// Sets which of this node's addresses is behind NAT.
    #[must_use]
    pub(crate) fn set_nat_address(&mut self, address: Option<IpAddr>) -> bool {
        self.datapath.set_nat_address(address)
    }

    /// Sets the discovered path MTUs, by peer address.
    #[must_use]
    pub(crate) fn set_path_mtus(&mut self, paths: &BTreeMap<IpAddr, u32>) -> bool {
        self.datapath.set_path_mtu(self.tunnels.min_path_mtu(paths))
    }

    /// Recomputes the overlay MTU from the host's current links.
    pub(crate) fn update_mtu(&mut self, now: Instant, links: &LinkSnapshot) {
        self.datapath.update_mtu(now, &self.tunnels, links);
    }

    /// Returns the address of the local tunnel endpoint, or `None` outside of a swarm. Right after
    /// a restart, it comes from the previous agent.
    pub(crate) fn data_path_address(&self) -> Option<IpAddr> {
        Some(self.tunnels.local_vtep.as_ref()?.data_path)
    }

    /// Returns the data path addresses of the other nodes.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (&NodeId, IpAddr)> {
        let vteps = self.tunnels.vteps.iter();
        vteps.map(|(node, vtep)| (node, vtep.data_path))
    }

    pub(crate) fn forwarders(&self) -> Forwarders {
        self.forwarders.clone()
    }

    pub(crate) fn lacks_vxlan(&self) -> bool {
        self.datapath.lacks_vxlan()
    }

    pub(crate) fn link_changes(&self) -> smol::channel::Receiver<()> {
        self.datapath.link_changes()
    }

    pub(crate) fn link_mtu(&self) -> Option<u32> {
        self.datapath.link_mtu()
    }

    pub(crate) fn quic_advice(&self) -> Option<&str> {
        self.quic_advice.as_deref()
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().cloned()
    }

    /// Returns a network's configuration with this node's MTU and bridge MAC address.
    pub(crate) fn network_config(&self, record: &NetworkRecord) -> NetworkConfig {
        let mut config = network_config(record);
        if config.vni != 0 && config.mtu == 0 {
            config.mtu = self.datapath.mtu(&config);
        }
        if let Some(mac) = self.tunnels.bridge_mac(&record.id) {
            config.mac = mac;
        }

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

    /// Returns the tunnel devices that the `active` networks need.
    pub(crate) fn desired_tunnels(
        &self,
        active: &[(String, NetworkConfig)],
        links: &LinkSnapshot,
    ) -> Vec<DesiredTunnel> {
        let Some(local_vtep) = &self.tunnels.local_vtep else {
            return Vec::new();
        };
        let Some(port) = self.tunnel_port() else {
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
    pub(crate) fn reconcile(
        &mut self,
        links: &mut Links,
        desired: &[DesiredTunnel],
        mut operations: BTreeMap<String, Vec<LinkOp>>,
        active: &[(String, NetworkConfig)],
    ) {
        let mut warnings = BTreeSet::new();
        let mut quic_advice = None;
        for tunnel in desired {
            let operations = operations.remove(&tunnel.port.name).unwrap_or_default();
            let mut configs = active.iter();
            let Some((_, config)) = configs.find(|(network, _)| *network == tunnel.network) else {
                continue;
            };
            if let Err(e) = self.reconcile_tunnel(links, tunnel, &operations, config) {
                warnings.insert(tunnel_warning(&e, tunnel));
            }
        }
        self.close_unused_taps(desired, active);
        if self.tunnels.local_vtep.is_some() {
            quic_advice = self.datapath.warning();
        }
        for warning in warnings.difference(&self.warnings) {
            log::warn!("network: {warning}");
        }
        self.warnings = warnings;
        if let Some(advice) = &quic_advice
            && quic_advice != self.quic_advice
        {
            log::warn!("network: {advice}");
        }
        self.quic_advice = quic_advice;
    }

    /// Reconciles one tunnel device and its entries.
    fn reconcile_tunnel(
        &mut self,
        links: &mut Links,
        tunnel: &DesiredTunnel,
        operations: &[LinkOp],
        config: &NetworkConfig,
    ) -> Result<()> {
        let name = &tunnel.port.name;
        let mut is_new = false;
        for operation in operations {
            self.entries.remove(name);
            links.apply(std::slice::from_ref(operation))?;
            let is_created = matches!(operation, LinkOp::AddVxlan { .. } | LinkOp::AddTap { .. });
            if is_created {
                is_new = true;
                disable_ipv6_autoconf(tunnel, config);
            }
        }
        if tunnel.vxlan.is_some() {
            let entries = self.tunnels.vxlan_entries(&tunnel.network);
            return self.set_entries(links, name, entries);
        }
        let quic_scope = self.datapath.quic_scope(config);
        let entries = self.tunnels.tap_entries(&tunnel.network, quic_scope);
        self.set_entries(links, name, entries)?;
        let table = self.tunnels.forwarding_table(&tunnel.network, quic_scope);
        if self.forwarders.open(config.vni, name, is_new, table)? {
            links.await_carrier(name)?;
        }
        Ok(())
    }

    fn set_entries(
        &mut self,
        links: &mut Links,
        name: &str,
        entries: BTreeSet<FdbEntry>,
    ) -> Result<()> {
        let index = links.index(name)?;
        let actual = match self.entries.remove(name) {
            Some(written) => written,
            None => links.fdb_entries(index)?,
        };
        let changed = links.set_fdb_entries(index, &actual, &entries)?;
        if changed > 0 {
            log::debug!("network: {changed} entries of {name} changed");
        }
        self.entries.insert(name.to_owned(), entries);
        Ok(())
    }

    /// Makes the next reconciliation read the tunnels' entries from the kernel.
    pub(crate) fn forget_entries(&mut self) {
        self.entries.clear();
    }

    /// Closes the TAP devices that are no longer needed.
    fn close_unused_taps(&self, desired: &[DesiredTunnel], networks: &[(String, NetworkConfig)]) {
        let over_quic = desired.iter().filter(|tunnel| tunnel.vxlan.is_none());
        let over_quic: BTreeSet<&str> = over_quic.map(|tunnel| tunnel.network.as_str()).collect();
        let configs = networks.iter();
        let configs = configs.filter(|(network, _)| over_quic.contains(network.as_str()));
        let kept = configs.map(|(_, config)| config.vni).collect();
        self.forwarders.retain(&kept);
    }
}

#[cfg(test)]
impl Overlay {
    pub(crate) fn path_mtu(&self) -> Option<u32> {
        self.datapath.path_mtu()
    }

    pub(crate) fn set_no_vxlan(&mut self, reason: Option<&'static str>) {
        self.datapath.set_no_vxlan(reason);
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
    let name = &tunnel.port.name;
    let network = &tunnel.network;
    let reason = match &tunnel.vxlan {
        Some(vxlan) if error.kind == Kind::Conflict => format!(
            "UDP port {} is taken by what `ss -ulpn` names: end that, or start the agent with --no-vxlan",
            vxlan.port
        ),
        _ => format!("{name} of network {network}: {error}"),
    };
    format!("overlay networks end at this node, where containers still reach each other: {reason}")
}
