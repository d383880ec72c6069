//! Proposals whose leader lost its leadership before they were committed.
//!
//! The next leader may still commit such an entry. The request waits until the log shows the
//! outcome, so that an election does not fail it.
//!
//! Invariant: a request is refused with `NO_LEADER`, which allows a retry, only if its entry can
//! never be committed.

use super::manager::{Manager, UNCLEAR};
use super::*;
use crate::refusal::NO_LEADER;

pub(super) struct Unresolved {
    /// The number of the proposal, and the term in which it was made.
    pub(super) number: u64,
    term: u64,
    pub(super) ticket: Ticket,
    pub(super) answer: Answer,
    /// When its leader stepped down, and when it times out.
    since: Millis,
    pub(super) until: Millis,
}

impl Manager {
    /// Keeps the pending proposal, which was made in `term`, until it is resolved or times out.
    pub(super) fn keep_proposal(&mut self, term: u64, now: Millis) {
        if let Some((number, Some((ticket, answer)))) = self.proposal.take() {
            self.unresolved.push(Unresolved {
                number,
                term,
                ticket,
                answer,
                since: now,
                until: now,
            });
        }
    }

    /// Refuses the requests whose entries were overwritten or have timed out. To be
    /// called when all committed entries are applied. `wait_ms` is the timeout, which
    /// grows when links turn out to stall.
    pub(super) fn resolve(&mut self, now: Millis, wait_ms: u64, effects: &mut Effects) {
        for of in &mut self.unresolved {
            of.until = of.since.plus(wait_ms);
        }
        let term = self.quorum.applied_term();
        let is_over = |of: &mut Unresolved| of.term < term || of.until <= now;
        for over in self.unresolved.extract_if(.., is_over) {
            let message = if over.term < term { NO_LEADER } else { UNCLEAR };
            let refusal = Refusal::unavailable(message);
            effects.answers.push((over.ticket, Err(refusal)));
        }
    }

    /// Fails all unresolved proposals and the pending one, because a snapshot has replaced the
    /// entries that would show their outcome.
    pub(super) fn abandon_unresolved(&mut self, effects: &mut Effects) {
        self.keep_proposal(0, Millis(0));
        for over in self.unresolved.drain(..) {
            let refusal = Refusal::unavailable(UNCLEAR);
            effects.answers.push((over.ticket, Err(refusal)));
        }
    }
}
