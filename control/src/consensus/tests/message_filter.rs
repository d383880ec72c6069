//! Tests that messages that would make `raft` panic are rejected: each row of the table in
//! `message_filter`, and random input.

use super::simulation::Simulation;
use crate::consensus::*;

type Forge = fn(&mut Message);

/// Invalid messages: a description, the message type, and a function that corrupts the message.
const FORGED: &[(&str, MessageType, Forge)] = &[
    ("a kind that does not exist", MessageType::MsgAppend, |m| {
        m.msg_type = 99
    }),
    ("a wrong sender", MessageType::MsgAppend, |m| m.from = 3),
    ("a wrong recipient", MessageType::MsgAppend, |m| m.to = 3),
    ("no term", MessageType::MsgHeartbeat, |m| m.term = 0),
    ("the maximum term", MessageType::MsgHeartbeat, |m| {
        m.term = u64::MAX
    }),
    ("a commit out of range", MessageType::MsgHeartbeat, |m| {
        m.commit = 1 << 40
    }),
    ("a local message", MessageType::MsgHup, |_| {}),
    (
        "a proposal without entries",
        MessageType::MsgPropose,
        |_| {},
    ),
    ("a read without context", MessageType::MsgReadIndex, |_| {}),
    ("a read response", MessageType::MsgReadIndexResp, |_| {}),
    (
        "a leadership transfer request",
        MessageType::MsgTransferLeader,
        |_| {},
    ),
    ("entries with a gap", MessageType::MsgAppend, |m| {
        m.entries = vec![entry(1, m.index + 3)]
    }),
    ("decreasing terms", MessageType::MsgAppend, |m| {
        m.term += 1;
        m.entries = vec![entry(m.term, m.index + 1), entry(m.term - 1, m.index + 2)];
    }),
    ("entries of a later term", MessageType::MsgAppend, |m| {
        m.entries = vec![entry(m.term + 1, m.index + 1)];
    }),
    ("an entry of an unknown kind", MessageType::MsgAppend, |m| {
        m.entries = vec![entry(m.term, m.index + 1)];
        m.entries[0].entry_type = 77;
    }),
    ("the maximum index", MessageType::MsgAppend, |m| {
        m.index = u64::MAX;
        m.entries = vec![entry(m.term, 0)];
    }),
    (
        "a previous index without a term",
        MessageType::MsgAppend,
        |m| {
            m.index = 1 << 40;
            m.log_term = 0;
            m.entries = vec![entry(m.term, m.index + 1)];
        },
    ),
    ("a missing snapshot", MessageType::MsgSnapshot, |_| {}),
    ("a snapshot without voters", MessageType::MsgSnapshot, |m| {
        m.snapshot = snapshot(&[], &[])
    }),
    ("a voter twice", MessageType::MsgSnapshot, |m| {
        m.snapshot = snapshot(&[1, 1], &[])
    }),
    ("voter and learner", MessageType::MsgSnapshot, |m| {
        m.snapshot = snapshot(&[1, 2], &[2])
    }),
    ("member ID 0", MessageType::MsgSnapshot, |m| {
        m.snapshot = snapshot(&[0, 2], &[])
    }),
    ("a joint configuration", MessageType::MsgSnapshot, |m| {
        m.snapshot = snapshot(&[1, 2], &[]);
        m.mut_snapshot()
            .mut_metadata()
            .mut_conf_state()
            .voters_outgoing = vec![3];
    }),
];

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        term,
        index,
        ..Entry::default()
    }
}

fn snapshot(voters: &[u64], learners: &[u64]) -> Option<Snapshot> {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = 1 << 30;
    metadata.term = 1;
    metadata.mut_conf_state().voters = voters.to_vec();
    metadata.mut_conf_state().learners = learners.to_vec();
    Some(snapshot)
}

/// Wraps `message` in an envelope with the current incarnations of both members.
fn wrap(sim: &mut Simulation, from: u64, to: u64, message: &Message) -> Vec<u8> {
    let envelope = Envelope::Raft {
        from: sim.consensus(from).handshake.incarnation(),
        to: sim.consensus(to).handshake.incarnation(),
        message: message.encode_to_vec(),
    };
    encode(&envelope)
}

