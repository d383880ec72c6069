//! Judges the swarm's health. A *condition* is one thing that is wrong with one object. `doctor`,
//! the dashboard, the metrics and the alerts all show the list that [`Monitor`] computes.
//!
//! | module | purpose |
//! |---|---|
//! | `sensors` | what a node concludes from its own measurements, and gossips |
//! | `nodes`, `agents`, `services`, `storage`, `data`, `nightly` | find the conditions of each type of object |
//! | `keys`, `credentials`, `data_restore`, `rollouts`, `settings`, `updates` | find those that wait for a step of the owner |
//! | `causes` | which condition is only an effect of another |
//! | `counts` | the tasks and failures of each service, for the metrics |
//! | `alerts`, `handover` | which manager sends which alert to the webhook |
//! | `outbox`, `message` | when a message is sent, and its JSON |
//!
//! Invariant: only the leader knows the tasks and the copies. A manager without one judges the
//! nodes, and neither reports nor resolves the other kinds.

mod agents;
mod alerts;
mod causes;
mod counts;
mod credentials;
mod data;
mod data_restore;
mod handover;
mod keys;
mod message;
mod nightly;
mod nodes;
mod outbox;
mod rollouts;
mod sensors;
mod services;
mod settings;
mod storage;
mod updates;

pub use alerts::{Notifier, Role, Transition};
pub use credentials::FoundCredential;
pub use handover::SentAlerts;
pub use message::Message;
pub use sensors::{Sensors, low_space_bytes};
pub use skep_model::alerts::{AlertRequest, AlertSettings};
pub use skep_model::health::{
    AgentFaults, AgentWarning, Condition, Kind, ObjectType, Reading, ServiceTally, Severity,
    TaskCounts, Topic,
};
pub use storage::BACKUP_AGE_SECONDS_MAX;

use crate::distribution::copies;
use crate::view::View;
use skep_model::alerts::Ledger;
use skep_model::health::Key;
use skep_model::secrecy;
use skep_model::*;
use std::collections::BTreeMap;

/// How often each manager calls [`Monitor::assess`], in ms.
pub const INTERVAL_MS: u64 = 5_000;
/// A finding that is gone for less than this many ms keeps its age, as a task does that fails, runs
/// for a moment, and fails again.
const GAP_MS: u64 = 8_000;
/// How long a condition must last before it fires, and be gone before it is resolved, in ms.
const HOLD_MS: u64 = 24_000;
/// Maximum length of a summary, which may quote another node, in bytes.
const SUMMARY_BYTES_MAX: usize = 700;

