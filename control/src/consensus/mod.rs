//! Wraps the `raft` crate in a small API: propose, tick, receive, stored.
//!
//! Invariants:
//! - Committed entries are returned in log order, once each, identically on every member.
//! - A message is released only after the state that it promises was reported as stored.
//! - No peer message makes `raft` panic (see `message_filter`).
//!
//! Entries are opaque here, and the caller does all I/O. The types of `raft` stay inside
//! this module so that the crate can be replaced.
//!
//! A single manager needs no clock: it elects itself on creation, and its ticks do nothing
//! and write nothing.
//!
//! # Restored disks
//! A member makes two kinds of promise: one vote per term, and acknowledgements that entries
//! are on its disk. A node restored from an old disk image has lost some of both and cannot
//! detect this locally. So a member starts *unverified*: it neither votes nor acknowledges
//! entries, and requests the log positions of its peers (`handshake`). Responses must echo a
//! nonce of this incarnation, so messages from or to earlier incarnations do not count.
//! Once all other voters have responded, or after two seconds a majority that excludes
//! itself, it continues under these rules:
//!
//! 1. *It does not vote in any term up to the highest one reported.* A candidate persists
//!    its term before requesting votes. So either the candidate that received a lost vote
//!    or another of its voters has reported that term: a majority without this member shares
//!    another member with every majority that included it.
//! 2. *It votes only for candidates whose log reaches the furthest reported position*,
//!    until its own log does. For the same reason, an entry committed with a lost
//!    acknowledgement is on the disk of a responder. The member votes as that responder
//!    would, so Raft's safety argument holds.
//! 3. *The leader resets the member's replication progress* and resends the entries.
//!
//! A node with a restored or wiped disk therefore recovers under its old ID. If the
//! responders form a majority only together with the member (one of three is down, another
//! restarts), it waits two seconds from then, longer in an overload, and raises its term by
//! more than any cluster ever reaches, plus a random amount. Even then it cannot vote twice.
//!
//! Limits:
//! - An entry held only by this member and by unreachable members is lost, as if all those
//!   disks had failed. That amounts to two failures out of three.
//! - At most one member at a time may be stale, until it has caught up.
//! - A node that was the only voter when its image was taken has no peers to query. It runs
//!   alone until a later member sends it a handshake. It then reports
//!   [`Consensus::stale`], and the writes it accepted meanwhile are lost. A random offset
//!   separates its terms from those of the others, so the logs do not mix.
//! - Not covered: messages of an earlier incarnation that arrive more than two seconds late,
//!   after a disk swap, at a member that did not respond.

mod bootstrap;
mod conf_change;
mod handshake;
mod message_filter;
mod record;
mod rejoin;
mod storage;
mod tick;
mod timeouts;

pub use record::{
    CommittedEntry, ConfirmedRead, Members, MembershipChange, Progress, Ready, Record,
};
pub(crate) use timeouts::TICK_MS;

use crate::codec::{decode, encode};
use handshake::{Envelope, Handshake, Hello, LogPosition, Nonces};
use message_filter::{LocalState, Verdict};
use prost::Message as _;
use raft::prelude::*;
use raft::{RawNode, StateRole};
use skep_model::NodeId;
use std::collections::{BTreeMap, VecDeque};
use storage::Store;
use timeouts::Timeouts;

/// Default number of entries between snapshots, the same as Docker's.
pub const SNAPSHOT_INTERVAL: u64 = 10_000;

/// The log is compacted once it exceeds this many bytes and is several times the size of its
/// snapshot.
pub const LOG_BYTES_FLOOR: u64 = 4 << 20;

/// Ticks between two heartbeats of a leader.
const HEARTBEAT_TICKS: usize = 4;

/// Election timeout in ticks, chosen at random each time. A leader steps down if no majority
/// responds within the minimum.
pub const ELECTION_TICKS: std::ops::RangeInclusive<usize> = 9..=13;

/// Ticks without a leader after which a member with a vote floor repeats the handshake. All
/// candidates that could reach the floor may have gone down.
const VOTE_FLOOR_TICKS: usize = 50;

/// Ticks after which an unacknowledged snapshot counts as lost: 30 s, enough for 20 MB over a poor
/// wireless link.
const SNAPSHOT_TIMEOUT_TICKS: usize = 300;

