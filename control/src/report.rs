//! Sends a node's status reports to the leader. Changes go out immediately, with one report in
//! flight at a time, and are retried until acknowledged.
//!
//! Invariant: unacknowledged content is always resent. A new leader, or one that has lost track,
//! gets a full report. Nothing is sent while nothing changes.

use crate::model::*;
use crate::wire::{Report, Reported};
use std::collections::BTreeSet;

/// Initial retry interval in milliseconds: several round trips on a slow link. Doubles with each
/// retry.
const PAUSE_MS_MIN: u64 = 500;
/// Maximum retry interval in milliseconds. A returning leader gets a report within this time, even
/// if its return goes undetected.
const PAUSE_MS_MAX: u64 = 15_000;

/// The node's current state, from which a report is built.
pub(crate) struct Facts<'a> {
    pub(crate) about: &'a NodeDescription,
    pub(crate) role: NodeRole,
    pub(crate) generation: u64,
    pub(crate) bulletin: u64,
    /// Lists every assignment that has observed state.
    pub(crate) all: &'a dyn Fn() -> Vec<AssignmentId>,
    pub(crate) seen: &'a dyn Fn(&AssignmentId) -> Option<Seen>,
    pub(crate) load: &'a dyn Fn(&AssignmentId) -> Option<TaskLoad>,
}

/// Tracks the report in flight and the changes not yet sent.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    leader: Option<NodeId>,
    number: u64,
    news: News,
    flight: Option<Flight>,
    pause_ms: u64,
}

/// The changes that a report covers.
#[derive(Debug, Default)]
struct News {
    is_whole: bool,
    is_about: bool,
    /// The node's assignment generation, bulletin version or role may have changed.
    is_told: bool,
    changed: BTreeSet<AssignmentId>,
}

/// The report that waits for its acknowledgement.
#[derive(Debug)]
struct Flight {
    number: u64,
    news: News,
    said_at: Millis,
    again_at: Millis,
}

/// Returns true if report `number` was superseded by report `by`, sent later by the same process.
pub(crate) fn is_overtaken(number: u64, by: u64) -> bool {
    let start = number >> u32::BITS;
    start != 0 && start == by >> u32::BITS && number < by
}

impl Reporter {
    /// `chance` is a random value that distinguishes this process's reports and acknowledgements
    /// from those of an earlier process.
    pub(crate) fn new(chance: u64) -> Self {
        Self {
            number: chance << u32::BITS,
            ..Self::default()
        }
    }

    /// Sets the leader to report to. The next report is a full one.
    pub(crate) fn follow(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
        self.flight = None;
        self.pause_ms = 0;
        self.news = News {
            is_whole: true,
            ..News::default()
        };
    }

    pub(crate) fn leader(&self) -> Option<&NodeId> {
        self.leader.as_ref()
    }

    pub(crate) fn note_seen(&mut self, id: &AssignmentId) {
        self.news.changed.insert(id.clone());
    }
    pub(crate) fn note_about(&mut self) {
        self.news.is_about = true;
    }
    pub(crate) fn note_told(&mut self) {
        self.news.is_told = true;
    }

    /// Resends immediately if the new connection is to the leader. The report in flight may be
    /// lost, and this node may now have a certificate with a different role.
    pub(crate) fn linked(&mut self, node: &NodeId) {
        if self.leader.as_ref() == Some(node) {
            self.pause_ms = 0;
            self.say_again();
            self.note_told();
        }
    }

    /// Handles an acknowledgement. Returns the report's send time if it is the one in flight.
    pub(crate) fn acknowledged(&mut self, reported: Reported) -> Option<Millis> {
        if reported.wants_whole {
            self.news.is_whole = true;
        }
        let is_mine = |flight: &&mut Flight| flight.number == reported.number;
        let said_at = self.flight.as_mut().filter(is_mine)?.said_at;
        self.flight = None;
        self.pause_ms = 0;
        Some(said_at)
    }

    /// Requeues the report in flight if its retry is due. Returns true if so.
    pub(crate) fn wake(&mut self, now: Millis) -> bool {
        let is_due = |flight: &Flight| flight.again_at <= now;
        let is_due = self.flight.as_ref().is_some_and(is_due);
        if is_due {
            self.say_again();
        }
        is_due
    }

    /// Returns true if the retry interval has reached its maximum without a response.
    pub(crate) fn has_waited_long(&self) -> bool {
        self.pause_ms >= PAUSE_MS_MAX
    }

