//! *Restore points*: earlier instants of a project's data.
//!
//! A replica makes its hourly points by itself. For a release or a restore, the leader writes a
//! [`PointOrder`], which the nodes with the data carry out. Data without a replica gets a [`LocalPoint`].

use super::Epoch;
use crate::backup::SavedVolume;
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The driver option that sets how long points are kept.
pub const KEEP_OPTION: &str = "keep";
const DAY_MS: u64 = 24 * 3_600_000;
pub const KEEP_MS_DEFAULT: u64 = 7 * DAY_MS;
const KEEP_DAYS_MAX: u64 = 365;

/// Parses the value of [`KEEP_OPTION`] to milliseconds.
///
/// # Errors
/// Names the values that the option takes.
pub fn parse_keep(text: &str) -> Result<u64, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse().ok());
    let millis = match days {
        Some(days) => DAY_MS.checked_mul(days),
        None => skep_units::parse_duration(text)
            .ok()
            .and_then(|nanos| u64::try_from(nanos).ok())
            .map(|nanos| nanos.div_ceil(1_000_000)),
    };
    millis
        .filter(|millis| *millis <= KEEP_DAYS_MAX * DAY_MS)
        .ok_or_else(|| format!("use a duration such as 36h or 7d, up to {KEEP_DAYS_MAX}d, or 0"))
}

/// Reverses [`parse_keep`].
pub fn keep_text(millis: u64) -> String {
    match millis {
        0 => "0".to_owned(),
        _ if millis.is_multiple_of(DAY_MS) => format!("{}d", millis / DAY_MS),
        _ => super::duration(millis),
    }
}

/// The change of a stack's revision that followed a point. Both numbers are equal if the services
/// were changed without a deploy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseStep {
    pub stack: String,
    pub from: u64,
    pub to: u64,
}

impl ReleaseStep {
    /// Returns the cause of the point that precedes it.
    pub fn cause(&self) -> String {
        format!("before revision {} of {}", self.to, self.stack)
    }
}

/// What a point is called, and why it was made. Points with one name are one instant, also across
/// the volumes of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PointLabel {
    pub name: String,
    pub cause: String,
    pub release: Option<ReleaseStep>,
}

impl PointLabel {
    /// The name has a random part, because a board without a clock repeats its times.
    pub fn new(time: WallTime, random: u64, cause: impl Into<String>) -> Self {
        let digits: String = time
            .to_string()
            .chars()
            .filter(char::is_ascii_digit)
            .collect();
        let date = digits.get(..8).unwrap_or_default();
        let clock = digits.get(8..14).unwrap_or_default();
        Self {
            name: format!("{date}-{clock}-{:04x}", random & 0xffff),
            cause: cause.into(),
            release: None,
        }
    }
}

/// A point on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestorePoint {
    #[serde(flatten)]
    pub label: PointLabel,
    #[serde(rename = "NodeID")]
    pub node_id: NodeId,
    pub hostname: String,
    /// The epoch and the primary's time of the last change that the point has.
    pub epoch: u64,
    pub changed_at: WallTime,
    /// By the clock of the point's node.
    pub created_at: WallTime,
    /// The space of the blocks that only this point and earlier ones have.
    pub bytes: u64,
}

/// Returns the point that has the data with which revision `target` of a stack last ran. `points`
/// are a volume's, oldest first. It serves for releases that no [`ReleaseLog`](super::ReleaseLog) has.
pub fn point_of_revision<'a>(
    points: &'a [RestorePoint],
    stack: &str,
    target: u64,
    undoes_change_by_hand: bool,
) -> Option<&'a RestorePoint> {
    let steps = points.iter().rev().filter_map(|point| {
        let step = point.label.release.as_ref()?;
        (step.stack == stack).then_some((point, step))
    });
    let found = if undoes_change_by_hand {
        // The rollback undoes all changes since the deploy, so the first of them counts.
        steps
            .take_while(|(_, step)| step.from == target && step.to == target)
            .last()
    } else {
        steps
            .into_iter()
            .find(|(_, step)| step.from == target && step.to != target)
    };
    found.map(|(point, _)| point)
}

/// What Raft holds about a volume's points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointPolicy {
    /// `None` unless the option is written.
    pub keep_ms: Option<u64>,
    /// The nodes that have points and may no longer hold the volume's data.
    pub barred: BTreeSet<NodeId>,
    /// What the volume's services ran when the leader last ordered a point.
    pub release: Option<RunningRelease>,
    /// No other node can keep points, so the primary's node keeps them on its own disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_on_primary: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
}

/// A copy of the points of a node that is drained, so that they outlast its removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    pub from: NodeId,
    pub to: NodeId,
}

