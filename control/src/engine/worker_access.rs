//! Decides when the leader restricts the workers of a fleet that 0.5.0 has left open, and whose
//! messages this node accepts as a manager's while workers are restricted.
//!
//! A demoted manager keeps its old certificate until it expires, so the role in a
//! certificate is not enough: the sender must also be a manager today.

use super::*;
use crate::access::Restrictions;
use crate::state::Change;
use crate::state::kept_access::{self, Closing, KeptAccess};

/// How long a node waits for one of the managers that it knows before it accepts
/// any manager's certificate, in ms. All may have been replaced while it was off.
const ORPHAN_TIMEOUT_MS: u64 = 60_000;

impl Engine {
    /// Returns the leader's changes that close the fleet, or that update what its workers keep.
    pub(super) fn plan_worker_access(&self) -> Vec<Change> {
        match kept_access::close(&self.state) {
            Some(closing) if self.may_close(&closing) => closing.changes,
            Some(_) => Vec::new(),
            None => kept_access::review(&self.state, |node| {
                let condition = self.gossip.as_ref()?.record(node)?.body().condition;
                // An agent that has just started may gossip before it has listed its images.
                let is_measured = condition != crate::gossip::Condition::default();
                is_measured.then_some(condition.images.ids)
            }),
        }
    }

    /// 0.5.0 knows nothing of what workers keep. As the leader, it would take that away. As a worker,
    /// it would hide its containers from a service that keeps its view on another one.
    fn may_close(&self, closing: &Closing) -> bool {
        let is_awaited = |node: &&Node| {
            node.spec.role == NodeRole::Manager
                || node.raft_id.is_some()
                || closing.viewers.iter().any(|viewer| *viewer != node.id)
                    && self.liveness.state(&node.id) != NodeState::Down
        };
        let mut awaited = self.state.nodes().filter(is_awaited);
        awaited.all(|node| self.is_past_trial(&node.id))
    }

    /// Returns the changes that convert what 0.5.0 has recorded of data, once no manager can read it any more.
    pub(super) fn plan_conversion(&self) -> Vec<Change> {
        if !self
            .state
            .nodes_managing()
            .all(|node| self.is_past_trial(&node.id))
        {
            return Vec::new();
        }
        // Without room in the quota, the older records go on counting.
        crate::state::datasets::conversion::finish(&self.state).unwrap_or_default()
    }

    /// Returns true if the node runs a later version than 0.5.0, and will not fall back.
    fn is_past_trial(&self, node: &NodeId) -> bool {
        if self.node.as_ref() == Some(node) {
            return self.fallback_log_version.is_none();
        }
        let record = self.gossip.as_ref().and_then(|gossip| gossip.record(node));
        record.is_some_and(|record| record.is_past_trial())
    }

    /// Has the leader plan again if it waits for the gossip of one of the `changed` nodes. Returns
    /// true if so.
    pub(super) fn replan_worker_access(&mut self, changed: &BTreeSet<NodeId>) -> bool {
        let Some(cluster) = self.state.cluster().filter(|_| self.is_leader()) else {
            return false;
        };
        let is_waiting = !cluster.spec.labels.contains_key(WORKER_ACCESS_LABEL)
            || !KeptAccess::of(&self.state).unseen.is_disjoint(changed);
        if let Some(manager) = self.manager.as_mut().filter(|_| is_waiting) {
            manager.is_plan_stale = true;
        }
        is_waiting
    }

    /// Takes the restrictions from the cluster info. Returns whether any node's access changed.
    pub(super) fn update_restrictions(&mut self) -> bool {
        let access = |it: &Restrictions| it.policy.clone();
        let before = self.restrictions.as_ref().map(access);
        self.restrictions = self.cluster_info.as_deref().and_then(Restrictions::of);
        self.restrict_gossip();
        before != self.restrictions.as_ref().map(access)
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