    /// Returns the time of the next retry.
    pub(crate) fn due(&self) -> Option<Millis> {
        self.flight.as_ref().map(|flight| flight.again_at)
    }

    /// Returns the next report and its recipient, if there are changes and no report is in flight.
    pub(crate) fn next(&mut self, now: Millis, facts: &Facts<'_>) -> Option<(NodeId, Report)> {
        let leader = self.leader.clone()?;
        if self.flight.is_some() || self.news.is_empty() {
            return None;
        }
        let mut news = std::mem::take(&mut self.news);
        self.number += 1;
        let ids = match news.is_whole {
            true => (facts.all)(),
            false => news.changed.iter().cloned().collect(),
        };
        news.changed = ids.iter().cloned().collect();
        let load = |id: &AssignmentId| Some((id.clone(), (facts.load)(id)?));
        let loads = ids.iter().filter_map(load).collect();
        let seen = ids.into_iter().map(|id| {
            let seen = (facts.seen)(&id);
            (id, seen)
        });
        let has_description = news.is_whole || news.is_about;
        let report = Report {
            number: self.number,
            is_whole: news.is_whole,
            description: has_description.then(|| facts.about.clone()),
            role: facts.role,
            generation: facts.generation,
            bulletin: facts.bulletin,
            seen: seen.collect(),
            now,
            loads,
        };
        self.pause_ms = (self.pause_ms * 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.flight = Some(Flight {
            number: self.number,
            news,
            said_at: now,
            again_at: now.plus(self.pause_ms),
        });
        Some((leader, report))
    }

    fn say_again(&mut self) {
        let Some(flight) = self.flight.take() else {
            return;
        };
        let said = flight.news;
        self.news.is_whole |= said.is_whole;
        self.news.is_about |= said.is_about;
        self.news.is_told |= said.is_told;
        self.news.changed.extend(said.changed);
    }
}

impl News {
    fn is_empty(&self) -> bool {
        !self.is_whole && !self.is_about && !self.is_told && self.changed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(reporter: &mut Reporter, now: u64) -> Option<Report> {
        let facts = Facts {
            about: &NodeDescription::default(),
            role: NodeRole::Worker,
            generation: 3,
            bulletin: 2,
            all: &|| vec!["a".into(), "b".into()],
            seen: &|id| (id.as_str() != "b").then(Seen::default),
            load: &|id| (id.as_str() == "a").then(TaskLoad::default),
        };
        let (to, report) = reporter.next(Millis(now), &facts)?;
        assert_eq!(to.as_str(), "m");
        Some(report)
    }

    fn reported(number: u64, wants_whole: bool) -> Reported {
        Reported {
            term: 1,
            number,
            wants_whole,
        }
    }

    #[test]
    fn unacknowledged_reports_are_resent() {
        let mut reporter = Reporter::default();
        assert_eq!(next(&mut reporter, 0), None, "there is nobody to tell");
        reporter.follow(Some("m".into()));
        let first = next(&mut reporter, 0).unwrap();
        assert!(first.is_whole && first.description.is_some());
        assert_eq!((first.seen.len(), first.loads.len()), (2, 1));
        reporter.note_seen(&"c".into());
        assert_eq!(next(&mut reporter, 1), None, "one at a time");
        reporter.acknowledged(reported(first.number, false));
        let second = next(&mut reporter, 2).unwrap();
        assert_eq!((second.is_whole, second.seen.len()), (false, 1));
        assert!(reporter.wake(reporter.due().unwrap()));
        reporter.note_seen(&"b".into());
        let third = next(&mut reporter, 600).unwrap();
        assert_eq!(third.seen.len(), 2, "the unacknowledged and the new");
        assert_eq!(third.seen[0], ("b".into(), None), "nothing is left of it");
        reporter.acknowledged(reported(second.number, false));
        assert!(
            reporter.due().is_some(),
            "an answer to an older one is none"
        );
        reporter.acknowledged(reported(third.number, false));
        assert_eq!((next(&mut reporter, 700), reporter.due()), (None, None));
        reporter.linked(&"m".into());
        let fourth = next(&mut reporter, 800);
        assert!(fourth.is_some(), "as who it is on the new connection");
    }

    #[test]
    fn a_full_report_is_sent_when_the_leader_requests_one() {
        let mut reporter = Reporter::default();
        reporter.follow(Some("m".into()));
        let first = next(&mut reporter, 0).unwrap();
        reporter.acknowledged(reported(first.number, true));
        assert!(next(&mut reporter, 1).unwrap().is_whole);
    }
}
