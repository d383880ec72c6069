//! Decides which conditions are alerts, and which manager sends them.
//!
//! Invariants:
//! - An alert is sent at least once as firing, and then at least once as resolved, unless
//!   the ledger overflows.
//! - One cause is one alert. Its effects are only named in it.
//! - Sending never waits for a disk or a quorum. The leader stores its ledger afterwards, so that
//!   its successor repeats nothing.
//! - The ledger is the queue. It has one entry for each condition, however often that comes and
//!   goes while the webhook is unreachable.

use super::outbox::Outbox;
use super::*;
use skep_model::alerts::Alert;

/// A change that has lasted this long joins one that is due, so that they can share a message.
const JOIN_MS: u64 = 9_000;
/// The size of the ledger. Further conditions are only counted until there is room.
pub(super) const ALERTS_MAX: usize = 128;

/// What a manager does about alerts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// The manager with the lowest ID among those that are up, while it knows no leader. It sends
    /// the alerts that the last leader has not.
    Deputy,
    /// It only hands over or resolves what it has sent in another role.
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
            None if first.is_some() && first == view.node_id() => Self::Deputy,
            _ => Self::Follower,
        }
    }
}

#[derive(Default)]
pub struct Notifier {
    pub(super) role: Role,
    pub(super) swarm: String,
    pub(super) settings: AlertSettings,
    pub(super) ledger: Ledger,
    /// The ledger in the replicated state.
    pub(super) stored: Ledger,
    pub(super) outbox: Outbox,
    /// The conditions for which the ledger has no room.
    pub(super) overflow: usize,
    /// No other node answers.
    pub(super) is_alone: bool,
    /// A condition may soon be an alert.
    pub(super) has_news: bool,
    /// Since when the condition of each firing alert is gone.
    gone: BTreeMap<Key, Millis>,
    /// The conditions that would fire if they were not effects. The history has them all the same.
    effects: BTreeMap<Key, Condition>,
    /// This node's name, if the fleet lacked a leader only as far as this node could tell.
    cut_off: Option<String>,
}

/// The beginning or the end of a condition, as the fleet's history has it.
#[derive(Debug)]
pub struct Transition {
    pub kind: String,
    pub object_name: String,
    pub summary: String,
    /// For how many milliseconds a condition that begins has held. `None` at its end.
    pub age_ms: Option<u64>,
}

impl Notifier {
    /// Follows an assessment. Returns the conditions that began or ended.
    pub fn advance(
        &mut self,
        now: Millis,
        wall: WallTime,
        view: View<'_>,
        monitor: &Monitor,
    ) -> Vec<Transition> {
        self.follow(view);
        // A leader that is cut off sees every other node down, and none of that need be true.
        let (ended, mut began) = if self.role == Role::Leader && self.outbox.is_quiet(now) {
            (Vec::new(), self.report_cut_off(now, wall, view, monitor))
        } else {
            (
                self.resolve(now, wall, monitor),
                self.fire(now, wall, monitor),
            )
        };
        began.retain(|condition| self.effects.remove(&condition.key()).is_none());
        let ended = ended.into_iter().map(|condition| (condition, false));
        let began = began.into_iter().map(|condition| (condition, true));
        let mut changes: Vec<_> = ended.chain(began).collect();
        changes.extend(self.follow_effects(now, monitor));
        if self.settings.webhook.is_empty() {
            self.ledger.alerts.retain(|it| it.ends_at.is_none());
            self.ledger
                .alerts
                .iter_mut()
                .for_each(|it| it.is_sent = true);
        }
        self.outbox.follow(&self.ledger);
        let transition = |(condition, began): (Condition, bool)| {
            if began && condition.kind == Kind::NoQuorum {
                let own = view.node_id().and_then(|id| view.state().node(id));
                let own = own.filter(|_| monitor.isolation == Some(nodes::Isolation::CutOff));
                self.cut_off = own.map(|node| node.display_name().to_owned());
            }
            let age_ms = began.then(|| monitor.age_ms(now, &condition));
            // The history is the whole fleet's, and the other boards may have had a leader all along.
            let (kind, object_name) = match &self.cut_off {
                Some(own) if condition.kind == Kind::NoQuorum => ("CutOff".into(), own.clone()),
                _ => (condition.kind.to_string(), condition.object_name),
            };
            Transition {
                kind,
                object_name,
                summary: condition.summary,
                age_ms,
            }
        };
        changes.into_iter().map(transition).collect()
    }

