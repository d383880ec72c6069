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
use crate::model::{Millis, NodeId};
use foca::{Member, State};
use std::collections::BTreeMap;

/// How long a suspicion is remembered after its deadline, for reports that arrive late, in ms.
const KEEP_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Doubts(BTreeMap<NodeId, Doubt>);

struct Doubt {
    /// The member's local entry while it is suspected.
    suspect: Member<Identity>,
    /// A peer has reported the member as down.
    is_dead: bool,
    due: Millis,
}

impl Doubts {
    /// Returns the update to apply for a report about a member that is alive here. The member has
    /// `patience` milliseconds from the first report to refute it.
    pub(super) fn weigh(
        &mut self,
        now: Millis,
        patience: u64,
        said: &Member<Identity>,
    ) -> Member<Identity> {
        if said.state() == State::Alive || said.id().is_leaving {
            return said.clone();
        }
        let suspect = as_suspect(said);
        let fresh = |suspect: Member<Identity>| Doubt {
            suspect,
            is_dead: false,
            due: now.plus(patience),
        };
        let doubt = self.0.entry(said.id().node.clone());
        let doubt = doubt.or_insert_with(|| fresh(suspect.clone()));
        let is_past = now > doubt.due.plus(KEEP_MS);
        if is_past || doubt.suspect != suspect {
            *doubt = fresh(suspect.clone());
        }
        if said.state() != State::Down {
            return suspect;
        }
        if doubt.due <= now {
            return said.clone();
        }
        doubt.is_dead = true;
        suspect
    }

    /// Removes the members reported as down whose deadline has passed. Returns the entry that each
    /// still has unless it refuted the report.
    pub(super) fn due_by(&mut self, now: Millis) -> Vec<Member<Identity>> {
        self.0
            .retain(|_, of| of.is_dead || now < of.due.plus(KEEP_MS));
        let due = self.0.extract_if(.., |_, of| of.is_dead && of.due <= now);
        due.map(|(_, of)| of.suspect).collect()
    }

    pub(super) fn due(&self) -> Option<Millis> {
        let dead = self.0.values().filter(|of| of.is_dead);
        dead.map(|of| of.due).min()
    }

    /// Extends all deadlines after this process stalled, because it may have missed refutations.
    pub(super) fn put_off(&mut self, millis: u64) {
        for doubt in self.0.values_mut() {
            doubt.due = doubt.due.plus(millis);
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

    const PATIENCE: u64 = 1_500;

    fn said(incarnation: foca::Incarnation, state: State) -> Member<Identity> {
        let contact = Contact {
            node: "n1".into(),
            addr: "192.0.2.1:2377".parse().expect("an address"),
        };
        Member::new(Identity::stranger(&contact), incarnation, state)
    }

    #[test]
    fn a_member_reported_down_is_suspect_until_the_timeout() {
        let mut doubts = Doubts::default();
        let mut weigh = |now, said| doubts.weigh(Millis(now), PATIENCE, &said).state();
        assert_eq!(weigh(0, said(1, State::Alive)), State::Alive);
        assert_eq!(weigh(0, said(1, State::Suspect)), State::Suspect);
        assert_eq!(weigh(1_000, said(1, State::Down)), State::Suspect);
        // The member refutes the report, and its new incarnation is reported down again.
        assert_eq!(weigh(1_400, said(2, State::Down)), State::Suspect);
        assert_eq!(weigh(2_899, said(2, State::Down)), State::Suspect);
        assert_eq!(weigh(2_900, said(2, State::Down)), State::Down);
        assert_eq!(weigh(60_000, said(2, State::Down)), State::Suspect);
    }

    #[test]
    fn only_members_reported_down_expire_and_only_once() {
        let mut doubts = Doubts::default();
        doubts.weigh(Millis(0), PATIENCE, &said(1, State::Suspect));
        assert_eq!((doubts.due(), doubts.due_by(Millis(2_000))), (None, vec![]));
        let mut doubts = Doubts::default();
        doubts.weigh(Millis(0), PATIENCE, &said(1, State::Down));
        doubts.put_off(500);
        assert_eq!(doubts.due(), Some(Millis(2_000)));
        assert_eq!(doubts.due_by(Millis(1_999)), []);
        assert_eq!(doubts.due_by(Millis(2_000)), [said(1, State::Suspect)]);
        assert_eq!((doubts.due(), doubts.due_by(Millis(2_000))), (None, vec![]));
    }

    #[test]
    fn a_leave_message_is_accepted_at_once() {
        let mut member = said(1, State::Down);
        let leaving = Identity {
            is_leaving: true,
            ..member.id().clone()
        };
        member = Member::new(leaving, 1, State::Down);
        let believed = Doubts::default().weigh(Millis(0), PATIENCE, &member);
        assert_eq!(believed.state(), State::Down);
    }
}
