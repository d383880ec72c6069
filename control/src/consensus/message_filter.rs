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
//! The checks are pure and use only the message and [`Facts`].

use super::handshake::Standing;
use raft::StateRole;
use raft::prelude::*;
use std::collections::BTreeSet;

/// Upper bound for terms and indexes. No cluster reaches it, even with term jumps.
const TERM_MAX: u64 = 1 << 62;

/// Maximum number of members in a snapshot or handshake message.
const MEMBERS_MAX: usize = 64;

/// The local Raft state that the checks need.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) me: u64,
    pub(super) term: u64,
    pub(super) role: StateRole,
    pub(super) leader: u64,
    pub(super) last: u64,
    /// The sender's match index, as tracked by this leader.
    pub(super) matched: u64,
    /// Some records or entries are not durable yet.
    pub(super) is_writing: bool,
    pub(super) is_voter: bool,
    /// The sender is a voter or a learner.
    pub(super) is_member: bool,
    /// This member votes only for candidates whose log reaches this (term, index).
    pub(super) floor: Option<(u64, u64)>,
}

/// What to do with a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Take,
    /// The message is late or cannot be handled now. The sender will retry.
    Drop,
    /// The message is invalid.
    Refuse(String),
    /// The leader's log conflicts with an entry that this member has committed: (index, the
    /// leader's term).
    Contradiction(u64, u64),
}

use Verdict::{Contradiction, Drop, Refuse, Take};

/// Decides what to do with `message`. `term_of` returns the term of a committed entry, if known.
pub(super) fn check(
    message: &Message,
    from: u64,
    facts: &Facts,
    term_of: impl Fn(u64) -> Option<u64>,
) -> Verdict {
    let Some(kind) = MessageType::from_i32(message.msg_type) else {
        return refuse(
            message,
            "unknown message type (possibly from a newer version)",
        );
    };
    if message.from != from || message.to != facts.me || from == facts.me {
        return refuse(message, "it is not between these two members");
    }
    if message.term == 0 || message.term > TERM_MAX {
        return refuse(message, "its term makes no sense");
    }
    // A leader ignores non-members, so that a member that was removed or excluded by a forced new
    // cluster cannot depose it.
    if facts.role == StateRole::Leader && !facts.is_member {
        return Drop;
    }
    match kind {
        MessageType::MsgAppend => append(message, facts, term_of),
        MessageType::MsgHeartbeat if message.commit > facts.last => refuse(
            message,
            "it takes for granted what this member does not have",
        ),
        MessageType::MsgHeartbeat => Take,
        MessageType::MsgSnapshot => snapshot(message),
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            let end = (message.log_term, message.index);
            match facts.floor {
                Some(floor) if end < floor => Drop,
                _ => Take,
            }
        }
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
            may_win(facts)
        }
        MessageType::MsgTimeoutNow => {
            let is_leader = message.term == facts.term && from == facts.leader;
            match is_leader && facts.floor.is_none() {
                true => may_win(facts),
                false => Drop,
            }
        }
        MessageType::MsgAppendResponse => appended(message, facts),
        MessageType::MsgHeartbeatResponse => Take,
        _ => refuse(message, "it is no message between members"),
    }
}

/// Validates the log position in a handshake message, from which this member derives its voting
/// restrictions.
pub(super) fn check_standing(from: u64, said: &Standing) -> Result<(), String> {
    let ends = [said.last_term, said.commit_term];
    let places = [said.last_index, said.commit];
    let is_sound = said.term <= TERM_MAX
        && ends.iter().all(|term| *term <= said.term)
        && places.iter().all(|index| *index <= TERM_MAX)
        && said.voters.len() <= MEMBERS_MAX;
    match is_sound {
        true => Ok(()),
        false => Err(format!(
            "a greeting from member {from} is refused: where it stands makes no sense"
        )),
    }
}

/// Drops a message that could win an election, unless this member is a voter with no pending
/// writes. `raft` panics if it wins with unpersisted entries.
fn may_win(facts: &Facts) -> Verdict {
    match facts.is_writing || !facts.is_voter {
        true => Drop,
        false => Take,
    }
}

fn append(message: &Message, facts: &Facts, term_of: impl Fn(u64) -> Option<u64>) -> Verdict {
    let mut last = (message.log_term, message.index);
    // `raft` reports term 0 for any index that it lacks, so such a position would match.
    let is_nowhere = last.0 == 0 && last.1 != 0;
    if last.1 > TERM_MAX || last.0 > message.term || is_nowhere {
        return refuse(message, "its place makes no sense");
    }
    for entry in &message.entries {
        let follows = entry.index == last.1 + 1 && entry.term >= last.0.max(1);
        if !follows || entry.term > message.term {
            return refuse(message, "its entries are not consecutive");
        }
        if EntryType::from_i32(entry.entry_type).is_none() {
            return refuse(
                message,
                "unknown entry type (possibly from a newer version)",
            );
        }
        last = (entry.term, entry.index);
    }
    if message.term < facts.term {
        return Take;
    }
    let place = (message.index, message.log_term);
    let entries = message
        .entries
        .iter()
        .map(|entry| (entry.index, entry.term));
    let is_other = |(index, term): &(u64, u64)| term_of(*index).is_some_and(|own| own != *term);
    match std::iter::once(place).chain(entries).find(is_other) {
        Some((index, term)) => Contradiction(index, term),
        None => Take,
    }
}

fn snapshot(message: &Message) -> Verdict {
    let Some(metadata) = message
        .snapshot
        .as_ref()
        .and_then(|of| of.metadata.as_ref())
    else {
        return refuse(message, "it says not what it is of");
    };
    let Some(members) = &metadata.conf_state else {
        return refuse(message, "the snapshot has no membership configuration");
    };
    if metadata.index == 0 || metadata.index > TERM_MAX {
        return refuse(message, "its index makes no sense");
    }
    if metadata.term == 0 || metadata.term > message.term {
        return refuse(message, "its entry's term makes no sense");
    }
    let ids = || members.voters.iter().chain(&members.learners);
    let distinct: BTreeSet<_> = ids().collect();
    let is_plain = members.voters_outgoing.is_empty()
        && members.learners_next.is_empty()
        && !members.auto_leave;
    let is_sound = !members.voters.is_empty()
        && distinct.len() == ids().count()
        && distinct.len() <= MEMBERS_MAX
        && !distinct.contains(&0);
    match is_plain && is_sound {
        true => Take,
        false => refuse(
            message,
            "the snapshot's membership configuration is invalid",
        ),
    }
}

fn appended(message: &Message, facts: &Facts) -> Verdict {
    if message.request_snapshot != 0 {
        return refuse(message, "snapshot requests are not supported");
    }
    // Outside the leader's current term, a response can only reveal a newer term.
    if facts.role != StateRole::Leader || message.term != facts.term {
        return Take;
    }
    if message.index > facts.last || (message.reject && message.reject_hint > facts.last) {
        return refuse(message, "it is about what the leader does not have");
    }
    // The rejection predates the follower's match index. `raft` would move the next index back
    // below the match index (fixed upstream, but not released).
    match message.reject && message.reject_hint < facts.matched {
        true => Drop,
        false => Take,
    }
}

fn refuse(message: &Message, reason: &str) -> Verdict {
    Refuse(format!(
        "a message of type {} from member {} in term {} is refused: {reason}",
        message.msg_type, message.from, message.term
    ))
}
