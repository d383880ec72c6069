//! Starts a Raft member: by bootstrap, by joining, from its log or a backup, or as a forced new
//! cluster.
//!
//! Invariant: a member starts unverified unless it is the only voter.

use super::*;
use raft::Config;

impl Consensus {
    /// Creates a cluster with this node as its only member. The returned records must be the first
    /// in the log.
    ///
    /// # Errors
    /// Fails if `raft` rejects the configuration.
    pub fn bootstrap(
        node: NodeId,
        raft_id: u64,
        epoch: u64,
    ) -> Result<(Self, Vec<Record>), raft::Error> {
        Self::create(node, raft_id, epoch, vec![raft_id])
    }

    /// Creates a member that waits to receive the membership from an existing cluster. `raft_id` is
    /// the ID that the cluster assigned. The returned records must be the first in the log.
    ///
    /// # Errors
    /// Fails if `raft` rejects the configuration.
    pub fn join(
        node: NodeId,
        raft_id: u64,
        epoch: u64,
    ) -> Result<(Self, Vec<Record>), raft::Error> {
        Self::create(node, raft_id, epoch, Vec::new())
    }

    fn create(
        node: NodeId,
        raft_id: u64,
        epoch: u64,
        voters: Vec<u64>,
    ) -> Result<(Self, Vec<Record>), raft::Error> {
        let identity = Record::Identity {
            node: node.clone(),
            raft_id,
            voters: voters.clone(),
        };
        let consensus = Self::start(node, raft_id, epoch, Store::new(voters), None)?;
        Ok((consensus, vec![identity]))
    }

    /// Recovers a member from its log records. Also returns the state in the log's snapshot, if
    /// any. Returns `None` if the log is empty.
    ///
    /// # Errors
    /// Fails if the records are inconsistent.
    #[allow(clippy::type_complexity, reason = "the only caller destructures it")]
    pub fn recover(
        records: Vec<Record>,
        epoch: u64,
    ) -> Result<Option<(Self, Option<Vec<u8>>)>, String> {
        let mut records = records.into_iter();
        let (node, raft_id, voters) = match records.next() {
            None => return Ok(None),
            Some(Record::Identity {
                node,
                raft_id,
                voters,
            }) => (node, raft_id, voters),
            Some(_) => return Err("it does not begin with an identity".into()),
        };
        let mut store = Store::new(voters);
        for record in records {
            store.replay(record)?;
        }
        store.finish_replay();
        let snapshot = store.take_snapshot_state();
        let consensus =
            Self::start(node, raft_id, epoch, store, None).map_err(|e| e.to_string())?;
        Ok(Some((consensus, snapshot)))
    }

    /// Creates a cluster with this node as its only member, whose log starts with `state` at
    /// `index`. `term` is the last known term of the cluster that it replaces. The returned records
    /// must be the first in the log.
    pub(crate) fn restore(
        node: NodeId,
        raft_id: u64,
        epoch: u64,
        (term, index): (u64, u64),
        state: Vec<u8>,
    ) -> Result<(Self, Vec<Record>), raft::Error> {
        let term = super::handshake::restored_term(term, epoch as u32);
        let voters = vec![raft_id];
        let mut store = Store::new(voters.clone());
        store.restore(index, term, store.members().clone());
        store.force_alone(raft_id, term);
        let records = vec![
            Record::Identity {
                node: node.clone(),
                raft_id,
                voters: voters.clone(),
            },
            Record::Snapshot {
                index,
                term,
                voters,
                state,
            },
            store.members_record(),
            store.hard_record(),
        ];
        Ok((Self::start(node, raft_id, epoch, store, None)?, records))
    }

    /// Implements `init --force-new-cluster`: makes this member the only one and keeps its entire
    /// log, committed or not. The other members must never rejoin under their old IDs. Append the
    /// returned records to the log.
    ///
    /// # Errors
    /// Fails if `raft` rejects the configuration.
    pub fn force_alone(self) -> Result<(Self, Vec<Record>), raft::Error> {
        let Self {
            node,
            mut raw,
            epoch,
            applied,
            last_ready,
            ..
        } = self;
        let raft_id = raw.raft.id;
        let term = raw.raft.term;
        let mut store = std::mem::replace(raw.mut_store(), Store::new(Vec::new()));
        let new_term = super::handshake::forced_term(term, epoch as u32);
        store.force_alone(raft_id, new_term);
        let records = vec![store.hard_record(), store.members_record()];
        let mut restarted = Self::start(node, raft_id, epoch, store, Some(applied))?;
        restarted.ready_offset = last_ready;
        Ok((restarted, records))
    }

    fn start(
        node: NodeId,
        raft_id: u64,
        epoch: u64,
        store: Store,
        applied: Option<u64>,
    ) -> Result<Self, raft::Error> {
        let applied = applied.unwrap_or(store.snapshot_index());
        let config = Config {
            id: raft_id,
            election_tick: *ELECTION_TICKS.start(),
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: *ELECTION_TICKS.start(),
            max_election_tick: *ELECTION_TICKS.end() + 1,
            applied,
            // Pre-vote keeps an isolated node from deposing a working leader. Check-quorum makes an
            // isolated leader step down.
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 64,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let is_sole = store.members().voters == [raft_id];
        let startup_index = store.last();
        let mut raw = RawNode::new(&config, store, &logger)?;
        if is_sole {
            let term = raw.raft.term;
            if term > 0 {
                // Add a random offset, because another incarnation may have started from the same
                // term.
                raw.raft.become_follower(term + (epoch & 0xffff), 0);
            }
            raw.campaign()?;
        }
        let mut consensus = Self {
            node,
            raw,
            proposals: 0,
            reads: 0,
            startup_index,
            epoch,
            handshake: Handshake::new(epoch, !is_sole),
            vote_floor: None,
            vote_floor_ticks: 0,
            stale: None,
            timeouts: Timeouts::default(),
            ready_offset: 0,
            last_ready: 0,
            last_write: 0,
            last_stored: 0,
            writing_ticks: 0,
            has_disk_error: false,
            outbox: Vec::new(),
            deferred: VecDeque::new(),
            applied,
            restoring: None,
            snapshots_in_flight: BTreeMap::new(),
        };
        consensus.request_positions();
        Ok(consensus)
    }
}
