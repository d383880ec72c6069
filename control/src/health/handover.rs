//! Passes the alerts that a manager sent without a quorum to the next leader, which resolves them.

use super::alerts::{ALERTS_MAX, Role};
use super::*;
use serde::{Deserialize, Serialize};

/// The alerts that the webhook has from one manager, and that the swarm's state lacks. The manager
/// keeps them on its own disk until a leader has stored them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SentAlerts {
    swarm: String,
    ledger: Ledger,
}

impl Notifier {
    /// Returns the alerts that would fire for good if this manager died now.
    pub fn sent_alerts(&self) -> Option<SentAlerts> {
        let mut ledger = self.ledger.clone();
        ledger
            .alerts
            .retain(|alert| alert.is_sent && !self.stored.covers(alert));
        let has_receiver = !self.settings.webhook.is_empty();
        (has_receiver && !ledger.is_empty()).then(|| SentAlerts {
            swarm: self.swarm.clone(),
            ledger,
        })
    }

    /// Returns those alerts once there is a leader to take them.
    pub fn handover(&self) -> Option<SentAlerts> {
        self.sent_alerts().filter(|_| self.role == Role::Follower)
    }

    /// Forgets the alerts that the leader has stored.
    pub fn on_handed_over(&mut self, sent: &SentAlerts) {
        if self.role == Role::Follower {
            let alerts = &mut self.ledger.alerts;
            alerts.retain(|alert| sent.ledger.position(&alert.condition.key()).is_none());
        }
    }

    /// Takes over the alerts of another manager, or of this one before its restart. Call it after
    /// [`Self::advance`], which finds out which swarm and which webhook are current.
    pub fn adopt(&mut self, sent: SentAlerts) {
        if sent.swarm != self.swarm || sent.ledger.generation != self.ledger.generation {
            return;
        }
        for alert in sent.ledger.alerts {
            let ledger = &mut self.ledger;
            match ledger.position(&alert.condition.key()) {
                // The receiver knows it, so it needs the end and no second beginning.
                Some(index) => ledger.alerts[index].is_sent = true,
                None if ledger.alerts.len() < ALERTS_MAX => ledger.alerts.push(alert),
                None => ledger.dropped += 1,
            }
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::SentAlerts>("sent-alerts");
    }
}
