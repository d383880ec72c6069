//! Detects members behind NAT: their packets come from another address than the advertised one, and
//! the router lets in only replies.
//!
//! A node cannot see this itself, so the peers that receive its packets notify it.
//!
//! Invariant: a member is notified once per connection and address. Without NAT, nothing is sent.

use super::Gossip;
use super::message::GossipMessage;
use serde::{Deserialize, Serialize};
use skep_model::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A node's advertised address and the differing source address of its packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NatMapping {
    pub said: IpAddr,
    pub from: IpAddr,
}

#[derive(Debug, Default)]
pub(super) struct NatDetector {
    /// The last notification sent to each member.
    sent: BTreeMap<NodeId, NatMapping>,
    /// The last notification received from each member.
    received: BTreeMap<NodeId, NatMapping>,
}

impl NatDetector {
    /// Returns true if the member must be notified of `mapping`, and records it as notified.
    fn should_notify(&mut self, node: &NodeId, mapping: NatMapping) -> bool {
        // Routers never forward link-local packets, so this is not NAT.
        let is_link_local = matches!(mapping.from, IpAddr::V6(ip) if ip.is_unicast_link_local());
        if mapping.said == mapping.from || is_link_local {
            return false;
        }
        self.sent.insert(node.clone(), mapping) != Some(mapping)
    }

    /// Allows another notification after a new connection, because the member may have restarted.
    pub(super) fn on_connected(&mut self, node: &NodeId) {
        self.sent.remove(node);
    }

    /// Drops the state of a former member, including its notifications, which may have been false.
    pub(super) fn remove(&mut self, node: &NodeId) {
        self.sent.remove(node);
        self.received.remove(node);
    }

    /// Records a notification if it is about this node's current address `at`.
    fn record(&mut self, at: IpAddr, from: &NodeId, mapping: NatMapping) {
        self.received.retain(|_, known| known.said == at);
        if mapping.said == at {
            self.received.insert(from.clone(), mapping);
        }
    }
}

impl Gossip {
    /// Handles the source address that the transport saw for a member, and notifies the member of a
    /// mismatch.
    pub fn comes_from(&mut self, node: &NodeId, from: IpAddr) {
        let Some(contact) = self.active.get(node).filter(|_| !self.has_left) else {
            return;
        };
        let said = contact.addr.ip();
        let mapping = NatMapping { said, from };
        if self.nat.should_notify(node, mapping) {
            let contact = contact.clone();
            self.send(contact, &GossipMessage::NatDetected(mapping));
        }
    }

    pub(super) fn handle_nat_notice(&mut self, from: &NodeId, mapping: NatMapping) {
        let at = self.swim.me().addr.ip();
        self.nat.record(at, from, mapping);
    }

    /// Returns the source addresses that peers see for this node instead of its advertised one.
    /// They may be other local addresses.
    pub fn elsewhere(&self) -> BTreeSet<NatMapping> {
        self.nat.received.values().copied().collect()
    }
}
