//! Chooses the overlay datapath, VXLAN or QUIC datagrams, and its MTU.
//!
//! Invariant: frames of an encrypted network never use VXLAN. Other networks use VXLAN when both
//! nodes support it.

use super::mtu::MinWithHysteresis;
use super::userspace::Forwarders;
use super::vxlan::WARNING_PREFIX;
use super::{MTU_MIN, QuicScope, Tunnels, effective_mtu, quic_mtu, vxlan_mtu};
use crate::Network;
use crate::controller::{NetworkController, warn_on_error};
use crate::kernel::links::{LinkSnapshot, Links};
use crate::plan::DesiredTunnel;
use crate::store::config::NetworkConfig;
use rtnetlink::packet_route::link::InfoKind;
use skep_base::error::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

/// The datapath state shared by all tunnels to other nodes.
pub(crate) struct Datapath {
    /// The largest packet in bytes that reaches all other nodes, as of the last link scan. `None`
    /// if unknown.
    link_mtu: Option<u32>,
    /// The smallest path MTU to any other node. `None` if no path is known to be below the link
    /// MTU.
    pub(crate) path_mtu: Option<u32>,
    /// The smallest link MTU of all nodes.
    min_mtu: MinWithHysteresis<u32>,
    /// Whether all tunnels use IPv4. `false` gives the smaller MTU.
    is_v4: MinWithHysteresis<bool>,
    /// The default MTU for networks without an explicit one, as of the last link scan.
    mtu: u32,
    mtu_encrypted: u32,
    /// A human-readable reason why this node cannot use VXLAN. `None` if it can.
    pub(crate) no_vxlan: Option<&'static str>,
    /// An address of this node that is behind NAT as seen from other nodes. The NAT router only
    /// admits replies, so it drops their VXLAN packets.
    pub(crate) nat_address: Option<IpAddr>,
    /// The local tunnel endpoint is the `nat_address` address, as of the last link scan.
    is_behind_nat: bool,
    pub(crate) forwarders: Forwarders,
}

impl Datapath {
    /// Probes for VXLAN support, unless `is_disabled` (`--no-vxlan`) is set. A kernel module
    /// installed later is detected at the next start.
    pub(crate) fn open(links: &mut Links, is_disabled: bool) -> Result<Self> {
        let no_vxlan = match is_disabled {
            true => Some("--no-vxlan is set"),
            false if links.supports_kind(InfoKind::Vxlan)? => None,
            false => Some("the kernel has no VXLAN (module vxlan)"),
        };
        Ok(Self {
            link_mtu: None,
            path_mtu: None,
            min_mtu: MinWithHysteresis::default(),
            is_v4: MinWithHysteresis::default(),
            mtu: 0,
            mtu_encrypted: 0,
            no_vxlan,
            nat_address: None,
            is_behind_nat: false,
            forwarders: Forwarders::default(),
        })
    }

    pub(crate) fn update_mtu(&mut self, now: Instant, tunnels: &Tunnels, links: &LinkSnapshot) {
        let vtep = tunnels.local_vtep.as_ref().map(|local| local.data_path);
        self.is_behind_nat = vtep.is_some() && vtep == self.nat_address;
        if tunnels.local_vtep.is_none() {
            // Reset, since the next cluster will have different links.
            self.path_mtu = None;
            self.min_mtu = MinWithHysteresis::default();
            self.is_v4 = MinWithHysteresis::default();
        }
        self.link_mtu = effective_mtu(tunnels.link_mtu(links), self.path_mtu);
        let observed = tunnels.min_link_mtu(self.link_mtu);
        self.min_mtu.update(now, observed);
        self.is_v4.update(now, Some(tunnels.is_v4()));
        let link = self.min_mtu.get();
        self.mtu = vxlan_mtu(link, self.is_v4.get() == Some(true));
        self.mtu_encrypted = quic_mtu(link);
    }

