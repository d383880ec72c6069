//! The part of the engine that every node runs: follows the leader, accepts its assignments and
//! cluster info, and reports to it.
//!
//! Invariant: messages from the leader of an earlier term are ignored. The only exception is a
//! cluster's sole manager, which may restart from an old disk image.

use super::*;
use crate::wire::{Assign, ClusterInfo, InfoChanges, ReportAck};
use crate::worker::reporter::ReportInput;

/// Time without any leader message after which the sole manager is accepted in an earlier term, in
/// milliseconds. Longer than any of its earlier messages stays in flight.
const LEADER_SILENCE_MS: u64 = 30_000;

/// How long writing cluster info may be deferred if only services without a task on this node
/// changed, in milliseconds. Every change of hundreds of services goes to thousands of nodes, and
/// SD cards wear out.
const WRITE_DELAY_MS: u64 = 600_000;
/// How long writing new grants is deferred for each worker, up to [`WRITE_DELAY_MS`]. A node that
/// boots without a leader ignores the tasks that its grants lack, so a small swarm writes them soon.
/// A large one has more to write, and so writes the same bytes in an hour.
const GRANT_WRITE_DELAY_MS: u64 = 1_000;

/// The last leader known to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KnownLeader {
    pub(super) term: u64,
    pub(super) node: Option<NodeId>,
}

impl Engine {
    /// Handles this node's admission to a cluster.
    pub(super) fn on_joined(&mut self, member: NodeMembership) {
        if self.member.is_none() && self.node.as_ref() == Some(&member.node) {
            // This manager started with its state, and only now has a certificate.
            self.member = Some(member);
            return;
        }
        if self.node.is_some() || self.pending_erases.is_some() {
            log::error!("cannot join: this node is already in a cluster");
            return;
        }
        self.become_member(member);
    }

    pub(super) fn become_member(&mut self, member: NodeMembership) {
        self.liveness.reset(Some(member.node.clone()));
        self.node = Some(member.node.clone());
        self.known_leader = KnownLeader::default();
        self.reporter.set_leader(None);
        self.stale_routes.all = true;
        self.member = Some(member);
    }

    pub(super) fn on_certified(&mut self, role: NodeRole) {
        if let Some(member) = &mut self.member {
            member.role = role;
            self.reporter.mark_versions();
        }
    }

    pub(super) fn on_connected(&mut self, now: Millis, peer: Peer) {
        if self.node.as_ref() == Some(&peer.node) || self.is_removed(&peer.node) {
            return;
        }
        #[cfg(feature = "next")]
        self.replies.push((
            Contact {
                node: peer.node.clone(),
                addr: peer.addr,
            },
            Message::Next("something of the next version".into()),
        ));
        self.reporter.on_connected(&peer.node);
        let is_known = self.state.node(&peer.node).is_some();
        if !is_known {
            self.note_unknown_peer(&peer.node);
        }
        if let Some(leader) = self.leader_state_mut().filter(|_| is_known) {
            leader.dispatcher.on_connected(&peer.node);
            if let Some(role) = leader.cert_roles.get_mut(&peer.node) {
                *role = peer.role;
            }
            // Announce this leader. The peer may have restarted and be reporting to another
            // manager, which would not respond.
            let message = Message::Reported(ReportAck {
                term: leader.term,
                number: 0,
                wants_whole: false,
            });
            let node = peer.node.clone();
            let addr = peer.addr;
            let to = Contact { node, addr };
            self.replies.push((to, message));
        }
        if let Some(gossip) = &mut self.gossip {
            let node = peer.node.clone();
            let addr = peer.addr;
            gossip.linked(now, &Contact { node, addr });
        }
        if self.liveness.on_connected(peer.node, peer.addr) {
            self.on_liveness_changed();
        }
    }

    pub(super) fn on_disconnected(&mut self, now: Millis, node: &NodeId) {
        if let Some(raft_id) = self.raft_id_of(node)
            && let Some(manager) = &mut self.manager
        {
            manager.raft.unreachable(raft_id);
        }
        if self.liveness.on_disconnected(now, node) {
            self.on_liveness_changed();
        }
    }