/// Heartbeat responses after which an unacknowledged snapshot counts as lost.
const SNAPSHOT_TIMEOUT_HEARTBEATS: usize = 6;

/// Ticks without a completed write after which the disk counts as dead. An fsync on a busy card can
/// take half a minute, and a write waits for one of each log.
const DISK_STALL_TICKS: usize = 750;

/// The same for a disk that reports errors. A full one may get space back at once.
const DISK_ERROR_TICKS: usize = 60;

/// Largest proposal, in bytes: it must fit a message with room to spare.
pub const PROPOSAL_BYTES_MAX: usize = 32 << 20;

/// Encoded outgoing messages, each with the recipient's Raft ID.
type Outbox = Vec<(u64, Vec<u8>)>;

/// The Raft member of one manager.
pub struct Consensus {
    node: NodeId,
    raw: RawNode<Store>,
    proposals: u64,
    reads: u64,
    /// The log's last index at startup.
    startup_index: u64,
    /// Distinguishes this incarnation's proposals from those recovered from the log.
    epoch: u64,
    handshake: Handshake,
    /// The vote floor: this member votes only for candidates whose log reaches this (term, index).
    vote_floor: Option<(u64, u64)>,
    vote_floor_ticks: usize,
    stale: Option<String>,
    timeouts: Timeouts,

    /// Added to the ready numbers of `raft`, so that they continue after `force_alone`.
    ready_offset: u64,
    /// Number of the last `Ready` returned.
    last_ready: u64,
    /// Number of the last `Ready` with records. `stored` is the last durable one.
    last_write: u64,
    last_stored: u64,
    /// Ticks for which a write has been pending without any write completing.
    writing_ticks: usize,
    has_disk_error: bool,
    /// Messages that may be sent now. Those in `deferred` wait until their ready number is stored.
    outbox: Outbox,
    deferred: VecDeque<(u64, Outbox)>,
    /// Index of the last entry returned as committed.
    applied: u64,
    /// The ready number and index of a received snapshot that is being persisted.
    restoring: Option<(u64, u64)>,
    /// Members with a snapshot in flight, and the elapsed ticks for each.
    snapshots_in_flight: BTreeMap<u64, usize>,
}

