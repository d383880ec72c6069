//! Detects members behind NAT: their packets come from another address than the advertised one, and
//! the router lets in only replies.
//!
//! A node cannot see this itself, so the peers that receive its packets notify it.
//!
//! Invariant: a member is notified once per connection and address. Without NAT, nothing is sent.

use super::Gossip;
use super::message::Say;
use crate::model::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A node's advertised address and the differing source address of its packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Translated {
    pub said: IpAddr,
    pub from: IpAddr,
}

#[derive(Debug, Default)]
pub(super) struct Elsewhere {
    /// The last notification sent to each member.
    told: BTreeMap<NodeId, Translated>,
    /// The last notification received from each member.
    own: BTreeMap<NodeId, Translated>,
}

impl Elsewhere {
    /// Returns true if the member must be notified of `seen`, and records it as notified.
    fn is_news(&mut self, node: &NodeId, seen: Translated) -> bool {
        // Routers never forward link-local packets, so this is not NAT.
        let is_of_link = matches!(seen.from, IpAddr::V6(ip) if ip.is_unicast_link_local());
        if seen.said == seen.from || is_of_link {
            return false;
        }
        self.told.insert(node.clone(), seen) != Some(seen)
    }

    /// Allows another notification after a new connection, because the member may have restarted.
    pub(super) fn linked(&mut self, node: &NodeId) {
        self.told.remove(node);
    }

    /// Drops the state of a former member, including its notifications, which may have been false.
    pub(super) fn forget(&mut self, node: &NodeId) {
        self.told.remove(node);
        self.own.remove(node);
    }

    /// Records a notification if it is about this node's current address `at`.
    fn hear(&mut self, at: IpAddr, from: &NodeId, seen: Translated) {
        self.own.retain(|_, of| of.said == at);
        if seen.said == at {
            self.own.insert(from.clone(), seen);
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
        let seen = Translated { said, from };
        if self.elsewhere.is_news(node, seen) {
            let contact = contact.clone();
            self.say(contact, &Say::Translated(seen));
        }
    }

    pub(super) fn hear_translated(&mut self, from: &NodeId, seen: Translated) {
        let at = self.swim.me().addr.ip();
        self.elsewhere.hear(at, from, seen);
    }

    /// Returns the source addresses that peers see for this node instead of its advertised one.
    /// They may be other local addresses.
    pub fn elsewhere(&self) -> BTreeSet<Translated> {
        self.elsewhere.own.values().copied().collect()
    }
}
