//! Chooses the overlay datapath, VXLAN or QUIC datagrams, and its MTU.
//!
//! Invariant: frames of an encrypted network never use VXLAN. Other networks use VXLAN when both
//! nodes support it.

use super::Network;
use super::core::{Core, warn};
use super::links::{Found, Links};
use super::mtu::Narrowest;
use super::overlay::{Carried, MTU_MIN, Tunnels, mtu_carried, mtu_tunnelled, way_out};
use super::plan::WantedTunnel;
use super::shape::Shape;
use super::userspace_overlay::Ferries;
use super::vxlan::TROUBLE;
use crate::error::Result;
use rtnetlink::packet_route::link::InfoKind;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

/// The datapath state shared by all tunnels to other nodes.
pub(super) struct Beyond {
    /// The largest packet in bytes that reaches all other nodes, as of the last link scan. `None`
    /// if unknown.
    own_link: Option<u32>,
    /// The smallest path MTU to any other node. `None` if no path is known to be below the link
    /// MTU.
    pub(super) path: Option<u32>,
    /// The smallest link MTU of all nodes.
    narrowest: Narrowest<u32>,
    /// Whether all tunnels use IPv4. `false` gives the smaller MTU.
    is_v4: Narrowest<bool>,
    /// The default MTU for networks without an explicit one, as of the last link scan.
    mtu: u32,
    mtu_encrypted: u32,
    /// A human-readable reason why this node cannot use VXLAN. `None` if it can.
    pub(super) no_vxlan: Option<&'static str>,
    /// An address of this node that is behind NAT as seen from other nodes. The NAT router only
    /// admits replies, so it drops their VXLAN packets.
    pub(super) translated: Option<IpAddr>,
    /// The local tunnel endpoint is the `translated` address, as of the last link scan.
    is_translated: bool,
    pub(super) ferries: Ferries,
}

impl Beyond {
    /// Probes for VXLAN support, unless `is_avoided` (`--no-vxlan`) is set. A kernel module
    /// installed later is detected at the next start.
    pub(super) fn open(links: &mut Links, is_avoided: bool) -> Result<Self> {
        let no_vxlan = match is_avoided {
            true => Some("--no-vxlan is set"),
            false if links.has_kind(InfoKind::Vxlan)? => None,
            false => Some("the kernel has no VXLAN (module vxlan)"),
        };
        Ok(Self {
            own_link: None,
            path: None,
            narrowest: Narrowest::default(),
            is_v4: Narrowest::default(),
            mtu: 0,
            mtu_encrypted: 0,
            no_vxlan,
            translated: None,
            is_translated: false,
            ferries: Ferries::default(),
        })
    }

    pub(super) fn measure(&mut self, now: Instant, tunnels: &Tunnels, found: &Found) {
        let end = tunnels.here.as_ref().map(|here| here.data_path);
        self.is_translated = end.is_some() && end == self.translated;
        if tunnels.here.is_none() {
            // Reset, since the next cluster will have different links.
            self.path = None;
            self.narrowest = Narrowest::default();
            self.is_v4 = Narrowest::default();
        }
        self.own_link = way_out(tunnels.own_link(found), self.path);
        let seen = tunnels.narrowest(self.own_link);
        self.narrowest.follow(now, seen);
        self.is_v4.follow(now, Some(tunnels.is_v4()));
        let link = self.narrowest.get();
        self.mtu = mtu_tunnelled(link, self.is_v4.get() == Some(true));
        self.mtu_encrypted = mtu_carried(link);
    }

    /// Returns the default MTU for a network without an explicit one.
    pub(super) fn mtu(&self, shape: &Shape) -> u32 {
        let fits = match shape.is_encrypted {
            true => self.mtu_encrypted,
            false => self.mtu,
        };
        let mut subnets = shape.subnets.iter();
        match subnets.any(|of| of.prefix.address.is_ipv6()) {
            // IPv6 has a minimum MTU. Packets too large for the path are fragmented.
            true => fits.max(MTU_MIN),
            false => fits,
        }
    }

    pub(super) fn lacks_vxlan(&self) -> bool {
        self.why_not_vxlan().is_some()
    }

    fn why_not_vxlan(&self) -> Option<&'static str> {
        let translated = "a router between it and other nodes translates its address";
        self.no_vxlan
            .or_else(|| self.is_translated.then_some(translated))
    }

    /// Returns which part of a network's traffic uses QUIC datagrams.
    pub(super) fn carried(&self, shape: &Shape) -> Carried {
        match shape.is_encrypted || self.lacks_vxlan() {
            true => Carried::All,
            false => Carried::Rest,
        }
    }

    /// Returns a warning for the operator if this node cannot use VXLAN.
    pub(super) fn advice(&self) -> Option<String> {
        let why = self.why_not_vxlan()?;
        Some(format!(
            "{TROUBLE}go over QUIC on this node, which takes more of its CPU than VXLAN: {why}"
        ))
    }
}

impl Core {
    /// Sets the address that is behind NAT. Saves it, because the next agent creates its tunnels
    /// before it learns the address.
    pub(super) fn set_translated(&mut self, address: Option<IpAddr>) {
        if self.beyond.translated != address {
            self.beyond.translated = address;
            self.remember("translated", &address);
            warn("tunnels", self.reconcile_links());
        }
    }

    /// Updates the path MTU. Saves it for the next agent, because discovery takes a while.
    pub(super) fn set_paths(&mut self, paths: &BTreeMap<IpAddr, u32>) {
        let path = self.tunnels.path(paths);
        if self.beyond.path == path {
            return;
        }
        if let Some(path) = path {
            log::info!("network: packets of at most {path} bytes get through to every node");
        }
        self.beyond.path = path;
        self.remember("path", &path);
        warn("tunnels", self.reconcile_links());
    }

    /// Closes the TAP devices that are no longer needed.
    pub(super) fn disembark(&self, wanted: &[WantedTunnel], realised: &[(String, Shape)]) {
        let carried = wanted.iter().filter(|tunnel| tunnel.vxlan.is_none());
        let carried: BTreeSet<&str> = carried.map(|tunnel| tunnel.network.as_str()).collect();
        let shapes = realised.iter();
        let shapes = shapes.filter(|(network, _)| carried.contains(network.as_str()));
        let kept = shapes.map(|(_, shape)| shape.vni).collect();
        self.beyond.ferries.keep_only(&kept);
    }
}

impl Network {
    /// Returns the userspace forwarders that exchange overlay frames with other nodes.
    pub(crate) async fn ferries(&self) -> Ferries {
        self.act(|core| core.beyond.ferries.clone()).await
    }

    /// Returns whether other nodes must use QUIC datagrams to reach this node.
    pub(crate) async fn lacks_vxlan(&self) -> bool {
        self.act(|core| core.beyond.lacks_vxlan()).await
    }

    /// Sets which of this node's addresses is behind NAT as seen from other nodes.
    pub(crate) async fn set_translated(&self, address: Option<IpAddr>) {
        self.act(move |core| core.set_translated(address)).await;
    }

    /// Sets the discovered path MTUs in bytes, by peer address.
    pub(crate) async fn set_paths(&self, paths: BTreeMap<IpAddr, u32>) {
        self.act(move |core| core.set_paths(&paths)).await;
    }

    /// Returns the MTU of this node's underlay link, or a smaller path MTU to another node. `None`
    /// if unknown.
    pub(crate) async fn link_mtu(&self) -> Option<u32> {
        self.act(|core| core.beyond.own_link).await
    }
}
