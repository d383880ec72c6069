//! Raft membership changes, snapshots for lagging members, and leadership transfer.
//!
//! Invariant: a membership change starts only once the previous one is durable on this node, so the
//! majorities before and after it always share a member.

use super::*;

impl Consensus {
    /// Proposes adding a learner, which receives the log but does not vote. `raft_id` must be new,
    /// so that it has no earlier votes or acknowledgements. Returns the proposal number that
    /// [`Ready::changed`] reports.
    ///
    /// # Errors
    /// Fails if this node is not the leader, another change is in progress, or the change is
    /// invalid.
    pub fn add_learner(&mut self, raft_id: u64) -> Result<u64, String> {
        if raft_id == 0 || self.is_member(raft_id) {
            return Err(format!(
                "member {raft_id} is already in the Raft configuration"
            ));
        }
        self.propose_change(ConfChangeType::AddLearnerNode, raft_id)
    }

    /// Proposes promoting a learner to voter.
    ///
    /// # Errors
    /// See [`Consensus::add_learner`].
    pub fn promote(&mut self, raft_id: u64) -> Result<u64, String> {
        if !self.learners().contains(&raft_id) {
            return Err(format!("member {raft_id} is not a learner"));
        }
        self.propose_change(ConfChangeType::AddNode, raft_id)
    }

    /// Proposes removing a member. Its ID must never be reused.
    ///
    /// # Errors
    /// See [`Consensus::add_learner`]. Also fails for this member itself, which must transfer
    /// leadership first.
    pub fn remove(&mut self, raft_id: u64) -> Result<u64, String> {
        if raft_id == self.raft_id() {
            return Err("this member is the leader: transfer leadership first".into());
        }
        if !self.is_member(raft_id) {
            return Err(format!("member {raft_id} is not in the Raft configuration"));
        }
        self.propose_change(ConfChangeType::RemoveNode, raft_id)
    }

    fn is_member(&self, raft_id: u64) -> bool {
        let members = self.members();
        members.voters.contains(&raft_id) || members.learners.contains(&raft_id)
    }

    fn propose_change(&mut self, kind: ConfChangeType, raft_id: u64) -> Result<u64, String> {
        if !self.is_leader() || !self.raw.raft.commit_to_current_term() {
            return Err("this node is not the leader".into());
        }
        if self.raw.raft.has_pending_conf() || self.last_write > self.last_stored {
            return Err("another Raft membership change is in progress: try again".into());
        }
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = raft_id;
        let number = self.proposals + 1;
        let context = self.encode_context(number);
        self.raw
            .propose_conf_change(context, change)
            .map_err(|e| format!("the change could not be proposed: {e}"))?;
        self.proposals = number;
        Ok(number)
    }

    /// Applies a committed membership change. Returns true if it took effect.
    pub(super) fn apply_membership_change(&mut self, entry: &Entry) -> bool {
        if entry.index <= self.raw.store().members_index() {
            return false;
        }
        let change = if entry.entry_type == EntryType::EntryConfChange as i32 {
            ConfChange::decode(entry.data.as_slice()).ok()
        } else {
            None
        };
        let is_known =
            |conf_change: &ConfChange| ConfChangeType::from_i32(conf_change.change_type).is_some();
        let Some(change) = change.filter(is_known) else {
            log::error!(
                "entry {} contains an unknown membership change",
                entry.index
            );
            return false;
        };
        match self.raw.apply_conf_change(&change) {
            Ok(state) => {
                let members = Members {
                    voters: state.voters,
                    learners: state.learners,
                };
                self.raw.mut_store().set_members(entry.index, members);
                let current = self.members().clone();
                let is_member =
                    |id: &u64| current.voters.contains(id) || current.learners.contains(id);
                self.snapshots_in_flight.retain(|id, _| is_member(id));
                self.handshake.prune(|id| is_member(&id));
                true
            }
            Err(e) => {
                // Every member fails in the same way, so they stay consistent.
                log::error!(
                    "failed to apply the membership change in entry {}: {e}",
                    entry.index
                );
                false
            }
        }
    }

