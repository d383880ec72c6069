//! The record of which data belongs at a volume's name or at a bound path. It outlasts the services
//! that have used the data, and the data itself.
//!
//! Invariant: the recorded identity changes only to one that descends from it, to one that an agent
//! has put there on request, or when the owner accepts another.

use crate::state::State;
use crate::state::records::{KNOWN_DATA, Record, RecordKind};
use serde::{Deserialize, Serialize};
use skep_model::data_report::{RECORDED_MARKS_MAX, SeenData, data_title};
use skep_model::identity::{Comparison, DataIdentity, compare};
use skep_model::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownData {
    /// By their nodes. A replicated volume has one, under the empty ID.
    pub(crate) copies: BTreeMap<NodeId, KnownCopy>,
}

impl Record for KnownData {
    const KIND: &'static RecordKind = &KNOWN_DATA;
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownCopy {
    /// `None` for a single file, and on a file system that stores no identity.
    pub(crate) identity: Option<DataIdentity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mismatch: Option<Mismatch>,
}

/// Says that the node has other data than the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Mismatch {
    /// It is the right data, and lacks the marks of the latest backups.
    pub(crate) is_older: bool,
    /// How often its services had been forced to update. The owner accepts the data with one more.
    pub(crate) forced_updates: u64,
}

impl KnownCopy {
    /// Takes in what its node has seen, while its services have had this many forced updates.
    pub(crate) fn follow(&mut self, seen: &SeenData, forced_updates: u64) {
        let Some(found) = &seen.identity else {
            // A missing identity proves nothing.
            self.mismatch = None;
            return;
        };
        let comparison = compare(Some(found), self.identity.as_ref());
        let is_expected = match (comparison, &self.identity) {
            (Comparison::Newer, _) | (_, None) => true,
            // Too many backups lie between the two, and data with fewer marks cannot be the later one.
            (Comparison::Unknown, Some(known)) => {
                self.mismatch.is_none() && found.mark_count() > known.mark_count()
            }
            _ => false,
        };
        let earlier = self.mismatch.take();
        let is_accepted = earlier.is_some_and(|earlier| forced_updates > earlier.forced_updates);
        if is_expected || is_accepted || seen.is_placed {
            self.identity = Some(found.clone().shortened(RECORDED_MARKS_MAX));
        } else {
            self.mismatch = Some(Mismatch {
                is_older: comparison != Comparison::Other,
                forced_updates,
            });
        }
    }
}

/// Finds the services that write to the data with some title.
pub(crate) struct Writers<'a> {
    state: &'a State,
    by_title: BTreeMap<&'a str, Vec<&'a Service>>,
}

impl<'a> Writers<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut by_title: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
        // A one-off comes and goes with a copy of its service's spec.
        let services = state.services();
        for service in services.filter(|service| !is_one_off(&service.spec.labels)) {
            let mounts = &service.spec.task_template.container_spec.mounts;
            for title in mounts.iter().filter_map(data_title) {
                by_title.entry(title).or_default().push(service);
            }
        }
        Self { state, by_title }
    }

    pub(crate) fn of(&self, title: &str) -> Vec<&'a Service> {
        let owner = title.rsplitn(3, '.').nth(2);
        let owner = owner.filter(|service| is_kept_volume_of(service, title));
        let owner = owner.and_then(|service| self.state.service_named(service));
        let named = self.by_title.get(title).into_iter().flatten().copied();
        named.chain(owner).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(origin: u64, marks: impl IntoIterator<Item = u32>) -> Option<DataIdentity> {
        let new = DataIdentity::new(origin);
        let identity = marks.into_iter().fold(new, DataIdentity::marked);
        Some(identity.shortened(RECORDED_MARKS_MAX))
    }

    #[test]
    fn other_or_older_data_is_a_mismatch_unless_somebody_has_chosen_it() {
        for (found, is_older) in [
            (identity(1, 0..20), None),
            (identity(1, 0..21), None),
            (identity(1, 0..90), None),
            (None, None),
            (identity(2, 0..20), Some(false)),
            (identity(1, 0..19), Some(true)),
            (identity(1, 0..2), Some(true)),
            (identity(1, (0..19).chain([77, 78])), Some(true)),
        ] {
            let known = KnownCopy {
                identity: identity(1, 0..20),
                mismatch: None,
            };
            let mut seen = SeenData {
                identity: found,
                is_placed: false,
            };
            let mut copy = known.clone();
            // A stack that is deployed anew counts its forced updates from 0.
            for forced_updates in [3, 3, 0] {
                copy.follow(&seen, forced_updates);
                let mismatch = copy.mismatch.as_ref();
                assert_eq!(mismatch.map(|found| found.is_older), is_older, "{seen:?}");
            }
            copy.follow(&seen, 1);
            copy.follow(&seen, 1);
            assert_eq!(copy.mismatch, None, "accepted: {seen:?}");
            seen.is_placed = true;
            copy = known;
            copy.follow(&seen, 0);
            assert_eq!(copy.mismatch, None, "restored: {seen:?}");
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = r#"{"copies":{"a":{"identity":"00000000000000ab:2:0000000c","mismatch":{"is_older":true,"forced_updates":1}}}}"#;
        let record = KnownData::from_bytes(stored.as_bytes()).unwrap();
        assert_eq!(record.to_bytes().unwrap(), stored.as_bytes());
    }

    #[test]
    fn reads_format_1() {
        skep_compat::json::<KnownData>("known-data");
    }
}
