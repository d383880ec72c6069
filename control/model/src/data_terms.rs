//! Which data a task may start on. The leader records it, and the task's node checks it at each start,
//! also at a boot without a manager.

use crate::data_report::{RECORDED_MARKS_MAX, SeenData};
use crate::identity::{Comparison, DataIdentity, compare};
use crate::{Labels, NetworkId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The leader adds it to an assignment. Its value is the JSON of [`DataTerms`].
pub const DATA_TERMS_LABEL: &str = "skep.data";

/// What the fleet knows of one node's copy of a volume or a bound path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownCopy {
    /// `None` for a single file, and on a file system that stores no identity.
    pub identity: Option<DataIdentity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mismatch: Option<Mismatch>,
    /// The volume is gone from its node, and the owner has accepted an empty one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_start_empty: bool,
}

/// Records that the node has other data than the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mismatch {
    /// It is the right data, and lacks the marks of the latest backups.
    pub is_older: bool,
    /// The version of the state at which the leader has learnt of it. Earlier tasks must stop.
    pub since: u64,
}

impl KnownCopy {
    /// Returns how the data that a node has seen differs from this copy, if it does.
    pub fn mismatch_with(&self, seen: &SeenData) -> Option<Mismatch> {
        // A missing identity proves nothing.
        let (found, known) = seen.identity.as_ref().zip(self.identity.as_ref())?;
        let comparison = compare(Some(found), Some(known));
        let is_expected = match comparison {
            Comparison::Newer => true,
            // Too many backups lie between the two, and data with fewer marks cannot be the later one.
            Comparison::Unknown => {
                self.mismatch.is_none() && found.mark_count() > known.mark_count()
            }
            _ => false,
        };
        (!is_expected && !seen.is_placed).then_some(Mismatch {
            is_older: comparison != Comparison::Other,
            since: 0,
        })
    }

    /// Takes in what its node has seen, at this `version` of the state.
    pub fn follow(&mut self, seen: &SeenData, version: u64) {
        self.may_start_empty = false;
        let since = self.mismatch.as_ref().map_or(version, |known| known.since);
        let found = self.mismatch_with(seen);
        self.mismatch = found.map(|mismatch| Mismatch { since, ..mismatch });
        if let Some(identity) = &seen.identity
            && self.mismatch.is_none()
        {
            self.identity = Some(identity.clone().shortened(RECORDED_MARKS_MAX));
        }
    }
}

impl Mismatch {
    /// Completes a sentence that begins with the data's title.
    pub fn describe(&self, service: &str) -> String {
        if self.is_older {
            "is older than its last backup, as on an old copy of a disk".to_owned()
        } else {
            format!("has other data than {service} had there")
        }
    }
}

/// What a node checks before it starts a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataTerms {
    /// The node's copies of the task's data, by their titles.
    pub copies: BTreeMap<String, KnownCopy>,
    /// The fleet has returned to this image because the newer one had left the data as it was.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_unchanged_data: bool,
    /// The task is part of an update that is tried in isolation. It joins only these networks, has no
    /// route beyond them, and publishes no port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only_networks: Option<BTreeSet<NetworkId>>,
}

impl DataTerms {
    /// Reads the terms from the labels of an assignment.
    pub fn of(labels: &Labels) -> Self {
        let text = labels.get(DATA_TERMS_LABEL);
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    pub fn write_to(&self, labels: &mut Labels) {
        // Only the leader sets these terms, and not the author of the service's labels.
        labels.remove(DATA_TERMS_LABEL);
        if *self != Self::default() {
            let text = serde_json::json!(self).to_string();
            labels.insert(DATA_TERMS_LABEL.to_owned(), text);
        }
    }
}

/// Returns the command that lets a service start on the data that is there now.
pub fn accept_command(service: &str, labels: &Labels) -> String {
    match crate::ComposeNames::of(service, labels) {
        Some(names) => {
            // A one-off has the data of its service.
            let source = labels.get(crate::ONE_OFF_LABEL);
            let service = source.map_or(names.service, String::as_str);
            format!("skep compose -p {} accept-data {service}", names.project)
        }
        None => format!("skep service accept-data {service}"),
    }
}

/// Returns the command that gives a service its data from a backup.
pub fn restore_command(labels: &Labels) -> String {
    match labels.get(crate::STACK_LABEL) {
        Some(stack) => format!("skep backup restore --force FILE {stack}"),
        None => "skep backup restore --force FILE".to_owned(),
    }
}

/// Describes what the owner can do about a [`Mismatch`].
pub fn mismatch_remedy(service: &str, labels: &Labels) -> String {
    format!(
        "put the right data back, run `{}`, or continue on this data with `{}`",
        restore_command(labels),
        accept_command(service, labels)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(identity: &DataIdentity, is_placed: bool) -> SeenData {
        SeenData {
            identity: Some(identity.clone()),
            is_placed,
        }
    }

    #[test]
    fn the_record_follows_only_later_data_and_what_an_agent_has_placed() {
        let first = DataIdentity::new(1).marked(1);
        let second = first.clone().marked(2);
        let mut copy = KnownCopy::default();
        copy.follow(&seen(&first, false), 10);
        copy.follow(&seen(&second, false), 11);
        assert_eq!(copy.identity.as_ref(), Some(&second));

        copy.follow(&seen(&first, false), 12);
        let mut mismatch = Mismatch {
            is_older: true,
            since: 12,
        };
        assert_eq!(copy.mismatch.as_ref(), Some(&mismatch));
        copy.follow(&seen(&DataIdentity::new(2), false), 13);
        mismatch.is_older = false;
        assert_eq!(copy.mismatch, Some(mismatch));
        assert_eq!(copy.identity.as_ref(), Some(&second));

        // The right data is back.
        copy.follow(&seen(&second, false), 14);
        assert_eq!(copy.mismatch, None);
        copy.follow(&seen(&first, true), 15);
        assert_eq!(copy.identity, Some(first));
    }

    #[test]
    fn many_backups_of_an_older_copy_do_not_make_it_the_right_one() {
        let first = DataIdentity::new(1).marked(1);
        let mut copy = KnownCopy::default();
        copy.follow(&seen(&first.clone().marked(2), false), 1);
        let later = (10..40).fold(first.clone(), DataIdentity::marked);
        let later = later.shortened(RECORDED_MARKS_MAX);
        assert_eq!(copy.mismatch_with(&seen(&later, false)), None);
        copy.follow(&seen(&first, false), 2);
        assert!(copy.mismatch_with(&seen(&later, false)).is_some());
    }
}
