//! Decides which manager sends which alert, and when.
//!
//! Invariants:
//! - An alert is sent at least once as firing, and then at least once as resolved, unless
//!   the ledger overflows.
//! - Sending never waits for a disk or a quorum. The leader stores its ledger afterwards, so that
//!   its successor repeats nothing.
//! - The ledger is the queue. It has one entry for each condition, however often that comes and
//!   goes while the webhook is unreachable.

use super::*;
use crate::model::alerts::Alert;

/// How long a condition must last before it fires, and be gone before it is resolved, in ms.
const HOLD_MS: u64 = 24_000;
/// A change that has lasted this long joins one that is due, so that a cause and its effects are
/// one message.
const JOIN_MS: u64 = 9_000;
/// The size of the ledger. Further conditions are only counted until there is room.
const ALERTS_MAX: usize = 128;
/// The longest pause between two attempts, in ms.
const RETRY_MS_MAX: u64 = 30_000;

/// What a manager does about alerts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// The manager with the lowest ID among those that are up, while it knows no leader. It sends
    /// the alerts that the last leader has not.
    Deputy,
    /// It only resolves what it has sent as a deputy.
    #[default]
    Follower,
}

impl Role {
    fn of(view: View<'_>) -> Self {
        let voters = view
            .state()
            .nodes_managing()
            .filter(|it| view.manager_status(it).is_some());
        let first = voters.map(|it| &it.id).filter(|it| view.is_up(it)).min();
        match view.leader {
            _ if view.is_leader() => Self::Leader,
            None if first == view.node_id() => Self::Deputy,
            _ => Self::Follower,
        }
    }
}

#[derive(Default)]
pub struct Notifier {
    role: Role,
    swarm: String,
    settings: AlertSettings,
    ledger: Ledger,
    /// The ledger in the replicated state.
    stored: Ledger,
    /// Since when the condition of each firing alert is gone.
    gone: BTreeMap<Key, Millis>,
    /// The conditions for which the ledger has no room.
    overflow: usize,
    failures: u64,
    retry_at: Millis,
}

impl Notifier {
    /// Follows an assessment. Returns the conditions that began to fire (true), or ended.
    pub fn advance(
        &mut self,
        now: Millis,
        wall: WallTime,
        view: View<'_>,
        monitor: &Monitor,
    ) -> Vec<(Condition, bool)> {
        self.follow(view);
        let ended = self
            .resolve(now, wall, monitor)
            .into_iter()
            .map(|it| (it, false));
        let changes = ended
            .chain(
                self.fire(now, wall, monitor)
                    .into_iter()
                    .map(|it| (it, true)),
            )
            .collect();
        if self.settings.webhook.is_empty() {
            self.ledger.alerts.retain(|it| it.ends_at.is_none());
            self.ledger
                .alerts
                .iter_mut()
                .for_each(|it| it.is_sent = true);
        }
        changes
    }

    /// Adopts the settings, and takes over or gives up the stored alerts.
    fn follow(&mut self, view: View<'_>) {
        let swarm = view.cluster().map_or("", |it| it.id.as_str());
        if self.swarm != swarm {
            *self = Self {
                swarm: swarm.to_owned(),
                ..Self::default()
            };
        }
        self.settings = view.state().record("").unwrap_or_default();
        let generation = self.settings.generation;
        self.stored = Ledger {
            generation,
            ..view.state().record("").unwrap_or_default()
        };
        let ledger = &mut self.ledger;
        let stored = &self.stored;
        let role = Role::of(view);
        if std::mem::replace(&mut ledger.generation, generation) != generation {
            ledger.alerts.iter_mut().for_each(|it| it.is_sent = false);
            (self.failures, self.retry_at) = Default::default();
        }
        let is_own = |it: &Alert| stored.firing(&it.condition.key()).is_none();
        match (std::mem::replace(&mut self.role, role), role) {
            (Role::Leader, Role::Leader) => {}
            (_, Role::Leader) => {
                let inherited = stored
                    .alerts
                    .iter()
                    .filter(|it| ledger.position(&it.condition.key()).is_none());
                let inherited = Vec::from_iter(inherited.cloned());
                ledger.alerts.splice(..0, inherited);
                ledger.dropped = stored.dropped;
            }
            (_, Role::Deputy) => ledger.alerts.retain(is_own),
            // What it could not send is probably the view of a node whose cable was pulled.
            (_, Role::Follower) => ledger
                .alerts
                .retain(|it| is_own(it) && it.is_sent && !it.condition.kind.needs_leader()),
        }
    }

    fn resolve(&mut self, now: Millis, wall: WallTime, monitor: &Monitor) -> Vec<Condition> {
        let firing = self
            .ledger
            .alerts
            .iter()
            .filter(|it| it.ends_at.is_none())
            .map(|it| it.condition.key());
        let judged = firing.filter(|key| self.role == Role::Leader || !key.0.needs_leader());
        let gone = judged.filter(|key| !monitor.persists(key));
        self.gone = gone
            .map(|key| (key.clone(), self.gone.get(&key).copied().unwrap_or(now)))
            .collect();
        if self.gone.values().all(|since| now.since(*since) < HOLD_MS) {
            return Vec::new();
        }
        let ended = self.ledger.alerts.iter_mut().filter_map(|alert| {
            let ms = now.since(*self.gone.get(&alert.condition.key())?);
            alert.ends_at = (ms >= JOIN_MS).then(|| before(wall, ms).max(alert.starts_at));
            alert.ends_at.map(|_| alert.condition.clone())
        });
        ended.collect()
    }

