//! A node's network interfaces, and the order in which they get their links and leases.
//!
//! On a board, the agent does not wait for the network: the link comes up later, and the DHCP lease
//! later still. A lease is an address and a default route, both with the interface's metric.
//!
//! Invariant: a node keeps its interfaces and their addresses across a power cut.

use crate::lan::{BridgePort, ETH0, Lan};
use crate::node::Node;
use std::iter;
use std::net::IpAddr;
use std::sync::Arc;

/// An interface other than `eth0`.
pub(crate) struct Interface {
    lan: Arc<Lan>,
    port: BridgePort,
}

impl Node {
    /// Starts the agent as a board does. Every interface gets its link and its lease only when the
    /// API responds.
    ///
    /// # Panics
    /// If the agent does not respond.
    pub fn boot(&mut self) {
        self.boot_offline();
        for port in self.ports() {
            port.set_up(true);
            port.lease();
        }
    }

    /// Starts the agent with every interface down and without an address. The test goes on with
    /// `link_up` and `lease`.
    ///
    /// # Panics
    /// If the agent does not respond.
    pub fn boot_offline(&mut self) {
        for port in self.ports() {
            port.drop_lease();
            port.set_up(false);
        }
        self.start_agent();
    }

    /// Adds an interface on `lan` that is down and has no lease. Its routes will have `metric`,
    /// and those of `eth0` have 100. Returns the address that it will get.
    pub fn add_interface(&mut self, name: &str, lan: &Arc<Lan>, metric: u32) -> IpAddr {
        let mut port = lan.allocate_port(&self.port.netns);
        port.interface = name.to_owned();
        port.metric = metric;
        lan.add_veth(&port);
        let lan = Arc::clone(lan);
        let address = port.address;
        self.interfaces.push(Interface { lan, port });
        address
    }

    /// Sets an interface up.
    #[track_caller]
    pub fn link_up(&self, interface: &str) {
        self.port_of(interface).set_up(true);
    }

    /// Gives an interface that is up its address and a default route.
    #[track_caller]
    pub fn lease(&self, interface: &str) {
        self.port_of(interface).lease();
    }

    /// Like `lease`, without the default route, as on a VPN or a LAN without a router.
    #[track_caller]
    pub fn lease_without_gateway(&self, interface: &str) {
        self.port_of(interface).add_address();
    }

    /// Removes an interface's address and routes. Its link stays up.
    #[track_caller]
    pub fn drop_lease(&self, interface: &str) {
        self.port_of(interface).drop_lease();
    }

    /// Gives `eth0` a lease for another address. The subnet's first address becomes its gateway.
    pub fn set_address(&mut self, address: impl Into<IpAddr>) {
        self.drop_lease(ETH0);
        self.port.address = address.into();
        self.lease(ETH0);
    }

    /// Discards the node's kernel network state. Every interface then has its link and its lease.
    pub(crate) fn recreate_netns(&self) {
        self.lan().recreate_netns(&self.port);
        for Interface { lan, port } in &self.interfaces {
            lan.remove_veth(port);
            lan.add_veth(port);
            port.set_up(true);
            port.lease();
        }
    }

    fn ports(&self) -> impl Iterator<Item = &BridgePort> {
        iter::once(&self.port).chain(self.interfaces.iter().map(|other| &other.port))
    }

    #[track_caller]
    fn port_of(&self, interface: &str) -> &BridgePort {
        let port = self.ports().find(|port| port.interface == interface);
        port.unwrap_or_else(|| panic!("{} has no interface {interface}", self.hostname()))
    }
}
