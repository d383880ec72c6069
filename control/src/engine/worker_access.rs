//! Decides whose messages this node accepts as a manager's, when `swarm update --worker-access`
//! has restricted what workers may read and change.
//!
//! A demoted manager keeps its old certificate until it expires, so the role in a
//! certificate is not enough: the sender must also be a manager today.

use super::*;
use crate::access::Restrictions;

/// How long a node waits for one of the managers that it knows before it accepts
/// any manager's certificate, in ms. All may have been replaced while it was off.
const ORPHAN_TIMEOUT_MS: u64 = 60_000;

impl Engine {
    /// Takes the restrictions from the cluster info. Returns whether the access changed.
    pub(super) fn update_restrictions(&mut self) -> bool {
        let before = self.restrictions.as_ref().map(|it| it.access);
        self.restrictions = self.cluster_info.as_deref().and_then(Restrictions::decode);
        self.restrict_gossip();
        before != self.restrictions.as_ref().map(|it| it.access)
    }

    /// Makes gossip accept claims about other nodes only from managers.
    pub(super) fn restrict_gossip(&mut self) {
        let trusted = self
            .restrictions
            .as_ref()
            .map(|_| self.listed_managers().cloned().collect());
        if let Some(gossip) = &mut self.gossip {
            gossip.trust_only(trusted);
        }
    }

    pub(super) fn listed_managers(&self) -> impl Iterator<Item = &NodeId> {
        let managers = self.cluster_info.iter().flat_map(|info| &info.managers);
        managers.map(|manager| &manager.contact.node)
    }

    /// Returns the managers that this node vouches for in its gossip record.
    pub(super) fn vouched_managers(&self) -> Vec<NodeId> {
        if self.restrictions.is_some() && self.manager.is_some() {
            self.listed_managers().cloned().collect()
        } else {
            Vec::new()
        }
    }

    /// Returns whether a node with a manager's certificate may act as the leader.
    pub(super) fn authorize_leader(&mut self, now: Millis, from: &NodeId) -> bool {
        let is_known = self.listed_managers().any(|node| node == from)
            || self
                .state
                .node(from)
                .is_some_and(|node| node.raft_id.is_some());
        if self.restrictions.is_none() || is_known {
            self.orphaned_since = None;
            return true;
        }
        // It may have been promoted while this node was away.
        let vouched = self.listed_managers().filter_map(|node| {
            let gossip = self.gossip.as_ref().filter(|gossip| gossip.is_up(node))?;
            Some(gossip.record(node)?.managers())
        });
        let vouched: Vec<NodeId> = vouched.flatten().collect();
        if !vouched.is_empty() || self.manager.is_some() {
            self.orphaned_since = None;
            return vouched.contains(from);
        }
        now.since(*self.orphaned_since.get_or_insert(now)) >= ORPHAN_TIMEOUT_MS
    }
}
