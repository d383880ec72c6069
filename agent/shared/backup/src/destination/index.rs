//! What a series has: its versions, the way into its repository, and the files that are to be removed.

use serde::{Deserialize, Serialize};
use skep_model::identity::{Comparison, DataCopy};
use skep_model::{OwnFiles, SetAsideBy, WallTime};
use skep_restic::{Id, Key};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Index {
    /// The ID of the only fleet that changes the series.
    pub fleet: String,
    /// Counts the writes of the index.
    pub generation: u64,
    /// Random for each write, to distinguish the same generation of a node and of its clone.
    pub(super) nonce: u32,
    /// The oldest comes first, whatever their times are.
    pub versions: Vec<Version>,
    /// `None` until this version has written to the series.
    pub(super) repository: Option<Repository>,
    /// The images of the versions that 0.5.0 has written, by their keys.
    pub(super) images: BTreeMap<String, Object>,
    /// The objects and the files of the repository that are unfinished, or no longer needed.
    pub(super) leftovers: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Repository {
    pub(super) key: Key,
    /// The file from which restic gets that key.
    pub(super) key_file: Option<Id>,
    pub(super) index_files: BTreeSet<Id>,
    /// The nights check the packs in the order of their IDs, and go on after this one.
    pub(super) checked: Id,
    /// The versions that have expired since the last pruning, and the bytes that they and failed nights had added.
    pub(super) expired_versions: u64,
    pub(super) expired_bytes: u64,
    pub(super) findings: Findings,
}

/// Problems that are not reported yet. They are stored in the index, because a backup may be interrupted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Findings {
    pub damaged_files: usize,
    /// The names of the backups that were deleted to free space.
    pub given_up: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Snapshot {
    pub(super) id: Id,
    pub(super) tree: Id,
    pub(super) added_bytes: u64,
}

/// A stream of bytes that 0.5.0 has stored in parts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Object {
    pub name: String,
    pub parts: u64,
    pub bytes: u64,
}

/// One backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub number: u64,
    pub time: WallTime,
    pub is_complete: bool,
    /// The number of the newest version at the last `--accept`. Differences from earlier versions are no risk.
    pub accepted: u64,
    pub snapshot: Option<Snapshot>,
    /// Without a snapshot: a backup's file that lacks the section of the images.
    pub stream: Object,
    /// The key of each image, which is a hash of its blobs' digests.
    pub images: Vec<String>,
    /// Without a snapshot: the entries of the images' `index.json`.
    pub manifests: Vec<serde_json::Value>,
    pub data: Vec<Data>,
}

/// A volume, a path or a project's services in a version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Data {
    pub title: String,
    /// Empty for what belongs to no one board.
    pub board: String,
    pub copy: DataCopy,
    /// Where the snapshot has its files.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub directory: String,
    /// The sum of its files' sizes, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// A complete version has had a later state of it. Identities show that only for some months.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_continued: bool,
}

impl Data {
    pub(super) fn has_place_of(&self, other: &Self) -> bool {
        self.title == other.title && self.board == other.board
    }

    pub(super) fn compare(&self, earlier: &Self) -> Comparison {
        self.copy.compare(earlier.copy.identity.as_ref())
    }

    /// Returns whether it is a later state of that data. Data without an identity goes by its name.
    fn continues(&self, earlier: &Self) -> bool {
        match earlier.copy.identity {
            Some(_) => self.compare(earlier) == Comparison::Newer,
            None => self.has_place_of(earlier),
        }
    }

    /// Returns whether it has been emptied since that state, or has lost half of it or more. Its
    /// identity stays the same then.
    fn has_shrunk_from(&self, earlier: &Self) -> bool {
        let identities = self
            .copy
            .identity
            .as_ref()
            .zip(earlier.copy.identity.as_ref());
        let sizes = self.bytes.zip(earlier.bytes);
        identities.is_some_and(|(own, before)| own.was_emptied_since(before))
            || sizes.is_some_and(|(own, before)| before > 0 && own <= before / 2)
    }
}