/// Something that is wrong now, and is a condition once it has lasted for `delay_ms`.
#[derive(Clone, Debug)]
struct Finding {
    condition: Condition,
    delay_ms: u64,
    /// The conditions that would explain this one, if they were found too.
    possible_causes: Vec<Key>,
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
            // A summary may quote a program's error, and goes to webhooks and to readers.
            summary: line(&secrecy::hide(&summary)),
            remedy: line(&remedy),
        };
        Finding {
            condition,
            delay_ms: 0,
            possible_causes: Vec::new(),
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

    fn explained_by(mut self, causes: impl IntoIterator<Item = Key>) -> Self {
        self.possible_causes.extend(causes);
        self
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
    /// When it was last the effect of a condition that had lasted long enough to fire.
    explained_at: Option<Millis>,
}

/// One manager's memory of how long each finding has lasted.
#[derive(Debug, Default)]
pub struct Monitor {
    tracked: BTreeMap<Key, Tracked>,
    /// When the leader first saw each task that does not run.
    waiting: BTreeMap<AssignmentId, Millis>,
    tallies: counts::Tallies,
    rollouts: rollouts::Rollouts,
    /// The result for each image of packed files that this node has searched.
    credentials: BTreeMap<String, Vec<FoundCredential>>,
    wall: Option<WallTime>,
    isolation: Option<nodes::Isolation>,
}

impl Monitor {
    /// Sets the wall time for the next assessment. Without it, the age of backups is not judged.
    pub fn set_wall_time(&mut self, wall: WallTime) {
        self.wall = Some(wall);
    }

    /// Judges the swarm as this node sees it. `images` are the leader's.
    pub fn assess(&mut self, now: Millis, view: View<'_>, images: &[copies::Status<'_>]) {
        if !view.is_manager() {
            *self = Self::default();
            return;
        }
        self.rollouts.update(view);
        let was_down = |node: &NodeId| {
            let tracked = self.tracked.get(&(Kind::NodeDown, node.to_string()));
            tracked.is_some_and(|tracked| tracked.is_listed)
        };
        self.isolation = nodes::Isolation::of(view, self.isolation, was_down);
        let is_cut_off = self.isolation == Some(nodes::Isolation::CutOff);
        let is_judged = |node: &NodeId| !is_cut_off || was_down(node);
        let mut findings = nodes::find(view, &self.rollouts, is_judged);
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
            findings.extend(self.wall.and_then(|wall| storage::backup(view, wall)));
            findings.extend(data::find(view));
            findings.extend(nightly::find(view, self.wall));
            findings.extend(updates::find(view, self.wall));
            findings.extend(keys::find(view));
            findings.extend(agents::find(view));
            findings.extend(data_restore::find(view, self.wall));
            findings.extend(self.rollouts.find(view));
            findings.extend(settings::find(view));
            findings.extend(credentials::find(view, &self.credentials, &earlier));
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
            let explained_at = before.and_then(|it| it.explained_at);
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
                    explained_at,
                },
            );
        }
        // A node that answers between two stalls has not been down.
        self.tracked.retain(|key, it| {
            it.is_present || key.0.needs_leader() && now.since(it.last_seen) < GAP_MS
        });
        self.note_explanations(now);
    }

    /// Returns the conditions that the last assessment found and that no other explains, worst first.
    /// Each names the objects of its effects.
    pub fn conditions(&self) -> Vec<Condition> {
        let causes = self.listed().into_iter();
        let with_effects = |cause: &Tracked| {
            let mut condition = cause.finding.condition.clone();
            let effects = self.describe_effects(cause);
            if !effects.is_empty() {
                condition.summary += &format!(". It affects {effects}");
            }
            condition
        };
        let causes = causes.filter(|tracked| !self.is_effect(tracked));
        causes.map(with_effects).collect()
    }

    /// Returns the conditions that one of [`Self::conditions`] explains, worst first.
    pub fn effects(&self) -> Vec<Condition> {
        let effects = self
            .listed()
            .into_iter()
            .filter(|tracked| self.is_effect(tracked));
        effects
            .map(|effect| effect.finding.condition.clone())
            .collect()
    }

    /// A cause that is too young to be listed hides nothing.
    fn is_effect(&self, tracked: &Tracked) -> bool {
        self.cause_of(tracked).is_some_and(|cause| cause.is_listed)
    }

    /// Returns for how many milliseconds a condition has held, which is longer than it was listed.
    fn age_ms(&self, now: Millis, condition: &Condition) -> u64 {
        let tracked = self.tracked.get(&condition.key());
        tracked.map_or(0, |tracked| now.since(tracked.since))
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
        // A crash loop stays listed between two crashes, and in place of the service's other
        // condition, so that a scrape never sees the service as healthy or as broken twice.
        let is_looping = |id: &String| self.tracked.contains_key(&(Kind::CrashLoop, id.clone()));
        let is_shown = |tracked: &&Tracked| {
            let condition = &tracked.finding.condition;
            match condition.kind {
                Kind::CrashLoop => true,
                Kind::ReplicasMissing if is_looping(&condition.object_id) => false,
                _ => tracked.is_present && tracked.is_listed,
            }
        };
        let mut all: Vec<_> = self.tracked.values().filter(is_shown).collect();
        all.sort_by_key(|it| {
            let condition = &it.finding.condition;
            (condition.severity, condition.kind, &condition.object_name)
        });
        all
    }
}
