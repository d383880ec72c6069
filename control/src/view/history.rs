//! Decides what goes into a node's history, and who caused it.
//!
//! Invariant: no event quotes the environment values or the arguments of a spec.

use super::events::event_for_change;
use crate::state::records::{Record, STACK};
use crate::state::{Change, State};
use skep_model::access_key::AccessKey;
use skep_model::stack::{RevisionStatus, StackHistory};
use skep_model::*;

const AUTOMATIC_ROLLBACK: &str = "automatic rollback";

/// An event that is worth keeping across restarts.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryEvent {
    pub event: Event,
    pub witness: Witness,
}

impl HistoryEvent {
    pub(crate) fn new(event: Event, witness: Witness) -> Self {
        Self { event, witness }
    }

    fn named(kind: &'static str, action: &'static str, name: &str, time: WallTime) -> Self {
        let event = Event {
            kind,
            action,
            id: name.to_owned(),
            attributes: Labels::new(),
            time,
        };
        Self::new(event, Witness::Log).with("name", name)
    }

    fn with(mut self, key: &str, value: &str) -> Self {
        if !value.is_empty() {
            self.event.attributes.insert(key.into(), value.into());
        }
        self
    }
}

/// An entry of the Raft log that is about to be applied.
pub(crate) struct Commit<'a> {
    pub(crate) before: &'a State,
    pub(crate) time: WallTime,
    /// Empty for the leader's own changes.
    pub(crate) caller: &'a str,
    /// This node proposed it.
    pub(crate) is_own: bool,
}

impl Commit<'_> {
    pub(crate) fn events(&self, change: &Change) -> Vec<HistoryEvent> {
        if let Change::PutFile(file) = change
            && let Some(stack) = STACK.id(&file.id)
        {
            let after = StackHistory::from_bytes(&file.spec.data).unwrap_or_default();
            return self.stack_events(stack, &after);
        }
        let event = match event_for_change(self.before, change, self.time) {
            Some(event) => self.explain(HistoryEvent::new(event, Witness::Log), change),
            None => self.order(change),
        };
        let event = event.map(|it| match self.access_key(change) {
            Some(key) => it.with("name", &key.name).with("role", key.role.as_str()),
            None => it,
        });
        Vec::from_iter(event.map(|it| it.with("by", self.caller)))
    }

    /// Returns the key that a change stores or revokes. Its ID alone tells a reader nothing.
    fn access_key(&self, change: &Change) -> Option<AccessKey> {
        let record = self
            .before
            .record_change(change)
            .filter(|it| it.kind == AccessKey::KIND)?;
        match change {
            Change::PutFile(file) => AccessKey::from_bytes(&file.spec.data),
            _ => self.before.record(record.id),
        }
    }

    /// Adds the cause to one of Docker's events.
    fn explain(&self, event: HistoryEvent, change: &Change) -> Option<HistoryEvent> {
        let status = match change {
            Change::PutService(after) if self.starts_scheduled_run(after) => {
                // Only a node's own events are folded, and a job may run every minute.
                let mut run = HistoryEvent::named("job", "run", &after.spec.name, self.time);
                run.witness = Witness::Node;
                return self.is_own.then(|| run.with("by", "scheduler"));
            }
            Change::PutService(after) => after.update_status.as_ref(),
            Change::SetUpdateStatus { status, .. } => Some(status),
            _ => None,
        };
        let has = |key| event.event.attributes.contains_key(key);
        Some(match status.filter(|_| has("updatestate.new")) {
            _ if has("reason") => event.with("by", "autoscaler"),
            // A rollback on request has no task to blame.
            Some(it) if it.state == UpdateState::RollbackStarted && it.blames_task() => {
                let event = event.with("message", &it.message);
                event.with("by", AUTOMATIC_ROLLBACK)
            }
            Some(it) => event.with("message", &it.message),
            None => event,
        })
    }

    fn starts_scheduled_run(&self, after: &Service) -> bool {
        let old = self.before.service(&after.id);
        self.caller.is_empty() && old.is_some_and(|it| it.job != after.job && it.spec == after.spec)
    }

    /// Describes a caller's change for which Docker has no event.
    fn order(&self, change: &Change) -> Option<HistoryEvent> {
        let (kind, action, name) = match self.before.record_change(change) {
            _ if self.caller.is_empty() => return None,
            Some(it) if !it.kind.is_bookkeeping() => (it.kind.name, it.action.as_str(), it.id),
            None if matches!(change, Change::PutCluster(_)) => ("swarm", "update", ""),
            _ => return None,
        };
        Some(HistoryEvent::named(kind, action, name, self.time))
    }

    /// Returns the outcome of the stack's last rollout and the start of its next, if they are new.
    fn stack_events(&self, stack: &str, after: &StackHistory) -> Vec<HistoryEvent> {
        let old: StackHistory = self.before.record(stack).unwrap_or_default();
        let event = |action, revision: u64| {
            HistoryEvent::named("stack", action, stack, self.time)
                .with("revision", &revision.to_string())
        };
        let mut events = Vec::new();
        if let Some(was) = old.current()
            && let Some(now) = after.revision(old.rollout.revision)
            && ![was.status, RevisionStatus::Deploying].contains(&now.status)
        {
            let mut outcome = event(now.status.as_str(), now.number);
            if !now.message.is_empty() {
                outcome = outcome.with("error", &now.message);
            }
            events.push(outcome);
        }
        let rollout = |it: &StackHistory| (it.rollout.revision, it.rollout.since);
        if let Some(current) = after.current().filter(|_| rollout(&old) != rollout(after)) {
            let start = match after.rollout.rolled_back_from {
                Some(_) => event("rollback", current.number).with("by", AUTOMATIC_ROLLBACK),
                None => event("deploy", current.number).with("source", &current.source),
            };
            events.push(start.with("by", self.caller));
        }
        events
    }
}

/// Returns the attempts that have failed since `before`, and since the agent started.
pub(crate) fn task_failures(
    task: &NodeAssignment,
    before: Option<&Observed>,
    now: &Observed,
) -> Vec<HistoryEvent> {
    let known = before.and_then(|it| it.attempts.iter().rfind(|it| it.has_failed()));
    let failures = now.attempts.iter().filter(|it| {
        it.has_failed()
            && it.ended != Some(Millis(0))
            && it.number > known.map_or(0, |it| it.number)
    });
    let events = failures.map(|it| {
        let name = &task.service_name;
        let time = it.status.timestamp;
        let mut failure = HistoryEvent::named("task", "fail", name, time);
        failure.event.id = it.task.to_string();
        failure.witness = Witness::Node;
        failure.with("error", &it.status.public_error())
    });
    events.collect()
}
