//! Forwarding decisions for overlay frames that travel between nodes in QUIC datagrams. No I/O.
//!
//! Holds one network's table from MAC address to node. Like a VXLAN device's entries, it is built
//! from the cluster's routes.
//!
//! Invariants: a frame goes to at most one node. A node may only send frames from its own
//! containers' MAC addresses, so a compromised node cannot impersonate others.

use super::neighbor_proxy::{self, NeighborPacket};
use skep_control::wire::Contact;
use skep_model::NodeId;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The forwarding table of one overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ForwardingTable {
    /// The node that hosts each MAC address.
    nodes: BTreeMap<[u8; 6], Arc<Contact>>,
    /// The addresses for which ARP and NDP requests are answered here. A VXLAN device on the same
    /// bridge answers for its own.
    macs: BTreeMap<IpAddr, [u8; 6]>,
}

/// The forwarding decision for a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ForwardDecision<'a> {
    Forward(&'a Contact),
    /// The frame is an ARP or NDP request. Holds the reply.
    Reply(Vec<u8>),
    /// The frame is not for any remote endpoint and is dropped.
    Discard,
}

impl ForwardingTable {
    /// Adds a remote endpoint. `uses_quic` means that frames for it are sent in QUIC datagrams.
    pub(crate) fn add(&mut self, ip: IpAddr, mac: [u8; 6], node: &Arc<Contact>, uses_quic: bool) {
        self.nodes.insert(mac, Arc::clone(node));
        if uses_quic {
            self.macs.insert(ip, mac);
        }
    }

    /// Decides what to do with a frame received from the network's bridge.
    pub(super) fn decide(&self, frame: &[u8]) -> ForwardDecision<'_> {
        match neighbor_proxy::parse(frame) {
            Some(NeighborPacket::Request(request)) => {
                let mac = self.macs.get(&request.target);
                mac.map_or(ForwardDecision::Discard, |mac| {
                    ForwardDecision::Reply(request.reply(*mac))
                })
            }
            Some(NeighborPacket::Other) => ForwardDecision::Discard,
            None => {
                let node = mac_at(frame, 0).and_then(|mac| self.nodes.get(&mac));
                node.map_or(ForwardDecision::Discard, |node| {
                    ForwardDecision::Forward(node)
                })
            }
        }
    }

    /// Returns whether to accept this frame from `node`. It must be unicast, have a source MAC
    /// address on that node, and not be ARP or NDP.
    pub(super) fn is_allowed_from(&self, node: &NodeId, frame: &[u8]) -> bool {
        let Some(to) = mac_at(frame, 0) else {
            return false;
        };
        let Some(from) = mac_at(frame, 6) else {
            return false;
        };
        let is_unicast = to[0] & 1 == 0;
        let sender = self.nodes.get(&from);
        let owns_source = sender.is_some_and(|sender| sender.node == *node);
        is_unicast && owns_source && neighbor_proxy::parse(frame).is_none()
    }
}

fn mac_at(frame: &[u8], at: usize) -> Option<[u8; 6]> {
    // Reject a truncated Ethernet header.
    let header = frame.get(..neighbor_proxy::ETH_HEADER_BYTES)?;
    header.get(at..at + 6)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::discovery::mac_for_ip;

    fn frame(to: &str, from: &str) -> Vec<u8> {
        let mac = |ip: &str| mac_for_ip(ip.parse().unwrap());
        let mut frame = [mac(to), mac(from)].concat();
        frame.extend([8, 0, 0x45, 1, 2, 3]);
        frame
    }

    fn table() -> ForwardingTable {
        let mut table = ForwardingTable::default();
        for (node, ip, uses_quic) in [("two", "10.0.1.6", true), ("three", "10.0.1.7", false)] {
            let ip = ip.parse().unwrap();
            let addr = "192.0.2.2:2377".parse().unwrap();
            let node = Arc::new(Contact {
                node: node.into(),
                addr,
            });
            table.add(ip, mac_for_ip(ip), &node, uses_quic);
        }
        table
    }

    #[test]
    fn frame_goes_to_the_node_of_its_destination_mac() {
        let table = table();
        let decision = table.decide(&frame("10.0.1.6", "10.0.1.5"));
        assert!(matches!(decision, ForwardDecision::Forward(node) if node.node.as_str() == "two"));
        assert_eq!(
            table.decide(&frame("10.0.1.9", "10.0.1.5")),
            ForwardDecision::Discard
        );
        let mut broadcast = frame("10.0.1.6", "10.0.1.5");
        broadcast[..6].fill(0xff);
        assert_eq!(
            table.decide(&broadcast),
            ForwardDecision::Discard,
            "nothing is flooded"
        );
        assert_eq!(table.decide(&broadcast[..13]), ForwardDecision::Discard);
    }

    #[test]
    fn answers_arp_only_for_endpoints_reached_over_quic() {
        let table = table();
        let arp_request = |last: u8| {
            let mut frame = vec![0xff; 6];
            frame.extend([2, 0x42, 10, 0, 1, 5, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
            frame.extend([2, 0x42, 10, 0, 1, 5, 10, 0, 1, 5]);
            frame.extend([0, 0, 0, 0, 0, 0, 10, 0, 1, last]);
            frame
        };
        assert!(matches!(
            table.decide(&arp_request(6)),
            ForwardDecision::Reply(_)
        ));
        assert_eq!(
            table.decide(&arp_request(7)),
            ForwardDecision::Discard,
            "the VXLAN device replies for this address"
        );
        assert!(
            !table.is_allowed_from(&"two".into(), &arp_request(5)),
            "ARP from other nodes is not accepted"
        );
    }

    #[test]
    fn node_may_only_send_from_its_own_mac_addresses() {
        let table = table();
        let own = frame("10.0.1.5", "10.0.1.6");
        assert!(table.is_allowed_from(&"two".into(), &own));
        assert!(!table.is_allowed_from(&"three".into(), &own));
        assert!(!table.is_allowed_from(&"two".into(), &frame("10.0.1.5", "10.0.1.8")));
        let mut broadcast = own.clone();
        broadcast[0] = 0xff;
        assert!(!table.is_allowed_from(&"two".into(), &broadcast));
        assert!(!table.is_allowed_from(&"two".into(), &own[..12]));
    }
}