    /// Returns the default MTU for a network without an explicit one.
    pub(super) fn mtu(&self, config: &NetworkConfig) -> u32 {
        let mtu = match config.is_encrypted {
            true => self.mtu_encrypted,
            false => self.mtu,
        };
        let mut subnets = config.subnets.iter();
        match subnets.any(|subnet| subnet.prefix.addr().is_ipv6()) {
            // IPv6 has a minimum MTU. Packets too large for the path are fragmented.
            true => mtu.max(MTU_MIN),
            false => mtu,
        }
    }

    pub(super) fn lacks_vxlan(&self) -> bool {
        self.no_vxlan_reason().is_some()
    }

    fn no_vxlan_reason(&self) -> Option<&'static str> {
        let nat_reason = "a router between it and other nodes translates its address";
        self.no_vxlan
            .or_else(|| self.is_behind_nat.then_some(nat_reason))
    }

    /// Returns which part of a network's traffic uses QUIC datagrams.
    pub(super) fn quic_scope(&self, config: &NetworkConfig) -> QuicScope {
        match config.is_encrypted || self.lacks_vxlan() {
            true => QuicScope::All,
            false => QuicScope::Fallback,
        }
    }

    /// Returns a warning for the operator if this node cannot use VXLAN.
    pub(super) fn warning(&self) -> Option<String> {
        let reason = self.no_vxlan_reason()?;
        Some(format!(
            "{WARNING_PREFIX}go over QUIC on this node, which takes more of its CPU than VXLAN: {reason}"
        ))
    }
}

impl NetworkController {
    /// Sets the address that is behind NAT. Saves it, because the next agent creates its tunnels
    /// before it learns the address.
    pub(crate) fn set_nat_address(&mut self, address: Option<IpAddr>) {
        if self.datapath.nat_address != address {
            self.datapath.nat_address = address;
            self.save_state("translated", &address);
            warn_on_error("tunnels", self.reconcile_links());
        }
    }

    /// Updates the path MTU. Saves it for the next agent, because discovery takes a while.
    pub(crate) fn set_path_mtus(&mut self, paths: &BTreeMap<IpAddr, u32>) {
        let path = self.tunnels.min_path_mtu(paths);
        if self.datapath.path_mtu == path {
            return;
        }
        if let Some(path) = path {
            log::info!("network: packets of at most {path} bytes get through to every node");
        }
        self.datapath.path_mtu = path;
        self.save_state("path", &path);
        warn_on_error("tunnels", self.reconcile_links());
    }

    /// Closes the TAP devices that are no longer needed.
    pub(super) fn close_unused_taps(
        &self,
        desired: &[DesiredTunnel],
        networks: &[(String, NetworkConfig)],
    ) {
        let over_quic = desired.iter().filter(|tunnel| tunnel.vxlan.is_none());
        let over_quic: BTreeSet<&str> = over_quic.map(|tunnel| tunnel.network.as_str()).collect();
        let configs = networks.iter();
        let configs = configs.filter(|(network, _)| over_quic.contains(network.as_str()));
        let kept = configs.map(|(_, config)| config.vni).collect();
        self.datapath.forwarders.retain(&kept);
    }
}

impl Network {
    /// Returns the userspace forwarders that exchange overlay frames with other nodes.
    pub async fn forwarders(&self) -> Forwarders {
        self.with_controller(|controller| controller.datapath.forwarders.clone())
            .await
    }

    /// Returns whether other nodes must use QUIC datagrams to reach this node.
    pub async fn lacks_vxlan(&self) -> bool {
        self.with_controller(|controller| controller.datapath.lacks_vxlan())
            .await
    }

    /// Sets which of this node's addresses is behind NAT as seen from other nodes.
    pub async fn set_nat_address(&self, address: Option<IpAddr>) {
        self.with_controller(move |controller| controller.set_nat_address(address))
            .await;
    }

    /// Sets the discovered path MTUs in bytes, by peer address.
    pub async fn set_path_mtus(&self, paths: BTreeMap<IpAddr, u32>) {
        self.with_controller(move |controller| controller.set_path_mtus(&paths))
            .await;
    }

    /// Returns the MTU of this node's underlay link, or a smaller path MTU to another node. `None`
    /// if unknown.
    pub async fn link_mtu(&self) -> Option<u32> {
        self.with_controller(|controller| controller.datapath.link_mtu)
            .await
    }
}
