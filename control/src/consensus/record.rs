//! Inputs and outputs of the consensus module: log records, and the work that Raft requests.
//!
//! Invariant: records are replayed in the order in which they were produced. Each one is valid only
//! after its predecessors.

use serde::{Deserialize, Serialize};
use skep_model::NodeId;

/// A record of the on-disk log, written in batches. Only append variants and never change one,
/// because logs of older builds must stay readable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// This manager's node ID and Raft ID. The first record of every log.
    Identity {
        node: NodeId,
        raft_id: u64,
        /// The initial voters. Empty for a joining member, which knows none yet.
        voters: Vec<u64>,
    },
    Hard {
        term: u64,
        vote: u64,
        commit: u64,
    },
    /// A log entry. It replaces all entries with the same or a higher index.
    Entry {
        kind: i32,
        term: u64,
        index: u64,
        #[serde(with = "skep_model::serde_bytes")]
        data: Vec<u8>,
        #[serde(with = "skep_model::serde_bytes")]
        context: Vec<u8>,
    },
    /// The cluster state after entry `index`.
    Snapshot {
        index: u64,
        term: u64,
        voters: Vec<u64>,
        #[serde(with = "skep_model::serde_bytes")]
        state: Vec<u8>,
    },
    /// The membership after entry `index`, including all changes up to it.
    Members {
        index: u64,
        voters: Vec<u64>,
        learners: Vec<u64>,
        /// A new member cannot derive the membership from the entries up to this index, so it needs
        /// a snapshot.
        floor: u64,
    },
}

/// A committed entry.
#[derive(Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    pub index: u64,
    /// The number from [`super::Consensus::propose`], if this incarnation proposed the entry.
    pub proposal: Option<u64>,
    pub data: Vec<u8>,
}

/// A committed membership change.
#[derive(Debug, PartialEq, Eq)]
pub struct MembershipChange {
    pub index: u64,
    /// The proposal number, if this incarnation proposed the change.
    pub proposal: Option<u64>,
}

/// The Raft membership. Both lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: Vec<u64>,
    /// Members that receive the log but do not vote.
    pub learners: Vec<u64>,
}

/// A read that a quorum has confirmed. It may be served once `index` is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedRead {
    /// The number from [`super::Consensus::read`].
    pub read: u64,
    pub index: u64,
}

/// A member's replication progress, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The highest index that the member has persisted.
    pub matched: u64,
    /// The leader's last index.
    pub last: u64,
    /// The member responded within the last election timeout or was just added.
    pub is_active: bool,
    /// A snapshot is being sent to the member.
    pub is_restoring: bool,
}

impl Progress {
    /// Returns true if the member lags by no more than the entries normally in flight.
    pub fn is_caught_up(&self) -> bool {
        self.matched > 0 && self.last.saturating_sub(self.matched) <= CAUGHT_UP_LAG_MAX
    }
}

/// Maximum number of entries in flight to a member that counts as caught up.
const CAUGHT_UP_LAG_MAX: u64 = 16;

/// Work for the caller, in this order: restore the snapshot, apply the entries, write the records.
/// Messages may be sent at any time.
#[derive(Debug, Default)]
pub struct Ready {
    pub records: Vec<Record>,
    /// Pass this to [`super::Consensus::stored`] once `records` are durable.
    pub number: u64,
    /// A snapshot from the leader that replaces this node's state. It never comes with committed
    /// entries.
    pub restored: Option<Vec<u8>>,
    pub committed: Vec<CommittedEntry>,
    pub changed: Vec<MembershipChange>,
    /// The new membership, if it has changed.
    pub members: Option<Members>,
    pub reads: Vec<ConfirmedRead>,
    /// Messages for each recipient's `receive`, with its Raft ID. A vote or acknowledgement appears
    /// only after the records that it depends on were reported as stored.
    pub sends: Vec<(u64, Vec<u8>)>,
}

#[cfg(test)]
mod compat {
    use super::Record;
    use raft::prelude::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Record>("raft-log-record");
    }

    #[track_caller]
    fn check_protobuf<M: prost::Message + Default + PartialEq>(name: &str, message: &M) {
        let bytes = message.encode_to_vec();
        skep_compat::bytes(name, &bytes);
        assert_eq!(M::decode(bytes.as_slice()).as_ref(), Ok(message));
    }

    /// Covers the messages of the `raft` crate, with every field set.
    #[test]
    fn protobuf_encoding_matches_format_1() {
        let entry = Entry {
            entry_type: EntryType::EntryConfChange.into(),
            term: 1,
            index: 2,
            data: vec![3],
            context: vec![4],
            sync_log: true,
        };
        let conf_state = ConfState {
            voters: vec![5, 6],
            learners: vec![7],
            voters_outgoing: vec![8],
            learners_next: vec![9],
            auto_leave: true,
        };
        let snapshot = Snapshot {
            data: vec![10],
            metadata: Some(SnapshotMetadata {
                conf_state: Some(conf_state),
                index: 11,
                term: 12,
            }),
        };
        let message = Message {
            msg_type: MessageType::MsgSnapshot.into(),
            to: 13,
            from: 14,
            term: 15,
            log_term: 16,
            index: 17,
            entries: vec![entry],
            commit: 18,
            commit_term: 19,
            snapshot: Some(snapshot),
            request_snapshot: 20,
            reject: true,
            reject_hint: 21,
            context: vec![22],
            deprecated_priority: 23,
            priority: 24,
        };
        check_protobuf("raft-message", &message);
        let change = ConfChange {
            change_type: ConfChangeType::AddLearnerNode.into(),
            node_id: 1,
            context: vec![2],
            id: 3,
        };
        check_protobuf("raft-conf-change", &change);
    }
}
