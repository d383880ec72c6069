//! Decides which condition is an *effect* of another, its *cause*. Only the cause is an alert,
//! and an entry of the lists that an owner reads.
//!
//! Invariant: an effect is held back only by a critical condition that it can follow from, and that
//! began at about the same time. So a board that has been dead for a week hides nothing new.

use super::*;
use std::collections::BTreeSet;

/// An effect begins at most this many ms after its cause.
const EFFECT_DELAY_MS_MAX: u64 = 300_000;
/// Time for an effect to end after its cause has, in ms: a task starts, and a replica catches up.
const RECOVERY_MS: u64 = 60_000;
/// Ends a chain of causes, which the dependencies of services can make long.
const CHAIN_MAX: usize = 8;

/// Returns the conditions by which a node fails its tasks and its copies.
pub(super) fn failures_of(node: &NodeId) -> [Key; 4] {
    [
        Kind::NodeDown,
        Kind::DiskReadOnly,
        Kind::DiskFull,
        Kind::DataDiskFailed,
    ]
    .map(|kind| (kind, node.to_string()))
}

impl Tracked {
    /// Returns since when the condition has stood by itself.
    pub(super) fn unexplained_since(&self) -> Millis {
        self.explained_at
            .map_or(self.since, |time| time.plus(RECOVERY_MS))
    }
}

impl Monitor {
    /// Returns the first cause of the chain that leads to `effect`, or `None` if it has no cause.
    pub(super) fn cause_of(&self, effect: &Tracked) -> Option<&Tracked> {
        let first = self.direct_cause(effect);
        let chain = std::iter::successors(first, |cause| self.direct_cause(cause));
        chain.take(CHAIN_MAX).last()
    }

    fn direct_cause(&self, effect: &Tracked) -> Option<&Tracked> {
        let possible = effect.finding.possible_causes.iter();
        let mut found = possible.filter_map(|key| self.tracked.get(key));
        found.find(|cause| {
            cause.is_present
                && cause.finding.condition.severity == Severity::Critical
                && effect.since.since(cause.since) <= EFFECT_DELAY_MS_MAX
        })
    }

    /// Notes the effects whose cause fires. A passing one, such as an election, delays nothing.
    pub(super) fn note_explanations(&mut self, now: Millis) {
        let fires = |cause: &Tracked| cause.is_listed && now.since(cause.since) >= HOLD_MS;
        let all = self.tracked.iter();
        let explained = all.filter(|(_, effect)| self.cause_of(effect).is_some_and(fires));
        let explained: BTreeSet<_> = explained.map(|(key, _)| key.clone()).collect();
        for (key, tracked) in &mut self.tracked {
            if explained.contains(key) {
                tracked.explained_at = Some(now);
            }
        }
    }

    /// Names the objects of a condition's effects, the worst first.
    pub(super) fn describe_effects(&self, cause: &Tracked) -> String {
        let follows = |effect: &&Tracked| {
            let is_own_object =
                effect.finding.condition.object_id == cause.finding.condition.object_id;
            effect.is_present
                && !is_own_object
                && self
                    .cause_of(effect)
                    .is_some_and(|found| std::ptr::eq(found, cause))
        };
        let effects = self.tracked.values().filter(follows);
        let mut effects: Vec<_> = effects.map(|effect| &effect.finding.condition).collect();
        effects.sort_by_key(|effect| (effect.severity, effect.kind, &effect.object_name));
        let mut seen = BTreeSet::new();
        let names = effects
            .iter()
            .map(|effect| format!("{} {}", effect.object_type.as_str(), effect.object_name));
        short_list(names.filter(|name| seen.insert(name.clone())))
    }
}
