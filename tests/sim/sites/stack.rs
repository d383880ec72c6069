//! A model of one site's stack: its revisions, and the verdicts that its leader gives them.

use skep_model::stack::{
    RevisionStatus, ServicePhase, ServiceProgress, StackHistory, StackRevision,
};
use std::collections::BTreeMap;

/// These count from the start of a revision's tasks, in ms.
const DEPLOYED_MS: u64 = 6_000;
const CRASH_MS: u64 = 20_000;
const CRASH_LOOP_MS: u64 = 70_000;
const PROVEN_MS: u64 = 600_000;

/// A release does what its name begins with.
pub(super) const CRASHES: &str = "crashes";
pub(super) const CUTS_LINK: &str = "cuts";

#[derive(Default)]
pub(super) struct Stack {
    pub(super) history: StackHistory,
    /// The release of each revision.
    releases: BTreeMap<u64, String>,
    started_ms: u64,
}

impl Stack {
    pub(super) fn release(&self) -> &str {
        self.releases
            .get(&self.history.rollout.revision)
            .map_or("", String::as_str)
    }

    fn current(&mut self) -> Option<&mut StackRevision> {
        let number = self.history.rollout.revision;
        let mut revisions = self.history.revisions.iter_mut();
        revisions.find(|revision| revision.number == number)
    }

    fn switch_to(&mut self, now: u64, number: u64, rolled_back_from: Option<u64>) {
        self.history.rollout = Default::default();
        self.history.rollout.revision = number;
        self.history.rollout.rolled_back_from = rolled_back_from;
        self.current().unwrap().status = RevisionStatus::Deploying;
        self.restart(now);
    }

    /// Returns the revision. The same release is the same revision.
    pub(super) fn deploy(&mut self, now: u64, release: &str) -> u64 {
        let before = self.history.rollout.revision;
        if self.release() == release {
            return before;
        }
        let known = self.releases.iter().find(|(_, known)| *known == release);
        let number = known.map_or(self.releases.len() as u64 + 1, |(number, _)| *number);
        if self.releases.insert(number, release.to_owned()).is_none() {
            let revision = StackRevision {
                number,
                is_unproven: true,
                ..StackRevision::default()
            };
            self.history.revisions.push(revision);
        }
        self.switch_to(now, number, None);
        self.current().unwrap().previous = (before > 0).then_some(before);
        number
    }

    pub(super) fn roll_back(&mut self, now: u64, target: Option<u64>) {
        match target {
            Some(number) => self.switch_to(now, number, Some(self.history.rollout.revision)),
            None => *self = Self::default(),
        }
    }

    pub(super) fn restart(&mut self, now: u64) {
        self.started_ms = now;
    }

    /// Gives the verdicts that are due, and returns the progress of the services.
    pub(super) fn advance(&mut self, now: u64) -> BTreeMap<String, ServiceProgress> {
        let age = now - self.started_ms;
        let crashes = self.release().starts_with(CRASHES);
        let Some(current) = self.current() else {
            return BTreeMap::new();
        };
        if crashes && age >= CRASH_LOOP_MS {
            current.status = RevisionStatus::Failed;
            let previous = current.previous;
            self.roll_back(now, previous);
            self.history.rollout.is_automatic = true;
            return self.advance(now);
        }
        if age >= DEPLOYED_MS {
            current.status = RevisionStatus::Deployed;
            current.is_unproven &= age < PROVEN_MS;
            self.history.last_good = Some(self.history.rollout.revision);
        }
        let progress = ServiceProgress {
            phase: match age {
                ..DEPLOYED_MS => ServicePhase::Starting,
                CRASH_MS.. if crashes => ServicePhase::Restarting,
                _ => ServicePhase::Converged,
            },
            ..ServiceProgress::default()
        };
        [("web".to_owned(), progress)].into()
    }
}