    pub(super) fn on_liveness_changed(&mut self) {
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        let info = self.cluster_info.as_ref();
        info.is_some_and(|info| info.removed.contains(node))
    }

    /// Handles a message from another node.
    pub(super) fn on_message(&mut self, at: Moment, from: Peer, message: Message) {
        let is_inactive = self.node.is_none() || self.eviction.is_some();
        if is_inactive || self.is_removed(&from.node) {
            return;
        }
        if !message.may_send(from.role) {
            log::warn!(
                "node {} sent a message that only managers may send",
                from.node
            );
            return;
        }
        let is_from_leader = matches!(
            message,
            Message::Assign(_)
                | Message::ClusterInfo { .. }
                | Message::InfoChanges(_)
                | Message::Reported(_)
        );
        if is_from_leader && !self.authorize_leader(at.now, &from.node) {
            log::debug!(
                "node {} sent a leader message but is not a manager: ignored",
                from.node
            );
            return;
        }
        match message {
            Message::Consensus(bytes) => self.handle_raft_message(&from.node, &bytes),
            Message::Gossip(bytes) => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.message(at.now, &from.node, &bytes);
                }
            }
            Message::Assign(assign) => self.handle_assignments(at, from.node, *assign),
            Message::ClusterInfo { info, records } => {
                let is_accepted = self.accept_leader(at.now, info.term, &from.node);
                if is_accepted && !self.has_newer_info(&info) {
                    self.has_leader_update = true;
                    self.set_node_records(records);
                    self.apply_cluster_info(at.now, *info, true);
                }
            }
            Message::InfoChanges(changes) => self.handle_info_changes(at.now, &from.node, *changes),
            Message::Reported(ack) => self.handle_report_ack(at, &from.node, ack),
            Message::Report { report, storage } => self.handle_report(at, &from, *report, storage),
            Message::Leaving => self.handle_leaving(at.now, &from.node),
            #[cfg(feature = "next")]
            Message::Next(text) => log::info!("node {} says: {text}", from.node),
        }
    }

    /// Returns true if `from` is accepted as the leader of `term`, and follows it from then on.
    ///
    /// It need not be a known manager: all managers may have changed while this node was away, and
    /// a demoted one may be leader again. So a malicious demoted manager is accepted until its old
    /// certificate becomes invalid, for example after `swarm ca --rotate`.
    fn accept_leader(&mut self, now: Millis, term: u64, from: &NodeId) -> bool {
        let is_earlier = term < self.known_leader.term;
        if self.is_leader() || (is_earlier && !self.is_restored_sole_manager(now, from)) {
            return false;
        }
        if is_earlier {
            log::warn!(
                "the only manager, {from}, was restored from an old disk: following it again"
            );
        }
        self.leader_contact_at = now;
        self.follow_leader(term, from);
        true
    }

    /// Returns true if `from` is the sole manager and seems to have been restored from an old disk
    /// with a lower term. A node that waited for the higher term would never follow a leader again.
    fn is_restored_sole_manager(&self, now: Millis, from: &NodeId) -> bool {
        let mut managers = self.cluster_info.iter().flat_map(|info| &info.managers);
        self.manager.is_none()
            && managers.all(|manager| manager.contact.node == *from)
            && now.since(self.leader_contact_at) >= LEADER_SILENCE_MS
    }

    pub(super) fn follow_leader(&mut self, term: u64, leader: &NodeId) {
        self.boot_grace.begin(self.now);
        if term != self.known_leader.term {
            self.worker.begin_term();
        }
        let known = KnownLeader {
            term,
            node: Some(leader.clone()),
        };
        if self.known_leader != known || self.reporter.leader() != Some(leader) {
            self.reporter.set_leader(Some(leader.clone()));
        }
        self.known_leader = known;
    }

    /// Returns true if this node has newer cluster info from the same term. One of two connections
    /// to the leader may lag.
    fn has_newer_info(&self, cluster_info: &ClusterInfo) -> bool {
        let info = self.cluster_info.as_ref();
        info.is_some_and(|info| {
            info.term == cluster_info.term && info.version > cluster_info.version
        })
    }

    fn handle_info_changes(&mut self, now: Millis, from: &NodeId, changes: InfoChanges) {
        if !self.accept_leader(now, changes.term, from) {
            return;
        }
        // The node log has no records, so changes never apply to what was read from it.
        let info = self
            .cluster_info
            .as_ref()
            .filter(|_| self.has_leader_update);
        match info.and_then(|info| changes.apply(info, &self.node_records)) {
            Some((info, records)) => {
                self.set_node_records(records);
                self.apply_cluster_info(now, info, true);
            }
            // The next report tells the leader which version this node has.
            None => self.reporter.mark_versions(),
        }
    }

    fn handle_assignments(&mut self, at: Moment, from: NodeId, assign: Assign) {
        let is_mine = self.node.as_ref() == Some(&assign.set.node);
        if is_mine && self.accept_leader(at.now, assign.term, &from) {
            self.worker.assign(at, assign.set);
            self.stale_routes.nodes.extend(self.node.clone());
            self.reporter.mark_versions();
        }
    }

    /// Applies cluster info. If `should_persist`, also persists it so that the node can start
    /// without managers.
    pub(super) fn apply_cluster_info(
        &mut self,
        now: Millis,
        cluster_info: ClusterInfo,
        should_persist: bool,
    ) {
        self.reporter.mark_versions();
        let before = self.cluster_info.as_ref();
        let is_same = before.is_some_and(|before| before.differs_only_in_grants(&cluster_info));
        let regranted = before
            .iter()
            .flat_map(|before| before.regranted(&cluster_info));
        let regranted: Vec<NodeId> = regranted.cloned().collect();
        let has_new_grants = !regranted.is_empty();
        self.stale_routes.nodes.extend(regranted);
        if has_new_grants && should_persist {
            let delay_ms = cluster_info.grants.len() as u64 * GRANT_WRITE_DELAY_MS;
            let due = now.plus(delay_ms.min(WRITE_DELAY_MS));
            self.waiting.grants_write_due.get_or_insert(due);
        }
        if !is_same {
            for node in cluster_info.removed.iter() {
                self.liveness.remove(node);
                self.outages.remove(node);
            }
            self.stale_routes.all = true;
            self.is_trust_stale = true;
            // The gossip record includes the addresses that the cluster info assigns.
            self.is_record_stale = true;
        }
        self.worker.measure(&cluster_info.measured);
        let cluster_info = Box::new(cluster_info);
        if !is_same && should_persist {
            let due = if before.is_some_and(|before| before.differs_in_services(&cluster_info)) {
                now.plus(WRITE_DELAY_MS)
            } else {
                now
            };
            let waiting = &mut self.waiting.info_write_due;
            *waiting = waiting.iter().copied().chain([due]).min();
        }
        self.cluster_info = Some(cluster_info);
        if (!is_same || has_new_grants) && self.update_restrictions() && should_persist {
            self.waiting.info_write_due = Some(now);
        }
        if !is_same {
            self.announce_to_managers(now);
        }
    }

    /// Queues cluster info for the node log when it is due or anything else is being written, so
    /// that no task is persisted without its networks.
    pub(super) fn persist_cluster_info(&mut self, now: Millis) {
        let due = self.waiting.info_write_due;
        let is_due = due.is_some_and(|due| due <= now || self.node_log.is_ready());
        if !is_due && self.waiting.grants_write_due.is_none_or(|due| due > now) {
            return;
        }
        self.waiting.info_write_due = None;
        self.waiting.grants_write_due = None;
        if let Some(info) = &self.cluster_info {
            let record = NodeRecord::Bulletin(info.clone());
            self.node_log.push([record]);
            self.node_log
                .compact(NODE_LOG_FLOOR, false, OldLogPolicy::Stay);
        }
    }

    fn handle_report_ack(&mut self, at: Moment, from: &NodeId, ack: ReportAck) {
        if !self.accept_leader(at.now, ack.term, from) {
            return;
        }
        if let Some(sent_at) = self.reporter.on_ack(ack) {
            self.worker.confirmed(at, sent_at);
        }
    }

    /// Sends pending changes to the leader, or tries the next manager if no leader is known.
    pub(super) fn send_report(&mut self, now: Millis, effects: &mut Effects) {
        let is_inactive = self.is_leader() || self.eviction.is_some();
        let Some(node) = self.node.clone().filter(|_| !is_inactive) else {
            return;
        };
        let Some(member) = &self.member else { return };
        if self.reporter.leader().is_none() {
            let next = self.next_manager(&node);
            self.reporter.set_leader(next);
        }
        let worker = &self.worker;
        let durable = &self.observed;
        let unpersisted = &self.waiting.unpersisted_exits;
        // Cluster info versions of an earlier leader mean nothing in this leader's log. A node that
        // has just started also reports 0, to receive the current cluster info.
        let cluster_info = self.cluster_info.as_ref();
        let cluster_info = cluster_info
            .filter(|durable| self.has_leader_update && durable.term == self.known_leader.term);
        let facts = ReportInput {
            description: &self.description,
            role: member.role,
            // The leader answers 0 with the current assignments.
            generation: if worker.awaits_confirmation() {
                0
            } else {
                worker.generation()
            },
            info_version: cluster_info.map_or(0, |durable| durable.version),
            all_ids: &|| worker.assigned().map(|it| it.id.clone()).collect(),
            observed: &|id| {
                if unpersisted.contains_key(id) {
                    durable.get(id).cloned()
                } else {
                    worker.seen(id).cloned()
                }
            },
            load: &|id| worker.load(id),
        };
        if let Some((leader, report)) = self.reporter.next_report(now, &facts) {
            let storage = report.description.is_some().then(|| self.storage.clone());
            let report = Box::new(report);
            let message = Message::Report { report, storage };
            self.send(&leader, message, effects);
        }
    }

    /// Switches to another manager if the one that receives the reports does not respond.
    pub(super) fn find_leader(&mut self, now: Millis) {
        if !self.reporter.retry_if_due(now) || self.is_leader() {
            return;
        }
        let Some(silent) = self.reporter.leader() else {
            return;
        };
        let Some(node) = &self.node else {
            return;
        };
        // A manager that is not the leader never responds, even if it is healthy.
        let is_back =
            |leader: &NodeId| leader != silent && leader != node && self.liveness.is_up(leader);
        if let Some(leader) = self.known_leader.node.clone().filter(is_back) {
            self.reporter.set_leader(Some(leader));
        } else if !self.liveness.is_up(silent) || self.reporter.is_at_max_backoff() {
            let next = self.next_manager(node);
            self.reporter.set_leader(next);
        }
    }

    /// Returns the manager after the one tried last, in round-robin order.
    fn next_manager(&self, own: &NodeId) -> Option<NodeId> {
        let info = self.cluster_info.iter().flat_map(|info| &info.managers);
        let info = info.map(|manager| &manager.contact);
        let member = self.member.iter().flat_map(|member| &member.managers);
        let all: BTreeSet<&NodeId> = info
            .chain(member)
            .map(|contact| &contact.node)
            .filter(|node| *node != own)
            .collect();
        let after = self.reporter.leader();
        let next = all
            .iter()
            .find(|node| after.is_none_or(|after| **node > after));
        next.or(all.iter().next()).map(|node| (*node).clone())
    }

    /// Sends a message to a node. Drops it if the node's address is unknown.
    pub(super) fn send(&self, to: &NodeId, message: Message, effects: &mut Effects) {
        let joined = || {
            let mut managers = self.member.as_ref()?.managers.iter();
            managers.find(|contact| contact.node == *to).cloned()
        };
        if let Some(to) = self.view().contact(to).or_else(joined) {
            effects.sends.push((to, message));
        }
    }

    /// Emits the trust configuration if it has changed.
    pub(super) fn emit_trust(&mut self, effects: &mut Effects) {
        if !std::mem::take(&mut self.is_trust_stale) {
            return;
        }
        let Some(info) = &self.cluster_info else {
            return;
        };
        let trust = Trust {
            ca_certs_pem: info.ca_certs_pem.clone(),
            removed: info.removed.iter().cloned().collect(),
            role: info.role,
            ca_crosses_pem: info.ca_crosses_pem.clone(),
        };
        if self.last_trust.as_ref() != Some(&trust) {
            self.last_trust = Some(trust.clone());
            effects.trust = Some(trust);
        }
    }
}
