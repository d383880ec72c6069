//! Rejects Raft messages that are invalid or would make the `raft` crate panic.
//!
//! | `raft` panics on | This module blocks |
//! |---|---|
//! | unknown message and entry types | any unknown type |
//! | empty proposals, reads without context | proposals and reads from peers (the engine forwards them to the leader) |
//! | a commit index past the last entry (`to_commit out of range`) | heartbeats with such an index |
//! | gaps in entries, or overwritten committed entries | non-consecutive entries, decreasing terms |
//! | entries after a position that it lacks | a previous term of 0, except at index 0 |
//! | a snapshot with no or invalid voters | duplicate members, joint configurations |
//! | overflow of a reject hint (`+ 1`) | responses past the leader's last index |
//! | overflow of a term (`+ 1`) | unreachably high terms, also in handshakes |
//! | an election won with unpersisted entries | vote responses and `MsgTimeoutNow` during a write |
//!
//! Invariant: accepted messages may be passed to `raft` in any order, any number of times.
//! The checks are pure and use only the message and [`LocalState`].

use super::handshake::LogPosition;
use raft::StateRole;
use raft::prelude::*;
use std::collections::BTreeSet;

/// Upper bound for terms and indexes. No cluster reaches it, even with term jumps.
const TERM_MAX: u64 = 1 << 62;

/// Maximum number of members in a snapshot or handshake message.
const MEMBERS_MAX: usize = 64;

/// The local Raft state that the checks need.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalState {
    pub(super) me: u64,
    pub(super) term: u64,
    pub(super) role: StateRole,
    pub(super) leader: u64,
    pub(super) last_index: u64,
    /// The sender's match index, as tracked by this leader.
    pub(super) matched: u64,
    /// Some records or entries are not durable yet.
    pub(super) is_writing: bool,
    pub(super) is_voter: bool,
    /// The sender is a voter or a learner.
    pub(super) is_member: bool,
    /// This member votes only for candidates whose log reaches this (term, index).
    pub(super) vote_floor: Option<(u64, u64)>,
}

/// What to do with a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// The message is late or cannot be handled now. The sender will retry.
    Drop,
    /// The message is invalid.
    Reject(String),
    /// The leader's log conflicts with an entry that this member has committed: (index, the
    /// leader's term).
    LogConflict(u64, u64),
}

use Verdict::{Accept, Drop, LogConflict, Reject};

/// Decides what to do with `message`. `term_of` returns the term of a committed entry, if known.
pub(super) fn check(
    message: &Message,
    from: u64,
    local: &LocalState,
    term_of: impl Fn(u64) -> Option<u64>,
) -> Verdict {
    let Some(kind) = MessageType::from_i32(message.msg_type) else {
        return reject(
            message,
            "unknown message type (possibly from a newer version)",
        );
    };
    if message.from != from || message.to != local.me || from == local.me {
        return reject(message, "wrong sender or recipient ID");
    }
    if message.term == 0 || message.term > TERM_MAX {
        return reject(message, "invalid term");
    }
    // A leader ignores non-members, so that a member that was removed or excluded by a forced new
    // cluster cannot depose it.
    if local.role == StateRole::Leader && !local.is_member {
        return Drop;
    }
    match kind {
        MessageType::MsgAppend => check_append(message, local, term_of),
        MessageType::MsgHeartbeat if message.commit > local.last_index => {
            reject(message, "its commit index is past this member's last entry")
        }
        MessageType::MsgHeartbeat => Accept,
        MessageType::MsgSnapshot => check_snapshot(message),
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            let end = (message.log_term, message.index);
            match local.vote_floor {
                Some(floor) if end < floor => Drop,
                _ => Accept,
            }
        }
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
            check_can_win(local)
        }
        MessageType::MsgTimeoutNow => {
            let is_leader = message.term == local.term && from == local.leader;
            if is_leader && local.vote_floor.is_none() {
                check_can_win(local)
            } else {
                Drop
            }
        }
        MessageType::MsgAppendResponse => check_append_response(message, local),
        MessageType::MsgHeartbeatResponse => Accept,
        _ => reject(message, "this type is not accepted from peers"),
    }
}

