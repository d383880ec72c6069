//! Holds back the start of a job's task until the leader has confirmed that it is still wanted.
//! While this node was off or cut off, another may have completed it.
//!
//! Each set of assignments confirms the tasks in it, for less time than a leader needs to give them
//! to another node.

use super::*;

/// How long a confirmation lasts, in ms.
const CONFIRMED_MS: u64 = 4_000;

/// Whether an attempt of one assignment may start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Confirmation {
    #[default]
    NotNeeded,
    Until(Millis),
    /// An attempt is ready, and waits for the leader.
    Awaited,
}

impl Confirmation {
    pub(super) fn from_labels(labels: &Labels) -> Self {
        match label_bool(labels, OFFLINE_START_LABEL) {
            Some(false) => Self::Until(Millis(0)),
            _ => Self::NotNeeded,
        }
    }

    /// Returns true if an attempt may start now, and otherwise begins to wait.
    pub(super) fn admit(&mut self, now: Millis) -> bool {
        if matches!(*self, Self::Until(until) if until <= now) {
            *self = Self::Awaited;
        }
        *self != Self::Awaited
    }
}

impl Worker {
    pub(crate) fn awaits_confirmation(&self) -> bool {
        self.runs
            .values()
            .any(|run| run.confirmation == Confirmation::Awaited)
    }

    /// Records that the assignments are the leader's current ones.
    pub(crate) fn confirm_starts(&mut self, at: Moment) {
        let mut waiting = Vec::new();
        for (id, run) in &mut self.runs {
            match run.confirmation {
                Confirmation::NotNeeded => continue,
                Confirmation::Awaited => waiting.push(id.clone()),
                Confirmation::Until(_) => {}
            }
            run.confirmation = Confirmation::Until(at.now.plus(CONFIRMED_MS));
        }
        for id in waiting {
            self.drive(at, &id);
        }
    }
}
