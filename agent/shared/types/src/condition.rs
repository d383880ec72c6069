//! The routes that list the swarm's conditions, and say where alerts go.

use serde::{Deserialize, Serialize};
use skep_model::access_key::Role;
pub use skep_model::health::{
    AgentWarning, Condition, Kind, ObjectType, Severity, TaskCounts, Topic,
};

/// `GET` returns [`Conditions`]. `counts=1` adds the task counts.
pub const CONDITIONS_PATH: &str = "/skep/v1/conditions";
/// `POST` takes [`AlertUrls`].
pub const ALERTS_PATH: &str = "/skep/v1/alerts";
/// `POST` has the leader call the URLs. It returns a line for each.
pub const ALERT_TEST_PATH: &str = "/skep/v1/alerts/test";

/// The leader's judgement of the swarm, or that of a manager that has no leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Conditions {
    /// One for each cause, worst first.
    pub conditions: Vec<Condition>,
    /// What follows from those, and ends with them.
    pub effects: Vec<Condition>,
    /// No leader has judged the services, volumes and images.
    pub is_partial: bool,
    /// The kinds that the judge looks for.
    pub kinds: Vec<Kind>,
    pub webhook: Option<Receiver>,
    pub heartbeat: Option<Receiver>,
    /// The alerts that the webhook has yet to accept.
    pub queued: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counts: Option<TaskCounts>,
    /// The role of the request's access key, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_role: Option<Role>,
}

/// The server of a webhook or a heartbeat URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Receiver {
    /// The scheme, host and port. The rest of the URL is secret.
    pub origin: String,
    /// Why the last request failed.
    pub error: Option<String>,
}

impl Conditions {
    /// Returns the causes, and then their effects.
    pub fn all(&self) -> impl Iterator<Item = &Condition> {
        self.conditions.iter().chain(&self.effects)
    }

    /// Returns true if the list would have the conditions of this kind.
    pub fn judges(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind) && !(self.is_partial && kind.needs_leader())
    }

    /// Says what the list lacks, and why the owner may not be told of it.
    pub fn warnings(&self) -> Vec<String> {
        let receivers = [("webhook", &self.webhook), ("heartbeat", &self.heartbeat)];
        let failures = receivers.into_iter().filter_map(|(name, receiver)| {
            let Receiver { origin, error } = receiver.as_ref()?;
            Some(format!(
                "the {name} at {origin} fails, and is retried: {}: check that server and the way \
                 to it, or correct `skep swarm update --alert-{name} URL`",
                error.as_ref()?
            ))
        });
        let partial = "services, volumes and images are not judged: the leader is lost";
        failures
            .chain(self.is_partial.then(|| partial.to_owned()))
            .collect()
    }
}

/// `None` keeps a URL, and an empty one removes it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertUrls {
    pub webhook: Option<String>,
    pub heartbeat: Option<String>,
    /// The fleet's name in messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name, unless the swarm has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_name: Option<String>,
}
