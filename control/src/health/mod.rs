//! Judges the swarm's health. A *condition* is one thing that is wrong with one object. `doctor`,
//! the dashboard, the metrics and the alerts all show the list that [`Monitor`] computes.
//!
//! | module | purpose |
//! |---|---|
//! | `sensors` | what a node concludes from its own measurements, and gossips |
//! | `nodes`, `services`, `storage` | find the conditions of each type of object |
//! | `counts` | the tasks and failures of each service, for the metrics |
//! | `alerts`, `message` | which manager sends what to the webhook, and its JSON |
//!
//! Invariant: only the leader knows the tasks and the copies. A manager without one judges the
//! nodes, and neither reports nor resolves the other kinds.

mod alerts;
mod counts;
mod message;
mod nodes;
mod sensors;
mod services;
mod storage;

pub use crate::model::alerts::{AlertRequest, AlertSettings};
pub use crate::model::health::{Condition, Kind, ObjectType, Severity};
pub use alerts::{Notifier, Role};
pub use counts::{ServiceTally, TaskCounts};
pub use message::Message;
pub use sensors::{Reading, Sensors, low_space_bytes};

use crate::distribution::copies;
use crate::model::alerts::Ledger;
use crate::model::health::Key;
use crate::model::*;
use crate::view::View;
use std::collections::BTreeMap;

/// How often each manager calls [`Monitor::assess`], in ms.
pub const INTERVAL_MS: u64 = 5_000;
/// A finding that is gone for less than this many ms keeps its age, as a task does that fails, runs
/// for a moment, and fails again.
const GAP_MS: u64 = 8_000;
/// Maximum length of a summary, which may quote another node, in bytes.
const SUMMARY_BYTES_MAX: usize = 700;

/// Something that is wrong now, and is a condition once it has lasted for `delay_ms`.
#[derive(Clone, Debug)]
struct Finding {
    condition: Condition,
    delay_ms: u64,
}

/// The object of a finding.
#[derive(Clone, Copy)]
struct Object<'a> {
    object_type: ObjectType,
    id: &'a str,
    name: &'a str,
}

impl<'a> Object<'a> {
    fn new(object_type: ObjectType, id: &'a str, name: &'a str) -> Self {
        Self {
            object_type,
            id,
            name,
        }
    }

    fn critical(self, kind: Kind, summary: String, remedy: String) -> Finding {
        let Self {
            object_type,
            id,
            name,
        } = self;
        let line = |text: &str| {
            text[..text.floor_char_boundary(SUMMARY_BYTES_MAX)].replace(char::is_control, " ")
        };
        let condition = Condition {
            kind,
            severity: Severity::Critical,
            object_type,
            object_id: id.to_owned(),
            object_name: line(name),
            summary: line(&summary),
            remedy: line(&remedy),
        };
        Finding {
            condition,
            delay_ms: 0,
        }
    }

    fn warning(self, kind: Kind, summary: String, remedy: String) -> Finding {
        self.critical(kind, summary, remedy).critical_if(false)
    }
}

impl Finding {
    fn critical_if(mut self, is_critical: bool) -> Self {
        self.condition.severity = if is_critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        self
    }

    fn after(self, delay_ms: u64) -> Self {
        Self { delay_ms, ..self }
    }
}

#[derive(Debug)]
struct Tracked {
    finding: Finding,
    since: Millis,
    last_seen: Millis,
    is_present: bool,
    /// It has outlasted its delay.
    is_listed: bool,
}

/// One manager's memory of how long each finding has lasted.
#[derive(Debug, Default)]
pub struct Monitor {
    tracked: BTreeMap<Key, Tracked>,
    /// When the leader first saw each task that does not run.
    waiting: BTreeMap<AssignmentId, Millis>,
    tallies: counts::Tallies,
}

impl Monitor {
    /// Judges the swarm as this node sees it. `images` are the leader's.
    pub fn assess(&mut self, now: Millis, view: View<'_>, images: &[copies::Status<'_>]) {
        if !view.is_manager() {
            *self = Self::default();
            return;
        }
        let mut findings = nodes::find(view);
        let stored = view.state().record::<Ledger>("").unwrap_or_default();
        if view.is_leader() {
            let earlier = |key: &Key| {
                let tracked = self.tracked.get(key).filter(|it| it.is_present);
                tracked
                    .map(|it| it.finding.condition.clone())
                    .or_else(|| stored.firing(key).cloned())
            };
            findings.extend(services::find(now, view, &mut self.waiting, &earlier));
            findings.extend(storage::find(view, images));
            self.tallies.update(view);
        } else {
            (self.waiting, self.tallies) = Default::default();
        }
        self.tracked
            .values_mut()
            .for_each(|it| it.is_present = false);
        for finding in findings {
            let key = finding.condition.key();
            let before = self.tracked.get(&key);
            let since = before.map_or(now, |it| it.since);
            let is_listed =
                before.is_some_and(|it| it.is_listed) || now.since(since) >= finding.delay_ms;
            self.tracked.insert(
                key,
                Tracked {
                    finding,
                    since,
                    last_seen: now,
                    is_present: true,
                    is_listed,
                },
            );
        }
        // A node that answers between two stalls has not been down.
        self.tracked.retain(|key, it| {
            it.is_present || key.0.needs_leader() && now.since(it.last_seen) < GAP_MS
        });
    }

    /// Returns the conditions that the last assessment found, worst first.
    pub fn conditions(&self) -> Vec<Condition> {
        self.listed()
            .into_iter()
            .map(|it| it.finding.condition.clone())
            .collect()
    }

    /// Returns the tasks and failures of each service, on the leader.
    pub fn counts(&self, view: View<'_>) -> Option<TaskCounts> {
        view.is_leader().then(|| self.tallies.counts(view))
    }

    /// Returns whether a condition is still found, or has only turned into another.
    fn persists(&self, (kind, id): &Key) -> bool {
        let other = match kind {
            Kind::ReplicasMissing => Kind::CrashLoop,
            Kind::CrashLoop => Kind::ReplicasMissing,
            Kind::DiskFull => Kind::DiskReadOnly,
            _ => *kind,
        };
        let is_found = |kind| {
            self.tracked
                .get(&(kind, id.clone()))
                .is_some_and(|it| it.is_present)
        };
        is_found(*kind) || is_found(other)
    }

    fn listed(&self) -> Vec<&Tracked> {
        let mut all = Vec::from_iter(
            self.tracked
                .values()
                .filter(|it| it.is_present && it.is_listed),
        );
        all.sort_by_key(|it| {
            let condition = &it.finding.condition;
            (condition.severity, condition.kind, &condition.object_name)
        });
        all
    }
}
