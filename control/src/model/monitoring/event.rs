//! Cluster events for `/events`.

use crate::model::*;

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