    pub fn members(&self) -> &Members {
        self.raw.store().members()
    }
    pub fn voters(&self) -> &[u64] {
        &self.members().voters
    }
    pub fn learners(&self) -> &[u64] {
        &self.members().learners
    }
    /// Returns true while a membership change is in progress.
    pub fn is_changing(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Returns a member's replication progress, or `None` if this node is not the leader or
    /// `raft_id` is not a member.
    pub fn progress(&self, raft_id: u64) -> Option<Progress> {
        if !self.is_leader() {
            return None;
        }
        let raft = &self.raw.raft;
        let progress = raft.prs().get(raft_id)?;
        Some(Progress {
            matched: progress.matched,
            last: raft.raft_log.last_index(),
            is_active: progress.recent_active || raft_id == raft.id,
            is_restoring: progress.state == raft::ProgressState::Snapshot,
        })
    }

    /// Starts a leadership transfer to a voter. It takes about one round trip, during which
    /// proposals fail. This node stays leader if the transfer does not complete within an election
    /// timeout.
    ///
    /// # Errors
    /// Fails if this node is not the leader or `raft_id` is not another voter.
    pub fn transfer_to(&mut self, raft_id: u64) -> Result<(), String> {
        if !self.is_leader() {
            return Err("this node is not the leader".into());
        }
        if raft_id == self.raft_id() || !self.voters().contains(&raft_id) {
            return Err(format!(
                "member {raft_id} is the leader itself or is not a voter"
            ));
        }
        self.raw.transfer_leader(raft_id);
        Ok(())
    }

    /// Starts a leadership transfer to the active voter with the highest match index and returns
    /// its ID. Returns `None` if there is no such voter or this node is not the leader.
    pub fn transfer(&mut self) -> Option<u64> {
        let me = self.raft_id();
        let others = self.voters().iter().filter(|id| **id != me);
        let candidates = others.filter_map(|id| {
            let progress = self.progress(*id)?;
            progress.is_active.then_some((progress.matched, *id))
        });
        let (_, best) = candidates.max()?;
        self.transfer_to(best).ok()?;
        Some(best)
    }

    /// Returns true during a leadership transfer. Proposals fail until it completes or times out.
    pub fn is_handing_over(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Returns true if only this leader's disk delays the cluster: the followers have committed
    /// entries that it has not persisted, and its disk counts as dead. If
    /// their disks are equally busy, another leader would be no faster and could hardly be elected.
    pub fn is_held_up(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        self.is_leader() && self.is_disk_dead() && log.committed > log.persisted
    }

    /// Reports that a member is unreachable and that messages in flight to it are lost.
    pub fn unreachable(&mut self, raft_id: u64) {
        self.raw.report_unreachable(raft_id);
        if self.snapshots_in_flight.remove(&raft_id).is_some() {
            self.raw
                .report_snapshot(raft_id, raft::SnapshotStatus::Failure);
        }
    }

    /// Returns true if a member needs a snapshot to catch up. Provide one with
    /// [`Consensus::offer_snapshot`].
    pub fn wants_snapshot(&self) -> bool {
        self.is_leader() && self.raw.store().is_snapshot_requested()
    }

    /// Sends a snapshot to the members that need one. `state` must include every entry that was
    /// returned as committed.
    pub fn offer_snapshot(&mut self, state: Vec<u8>) {
        let applied = self.applied;
        self.raw.mut_store().set_outgoing_snapshot(applied, state);
        let me = self.raft_id();
        let members = self.members().clone();
        for id in members.voters.into_iter().chain(members.learners) {
            if id != me && self.is_leader() && self.raw.raft.prs().get(id).is_some() {
                self.raw.raft.send_append(id);
            }
        }
        // A later request gets a newer snapshot.
        self.raw.mut_store().clear_outgoing_snapshot();
    }

    /// Handles a heartbeat response from a member that is being sent a snapshot. The snapshot or
    /// its acknowledgement may have been lost.
    pub(super) fn check_snapshot_progress(&mut self, from: u64) {
        let Some(ticks) = self.snapshots_in_flight.get_mut(&from) else {
            return;
        };
        let Some(progress) = self.raw.raft.prs().get(from) else {
            return;
        };
        if progress.state != raft::ProgressState::Snapshot {
            self.snapshots_in_flight.remove(&from);
        } else if progress.committed_index >= progress.pending_snapshot {
            self.snapshots_in_flight.remove(&from);
            self.raw.report_snapshot(from, raft::SnapshotStatus::Finish);
        } else {
            // Messages arrive in order, so a response to a later message suggests a lost snapshot.
            *ticks += SNAPSHOT_TIMEOUT_TICKS / SNAPSHOT_TIMEOUT_HEARTBEATS;
        }
    }

    /// Treats snapshots as lost if they are not acknowledged within `SNAPSHOT_TIMEOUT_TICKS`.
    pub(super) fn tick_snapshots(&mut self) {
        let mut lost = Vec::new();
        for (id, ticks) in &mut self.snapshots_in_flight {
            *ticks += 1;
            if *ticks >= SNAPSHOT_TIMEOUT_TICKS {
                lost.push(*id);
            }
        }
        for id in lost {
            self.unreachable(id);
        }
        let prs = self.raw.raft.prs();
        self.snapshots_in_flight.retain(|id, _| {
            let state = prs.get(*id).map(|progress| progress.state);
            state == Some(raft::ProgressState::Snapshot)
        });
    }
}