/// Returns a message of type `kind` whose other fields are valid.
fn valid_message(sim: &mut Simulation, from: u64, to: u64, kind: MessageType) -> Message {
    let log = &sim.consensus(to).raw.raft.raft_log;
    let index = log.last_index();
    let log_term = log.last_term();
    Message {
        msg_type: kind as i32,
        from,
        to,
        term: sim.consensus(to).term(),
        index,
        log_term,
        ..Message::default()
    }
}

fn stable_cluster(seed: u64) -> (Simulation, u64, u64) {
    let mut sim = Simulation::with_voters(seed, 3);
    for _ in 0..30 {
        sim.propose();
        sim.tick();
    }
    assert!(sim.run_until(50, Simulation::has_converged));
    let leader = sim.leader().unwrap();
    (sim, leader, 1 + leader % 3)
}

#[test]
fn rejects_messages_that_would_make_raft_panic() {
    let (mut sim, leader, follower) = stable_cluster(1);
    for (description, kind, forge) in FORGED {
        let mut message = valid_message(&mut sim, leader, follower, *kind);
        forge(&mut message);
        let bytes = wrap(&mut sim, leader, follower, &message);
        let received = sim.consensus(follower).receive(leader, &bytes);
        let reason = received.expect_err(description);
        assert!(
            reason.contains("is refused") && reason.contains("member"),
            "{reason}"
        );
    }
    sim.heal();
}

#[test]
fn a_leader_rejects_append_responses_beyond_its_log() {
    let (mut sim, leader, follower) = stable_cluster(2);
    let forged: &[Forge] = &[
        |m| m.index = 1 << 40,
        |m| {
            m.reject = true;
            m.reject_hint = u64::MAX;
        },
        |m| {
            m.reject = true;
            m.request_snapshot = 5;
        },
    ];
    for forge in forged {
        let kind = MessageType::MsgAppendResponse;
        let mut message = valid_message(&mut sim, follower, leader, kind);
        forge(&mut message);
        let bytes = wrap(&mut sim, follower, leader, &message);
        sim.consensus(leader).receive(follower, &bytes).unwrap_err();
    }
    sim.heal();
}

/// In the `raft` crate, a late rejection moves the next index below the match index.
#[test]
fn a_late_rejection_keeps_next_index_above_match_index() {
    let (mut sim, leader, follower) = stable_cluster(3);
    sim.consensus(leader).unreachable(follower);
    let matched = sim.consensus(leader).progress(follower).unwrap().matched;
    let mut message = valid_message(&mut sim, follower, leader, MessageType::MsgAppendResponse);
    message.reject = true;
    message.reject_hint = 2;
    message.index = matched;
    let bytes = wrap(&mut sim, follower, leader, &message);
    sim.consensus(leader).receive(follower, &bytes).unwrap();
    let progress = sim.consensus(leader).raw.raft.prs().get(follower).unwrap();
    assert!(progress.next_idx > progress.matched);
    sim.heal();
}

/// Covers a `raft` bug: a member with an unapplied membership change must not campaign, however
/// many entries precede the change.
#[test]
fn no_member_campaigns_with_an_unapplied_membership_change() {
    let mut sim = Simulation::with_voters(4, 3);
    let leader = sim.leader().unwrap();
    assert!(sim.run_until(20, |sim| { sim.consensus(leader).add_learner(9).is_ok() }));
    for _ in 0..50 {
        sim.propose();
        sim.tick();
    }
    assert!(sim.run_until(50, Simulation::have_voters_converged));
    for id in 1..=3 {
        sim.crash(id);
    }
    for id in 1..=3 {
        sim.start(id);
        assert!(!sim.consensus(id).is_leader());
    }
    assert!(sim.run_until(100, |sim| sim.propose().is_some()));
    for id in 1..=3 {
        assert_eq!(sim.consensus(id).learners(), [9]);
    }
}

