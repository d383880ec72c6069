//! Cluster events for `/events`.

use crate::*;

/// A cluster change as `docker events` shows it. The API layer only serializes it to JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// `service`, `node`, `network`, `secret`, `config`, or a record's kind: Docker's `Type`.
    pub kind: &'static str,
    /// `create`, `update`, `remove`.
    pub action: &'static str,
    /// Id of the object.
    pub id: String,
    /// `name`, and old and new values such as `updatestate.new`.
    pub attributes: Labels,
    pub time: WallTime,
}

/// Which nodes record an event. A timeline shows their copies once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Witness {
    /// Every manager, from the Raft log and with the leader's time.
    Log,
    /// Every manager, when it notices.
    Managers,
    /// One node.
    #[default]
    #[serde(other)]
    Node,
}
