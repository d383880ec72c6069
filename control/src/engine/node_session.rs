//! The part of the engine that every node runs: follows the leader, accepts its assignments and
//! bulletins, and reports to it.
//!
//! Invariant: messages from the leader of an earlier term are ignored. The only exception is a
//! cluster's sole manager, which may restart from an old disk image.

use super::*;
use crate::report::Facts;
use crate::wire::{Assign, Bulletin, Reported};

/// Time without any leader message after which the sole manager is accepted in an earlier term, in
/// milliseconds. Longer than any of its earlier messages stays in flight.
const SILENT_MS: u64 = 30_000;

/// How long writing the bulletin may be deferred if only services without a task on this node
/// changed, in milliseconds. Every change of hundreds of services goes to thousands of nodes, and
/// SD cards wear out.
const UNWRITTEN_MS: u64 = 600_000;

/// The last leader known to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Led {
    pub(super) term: u64,
    pub(super) node: Option<NodeId>,
}

impl Engine {
    /// Handles this node's admission to a cluster.
    pub(super) fn joined(&mut self, member: Member) {
        if self.node.is_some() || self.erasing.is_some() {
            log::error!("a node that is in a cluster joins none");
            return;
        }
        self.become_member(member);
    }

    pub(super) fn become_member(&mut self, member: Member) {
        self.reach.become_node(Some(member.node.clone()));
        self.node = Some(member.node.clone());
        self.led = Led::default();
        self.reporter.follow(None);
        self.stale_routes.all = true;
        self.member = Some(member);
    }

    pub(super) fn certified(&mut self, role: NodeRole) {
        if let Some(member) = &mut self.member {
            member.role = role;
            self.reporter.note_told();
        }
    }

    pub(super) fn connected(&mut self, now: Millis, peer: Peer) {
        if self.node.as_ref() == Some(&peer.node) || self.is_removed(&peer.node) {
            return;
        }
        #[cfg(feature = "next")]
        self.replies.push(Send {
            to: Contact {
                node: peer.node.clone(),
                addr: peer.addr,
            },
            message: Message::Next("something of the next version".into()),
        });
        self.reporter.linked(&peer.node);
        let is_known = self.state.node(&peer.node).is_some();
        if let Some(lead) = self.lead_mut().filter(|_| is_known) {
            lead.told.linked(&peer.node);
            if let Some(role) = lead.certified.get_mut(&peer.node) {
                *role = peer.role;
            }
            // Announce this leader. The peer may have restarted and be reporting to another
            // manager, which would not respond.
            let message = Message::Reported(Reported {
                term: lead.term,
                number: 0,
                wants_whole: false,
            });
            let (node, addr) = (peer.node.clone(), peer.addr);
            let to = Contact { node, addr };
            self.replies.push(Send { to, message });
        }
        if let Some(gossip) = &mut self.gossip {
            let (node, addr) = (peer.node.clone(), peer.addr);
            gossip.linked(now, &Contact { node, addr });
        }
        if self.reach.link(peer.node, peer.addr) {
            self.reach_changed();
        }
    }

    pub(super) fn disconnected(&mut self, now: Millis, node: &NodeId) {
        if let Some(raft_id) = self.raft_id_of(node)
            && let Some(manager) = &mut self.manager
        {
            manager.quorum.unreachable(raft_id);
        }
        if self.reach.unlink(now, node) {
            self.reach_changed();
        }
    }

    pub(super) fn reach_changed(&mut self) {
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        let told = self.bulletin.as_ref();
        told.is_some_and(|told| told.removed.contains(node))
    }

