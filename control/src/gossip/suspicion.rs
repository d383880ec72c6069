//! Downgrades second-hand reports of a member's death to suspicion.
//!
//! In SWIM, one member's report is enough to declare another dead. A node that was disconnected for
//! a while considers all others dead and spreads that when it returns. A malicious node can do so
//! at any time. So a member that is alive here and reported dead becomes a suspect first, and has
//! time to refute the report.
//!
//! Invariant: a live, reachable member survives any report about it. A member's own leave message
//! and the results of this node's probes are accepted at once. No timer runs while idle.

use super::identity::Identity;
use foca::{Member, State};
use skep_model::{Millis, NodeId};
use std::collections::BTreeMap;

/// How long a suspicion is remembered after its deadline, for reports that arrive late, in ms.
const RETENTION_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Suspicions {
    by_node: BTreeMap<NodeId, Suspicion>,
}

struct Suspicion {
    /// The member's local entry while it is suspected.
    suspect: Member<Identity>,
    /// A peer has reported the member as down.
    is_reported_down: bool,
    deadline: Millis,
}

impl Suspicions {
    /// Returns the update to apply for a report about a member that is alive here. The member has
    /// `timeout_ms` milliseconds from the first report to refute it.
    pub(super) fn downgrade(
        &mut self,
        now: Millis,
        timeout_ms: u64,
        update: &Member<Identity>,
    ) -> Member<Identity> {
        if update.state() == State::Alive || update.id().is_leaving {
            return update.clone();
        }
        let suspect = as_suspect(update);
        let fresh = |suspect: Member<Identity>| Suspicion {
            suspect,
            is_reported_down: false,
            deadline: now.plus(timeout_ms),
        };
        let suspicion = self.by_node.entry(update.id().node.clone());
        let suspicion = suspicion.or_insert_with(|| fresh(suspect.clone()));
        let is_outdated = now > suspicion.deadline.plus(RETENTION_MS);
        if is_outdated || suspicion.suspect != suspect {
            *suspicion = fresh(suspect.clone());
        }
        if update.state() != State::Down {
            return suspect;
        }
        if suspicion.deadline <= now {
            return update.clone();
        }
        suspicion.is_reported_down = true;
        suspect
    }

    /// Removes the members reported as down whose deadline has passed. Returns the entry that each
    /// still has unless it refuted the report.
    pub(super) fn take_expired(&mut self, now: Millis) -> Vec<Member<Identity>> {
        self.by_node
            .retain(|_, entry| entry.is_reported_down || now < entry.deadline.plus(RETENTION_MS));
        let due = self.by_node.extract_if(.., |_, entry| {
            entry.is_reported_down && entry.deadline <= now
        });
        due.map(|(_, entry)| entry.suspect).collect()
    }

    pub(super) fn due(&self) -> Option<Millis> {
        let dead = self.by_node.values().filter(|entry| entry.is_reported_down);
        dead.map(|entry| entry.deadline).min()
    }

    /// Extends all deadlines after this process stalled, because it may have missed refutations.
    pub(super) fn postpone(&mut self, millis: u64) {
        for suspicion in self.by_node.values_mut() {
            suspicion.deadline = suspicion.deadline.plus(millis);
        }
    }
}

fn as_suspect(member: &Member<Identity>) -> Member<Identity> {
    Member::new(member.id().clone(), member.incarnation(), State::Suspect)
}

pub(super) fn as_down(member: &Member<Identity>) -> Member<Identity> {
    Member::new(member.id().clone(), member.incarnation(), State::Down)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Contact;

    const TIMEOUT_MS: u64 = 1_500;

    fn report(incarnation: foca::Incarnation, state: State) -> Member<Identity> {
        let contact = Contact {
            node: "n1".into(),
            addr: "192.0.2.1:2377".parse().expect("an address"),
        };
        Member::new(Identity::placeholder(&contact), incarnation, state)
    }

    #[test]
    fn a_member_reported_down_is_suspect_until_the_timeout() {
        let mut suspicions = Suspicions::default();
        let mut apply = |now, update| {
            suspicions
                .downgrade(Millis(now), TIMEOUT_MS, &update)
                .state()
        };
        assert_eq!(apply(0, report(1, State::Alive)), State::Alive);
        assert_eq!(apply(0, report(1, State::Suspect)), State::Suspect);
        assert_eq!(apply(1_000, report(1, State::Down)), State::Suspect);
        // The member refutes the report, and its new incarnation is reported down again.
        assert_eq!(apply(1_400, report(2, State::Down)), State::Suspect);
        assert_eq!(apply(2_899, report(2, State::Down)), State::Suspect);
        assert_eq!(apply(2_900, report(2, State::Down)), State::Down);
        assert_eq!(apply(60_000, report(2, State::Down)), State::Suspect);
    }

    #[test]
    fn only_members_reported_down_expire_and_only_once() {
        let mut suspicions = Suspicions::default();
        suspicions.downgrade(Millis(0), TIMEOUT_MS, &report(1, State::Suspect));
        assert_eq!(
            (suspicions.due(), suspicions.take_expired(Millis(2_000))),
            (None, vec![])
        );
        let mut suspicions = Suspicions::default();
        suspicions.downgrade(Millis(0), TIMEOUT_MS, &report(1, State::Down));
        suspicions.postpone(500);
        assert_eq!(suspicions.due(), Some(Millis(2_000)));
        assert_eq!(suspicions.take_expired(Millis(1_999)), []);
        assert_eq!(
            suspicions.take_expired(Millis(2_000)),
            [report(1, State::Suspect)]
        );
        assert_eq!(
            (suspicions.due(), suspicions.take_expired(Millis(2_000))),
            (None, vec![])
        );
    }

    #[test]
    fn a_leave_message_is_accepted_at_once() {
        let mut member = report(1, State::Down);
        let leaving = Identity {
            is_leaving: true,
            ..member.id().clone()
        };
        member = Member::new(leaving, 1, State::Down);
        let accepted = Suspicions::default().downgrade(Millis(0), TIMEOUT_MS, &member);
        assert_eq!(accepted.state(), State::Down);
    }
}