/// Covers a bug and an assertion in `raft`: unsolicited votes arrive while entries are not durable.
#[test]
fn no_member_becomes_leader_with_unpersisted_entries() {
    let (mut sim, leader, follower) = stable_cluster(5);
    let third = 6 - leader - follower;
    // The follower receives an entry and then a leadership transfer before the entry is durable.
    let mut message = valid_message(&mut sim, leader, follower, MessageType::MsgAppend);
    message.entries = vec![entry(message.term, message.index + 1)];
    message.commit = message.index + 1;
    let bytes = wrap(&mut sim, leader, follower, &message);
    let member = sim.consensus(follower);
    member.receive(leader, &bytes).unwrap();
    let ready = member.ready().unwrap();
    assert!(!ready.records.is_empty() && ready.committed.is_empty());
    for kind in [
        MessageType::MsgTimeoutNow,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVoteResponse,
    ] {
        for from in [leader, third] {
            let message = valid_message(&mut sim, from, follower, kind);
            let bytes = wrap(&mut sim, from, follower, &message);
            sim.consensus(follower).receive(from, &bytes).unwrap();
        }
    }
    let member = sim.consensus(follower);
    for _ in 0..40 {
        member.tick(9);
    }
    assert!(!member.is_leader() && member.raw.raft.raft_log.applied < message.commit);
}

#[test]
fn random_messages_never_cause_a_panic() {
    for seed in 0..20 {
        let (mut sim, leader, follower) = stable_cluster(100 + seed);
        for _ in 0..300 {
            let (from, to) = match sim.random.below(2) {
                0 => (leader, follower),
                _ => (follower, leader),
            };
            let mut message = valid_message(&mut sim, from, to, MessageType::MsgHup);
            message.msg_type = sim.random.below(20) as i32;
            let near = |sim: &mut Simulation, value: u64| match sim.random.below(6) {
                0 => 0,
                1 => u64::MAX,
                2 => sim.random.next_u64(),
                3 => value.saturating_sub(sim.random.below(5) as u64),
                _ => value + sim.random.below(3) as u64,
            };
            message.index = near(&mut sim, message.index);
            message.log_term = near(&mut sim, message.log_term);
            message.commit = near(&mut sim, message.index.min(1 << 50));
            message.commit_term = near(&mut sim, message.log_term.min(1 << 50));
            message.reject_hint = near(&mut sim, message.index.min(1 << 50));
            message.reject = sim.random.below(2) == 0;
            if sim.random.below(4) == 0 {
                message.term = near(&mut sim, message.term);
            }
            for ahead in 1..=sim.random.below(3) as u64 {
                let index = message.index.wrapping_add(ahead);
                message.entries.push(entry(message.term, index));
            }
            let bytes = wrap(&mut sim, from, to, &message);
            sim.consensus(to).receive(from, &bytes).ok();
            while sim.consensus(to).ready().is_some() {}
        }
        let junk: Vec<u8> = (0..64).map(|_| sim.random.next_u64() as u8).collect();
        for len in 0..junk.len() {
            sim.consensus(leader).receive(follower, &junk[..len]).ok();
        }
    }
}

#[test]
fn removed_members_free_their_slots_in_the_peer_table() {
    let mut sim = Simulation::with_voters(6, 1);
    sim.delay = 1;
    for id in 2..100 {
        sim.add_learner(id);
        let leader = sim.leader().unwrap();
        assert!(sim.run_until(20, |sim| {
            let consensus = sim.consensus(leader);
            let is_caught_up = consensus.progress(id).is_some_and(|it| it.is_caught_up());
            is_caught_up && consensus.remove(id).is_ok()
        }));
        sim.members.remove(&id);
    }
}

#[test]
fn rejects_a_handshake_with_out_of_range_values() {
    type Corruption = fn(&mut LogPosition);
    let corruptions: [Corruption; 4] = [
        |it| it.term = u64::MAX,
        |it| it.last_term = it.term + 1,
        |it| it.last_index = u64::MAX,
        |it| it.voters = (1..1000).collect(),
    ];
    let (mut sim, leader, follower) = stable_cluster(9);
    let member = sim.consensus(follower);
    let term = member.term();
    member.handshake.mark_unverified();
    let nonce = member.handshake.request(leader).unwrap().nonce;
    for corrupt in corruptions {
        let mut position = member.log_position();
        corrupt(&mut position);
        let hello = Hello {
            incarnation: 7,
            nonce: 0,
            echo: nonce,
            position,
        };
        let result = member.receive(leader, &encode(&Envelope::Hello(hello)));
        assert!(result.is_err_and(|reason| reason.contains("invalid log position")));
    }
    assert_eq!((member.term(), member.is_in_doubt()), (term, true));
}
