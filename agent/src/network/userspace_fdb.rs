//! Forwarding decisions for overlay frames that travel between nodes in QUIC datagrams. No I/O.
//!
//! Holds one network's table from MAC address to node. Like a VXLAN device's entries, it is built
//! from the cluster's routes.
//!
//! Invariants: a frame goes to at most one node. A node may only send frames from its own
//! containers' MAC addresses, so a compromised node cannot impersonate others.

use super::neighbor_proxy::{self, Talk};
use skep_control::model::NodeId;
use skep_control::wire::Contact;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The forwarding table of one overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Behind {
    /// The node that hosts each MAC address.
    nodes: BTreeMap<[u8; 6], Arc<Contact>>,
    /// The addresses for which ARP and NDP requests are answered here. A VXLAN device on the same
    /// bridge answers for its own.
    macs: BTreeMap<IpAddr, [u8; 6]>,
}

/// The forwarding decision for a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fate<'a> {
    To(&'a Contact),
    /// The frame is an ARP or NDP request. Holds the reply.
    Answered(Vec<u8>),
    /// The frame is not for any remote endpoint and is dropped.
    Nowhere,
}

impl Behind {
    /// Adds a remote endpoint. `is_carried` means that frames for it are sent in QUIC datagrams.
    pub(super) fn add(&mut self, ip: IpAddr, mac: [u8; 6], node: &Arc<Contact>, is_carried: bool) {
        self.nodes.insert(mac, Arc::clone(node));
        if is_carried {
            self.macs.insert(ip, mac);
        }
    }

    /// Decides what to do with a frame received from the network's bridge.
    pub(super) fn fate(&self, frame: &[u8]) -> Fate<'_> {
        match neighbor_proxy::read(frame) {
            Some(Talk::Question(question)) => {
                let mac = self.macs.get(&question.wanted);
                mac.map_or(Fate::Nowhere, |mac| Fate::Answered(question.answer(*mac)))
            }
            Some(Talk::Other) => Fate::Nowhere,
            None => {
                let node = mac_at(frame, 0).and_then(|mac| self.nodes.get(&mac));
                node.map_or(Fate::Nowhere, |node| Fate::To(node))
            }
        }
    }

    /// Returns whether to accept this frame from `node`. It must be unicast, have a source MAC
    /// address on that node, and not be ARP or NDP.
    pub(super) fn may_send(&self, node: &NodeId, frame: &[u8]) -> bool {
        let (Some(to), Some(from)) = (mac_at(frame, 0), mac_at(frame, 6)) else {
            return false;
        };
        let is_for_one = to[0] & 1 == 0;
        let sender = self.nodes.get(&from);
        let is_behind = sender.is_some_and(|sender| sender.node == *node);
        is_for_one && is_behind && neighbor_proxy::read(frame).is_none()
    }
}

fn mac_at(frame: &[u8], at: usize) -> Option<[u8; 6]> {
    // Reject a truncated Ethernet header.
    let header = frame.get(..neighbor_proxy::ETHERNET)?;
    header.get(at..at + 6)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::routes::mac_of;

    fn frame(to: &str, from: &str) -> Vec<u8> {
        let mac = |ip: &str| mac_of(ip.parse().unwrap());
        let mut frame = [mac(to), mac(from)].concat();
        frame.extend([8, 0, 0x45, 1, 2, 3]);
        frame
    }

    fn table() -> Behind {
        let mut table = Behind::default();
        for (node, ip, is_carried) in [("two", "10.0.1.6", true), ("three", "10.0.1.7", false)] {
            let (ip, addr) = (ip.parse().unwrap(), "192.0.2.2:2377".parse().unwrap());
            let node = Arc::new(Contact {
                node: node.into(),
                addr,
            });
            table.add(ip, mac_of(ip), &node, is_carried);
        }
        table
    }

    #[test]
    fn frame_goes_to_the_node_of_its_destination_mac() {
        let table = table();
        let fate = table.fate(&frame("10.0.1.6", "10.0.1.5"));
        assert!(matches!(fate, Fate::To(node) if node.node.as_str() == "two"));
        assert_eq!(table.fate(&frame("10.0.1.9", "10.0.1.5")), Fate::Nowhere);
        let mut all = frame("10.0.1.6", "10.0.1.5");
        all[..6].fill(0xff);
        assert_eq!(table.fate(&all), Fate::Nowhere, "nothing is flooded");
        assert_eq!(table.fate(&all[..13]), Fate::Nowhere);
    }

    #[test]
    fn answers_arp_only_for_endpoints_reached_over_quic() {
        let table = table();
        let ask = |last: u8| {
            let mut frame = vec![0xff; 6];
            frame.extend([2, 0x42, 10, 0, 1, 5, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
            frame.extend([2, 0x42, 10, 0, 1, 5, 10, 0, 1, 5]);
            frame.extend([0, 0, 0, 0, 0, 0, 10, 0, 1, last]);
            frame
        };
        assert!(matches!(table.fate(&ask(6)), Fate::Answered(_)));
        assert_eq!(table.fate(&ask(7)), Fate::Nowhere, "another device does");
        assert!(
            !table.may_send(&"two".into(), &ask(5)),
            "nor from elsewhere"
        );
    }

    #[test]
    fn node_may_only_send_from_its_own_mac_addresses() {
        let table = table();
        let own = frame("10.0.1.5", "10.0.1.6");
        assert!(table.may_send(&"two".into(), &own));
        assert!(!table.may_send(&"three".into(), &own));
        assert!(!table.may_send(&"two".into(), &frame("10.0.1.5", "10.0.1.8")));
        let mut all = own.clone();
        all[0] = 0xff;
        assert!(!table.may_send(&"two".into(), &all));
        assert!(!table.may_send(&"two".into(), &own[..12]));
    }
}
