//! Drives Raft from the engine: processes readies, applies committed entries, and makes one
//! proposal at a time.
//!
//! Invariant: the cluster state changes only through committed entries, in log order.

use super::manager::Reply;
use super::*;
use crate::assign::{Concerned, managers};
use crate::consensus::{Committed, ELECTION_TICKS, LOG_BYTES_FLOOR, Ready};
use crate::consensus::{SNAPSHOT_INTERVAL, TICK_MS};
use crate::disk::encode;
use crate::events::event;
use crate::state::Change;
use crate::wire::ManagerEntry;

/// Delay before planning again after a failed proposal, in milliseconds.
const AGAIN_MS: u64 = 1_000;

/// The payload of a Raft entry: a wall-clock time for display, and the changes.
pub(super) type Proposal = (WallTime, Vec<Change>);

impl Engine {
    /// Advances Raft, pending requests and planning. Returns true if the worker may have new work.
    pub(super) fn manage(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let mut has_news = false;
        let touched = self.reach.take_touched();
        if let Some(manager) = self.manager.as_mut().filter(|_| !touched.is_empty()) {
            manager.sightings.touch(&touched);
            if let Some(lead) = &mut manager.lead {
                lead.touch(&touched);
            }
        }
        self.log_states(at.now, &touched);
        self.look(at, effects);
        while self.advance(at, effects) {
            has_news = true;
        }
        let wait_ms = self.leader_wait_ms(at.now);
        let Some(manager) = &mut self.manager else {
            return has_news;
        };
        manager.resolve(at.now, wait_ms, effects);
        let is_stillborn = manager.lead.is_some()
            && self.state.cluster().is_none()
            && manager.first.is_none()
            && manager.proposal.is_none();
        if is_stillborn {
            // The node crashed while creating the cluster, before it reported success.
            self.leave(at, None, effects);
            return true;
        }
        has_news
    }

    /// Emits events for nodes that went down or came back, and for leader changes.
    fn look(&mut self, at: Moment, effects: &mut Effects) {
        let leader = self.manager.as_ref().and_then(|_| self.leader()).cloned();
        let Some(manager) = &mut self.manager else {
            return;
        };
        let seen = |node: &NodeId| self.reach.state(node);
        let (time, leader) = ((at.now, at.wall), leader.as_ref());
        let news = manager.sightings.look(time, &self.state, leader, seen);
        effects.events.extend(news);
    }

    /// Performs the next piece of manager work. Returns false if nothing can be done now.
    fn advance(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(manager) = &mut self.manager else {
            return false;
        };
        if let Some(ready) = manager.quorum.ready() {
            self.take_ready(at, ready, effects);
            return true;
        }
        if manager.quorum.wants_snapshot() {
            manager.quorum.offer_snapshot(self.state.to_snapshot());
            return true;
        }
        let leads = manager.lead.as_ref().map(|lead| lead.term);
        match (manager.term_to_lead(), leads) {
            (Some(term), None) => {
                self.begin_lead(at, term);
                return true;
            }
            (fit, Some(leads)) if fit != Some(leads) => {
                self.end_lead(at.now, effects);
                return true;
            }
            (None, None) => return self.turn_away(at.now, effects),
            _ => {}
        }
        if !manager.can_propose() {
            return false;
        }
        if let Some((ticket, changes, answer)) = manager.first.take() {
            self.propose(at, changes, Some((ticket, answer)), effects);
            return true;
        }
        if std::mem::take(&mut manager.is_requests_turn) && !manager.requests.is_empty() {
            return self.judge(at, effects);
        }
        let is_stale = manager.is_plan_stale && self.state.cluster().is_some();
        if is_stale && self.may_plan(at.now) {
            self.plan(at, effects);
            return true;
        }
        let Some(manager) = &mut self.manager else {
            return false;
        };
        if std::mem::take(&mut manager.is_membership_stale) && self.adjust_members(at, effects) {
            return true;
        }
        self.judge(at, effects)
    }

