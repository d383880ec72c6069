//! Bodies of the routes that read the history, and the entries of its file.

use crate::go_json::is_default;
use crate::system::Event;
use serde::{Deserialize, Serialize};
use skep_model::Labels;
pub use skep_model::Witness;

/// Takes `since`, `until` and `now`, and returns a [`Timeline`].
pub const TIMELINE_PATH: &str = "/skep/v1/history";
/// Takes a [`HistoryQuery`]'s members, and returns a [`NodeHistory`].
pub const NODE_PATH: &str = "/skep/v1/history/node";

/// The histories of all nodes as one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Timeline {
    /// Oldest first.
    pub events: Vec<Event>,
    pub gaps: Vec<Gap>,
}

/// A node whose entries are missing, or some of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Gap {
    pub node: String,
    pub reason: String,
}

/// Times are nanoseconds since 1970 on the reader's clock, which shows `now`.
#[derive(Clone, Copy, Debug)]
pub struct HistoryQuery {
    pub now: i64,
    pub since: i64,
    pub until: i64,
    pub limit: usize,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeHistory {
    /// Oldest first.
    pub entries: Vec<Entry>,
    /// The limit left out older entries.
    pub is_truncated: bool,
}

/// One event in a node's history. It is stored, so its members keep their names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub kind: String,
    pub action: String,
    pub id: String,
    pub attributes: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub witness: Witness,
    /// The time that the live event had, in nanoseconds since 1970.
    pub time: i64,
    /// What this node's clock showed when it recorded the event.
    pub clock: i64,
    /// Differs between the node's boots.
    pub boot: u32,
    /// Milliseconds since that boot.
    pub uptime: i64,
    /// If not 0, it replaces the boot's earlier entries that have this number.
    #[serde(skip_serializing_if = "is_default")]
    pub fold: i64,
    /// The time on the reader's clock. Not stored.
    #[serde(skip_serializing_if = "is_default")]
    pub shown: i64,
}

impl Entry {
    /// Returns an attribute, or the empty string.
    pub fn get(&self, key: &str) -> &str {
        self.attributes.get(key).map_or("", String::as_str)
    }

    /// Sets an attribute, unless `value` is empty.
    pub fn set(&mut self, key: &str, value: &str) {
        if !value.is_empty() {
            self.attributes.insert(key.to_owned(), value.to_owned());
        }
    }
}