    /// Handles a message from another node.
    pub(super) fn received(&mut self, at: Moment, from: Peer, message: Message) {
        let is_out = self.node.is_none() || self.outcast.is_some();
        if is_out || self.is_removed(&from.node) {
            return;
        }
        if !message.may_send(from.role) {
            log::warn!(
                "node {} sent a message that only managers may send",
                from.node
            );
            return;
        }
        let is_order = matches!(
            message,
            Message::Assign(_) | Message::Bulletin(_) | Message::Reported(_)
        );
        if is_order && !self.obeys(at.now, &from.node) {
            log::debug!(
                "node {} sent a leader message but is not a manager: ignored",
                from.node
            );
            return;
        }
        match message {
            Message::Consensus(bytes) => self.take_consensus(&from.node, &bytes),
            Message::Gossip(bytes) => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.message(at.now, &from.node, &bytes);
                }
            }
            Message::Assign(assign) => self.told_assignment(at, from.node, *assign),
            Message::Bulletin(bulletin) => {
                let is_heard = self.hears(at.now, bulletin.term, &from.node);
                if is_heard && !self.knows_newer(&bulletin) {
                    self.is_told = true;
                    self.told_bulletin(at.now, *bulletin, true);
                }
            }
            Message::Reported(reported) => self.told_reported(at, &from.node, reported),
            Message::Report(report) => self.take_report(at, &from, *report),
            Message::Leaving => self.leaves(at.now, &from.node),
            #[cfg(feature = "next")]
            Message::Next(text) => log::info!("node {} says: {text}", from.node),
        }
    }

    /// Returns true if `from` is accepted as the leader of `term`, and follows it from then on.
    ///
    /// It need not be a known manager: all managers may have changed while this node was away, and
    /// a demoted one may be leader again. So a malicious demoted manager is accepted until its old
    /// certificate becomes invalid, for example after `swarm ca --rotate`.
    fn hears(&mut self, now: Millis, term: u64, from: &NodeId) -> bool {
        let is_earlier = term < self.led.term;
        if self.leads() || (is_earlier && !self.has_forgotten(now, from)) {
            return false;
        }
        if is_earlier {
            log::warn!("the only manager, {from}, goes on from an old card: it is followed again");
        }
        self.led_at = now;
        self.follow(term, from);
        true
    }

    /// Returns true if `from` is the sole manager and seems to have been restored from an old disk
    /// with a lower term. A node that waited for the higher term would never follow a leader again.
    fn has_forgotten(&self, now: Millis, from: &NodeId) -> bool {
        let mut managers = self.bulletin.iter().flat_map(|told| &told.managers);
        self.manager.is_none()
            && managers.all(|manager| manager.contact.node == *from)
            && now.since(self.led_at) >= SILENT_MS
    }

    pub(super) fn follow(&mut self, term: u64, leader: &NodeId) {
        if term != self.led.term {
            self.worker.begin_term();
        }
        let led = Led {
            term,
            node: Some(leader.clone()),
        };
        if self.led != led || self.reporter.leader() != Some(leader) {
            self.reporter.follow(Some(leader.clone()));
        }
        self.led = led;
    }

    /// Returns true if this node has a newer bulletin from the same term. One of two connections to
    /// the leader may lag.
    fn knows_newer(&self, bulletin: &Bulletin) -> bool {
        let told = self.bulletin.as_ref();
        told.is_some_and(|told| told.term == bulletin.term && told.version > bulletin.version)
    }

    fn told_assignment(&mut self, at: Moment, from: NodeId, assign: Assign) {
        let is_mine = self.node.as_ref() == Some(&assign.set.node);
        if is_mine && self.hears(at.now, assign.term, &from) {
            self.worker.assign(at, assign.set);
            self.stale_routes.nodes.extend(self.node.clone());
            self.reporter.note_told();
        }
    }

    /// Applies a bulletin. If `is_kept`, also persists it so that the node can start without
    /// managers.
    pub(super) fn told_bulletin(&mut self, now: Millis, bulletin: Bulletin, is_kept: bool) {
        self.reporter.note_told();
        let before = self.bulletin.as_ref();
        let same = before.is_some_and(|before| before.says_the_same(&bulletin));
        if !same {
            for node in bulletin.removed.iter() {
                self.reach.forget(node);
                self.outages.forget(node);
            }
            self.stale_routes.all = true;
            self.is_trust_stale = true;
            // The gossip record includes the addresses that the bulletin assigns.
            self.is_record_stale = true;
        }
        self.worker.measure(&bulletin.measured);
        let bulletin = Box::new(bulletin);
        if !same && is_kept {
            let due = match before.is_some_and(|before| before.differs_in_services(&bulletin)) {
                true => now.plus(UNWRITTEN_MS),
                false => now,
            };
            let waiting = &mut self.waiting.bulletin_due;
            *waiting = waiting.iter().copied().chain([due]).min();
        }
        self.bulletin = Some(bulletin);
        if !same {
            if self.read_restrictions() && is_kept {
                self.waiting.bulletin_due = Some(now);
            }
            self.greet(now);
        }
    }

    /// Queues the bulletin for the node log when it is due or anything else is being written, so
    /// that no task is persisted without its networks.
    pub(super) fn keep_bulletin(&mut self, now: Millis) {
        let due = self.waiting.bulletin_due;
        if due.is_none_or(|due| due > now && !self.node_disk.is_ready()) {
            return;
        }
        self.waiting.bulletin_due = None;
        if let Some(told) = &self.bulletin {
            let record = NodeRecord::Bulletin(told.clone());
            self.node_disk.push([record]);
            self.node_disk.compact(NODE_LOG_FLOOR, false, Older::Stay);
        }
    }

    fn told_reported(&mut self, at: Moment, from: &NodeId, reported: Reported) {
        if !self.hears(at.now, reported.term, from) {
            return;
        }
        if let Some(said) = self.reporter.acknowledged(reported) {
            self.worker.confirmed(at, said);
        }
    }

    /// Sends pending changes to the leader, or tries the next manager if no leader is known.
    pub(super) fn report(&mut self, now: Millis, effects: &mut Effects) {
        let is_out = self.leads() || self.outcast.is_some();
        let Some(node) = self.node.clone().filter(|_| !is_out) else {
            return;
        };
        let Some(member) = &self.member else { return };
        if self.reporter.leader().is_none() {
            let next = self.next_manager(&node);
            self.reporter.follow(next);
        }
        let (worker, told, untold) = (&self.worker, &self.seen, &self.waiting.untold);
        // Bulletin versions of an earlier leader mean nothing in this leader's log. A node that has
        // just started also reports 0, to receive the current bulletin.
        let bulletin = self.bulletin.as_ref();
        let bulletin = bulletin.filter(|told| self.is_told && told.term == self.led.term);
        let facts = Facts {
            about: &self.about,
            role: member.role,
            generation: worker.generation(),
            bulletin: bulletin.map_or(0, |told| told.version),
            all: &|| worker.assigned().map(|of| of.id.clone()).collect(),
            seen: &|id| match untold.contains_key(id) {
                true => told.get(id).cloned(),
                false => worker.seen(id).cloned(),
            },
            load: &|id| worker.load(id),
        };
        if let Some((leader, report)) = self.reporter.next(now, &facts) {
            self.send(&leader, Message::Report(Box::new(report)), effects);
        }
    }

    /// Switches to another manager if the one that receives the reports does not respond.
    pub(super) fn seek(&mut self, now: Millis) {
        if !self.reporter.wake(now) || self.leads() {
            return;
        }
        let (Some(silent), Some(node)) = (self.reporter.leader(), &self.node) else {
            return;
        };
        // A manager that is not the leader never responds, even if it is healthy.
        let is_back =
            |leader: &NodeId| leader != silent && leader != node && self.reach.is_up(leader);
        if let Some(leader) = self.led.node.clone().filter(is_back) {
            self.reporter.follow(Some(leader));
        } else if !self.reach.is_up(silent) || self.reporter.has_waited_long() {
            let next = self.next_manager(node);
            self.reporter.follow(next);
        }
    }

    /// Returns the manager after the one tried last, in round-robin order.
    fn next_manager(&self, own: &NodeId) -> Option<NodeId> {
        let told = self.bulletin.iter().flat_map(|told| &told.managers);
        let told = told.map(|manager| &manager.contact);
        let member = self.member.iter().flat_map(|member| &member.managers);
        let all: BTreeSet<&NodeId> = told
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
            effects.sends.push(Send { to, message });
        }
    }

    /// Emits the trust configuration if it has changed.
    pub(super) fn trust(&mut self, effects: &mut Effects) {
        if !std::mem::take(&mut self.is_trust_stale) {
            return;
        }
        let Some(told) = &self.bulletin else { return };
        let trust = Trust {
            ca_certs_pem: told.ca_certs_pem.clone(),
            removed: told.removed.iter().cloned().collect(),
            role: told.role,
            ca_crosses_pem: told.ca_crosses_pem.clone(),
        };
        if self.trusted.as_ref() != Some(&trust) {
            self.trusted = Some(trust.clone());
            effects.trust = Some(trust);
        }
    }
}