impl Index {
    pub(super) fn add(&mut self, mut version: Version) {
        // A restored fleet has no record of an earlier `--accept`.
        let accepted = self.versions.last().map_or(0, |last| last.accepted);
        version.accepted = version.accepted.max(accepted);
        let earlier = self
            .versions
            .iter_mut()
            .flat_map(|earlier| &mut earlier.data);
        for data in earlier.filter(|_| version.is_complete) {
            data.was_continued |= version.continues(data);
        }
        self.versions.push(version);
    }

    /// Returns the data of earlier versions that `version` falls short of, each with the newest such version.
    fn lacked_by<'a>(
        &'a self,
        version: &Version,
        is_lacked: impl Fn(&Data) -> bool,
    ) -> BTreeMap<&'a str, &'a Version> {
        let mut found = BTreeMap::new();
        for earlier in &self.versions {
            if (version.accepted..version.number).contains(&earlier.number) {
                let lacked = earlier.holdings().filter(|data| is_lacked(data));
                found.extend(lacked.map(|data| (data.title.as_str(), earlier)));
            }
        }
        found
    }

    /// Returns the data that has shrunk in `version`, each with the newest version that has more of it.
    pub(super) fn shrunk_in(&self, version: &Version) -> BTreeMap<&str, &Version> {
        self.lacked_by(version, |data| {
            let mut in_place = version.data.iter().filter(|own| own.has_place_of(data));
            let is_empty = in_place.any(|own| !own.copy.has_files);
            // Each deploy drops a container's own files, so the retention keeps them without an alert.
            OwnFiles::of(&data.title).is_none()
                && (version.continues(data) || is_empty)
                && !version.covers(data)
        })
    }

    /// Returns the data in whose place `version` has something else, each with the last version that has it.
    pub(super) fn replaced_in(&self, version: &Version) -> BTreeMap<&str, &Version> {
        self.lacked_by(version, |data| {
            !data.was_continued && version.replaces(data)
        })
    }
}

impl Version {
    pub(super) fn tree(&self) -> Option<Id> {
        self.snapshot.as_ref().map(|snapshot| snapshot.tree)
    }

    pub fn state(&self) -> &'static str {
        if self.is_complete {
            "complete"
        } else {
            "incomplete"
        }
    }

    /// Returns the bytes that the destination has got for it.
    pub fn added_bytes(&self) -> u64 {
        self.snapshot
            .as_ref()
            .map_or(self.stream.bytes, |snapshot| snapshot.added_bytes)
    }

    /// Returns whether it has something else in the place of this data, or data that has parted from it.
    pub fn replaces(&self, earlier: &Data) -> bool {
        // Each restore creates new set-aside volumes, and no service uses them.
        if SetAsideBy::of(&earlier.title).is_some() {
            return false;
        }
        let mut in_place = self.data.iter().filter(|own| own.has_place_of(earlier));
        let has_other = in_place.any(|own| own.compare(earlier) != Comparison::Unknown);
        has_other && !self.continues(earlier) || self.has_parted_from(earlier)
    }

    /// Returns the data that has files.
    pub fn holdings(&self) -> impl Iterator<Item = &Data> {
        self.data.iter().filter(|data| data.copy.has_files)
    }

    /// Returns whether it has a later state of this data.
    pub(super) fn continues(&self, earlier: &Data) -> bool {
        self.holdings().any(|own| own.continues(earlier))
    }

    /// Returns whether it has only another branch of this data, under any name and on any board.
    fn has_parted_from(&self, earlier: &Data) -> bool {
        // A restore keeps the data that it replaces under another name.
        let mut all = self
            .holdings()
            .filter(|own| SetAsideBy::of(&own.title).is_none());
        SetAsideBy::of(&earlier.title).is_none()
            && all.any(|own| own.compare(earlier) == Comparison::Diverged)
            && !self.continues(earlier)
    }

    /// Returns whether it has a later state of this data that has not shrunk.
    pub(super) fn covers(&self, earlier: &Data) -> bool {
        let mut later = self.holdings().filter(|own| own.continues(earlier));
        later.any(|own| !own.has_shrunk_from(earlier))
    }
}