impl PointPolicy {
    /// Returns how long `node` keeps the volume's points, in milliseconds.
    pub fn keep_ms_on(&self, node: &NodeId) -> u64 {
        if self.barred.contains(node) {
            0
        } else {
            self.keep_ms.unwrap_or(KEEP_MS_DEFAULT)
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningRelease {
    /// A checksum of the services' task templates.
    pub checksum: u32,
    /// The stack's revision, or 0.
    pub revision: u64,
}

/// Volumes and paths, by their nodes.
pub type Places = BTreeMap<NodeId, Vec<SavedVolume>>;

/// An order to make a point of the present. Raft holds it under [`PointOrder::key`] until it ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointOrder {
    pub id: u64,
    pub label: PointLabel,
    /// The replicated volumes. The order fails if one of these epochs ends.
    pub volumes: BTreeMap<String, Epoch>,
    /// The data that is to get a [`LocalPoint`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub places: Places,
    /// Until the order ends, no new task of these stacks starts.
    pub stacks: BTreeSet<String>,
    pub stage: OrderStage,
    /// The point is made once the tasks of these services have stopped, so that it has all their writes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<String>,
    /// A restore waits for it, and can keep the present files without it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub precedes_restore: bool,
    /// The data without replicas is saved by a nightly backup, because its nodes have no room for a copy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_night: bool,
    /// The leader has asked for the night of the present stage.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_night_asked: bool,
    #[serde(flatten)]
    pub older_restore: OlderRestore,
}

/// What an order has if 0.5.0 has begun a restore with it. The leader makes a restore of that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OlderRestore {
    pub sources: BTreeMap<String, PointSource>,
    /// The stack of the order's label has yet to get its revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rollback_due: bool,
    /// Not empty once all files are exchanged.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exchanged: BTreeMap<String, String>,
    /// Why the volumes may not match the stack's revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_files: bool,
}

impl PointOrder {
    pub fn key(&self) -> String {
        session_name(self.id)
    }

    pub fn is_older_restore(&self) -> bool {
        !self.older_restore.sources.is_empty()
    }

    /// Says what the order waits for.
    pub fn describe(&self) -> String {
        let local = self.places.values().flatten().map(SavedVolume::title);
        let titles: Vec<&str> = self
            .volumes
            .keys()
            .map(String::as_str)
            .chain(local)
            .collect();
        format!("making a restore point of {}", titles.join(", "))
    }
}

/// Returns the name under which a node stages files for the order or the restore with this ID.
pub fn session_name(id: u64) -> String {
    format!("{id:016x}")
}

/// A copy of a project's data from before one release, beside that data. It takes the data's place by a
/// rename, so a full disk cannot prevent the way back. Raft holds it under the project's name, and a node
/// deletes the copy when that record goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalPoint {
    /// That of its order: the `since` of the release's rollout.
    pub id: u64,
    pub label: PointLabel,
    pub time: WallTime,
    pub places: Places,
    /// Why the point was not made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<String>,
    /// The nightly backup that has the data in place of a copy, as `DEST#NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub night: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointSource {
    pub point: String,
    pub holder: NodeId,
}

/// An order that stops no task has only the last stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderStage {
    /// The nodes copy the data while the tasks run, so that little is left for the last stage.
    #[serde(rename = "Fetching")]
    Preparing,
    /// The leader stops the tasks.
    Stopping,
    /// The nodes save the last changes, and make the point.
    #[default]
    Applying,
}

/// A client's request to return volumes to points.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreRequest {
    /// By the name of the volume, or by the path.
    pub sources: BTreeMap<String, PointSource>,
    /// A stack that returns to a revision while its tasks are stopped for the restore.
    pub rollback: Option<ReleaseStep>,
    /// The files that it replaces stay under another name, which outlasts their point.
    pub keeps_files: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_takes_days_durations_and_zero() {
        for (text, millis) in [("7d", KEEP_MS_DEFAULT), ("0", 0), ("1h30m0s", 5_400_000)] {
            assert_eq!(parse_keep(text), Ok(millis));
            assert_eq!(keep_text(millis), text);
        }
        for text in [
            "",
            "7",
            "d",
            "-1d",
            "-1h",
            "366d",
            "1.5d",
            "99999999999999999d",
        ] {
            assert!(parse_keep(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_rollback_takes_the_point_at_which_its_revision_last_ran() {
        let steps = [(1, 2), (2, 1), (1, 1), (1, 3), (3, 3), (3, 3)];
        let points: Vec<_> = steps
            .iter()
            .zip(0..)
            .map(|((from, to), bytes)| {
                let release = Some(ReleaseStep {
                    stack: "shop".into(),
                    from: *from,
                    to: *to,
                });
                RestorePoint {
                    label: PointLabel {
                        release,
                        ..PointLabel::default()
                    },
                    bytes,
                    ..RestorePoint::default()
                }
            })
            .collect();
        for (target, is_by_hand, expected) in [
            (1, false, Some(3)),
            (2, false, Some(1)),
            (3, false, None),
            (3, true, Some(4)),
            (1, true, None),
        ] {
            let found = point_of_revision(&points, "shop", target, is_by_hand);
            assert_eq!(found.map(|point| point.bytes), expected, "{target}");
        }
        assert_eq!(point_of_revision(&points, "blog", 1, false), None);
    }

    #[test]
    fn a_name_has_the_time_and_a_random_part() {
        let label = PointLabel::new(WallTime(86_401_500_000_000), 0x12345, "hourly");
        assert_eq!(label.name, "19700102-000001-2345");
    }
}
