//! Decides when the ledger's alerts are sent, and which share a message.
//!
//! Invariant: an alert that the receiver refuses delays only itself.

use super::alerts::Role;
use super::*;
use skep_model::alerts::Alert;

/// The longest pause between two attempts while the receiver does not answer, in ms.
const RETRY_MS_MAX: u64 = 30_000;
/// The first and the longest pause before a refused alert is offered again, in ms. The owner may
/// have repaired the receiver meanwhile.
const REFUSED_MS_MIN: u64 = 60_000;
const REFUSED_MS_MAX: u64 = 3_600_000;
/// A manager that reached neither its leader nor the receiver says nothing for this many ms after
/// that. When its cable returns, the receiver may answer before the other nodes do.
const QUIET_MS: u64 = 30_000;

#[derive(Default)]
pub(super) struct Outbox {
    /// The attempts in a row that got no verdict.
    failures: u64,
    retry_at: Millis,
    refused: BTreeMap<Key, Refusal>,
    quiet_until: Millis,
}

struct Refusal {
    pause_ms: u64,
    retry_at: Millis,
}

impl Outbox {
    pub(super) fn is_quiet(&self, now: Millis) -> bool {
        now < self.quiet_until
    }

    /// Forgets the refusals of alerts that the ledger no longer has.
    pub(super) fn follow(&mut self, ledger: &Ledger) {
        self.refused.retain(|key, _| ledger.position(key).is_some());
    }
}

impl Notifier {
    /// Returns the number of alerts whose beginning or end the webhook has yet to accept.
    pub fn queued(&self) -> usize {
        let alerts = self.ledger.alerts.iter();
        alerts
            .filter(|alert| !alert.is_sent || alert.ends_at.is_some())
            .count()
    }

    /// Returns true while an alert waits that the receiver has refused.
    pub fn has_refused(&self) -> bool {
        !self.outbox.refused.is_empty()
    }

    /// Returns the message to send now. Report its outcome before asking for another.
    pub fn next_message(&self, now: Millis) -> Option<Message> {
        let outbox = &self.outbox;
        if now < outbox.retry_at || outbox.is_quiet(now) {
            return None;
        }
        let refusal = |alert: &Alert| outbox.refused.get(&alert.condition.key());
        let mut due: Vec<_> = self
            .ledger
            .alerts
            .iter()
            .filter(|alert| {
                (!alert.is_sent || alert.ends_at.is_some())
                    && refusal(alert).is_none_or(|refusal| refusal.retry_at <= now)
            })
            .collect();
        // New alerts go before ends and second attempts, and the worst of them first.
        let group = |alert: &Alert| {
            let condition = &alert.condition;
            let is_refused = refusal(alert).is_some();
            (
                is_refused,
                alert.is_sent,
                condition.severity,
                condition.kind,
            )
        };
        due.sort_by_key(|alert| group(alert));
        let (first, rest) = due.split_first()?;
        let mut message = Message {
            swarm: self.swarm.clone(),
            name: self.settings.name.clone(),
            generation: self.ledger.generation,
            is_firing: !first.is_sent,
            alerts: vec![(*first).clone()],
            truncated: self.ledger.dropped + self.overflow,
        };
        // Alerts of one kind share a message, because receivers limit the rate. A refused one goes
        // alone, because it may be the reason.
        let is_alike = |alert: &&&Alert| group(alert) == group(first) && refusal(first).is_none();
        for alert in rest.iter().take_while(is_alike) {
            message.alerts.push((*alert).clone());
            if !message.fits_whole() {
                message.alerts.pop();
                break;
            }
        }
        Some(message)
    }

    /// Takes the receiver's acceptance of a message, or a failure that another attempt may cure.
    pub fn on_outcome(&mut self, now: Millis, message: &Message, is_accepted: bool) {
        if message.generation != self.ledger.generation {
            return;
        }
        let outbox = &mut self.outbox;
        if !is_accepted {
            let pause_ms = (outbox.failures * INTERVAL_MS).clamp(INTERVAL_MS / 2, RETRY_MS_MAX);
            outbox.retry_at = now.plus(pause_ms);
            outbox.failures += 1;
            return;
        }
        outbox.failures = 0;
        self.ledger.dropped = 0;
        self.ledger.alerts.retain_mut(|alert| {
            let mut sent = message.alerts.iter();
            if !sent.any(|sent| sent.condition == alert.condition) {
                return true;
            }
            outbox.refused.remove(&alert.condition.key());
            alert.is_sent |= message.is_firing;
            message.is_firing || !alert.is_sent || alert.ends_at.is_none()
        });
    }

    /// Takes the receiver's refusal of a message, as with a 4xx status.
    pub fn on_refusal(&mut self, now: Millis, message: &Message) {
        if message.generation != self.ledger.generation {
            return;
        }
        let outbox = &mut self.outbox;
        outbox.failures = 0;
        for alert in &message.alerts {
            let key = alert.condition.key();
            let before = outbox.refused.get(&key);
            // An alert that was never accepted, and has ended meanwhile, is not worth a third try.
            let is_stale = before.is_some() && message.is_firing && alert.ends_at.is_some();
            // Any alert of a shared message may be the reason, so each is offered alone at once.
            let doubled_ms = before.map_or(0, |before| before.pause_ms * 2);
            let pause_ms = match message.alerts.len() {
                1 => doubled_ms.clamp(REFUSED_MS_MIN, REFUSED_MS_MAX),
                _ => 0,
            };
            let retry_at = now.plus(pause_ms);
            outbox.refused.insert(key, Refusal { pause_ms, retry_at });
            self.ledger.alerts.retain(|kept| !is_stale || kept != alert);
        }
        outbox.follow(&self.ledger);
    }

    /// Returns true if this manager may be the one that is cut off, and has something to say. The
    /// agent then tries whether the receiver's server answers at all.
    pub fn wants_probe(&self) -> bool {
        let is_in_doubt = self.role == Role::Deputy || self.role == Role::Leader && self.is_alone;
        is_in_doubt && !self.settings.webhook.is_empty() && (self.has_news || self.queued() > 0)
    }

    /// Takes the result of that probe.
    pub fn on_probe(&mut self, now: Millis, has_answered: bool) {
        if !has_answered {
            self.outbox.quiet_until = now.plus(QUIET_MS);
        }
    }
}