    fn fire(&mut self, now: Millis, wall: WallTime, monitor: &Monitor) -> Vec<Condition> {
        let mut new = monitor.listed();
        new.retain(|it| {
            let condition = &it.finding.condition;
            let key = it.finding.condition.key();
            let is_ours = self.role == Role::Leader
                || self.role == Role::Deputy && self.stored.firing(&key).is_none();
            let is_news = self
                .ledger
                .firing(&key)
                .is_none_or(|known| condition.severity < known.severity);
            is_ours && is_news && now.since(it.since) >= JOIN_MS
        });
        // One that waits for room must not make the younger ones due.
        let count = new.len();
        new.retain(|it| {
            self.ledger.alerts.len() < ALERTS_MAX
                || self.replaceable(&it.finding.condition).is_some()
        });
        self.overflow = count - new.len();
        if new.iter().all(|it| now.since(it.since) < HOLD_MS) {
            return Vec::new();
        }
        let mut fired = Vec::new();
        for tracked in new {
            let condition = tracked.finding.condition.clone();
            match self.admit(condition.clone(), before(wall, now.since(tracked.since))) {
                true => fired.push(condition),
                false => self.overflow += 1,
            }
        }
        fired
    }

    /// Returns the entry of a full ledger that makes room: the condition's own, the oldest that has
    /// ended, or a less important one.
    fn replaceable(&self, condition: &Condition) -> Option<usize> {
        let alerts = &self.ledger.alerts;
        let rank = |it: &Condition| (it.severity, it.kind);
        let ended = || alerts.iter().position(|it| it.ends_at.is_some());
        let lesser = || {
            alerts
                .iter()
                .rposition(|it| rank(&it.condition) > rank(condition))
        };
        self.ledger
            .position(&condition.key())
            .or_else(ended)
            .or_else(lesser)
    }

    /// Returns false if the ledger has no room.
    fn admit(&mut self, condition: Condition, mut starts_at: WallTime) -> bool {
        let replaceable = self.replaceable(&condition);
        let ledger = &mut self.ledger;
        if let Some(index) = ledger.position(&condition.key()) {
            starts_at = ledger.alerts.remove(index).starts_at;
        } else if ledger.alerts.len() >= ALERTS_MAX {
            let Some(index) = replaceable else {
                return false;
            };
            ledger.alerts.remove(index);
            ledger.dropped += 1;
        }
        ledger.alerts.push(Alert {
            condition,
            starts_at,
            ends_at: None,
            is_sent: false,
        });
        true
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn settings(&self) -> &AlertSettings {
        &self.settings
    }

    /// Returns the number of alerts whose beginning or end the webhook has yet to accept.
    pub fn queued(&self) -> usize {
        self.ledger
            .alerts
            .iter()
            .filter(|it| !it.is_sent || it.ends_at.is_some())
            .count()
    }

    /// Returns the message to send now. Report its outcome before asking for another.
    pub fn next_message(&self, now: Millis) -> Option<Message> {
        let alerts = &self.ledger.alerts;
        let is_firing = alerts.iter().any(|it| !it.is_sent);
        let due = alerts.iter().filter(|it| {
            if is_firing {
                !it.is_sent
            } else {
                it.ends_at.is_some()
            }
        });
        let message = Message {
            swarm: self.swarm.clone(),
            generation: self.ledger.generation,
            is_firing,
            alerts: due.cloned().collect(),
            truncated: self.ledger.dropped + self.overflow,
        };
        (now >= self.retry_at && !message.alerts.is_empty()).then_some(message)
    }

    pub fn on_outcome(&mut self, now: Millis, message: &Message, is_accepted: bool) {
        if message.generation != self.ledger.generation {
            return;
        }
        if !is_accepted {
            self.retry_at =
                now.plus((self.failures * INTERVAL_MS).clamp(INTERVAL_MS / 2, RETRY_MS_MAX));
            self.failures += 1;
            return;
        }
        self.failures = 0;
        self.ledger.dropped = 0;
        self.ledger.alerts.retain_mut(|alert| {
            let is_included = message
                .alerts
                .iter()
                .any(|it| it.condition == alert.condition);
            alert.is_sent |= is_included && message.is_firing;
            !(is_included && !message.is_firing && alert.is_sent && alert.ends_at.is_some())
        });
    }

    /// Returns the request that stores the leader's ledger, if that has changed.
    pub fn unsaved(&self) -> Option<AlertRequest> {
        let is_kept = self.role == Role::Leader && !self.settings.webhook.is_empty();
        (is_kept && self.ledger != self.stored).then(|| AlertRequest::Store(self.ledger.clone()))
    }
}

fn before(wall: WallTime, ms: u64) -> WallTime {
    WallTime(wall.0.saturating_sub_unsigned(ms.saturating_mul(1_000_000)))
}