/// Validates the log position in a handshake message, from which this member derives its voting
/// restrictions.
pub(super) fn check_position(from: u64, position: &LogPosition) -> Result<(), String> {
    let terms = [position.last_term, position.commit_term];
    let indexes = [position.last_index, position.commit];
    let is_valid = position.term <= TERM_MAX
        && terms.iter().all(|term| *term <= position.term)
        && indexes.iter().all(|index| *index <= TERM_MAX)
        && position.voters.len() <= MEMBERS_MAX;
    if is_valid {
        Ok(())
    } else {
        Err(format!(
            "a handshake from member {from} is refused: invalid log position"
        ))
    }
}

/// Drops a message that could win an election, unless this member is a voter with no pending
/// writes. `raft` panics if it wins with unpersisted entries.
fn check_can_win(local: &LocalState) -> Verdict {
    if local.is_writing || !local.is_voter {
        Drop
    } else {
        Accept
    }
}

fn check_append(
    message: &Message,
    local: &LocalState,
    term_of: impl Fn(u64) -> Option<u64>,
) -> Verdict {
    let mut last = (message.log_term, message.index);
    // `raft` reports term 0 for any index that it lacks, so such a position would match.
    let lacks_term = last.0 == 0 && last.1 != 0;
    if last.1 > TERM_MAX || last.0 > message.term || lacks_term {
        return reject(message, "invalid previous index or term");
    }
    for entry in &message.entries {
        let follows = entry.index == last.1 + 1 && entry.term >= last.0.max(1);
        if !follows || entry.term > message.term {
            return reject(message, "its entries are not consecutive");
        }
        if EntryType::from_i32(entry.entry_type).is_none() {
            return reject(
                message,
                "unknown entry type (possibly from a newer version)",
            );
        }
        last = (entry.term, entry.index);
    }
    if message.term < local.term {
        return Accept;
    }
    let previous = (message.index, message.log_term);
    let entries = message
        .entries
        .iter()
        .map(|entry| (entry.index, entry.term));
    let conflicts = |(index, term): &(u64, u64)| term_of(*index).is_some_and(|own| own != *term);
    match std::iter::once(previous).chain(entries).find(conflicts) {
        Some((index, term)) => LogConflict(index, term),
        None => Accept,
    }
}

fn check_snapshot(message: &Message) -> Verdict {
    let Some(metadata) = message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref())
    else {
        return reject(message, "the snapshot has no metadata");
    };
    let Some(members) = &metadata.conf_state else {
        return reject(message, "the snapshot has no membership configuration");
    };
    if metadata.index == 0 || metadata.index > TERM_MAX {
        return reject(message, "invalid snapshot index");
    }
    if metadata.term == 0 || metadata.term > message.term {
        return reject(message, "invalid snapshot term");
    }
    let ids = || members.voters.iter().chain(&members.learners);
    let distinct: BTreeSet<_> = ids().collect();
    let is_not_joint = members.voters_outgoing.is_empty()
        && members.learners_next.is_empty()
        && !members.auto_leave;
    let is_valid = !members.voters.is_empty()
        && distinct.len() == ids().count()
        && distinct.len() <= MEMBERS_MAX
        && !distinct.contains(&0);
    if is_not_joint && is_valid {
        Accept
    } else {
        reject(
            message,
            "the snapshot's membership configuration is invalid",
        )
    }
}

fn check_append_response(message: &Message, local: &LocalState) -> Verdict {
    if message.request_snapshot != 0 {
        return reject(message, "snapshot requests are not supported");
    }
    // Outside the leader's current term, a response can only reveal a newer term.
    if local.role != StateRole::Leader || message.term != local.term {
        return Accept;
    }
    if message.index > local.last_index
        || (message.reject && message.reject_hint > local.last_index)
    {
        return reject(message, "its index is past the leader's last entry");
    }
    // The rejection predates the follower's match index. `raft` would move the next index back
    // below the match index (fixed upstream, but not released).
    if message.reject && message.reject_hint < local.matched {
        Drop
    } else {
        Accept
    }
}

fn reject(message: &Message, reason: &str) -> Verdict {
    Reject(format!(
        "a message of type {} from member {} in term {} is refused: {reason}",
        message.msg_type, message.from, message.term
    ))
}