impl Consensus {
    /// Proposes `data` and returns the proposal number. A leader change may lose the proposal.
    ///
    /// # Errors
    /// Fails if this node is not the leader, too many proposals are pending, or `data` is too
    /// large.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<u64, raft::Error> {
        if !self.is_leader() || data.len() > PROPOSAL_BYTES_MAX {
            return Err(raft::Error::ProposalDropped);
        }
        let number = self.proposals + 1;
        self.raw.propose(self.encode_context(number), data)?;
        self.proposals = number;
        Ok(number)
    }

    /// Starts a read that a quorum must confirm, and returns its number. [`Ready::reads`] reports
    /// the confirmation. None arrives if this node loses leadership, so retry when
    /// [`Consensus::term`] or [`Consensus::leader`] changes.
    ///
    /// # Errors
    /// Fails if this node is not the leader or has not committed an entry in its term yet.
    pub fn read(&mut self) -> Result<u64, String> {
        if !self.is_leader() || !self.raw.raft.commit_to_current_term() {
            return Err("this node is not the leader".into());
        }
        self.reads += 1;
        self.raw.read_index(self.encode_context(self.reads));
        Ok(self.reads)
    }

    /// Handles a message from the [`Ready::sends`] of member `from`. The caller must have
    /// authenticated the sender.
    ///
    /// # Errors
    /// Fails if the message is rejected. The error names the member, and the message is not
    /// applied.
    pub fn receive(&mut self, from: u64, bytes: &[u8]) -> Result<(), String> {
        if self.stale.is_some() || from == self.raft_id() || from == 0 {
            return Ok(());
        }
        let envelope = decode(bytes).map_err(|e| {
            format!(
                "failed to decode a message from member {from} (possibly from a newer version): {e}"
            )
        })?;
        match envelope {
            Envelope::Hello(hello) => {
                message_filter::check_position(from, &hello.position)?;
                self.handle_hello(from, &hello);
            }
            Envelope::Raft {
                from: incarnation,
                to,
                message,
            } => {
                let is_known = self.handshake.peer_incarnation(from) == Some(incarnation);
                if !is_known || to != self.handshake.incarnation() {
                    self.request_handshake(from);
                    return Ok(());
                }
                self.timeouts.record_message(from);
                // Dropping the message is safe, because the sender retries.
                if self.handshake.is_unverified() {
                    self.request_handshake(from);
                    return Ok(());
                }
                if self.restoring.is_some() {
                    return Ok(());
                }
                self.step_raft(from, &message)?;
            }
        }
        Ok(())
    }

    fn step_raft(&mut self, from: u64, bytes: &[u8]) -> Result<(), String> {
        let message = Message::decode(bytes)
            .map_err(|e| format!("failed to decode a message from member {from}: {e}"))?;
        let raft = &self.raw.raft;
        let progress = raft.prs().get(from);
        let local = LocalState {
            me: raft.id,
            term: raft.term,
            role: raft.state,
            leader: raft.leader_id,
            last_index: raft.raft_log.last_index(),
            matched: progress.map_or(0, |progress| progress.matched),
            is_writing: self.last_write > self.last_stored
                || raft.raft_log.persisted < raft.raft_log.last_index(),
            is_voter: raft.promotable(),
            is_member: progress.is_some(),
            vote_floor: self.vote_floor,
        };
        let log = &raft.raft_log;
        let committed_range = log.first_index() - 1..=log.committed;
        let term_of = |index| {
            committed_range
                .contains(&index)
                .then(|| log.term(index).ok())?
        };
        match message_filter::check(&message, from, &local, term_of) {
            Verdict::Drop => return Ok(()),
            Verdict::LogConflict(index, term) => {
                return Err(self.mark_stale(from, index, term));
            }
            Verdict::Reject(reason) => return Err(reason),
            Verdict::Accept => {}
        }
        let is_heartbeat_response = message.msg_type == MessageType::MsgHeartbeatResponse as i32;
        self.break_tie(&message);
        // An error only means that `raft` ignored the message.
        self.raw.step(message).ok();
        if is_heartbeat_response {
            self.check_snapshot_progress(from);
        }
        if let Some(floor) = self.vote_floor {
            let log = &self.raw.raft.raft_log;
            if (log.last_term(), log.last_index()) >= floor {
                self.vote_floor = None;
            }
        }
        Ok(())
    }

    /// Reports that the records of all readies up to `number` are durable.
    pub fn stored(&mut self, number: u64) {
        let Some(raft_number) = number.checked_sub(self.ready_offset) else {
            return;
        };
        self.last_stored = self.last_stored.max(number);
        self.writing_ticks = 0;
        self.raw.on_persist_ready(raft_number);
        if let Some((waits_for, index)) = self.restoring
            && waits_for <= number
        {
            self.restoring = None;
            self.raw.advance_apply_to(index);
        }
        while let Some((_, sends)) = self.deferred.pop_front_if(|(ready, _)| *ready <= number) {
            self.outbox.extend(sends);
        }
        self.campaign_if_sole_voter();
    }

    /// Reports whether writes fail, as opposed to being slow.
    pub(crate) fn set_disk_error(&mut self, has_error: bool) {
        self.has_disk_error = has_error;
    }

    fn is_disk_dead(&self) -> bool {
        if self.has_disk_error {
            self.writing_ticks >= DISK_ERROR_TICKS
        } else {
            self.writing_ticks >= DISK_STALL_TICKS
        }
    }

    /// Returns all work that has accumulated since the last call, or `None` if there is none.
    pub fn ready(&mut self) -> Option<Ready> {
        if !self.raw.has_ready() {
            if self.outbox.is_empty() {
                return None;
            }
            return Some(Ready {
                number: self.last_ready,
                sends: std::mem::take(&mut self.outbox),
                ..Ready::default()
            });
        }
        let mut raft_ready = self.raw.ready();
        let mut ready = Ready {
            number: self.ready_offset + raft_ready.number(),
            ..Ready::default()
        };
        self.last_ready = ready.number;
        self.restore_snapshot(&mut raft_ready, &mut ready);
        let must_sync = raft_ready.must_sync();
        if let Some(hard) = raft_ready.hs() {
            self.raw.mut_store().set_hard_state(*hard);
        }
        // Skip the write if only the commit index changed. The next election recovers it.
        if must_sync {
            ready.records.push(self.raw.store().hard_record());
        }
        let entries = raft_ready.take_entries();
        ready
            .records
            .extend(entries.iter().map(storage::entry_record));
        self.raw.mut_store().append(entries);
        ready.reads = self.confirmed_reads(raft_ready.take_read_states());
        ready
            .reads
            .retain(|confirmed| !self.timeouts.confirm_read(confirmed.read));
        let mut immediate = raft_ready.take_messages();
        let mut deferred = raft_ready.take_persisted_messages();
        if !self.is_disk_dead() {
            // Heartbeat responses promise nothing, so send them now. Otherwise slow follower disks
            // would make the leader step down.
            let heartbeat_response = MessageType::MsgHeartbeatResponse as i32;
            immediate
                .extend(deferred.extract_if(.., |message| message.msg_type == heartbeat_response));
        }
        let immediate = self.wrap_messages(immediate);
        let deferred = self.wrap_messages(deferred);
        let committed = raft_ready.take_committed_entries();
        self.raw.advance_append_async(raft_ready);
        self.apply_committed(committed, &mut ready);
        if !ready.records.is_empty() {
            self.last_write = ready.number;
        }
        self.outbox.extend(immediate);
        match self.last_write > self.last_stored {
            true if deferred.is_empty() => {}
            true => self.deferred.push_back((self.last_write, deferred)),
            false => {
                self.outbox.extend(deferred);
                // `raft` remembers each ready until it is reported, also that of a mere heartbeat.
                self.raw.on_persist_ready(ready.number - self.ready_offset);
            }
        }
        ready.sends = std::mem::take(&mut self.outbox);
        self.campaign_if_sole_voter();
        Some(ready)
    }

    /// Starts an election if this member is the only voter and has no pending writes. A single
    /// voter has no election timer.
    fn campaign_if_sole_voter(&mut self) {
        let is_sole = self.voters() == [self.raft_id()];
        if is_sole
            && !self.is_leader()
            && self.last_write <= self.last_stored
            && self.stale.is_none()
        {
            // `raft` refuses while a membership change is unapplied.
            self.raw.campaign().ok();
        }
    }

    /// Replaces the log and the state with the leader's snapshot, if `raft_ready` has one.
    fn restore_snapshot(&mut self, raft_ready: &mut raft::Ready, ready: &mut Ready) {
        let snapshot = raft_ready.snapshot();
        let metadata = snapshot.get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        if index == 0 {
            return;
        }
        let members = Members {
            voters: metadata.get_conf_state().voters.clone(),
            learners: metadata.get_conf_state().learners.clone(),
        };
        let state = snapshot.data.clone();
        let store = self.raw.mut_store();
        store.restore(index, term, members);
        ready.records.push(Record::Snapshot {
            index,
            term,
            voters: store.members().voters.clone(),
            state: state.clone(),
        });
        ready.records.push(store.members_record());
        ready.members = Some(store.members().clone());
        ready.restored = Some(state);
        self.restoring = Some((ready.number, index));
        self.applied = index;
        // The snapshot supersedes the entries that were in the log at startup.
        self.startup_index = self.startup_index.min(index);
    }

    fn apply_committed(&mut self, committed: Vec<Entry>, ready: &mut Ready) {
        let Some(last) = committed.last().map(|entry| entry.index) else {
            return;
        };
        for entry in committed {
            let proposal = self.decode_own_context(&entry.context);
            let index = entry.index;
            if entry.entry_type != EntryType::EntryNormal as i32 {
                ready.changed.push(MembershipChange { index, proposal });
                if self.apply_membership_change(&entry) {
                    ready.members = Some(self.members().clone());
                }
            } else if !entry.data.is_empty() {
                ready.committed.push(CommittedEntry {
                    index,
                    proposal,
                    data: entry.data,
                });
            }
        }
        if ready.members.is_some() {
            ready.records.push(self.raw.store().members_record());
        }
        self.applied = last;
        self.raw.advance_apply_to(last);
    }

    fn confirmed_reads(&self, states: Vec<raft::ReadState>) -> Vec<ConfirmedRead> {
        let reads = states.into_iter().filter_map(|state| {
            Some(ConfirmedRead {
                read: self.decode_own_context(&state.request_ctx)?,
                index: state.index,
            })
        });
        reads.collect()
    }

    /// Wraps each message in an envelope for the recipient's incarnation. If that is unknown, drops
    /// the message and starts a handshake.
    fn wrap_messages(&mut self, messages: Vec<Message>) -> Outbox {
        let mut outbox = Vec::new();
        for message in messages {
            let to = message.to;
            if message.msg_type == MessageType::MsgSnapshot as i32 {
                self.snapshots_in_flight.insert(to, 0);
            }
            match self.handshake.peer_incarnation(to) {
                None => self.request_handshake(to),
                Some(incarnation) => {
                    let envelope = Envelope::Raft {
                        from: self.handshake.incarnation(),
                        to: incarnation,
                        message: message.encode_to_vec(),
                    };
                    outbox.push((to, encode(&envelope)));
                }
            }
        }
        outbox
    }

    /// Compacts the log and returns the records that replace it on disk. `state` must include every
    /// entry that was returned as committed.
    pub fn compact(&mut self, state: Vec<u8>) -> Vec<Record> {
        let applied = self.applied;
        self.raw.mut_store().compact(applied);
        let store = self.raw.store();
        let voters = store.members().voters.clone();
        let mut records = vec![
            Record::Identity {
                node: self.node.clone(),
                raft_id: self.raw.raft.id,
                voters: voters.clone(),
            },
            Record::Snapshot {
                index: applied,
                term: store.snapshot_term(),
                voters,
                state,
            },
        ];
        records.extend(store.records());
        records
    }

    /// Returns the number of entries since the last snapshot.
    pub fn entries_since_snapshot(&self) -> u64 {
        self.raw.store().entries_since_snapshot()
    }

    /// Returns true once the entries that were in the log at startup are applied. A leader must
    /// also have committed an entry of its own term, and a follower must know a leader.
    pub fn has_caught_up(&self) -> bool {
        if self.is_leader() {
            self.applied > self.startup_index && self.raw.raft.commit_to_current_term()
        } else {
            self.leader().is_some() && self.applied >= self.startup_index
        }
    }
    /// Returns the index of the last entry returned as committed.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Returns the term of the last entry returned as committed.
    pub(crate) fn applied_term(&self) -> u64 {
        let log = &self.raw.raft.raft_log;
        log.term(self.applied).unwrap_or_default()
    }
    /// Returns true if the entry was already in the log at startup.
    pub fn was_found(&self, index: u64) -> bool {
        index <= self.startup_index
    }
    /// Returns the index and data of every entry since the last snapshot.
    pub fn log(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.raw.store().log()
    }

    pub fn node(&self) -> &NodeId {
        &self.node
    }
    pub fn raft_id(&self) -> u64 {
        self.raw.raft.id
    }
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.stale.is_none()
    }
    /// Returns the Raft ID of the leader, if this member knows one.
    pub fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != 0)
    }
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }
    /// Returns true if this member is the only voter and there are no learners.
    pub fn is_alone(&self) -> bool {
        self.raw.store().is_alone(self.raw.raft.id)
    }
    /// Returns true while this member is unverified and waits for the log positions of its peers.
    pub fn is_in_doubt(&self) -> bool {
        self.handshake.is_unverified()
    }
    /// Returns the reason if this member's disk was found to be older than the cluster. A stale
    /// member does nothing. The caller must discard its log and state and call [`Consensus::join`]
    /// with the same Raft ID.
    pub fn stale(&self) -> Option<&str> {
        self.stale.as_deref()
    }

    fn encode_context(&self, number: u64) -> Vec<u8> {
        let mut context = self.epoch.to_le_bytes().to_vec();
        context.extend_from_slice(&number.to_le_bytes());
        context
    }

    fn decode_own_context(&self, context: &[u8]) -> Option<u64> {
        let (epoch, number) = context.split_at_checked(8)?;
        let epoch = u64::from_le_bytes(epoch.try_into().ok()?);
        let number = u64::from_le_bytes(number.try_into().ok()?);
        (epoch == self.epoch).then_some(number)
    }
}

#[cfg(test)]
mod tests;
