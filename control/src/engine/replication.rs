//! Drives Raft from the engine: processes readies, applies committed entries, and makes one
//! proposal at a time.
//!
//! Invariant: the cluster state changes only through committed entries, in log order.

use super::manager::Reply;
use super::*;
use crate::codec::Entry;
use crate::consensus::{
    CommittedEntry, ELECTION_TICKS, LOG_BYTES_FLOOR, Ready, SNAPSHOT_INTERVAL, TICK_MS,
};
use crate::dispatcher::assignments::{AffectedNodes, managers};
use crate::state::Change;
use crate::view::events::event_for_change;
use crate::view::history::{Commit, HistoryEvent};
use crate::wire::ManagerEntry;

/// Delay before planning again after a failed proposal, in milliseconds.
const REPLAN_DELAY_MS: u64 = 1_000;

impl Engine {
    /// Advances Raft, pending requests and planning. Returns true if the worker may have new work.
    pub(super) fn run_manager(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let mut has_progressed = false;
        let dirty = self.liveness.take_dirty();
        if let Some(manager) = self.manager.as_mut().filter(|_| !dirty.is_empty()) {
            manager.node_events.mark_dirty(&dirty);
            if let Some(leader) = &mut manager.leader_state {
                leader.mark_dirty(&dirty);
            }
        }
        self.log_state_changes(at.now, &dirty);
        self.emit_node_events(at, effects);
        while self.advance(at, effects) {
            has_progressed = true;
        }
        let wait_ms = self.leader_wait_ms(at.now);
        let Some(manager) = &mut self.manager else {
            return has_progressed;
        };
        manager.expire_unresolved(at.now, wait_ms, effects);
        let is_init_aborted = manager.leader_state.is_some()
            && self.state.cluster().is_none()
            && manager.initial_proposal.is_none()
            && manager.proposal.is_none();
        if is_init_aborted {
            // The node crashed while creating the cluster, before it reported success.
            self.leave(at, None, effects);
            return true;
        }
        has_progressed
    }

    /// Emits events for nodes that went down or came back, and for leader changes.
    fn emit_node_events(&mut self, at: Moment, effects: &mut Effects) {
        let leader = self.manager.as_ref().and_then(|_| self.leader()).cloned();
        let Some(manager) = &mut self.manager else {
            return;
        };
        let node_state = |node: &NodeId| self.liveness.state(node);
        let time = (at.now, at.wall);
        let leader = leader.as_ref();
        let events = manager
            .node_events
            .poll(time, &self.state, leader, node_state);
        let noticed = |it: &Event| HistoryEvent::new(it.clone(), Witness::Managers);
        effects.history.extend(events.iter().map(noticed));
        effects.events.extend(events);
    }

    /// Performs the next piece of manager work. Returns false if nothing can be done now.
    fn advance(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(manager) = &mut self.manager else {
            return false;
        };
        if let Some(ready) = manager.raft.ready() {
            self.handle_ready(at, ready, effects);
            return true;
        }
        if manager.raft.wants_snapshot() {
            manager.raft.offer_snapshot(self.state.to_snapshot());
            return true;
        }
        let current_term = manager.leader_state.as_ref().map(|leader| leader.term);
        match (manager.leader_term(), current_term) {
            (Some(term), None) => {
                self.become_leader(at, term);
                return true;
            }
            (term_now, Some(current_term)) if term_now != Some(current_term) => {
                self.step_down(at.now, effects);
                return true;
            }
            (None, None) => return self.reject_queued(at.now, effects),
            _ => {}
        }
        if !manager.can_propose() {
            return self.expedite_read(at.now, effects);
        }
        if let Some((ticket, changes, response)) = manager.initial_proposal.take() {
            self.propose(at, changes, Some((ticket, response)), effects);
            return true;
        }
        if std::mem::take(&mut manager.prefers_requests) && !manager.requests.is_empty() {
            return self.process_next_request(at, effects);
        }
        let is_stale = manager.is_plan_stale && self.state.cluster().is_some();
        if is_stale && self.may_plan(at.now) {
            self.plan(at, effects);
            return true;
        }
        let Some(manager) = &mut self.manager else {
            return false;
        };
        if std::mem::take(&mut manager.is_membership_stale)
            && (self.readmit_members(at, effects) || self.reconcile_members(at, effects))
        {
            return true;
        }
        self.process_next_request(at, effects)
    }