    fn take_ready(&mut self, at: Moment, ready: Ready, effects: &mut Effects) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        manager.queued = ready.number;
        manager.is_membership_stale |= ready.members.is_some();
        for read in ready.reads {
            if let Some((ticket, answer)) = manager.reads.remove(&read.read) {
                manager.confirmed.push((read.index, ticket, answer));
            }
        }
        self.consensus_disk.push(ready.records);
        let mut concerned = Concerned::default();
        if let Some(tables) = ready.restored {
            manager.abandon_unresolved(effects);
            self.restore(&tables);
            concerned = Concerned::everybody();
        }
        for committed in ready.committed {
            self.apply(committed, &mut concerned, effects);
        }
        if self.behind.is_some() {
            // Send nothing: this node cannot honor the acknowledgements in these messages.
            return;
        }
        if let Some(manager) = &mut self.manager {
            manager.sightings.touch(&concerned.rows);
            let applied = manager.quorum.applied();
            let is_there = |(index, ..): &mut (u64, Ticket, Answer)| *index <= applied;
            for (_, ticket, answer) in manager.confirmed.extract_if(.., is_there) {
                effects.answers.push((ticket, Ok(answer)));
            }
        }
        for (raft_id, bytes) in ready.sends {
            match self.member_named(raft_id) {
                Some(node) => self.send(&node, Message::Consensus(bytes), effects),
                None => log::debug!("nobody knows where manager {raft_id} is"),
            }
        }
        self.concern(at, &concerned);
    }

    /// Replaces this node's outdated cluster state with the leader's snapshot.
    fn restore(&mut self, tables: &[u8]) {
        match log_version::read_tables(tables, self.reads) {
            Ok(state) => self.state = state,
            Err(needs) => return self.fall_behind(needs),
        }
        self.stale_routes.all = true;
        // The snapshot may contain only some of this node's proposals.
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    /// Delivers the elapsed 100 ms ticks to Raft. Must run first in a step, because the ticks
    /// precede the input.
    pub(super) fn tick(&mut self, now: Millis) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        if manager.is_alone() {
            manager.tick_due = None;
            return;
        }
        let due = *manager.tick_due.get_or_insert(now.plus(TICK_MS));
        if due > now {
            return;
        }
        let owed = now.since(due) / TICK_MS + 1;
        let most = manager.ticks_asleep(self.is_stopping) + 1;
        // A much later wake-up than scheduled means that this process was stalled and received
        // nothing. Count one tick, so that the lost time is not held against the peers.
        let ticks = if owed > most + 1 { 1 } else { owed.min(most) };
        for _ in 0..ticks {
            let timeouts = ELECTION_TICKS.end() - ELECTION_TICKS.start() + 1;
            let timeout = ELECTION_TICKS.start() + self.random.below(timeouts);
            manager.quorum.tick(timeout);
        }
        manager.is_membership_stale = true;
        // This leader's disk may be full or broken.
        let is_held_up = manager.quorum.is_held_up();
        let next = due.plus(ticks * TICK_MS);
        manager.tick_due = Some(next.max(now.plus(TICK_MS / 2)));
        if self.is_stopping || is_held_up {
            self.hand_over();
        }
    }

    /// Handles a Raft message from another manager.
    pub(super) fn take_consensus(&mut self, from: &NodeId, bytes: &[u8]) {
        let Some(raft_id) = self.raft_id_of(from) else {
            return;
        };
        let Some(manager) = &mut self.manager else {
            return;
        };
        if let Err(e) = manager.quorum.receive(raft_id, bytes) {
            log::warn!("{e}");
        }
    }

    /// Returns the manager with this Raft ID.
    fn member_named(&self, raft_id: u64) -> Option<NodeId> {
        let known = self.known_managers();
        let mut named = known.iter().filter(|known| known.raft_id == raft_id);
        named.next().map(|known| known.contact.node.clone())
    }

    pub(super) fn raft_id_of(&self, node: &NodeId) -> Option<u64> {
        let known = self.known_managers();
        let mut of = known.iter().filter(|known| known.contact.node == *node);
        of.next().map(|known| known.raft_id)
    }

    /// Returns the managers from the cluster state and from the leader's bulletin, the newer source
    /// first.
    fn known_managers(&self) -> Vec<ManagerEntry> {
        let tables: Vec<ManagerEntry> = managers(&self.state).collect();
        let Some(told) = &self.bulletin else {
            return tables;
        };
        let told_all = told.managers.iter().cloned();
        match told.version > self.state.version() {
            true => told_all.chain(tables).collect(),
            false => tables.into_iter().chain(told_all).collect(),
        }
    }

    fn apply(&mut self, committed: Committed, concerned: &mut Concerned, effects: &mut Effects) {
        let (own, index) = (committed.proposal, committed.index);
        if self.behind.is_some() {
            return;
        }
        let (wall, changes) = match log_version::read(&committed.data, self.reads) {
            Ok(proposal) => proposal,
            Err(needs) => return self.fall_behind(needs),
        };
        let manager = self.manager.as_ref();
        let is_news = manager.is_some_and(|of| !of.quorum.was_found(index));
        if is_news {
            let events = changes
                .iter()
                .filter_map(|change| event(&self.state, change, wall));
            effects.events.extend(events);
        }
        for change in &changes {
            concerned.by(&self.state, change);
            if let Some(lead) = self.manager.as_mut().and_then(|of| of.lead.as_mut()) {
                lead.planner.note(&self.state, change);
            }
            if let Change::RemoveAssignment(id) = change
                && self.worker.seen(id).is_none()
            {
                self.seen.remove(id);
            }
        }
        self.state.apply(index, wall, changes);
        self.stale_routes.nodes.extend(self.node.clone());
        let Some(manager) = &mut self.manager else {
            return;
        };
        manager.is_plan_stale = true;
        if let Some((number, _)) = &manager.proposal
            && own == Some(*number)
            && let Some((_, Some((ticket, answer)))) = manager.proposal.take()
        {
            effects.answers.push((ticket, Ok(answer)));
        }
        let resolved = manager
            .unresolved
            .extract_if(.., |of| own == Some(of.number));
        let resolved = resolved.map(|of| (of.ticket, Ok(of.answer)));
        effects.answers.extend(resolved);
        let raft = self.state.cluster().map(|cluster| &cluster.spec.raft);
        let interval = raft.map_or(SNAPSHOT_INTERVAL, |raft| raft.snapshot_interval);
        let is_due = manager.quorum.entries_since_snapshot() >= interval.max(1);
        let kept = raft.and_then(|raft| raft.keep_old_snapshots);
        let kept = usize::try_from(kept.unwrap_or(0)).unwrap_or(usize::MAX);
        self.consensus_disk
            .compact(LOG_BYTES_FLOOR, is_due, Older::Keep(kept));
    }

    pub(super) fn propose(
        &mut self,
        at: Moment,
        changes: Vec<Change>,
        reply: Reply,
        effects: &mut Effects,
    ) {
        let needs = crate::state::needed(&changes);
        let cannot = self.who_cannot_read(needs);
        if !cannot.is_empty() {
            let message = format!(
                "this needs version {needs} on every manager, which some do not read: upgrade {} first",
                cannot.join(", ")
            );
            return match reply {
                Some((ticket, _)) => {
                    let refusal = Err(Refusal::unavailable(message));
                    effects.answers.push((ticket, refusal));
                }
                None => log::error!("{message}"),
            };
        }
        let Some(manager) = &mut self.manager else {
            return;
        };
        let proposal: Proposal = (at.wall, changes);
        let entry = crate::state::mark(needs, encode(&proposal));
        match manager.quorum.propose(entry) {
            Ok(number) => manager.proposal = Some((number, reply)),
            Err(e) => {
                // Delay planning. An immediate retry would fail again, in a busy loop.
                manager.plan_at(at.now.plus(AGAIN_MS));
                let message = format!("the change could not be proposed: {e}");
                match reply {
                    Some((ticket, _)) => {
                        let refusal = Refusal::unavailable(message);
                        effects.answers.push((ticket, Err(refusal)));
                    }
                    None => log::warn!("{message}"),
                }
            }
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Proposal>("raft-proposal");
    }
}