    /// Adopts the settings, and takes over or gives up the stored alerts.
    fn follow(&mut self, view: View<'_>) {
        let swarm = view.cluster_id().map_or("", |id| id.as_str());
        if self.swarm != swarm {
            *self = Self {
                swarm: swarm.to_owned(),
                ..Self::default()
            };
        }
        // A demoted manager has no state, and needs the last settings to resolve what it has sent.
        if view.is_manager() {
            self.settings = view.state().record("").unwrap_or_default();
            self.stored = Ledger {
                generation: self.settings.generation,
                ..view.state().record("").unwrap_or_default()
            };
        }
        self.is_alone = nodes::hears_nobody(view);
        // Another leader records the ends of these effects.
        if view.leader.is_some() && !view.is_leader() {
            self.effects.retain(|key, _| !key.0.needs_leader());
        }
        let generation = self.settings.generation;
        let ledger = &mut self.ledger;
        let stored = &self.stored;
        let role = Role::of(view);
        if std::mem::replace(&mut ledger.generation, generation) != generation {
            ledger.alerts.iter_mut().for_each(|it| it.is_sent = false);
            self.outbox = Outbox::default();
        }
        match (std::mem::replace(&mut self.role, role), role) {
            (Role::Leader, Role::Leader) => {}
            (_, Role::Leader) => {
                let inherited = stored
                    .alerts
                    .iter()
                    .filter(|it| ledger.position(&it.condition.key()).is_none());
                let inherited: Vec<_> = inherited.cloned().collect();
                ledger.alerts.splice(..0, inherited);
                ledger.dropped = stored.dropped;
            }
            (_, Role::Deputy) => ledger.alerts.retain(|alert| !stored.covers(alert)),
            // What it could not send is probably the view of a node whose cable was pulled. Of what
            // only a leader can judge, a manager keeps what it must hand over.
            (_, Role::Follower) => ledger.alerts.retain(|alert| {
                let may_hand_over = view.is_manager() && !self.settings.webhook.is_empty();
                !stored.covers(alert)
                    && alert.is_sent
                    && (may_hand_over || !alert.condition.kind.needs_leader())
            }),
        }
    }

    /// Has a leader that is cut off say only that, once it has lasted.
    fn report_cut_off(
        &mut self,
        now: Millis,
        wall: WallTime,
        view: View<'_>,
        monitor: &Monitor,
    ) -> Vec<Condition> {
        let has_lasted = |tracked: &&Tracked| {
            tracked.finding.condition.kind == Kind::NodeDown
                && now.since(tracked.since) >= HOLD_MS
                && self
                    .ledger
                    .firing(&tracked.finding.condition.key())
                    .is_none()
        };
        let is_due = self.is_alone && monitor.listed().iter().any(has_lasted);
        let own = nodes::cut_off(view);
        let own = own.filter(|own| is_due && self.ledger.firing(&own.key()).is_none());
        let starts_at = before(wall, HOLD_MS);
        Vec::from_iter(own.filter(|own| self.admit(own.clone(), String::new(), starts_at)))
    }

    /// Returns the effects that began (true) or ended.
    fn follow_effects(&mut self, now: Millis, monitor: &Monitor) -> Vec<(Condition, bool)> {
        // An effect that this manager can no longer judge has not ended for that.
        let is_judged = |kind: Kind| self.role == Role::Leader || !kind.needs_leader();
        let has_ended = |key: &Key| is_judged(key.0) && !monitor.tracked.contains_key(key);
        let ended = self.effects.extract_if(.., |key, _| has_ended(key));
        let mut changes: Vec<_> = ended.map(|(_, condition)| (condition, false)).collect();
        if self.role == Role::Follower || self.role == Role::Leader && self.outbox.is_quiet(now) {
            return changes;
        }
        for tracked in monitor.listed() {
            let condition = &tracked.finding.condition;
            let key = condition.key();
            if tracked.explained_at.is_some()
                && self.ledger.firing(&key).is_none()
                && self.effects.insert(key, condition.clone()).is_none()
            {
                changes.push((condition.clone(), true));
            }
        }
        changes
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

    /// Returns a condition under the name of the alert that fires for its object, if there is one. A
    /// service that goes back and forth between crashing and waiting is one alert.
    fn as_alert(&self, condition: &Condition) -> Condition {
        let sibling = match condition.kind {
            Kind::CrashLoop => Kind::ReplicasMissing,
            Kind::ReplicasMissing => Kind::CrashLoop,
            kind => kind,
        };
        let mut condition = condition.clone();
        let fires = |kind| {
            self.ledger
                .firing(&(kind, condition.object_id.clone()))
                .is_some()
        };
        if !fires(condition.kind) && fires(sibling) {
            condition.kind = sibling;
        }
        condition
    }

    fn fire(&mut self, now: Millis, wall: WallTime, monitor: &Monitor) -> Vec<Condition> {
        let is_news = |tracked: &&Tracked| {
            let condition = self.as_alert(&tracked.finding.condition);
            let key = condition.key();
            let is_ours = self.role == Role::Leader
                || self.role == Role::Deputy && self.stored.firing(&key).is_none();
            let known = self.ledger.firing(&key);
            is_ours
                && known.is_none_or(|known| condition.severity < known.severity)
                && monitor.cause_of(tracked).is_none()
        };
        let mut new = monitor.listed();
        new.retain(is_news);
        self.has_news = monitor.tracked.values().any(|tracked| is_news(&tracked));
        let age_ms = |tracked: &Tracked| now.since(tracked.unexplained_since());
        new.retain(|tracked| age_ms(tracked) >= JOIN_MS);
        // One that waits for room must not make the younger ones due.
        let count = new.len();
        new.retain(|it| {
            self.ledger.alerts.len() < ALERTS_MAX
                || self.replaceable(&it.finding.condition).is_some()
        });
        self.overflow = count - new.len();
        if new.iter().all(|tracked| age_ms(tracked) < HOLD_MS) {
            return Vec::new();
        }
        let mut fired = Vec::new();
        for tracked in new {
            let condition = self.as_alert(&tracked.finding.condition);
            let effects = monitor.describe_effects(tracked);
            let starts_at = before(wall, now.since(tracked.since));
            if self.admit(condition.clone(), effects, starts_at) {
                fired.push(condition)
            } else {
                self.overflow += 1;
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
    fn admit(&mut self, condition: Condition, effects: String, mut starts_at: WallTime) -> bool {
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
            effects,
        });
        true
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn settings(&self) -> &AlertSettings {
        &self.settings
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