    fn handle_ready(&mut self, at: Moment, ready: Ready, effects: &mut Effects) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        manager.queued_ready = ready.number;
        manager.is_membership_stale |= ready.members.is_some();
        for read in ready.reads {
            if let Some((ticket, response)) = manager.reads.remove(&read.read) {
                // A leader has applied all entries of earlier terms, and acknowledges its own only
                // once they are applied. So the read need not wait for the commit index.
                effects.answers.push((ticket, response));
            }
        }
        self.raft_log.push(ready.records);
        let mut affected = AffectedNodes::default();
        if let Some(snapshot) = ready.restored {
            manager.abandon_unresolved(effects);
            self.restore_snapshot(&snapshot);
            affected = AffectedNodes::everything();
        }
        for committed in ready.committed {
            self.apply_entry(committed, &mut affected, effects);
        }
        if self.required_log_version.is_some() {
            // Send nothing: this node cannot honor the acknowledgements in these messages.
            return;
        }
        if let Some(manager) = &mut self.manager {
            manager.node_events.mark_dirty(&affected.node_records);
        }
        for (raft_id, bytes) in ready.sends {
            match self.node_of_raft_id(raft_id) {
                Some(node) => self.send(&node, Message::Consensus(bytes), effects),
                None => log::debug!("no node is known for Raft member {raft_id}: message dropped"),
            }
        }
        self.schedule_updates(at, &affected);
    }

    /// Replaces this node's outdated cluster state with the leader's snapshot.
    fn restore_snapshot(&mut self, snapshot: &[u8]) {
        match super::log_version::decode_snapshot(snapshot, self.max_log_version) {
            Ok(state) => self.state = state,
            Err(required) => return self.suspend_for_upgrade(required),
        }
        self.stale_routes.all = true;
        // The snapshot may contain only some of this node's proposals.
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    /// Delivers the elapsed 100 ms ticks to Raft. Must run first in a step, because the ticks
    /// precede the input.
    pub(super) fn tick_raft(&mut self, now: Millis) {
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
        let elapsed = now.since(due) / TICK_MS + 1;
        let max_ticks = manager.skippable_ticks(self.is_stopping) + 1;
        // A much later wake-up than scheduled means that this process was stalled and received
        // nothing. Count one tick, so that the lost time is not held against the peers.
        let ticks = if elapsed > max_ticks + 1 {
            1
        } else {
            elapsed.min(max_ticks)
        };
        manager
            .raft
            .set_disk_error(self.storage.disk_error.is_some());
        for _ in 0..ticks {
            let timeouts = ELECTION_TICKS.end() - ELECTION_TICKS.start() + 1;
            let timeout = ELECTION_TICKS.start() + self.random.below(timeouts);
            manager.raft.tick(timeout);
        }
        manager.is_membership_stale = true;
        // This leader's disk may be full or broken.
        let is_disk_stalled = manager.raft.is_held_up();
        let next = due.plus(ticks * TICK_MS);
        manager.tick_due = Some(next.max(now.plus(TICK_MS / 2)));
        if self.is_stopping || is_disk_stalled {
            self.transfer_leadership();
        }
    }

    /// Handles a Raft message from another manager.
    pub(super) fn handle_raft_message(&mut self, from: &NodeId, bytes: &[u8]) {
        let Some(raft_id) = self.raft_id_of(from) else {
            return;
        };
        let Some(manager) = &mut self.manager else {
            return;
        };
        if let Err(e) = manager.raft.receive(raft_id, bytes) {
            log::warn!("{e}");
        }
    }

    /// Returns the manager with this Raft ID.
    fn node_of_raft_id(&self, raft_id: u64) -> Option<NodeId> {
        let known = self.known_managers();
        let mut matching = known.iter().filter(|known| known.raft_id == raft_id);
        matching.next().map(|known| known.contact.node.clone())
    }

    pub(super) fn raft_id_of(&self, node: &NodeId) -> Option<u64> {
        let known = self.known_managers();
        let mut matching = known.iter().filter(|known| known.contact.node == *node);
        matching.next().map(|known| known.raft_id)
    }

    /// Returns the managers from the cluster state and from the leader's update, the newer source
    /// first.
    fn known_managers(&self) -> Vec<ManagerEntry> {
        let from_state: Vec<ManagerEntry> = managers(&self.state).collect();
        let Some(info) = &self.cluster_info else {
            return from_state;
        };
        let from_info = info.managers.iter().cloned();
        if info.version > self.state.version() {
            from_info.chain(from_state).collect()
        } else {
            from_state.into_iter().chain(from_info).collect()
        }
    }

    fn apply_entry(
        &mut self,
        committed: CommittedEntry,
        affected: &mut AffectedNodes,
        effects: &mut Effects,
    ) {
        let own = committed.proposal;
        let index = committed.index;
        if self.required_log_version.is_some() {
            return;
        }
        let Entry {
            time: wall,
            changes,
            caller,
        } = match super::log_version::decode_entry(&committed.data, self.max_log_version) {
            Ok(entry) => entry,
            Err(required) => return self.suspend_for_upgrade(required),
        };
        let manager = self.manager.as_ref();
        let is_new = manager.is_some_and(|it| !it.raft.was_found(index));
        if is_new {
            let commit = Commit {
                before: &self.state,
                time: wall,
                caller,
                is_own: own.is_some(),
            };
            emit_events(&commit, &changes, effects);
        }
        for change in &changes {
            affected.add_change(&self.state, change);
            if let Some(leader) = self
                .manager
                .as_mut()
                .and_then(|it| it.leader_state.as_mut())
            {
                leader.planner.note(&self.state, change);
            }
            if let Change::RemoveAssignment(id) = change
                && self.worker.seen(id).is_none()
            {
                self.observed.remove(id);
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
            && let Some((_, Some((ticket, response)))) = manager.proposal.take()
        {
            effects.answers.push((ticket, Ok(response)));
        }
        let resolved = manager
            .unresolved
            .extract_if(.., |it| own == Some(it.number));
        let resolved = resolved.map(|it| (it.ticket, Ok(it.response)));
        effects.answers.extend(resolved);
        let raft = self.state.cluster().map(|cluster| &cluster.spec.raft);
        let interval = raft.map_or(SNAPSHOT_INTERVAL, |raft| raft.snapshot_interval);
        let is_due = manager.raft.entries_since_snapshot() >= interval.max(1);
        let kept = raft.and_then(|raft| raft.keep_old_snapshots);
        let kept = usize::try_from(kept.unwrap_or(0)).unwrap_or(usize::MAX);
        self.raft_log
            .compact(LOG_BYTES_FLOOR, is_due, OldLogPolicy::Keep(kept));
    }

    pub(super) fn propose(
        &mut self,
        at: Moment,
        changes: Vec<Change>,
        reply: Reply,
        effects: &mut Effects,
    ) {
        self.propose_for("", at, changes, reply, effects);
    }

    /// Proposes changes that `caller` has ordered.
    pub(super) fn propose_for(
        &mut self,
        caller: &str,
        at: Moment,
        mut changes: Vec<Change>,
        reply: Reply,
        effects: &mut Effects,
    ) {
        // Users, autopilot, joins and restores all demote managers, and each passes here.
        changes.extend(crate::state::key_holders::follow(&self.state, &changes));
        changes.extend(crate::state::kept_access::follow(&self.state, &changes));
        let required = crate::state::required_version(&changes);
        let outdated = self.outdated_managers(required);
        if !outdated.is_empty() {
            let message = format!(
                "this needs version {required} on every manager, which some do not read: upgrade {} first",
                outdated.join(", ")
            );
            return match reply {
                Some((ticket, _)) => {
                    let error = Err(ApiError::unavailable(message));
                    effects.answers.push((ticket, error));
                }
                None => log::error!("{message}"),
            };
        }
        let Some(manager) = &mut self.manager else {
            return;
        };
        let entry = Entry {
            time: at.wall,
            changes,
            caller,
        };
        match manager.raft.propose(entry.to_bytes(required)) {
            Ok(number) => manager.proposal = Some((number, reply)),
            Err(e) => {
                // Delay planning. An immediate retry would fail again, in a busy loop.
                manager.schedule_plan(at.now.plus(REPLAN_DELAY_MS));
                let message = format!("the change could not be proposed: {e}");
                match reply {
                    Some((ticket, _)) => {
                        let error = ApiError::unavailable(message);
                        effects.answers.push((ticket, Err(error)));
                    }
                    None => log::warn!("{message}"),
                }
            }
        }
    }
}

fn emit_events(commit: &Commit<'_>, changes: &[Change], effects: &mut Effects) {
    for change in changes {
        let event = event_for_change(commit.before, change, commit.time);
        effects.events.extend(event);
        effects.history.extend(commit.events(change));
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<(WallTime, Vec<Change>)>("raft-proposal");
    }
}
