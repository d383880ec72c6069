//! Where alerts go, and which ones the webhook has received.

use crate::health::{Condition, Key};
use crate::*;

/// The URLs are secrets: no route returns them. An empty one is not set.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertSettings {
    pub webhook: String,
    pub heartbeat: String,
    /// Counts the changes of the webhook.
    pub generation: u64,
    /// The fleet's name in messages.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

#[derive(Clone)]
pub enum AlertRequest {
    /// `None` keeps a URL.
    Configure {
        webhook: Option<String>,
        heartbeat: Option<String>,
    },
    Store(Ledger),
    /// Sets the fleet's name in messages.
    Name(String),
}

impl std::fmt::Debug for AlertRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AlertRequest")
    }
}

/// A condition that has lasted long enough to be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Alert {
    pub condition: Condition,
    pub starts_at: WallTime,
    /// `None` while it fires.
    pub ends_at: Option<WallTime>,
    /// The webhook has accepted it as firing.
    pub is_sent: bool,
    /// Names the objects whose conditions follow from this one, and get no alert of their own.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub effects: String,
}

/// The alerts that fire, or whose end the webhook has yet to accept: all that a new leader needs to
/// continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ledger {
    /// Of the settings.
    pub generation: u64,
    /// Oldest first, and one for each condition.
    pub alerts: Vec<Alert>,
    /// The alerts that made room for others since the last message.
    pub dropped: usize,
}

impl Ledger {
    pub fn is_empty(&self) -> bool {
        self.alerts.is_empty()
    }

    /// Returns true if the owner of this ledger will send the end of `alert`.
    pub fn covers(&self, alert: &Alert) -> bool {
        let key = alert.condition.key();
        self.firing(&key).is_some() || alert.ends_at.is_some() && self.position(&key).is_some()
    }

    pub fn position(&self, (kind, id): &Key) -> Option<usize> {
        self.alerts
            .iter()
            .position(|it| it.condition.kind == *kind && it.condition.object_id == *id)
    }

    pub fn firing(&self, key: &Key) -> Option<&Condition> {
        let alert = &self.alerts[self.position(key)?];
        alert.ends_at.is_none().then_some(&alert.condition)
    }
}
