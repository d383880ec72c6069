//! What a node tells the leader of its services' data. It travels as JSON, so a new field needs only a
//! default.
//!
//! A *title* is the name of a volume, or a path of the node.

use super::identity::DataIdentity;
use super::{Mount, PATH_BYTES_MAX, data_path, holds_data};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The marks of an identity that a report or a record has.
pub const RECORDED_MARKS_MAX: usize = 8;
/// The most titles in one report.
const TITLES_MAX: usize = 1_024;
/// The most removals that a node remembers. The leader hears of each within moments.
const REMOVED_MAX: usize = 256;
/// The most failed disks in one report.
const DISKS_MAX: usize = 16;

/// Returns the title of a mount that holds data.
pub fn data_title(mount: &Mount) -> Option<&str> {
    data_path(mount).or(holds_data(mount).then_some(mount.source.as_str()))
}

/// Returns `volume NAME`, or the path.
pub fn describe_title(title: &str) -> String {
    if title.starts_with('/') {
        title.to_owned()
    } else {
        format!("volume {title}")
    }
}

/// What an agent has seen of the data since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataReport {
    /// By their titles.
    pub seen: BTreeMap<String, SeenData>,
    /// The volumes that were removed on request, the oldest first.
    pub removed: VecDeque<String>,
    /// By their mount points.
    pub failed_disks: BTreeMap<String, DiskFault>,
    /// The services whose data is as it was before their latest image first ran.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unchanged: BTreeMap<String, ImageChange>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SeenData {
    pub identity: Option<DataIdentity>,
    /// The agent itself has put this data there: it is new, restored or imported.
    pub is_placed: bool,
}

/// The images of two containers that have followed each other, as their specs name them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageChange {
    pub from: String,
    pub to: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskFault {
    Unmounted,
    ReadOnly,
    Hangs,
    /// It also stands for a fault that only a later version knows.
    #[serde(other)]
    Errors,
}

impl DataReport {
    /// Notes that a directory had the identity `found`, and that the agent has left it with `left`.
    /// With `is_placed`, its files count as the right ones whatever their identity.
    pub fn note(
        &mut self,
        title: &str,
        found: Option<DataIdentity>,
        left: Option<DataIdentity>,
        is_placed: bool,
    ) {
        let found = found.map(|identity| identity.shortened(RECORDED_MARKS_MAX));
        let before = self.seen.get(title);
        // Data that has changed behind the agent's back is no longer what the agent has put there.
        let is_placed =
            is_placed || before.is_some_and(|before| before.is_placed && before.identity == found);
        if before.is_some() || self.seen.len() < TITLES_MAX {
            let identity = left.map(|identity| identity.shortened(RECORDED_MARKS_MAX));
            let seen = SeenData {
                identity,
                is_placed,
            };
            self.seen.insert(title.to_owned(), seen);
        }
        self.removed.retain(|name| name != title);
    }

    pub fn note_removal(&mut self, volume: &str) {
        self.seen.remove(volume);
        self.removed.retain(|name| name != volume);
        if self.removed.len() >= REMOVED_MAX {
            self.removed.pop_front();
        }
        self.removed.push_back(volume.to_owned());
    }

    pub fn has_removed(&self, volume: &str) -> bool {
        self.removed.iter().any(|name| name == volume)
    }

    /// Bounds what the leader keeps of another node's report.
    pub fn truncate(&mut self) {
        let limit = |count: usize| {
            let mut room = 0..count;
            move |title: &String| title.len() < PATH_BYTES_MAX && room.next().is_some()
        };
        let mut fits = limit(TITLES_MAX);
        self.seen.retain(|title, _| fits(title));
        self.removed.retain(limit(REMOVED_MAX));
        let mut fits = limit(TITLES_MAX);
        self.unchanged.retain(|service, change| {
            fits(service) && change.from.len() + change.to.len() < PATH_BYTES_MAX
        });
        let mut fits = limit(DISKS_MAX);
        self.failed_disks.retain(|point, _| fits(point));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_counts_as_placed_until_another_copy_turns_up() {
        let new = Some(DataIdentity::new(1));
        let marked = Some(DataIdentity::new(1).marked(5));
        let mut report = DataReport::default();
        for (found, left, is_placed) in [
            (&new, &new, false),
            (&None, &new, true),
            (&new, &marked, true),
            (&new, &new, false),
            (&marked, &marked, false),
        ] {
            report.note("db", found.clone(), left.clone(), found.is_none());
            assert_eq!(report.seen["db"].is_placed, is_placed, "{found:?}");
        }
    }
}
