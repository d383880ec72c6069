//! What a series has: its versions, their images, and the objects that are to be removed.

use serde::{Deserialize, Serialize};
use skep_model::WallTime;
use skep_model::identity::{Comparison, DataCopy};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Index {
    /// The ID of the only fleet that changes the series.
    pub fleet: String,
    /// Counts the writes of the index.
    pub generation: u64,
    /// The oldest comes first, whatever their times are.
    pub versions: Vec<Version>,
    /// By a hash of their blobs' digests.
    pub images: BTreeMap<String, Object>,
    /// The names of the objects that are unfinished, or no longer needed.
    pub leftovers: Vec<String>,
}

/// A stream of bytes that is stored in parts.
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
    /// A backup's file that lacks the section of the images.
    pub stream: Object,
    /// Keys of [`Index::images`].
    pub images: Vec<String>,
    /// The entries of the images' `index.json`. A tag moves while its images stay the same.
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
    /// The sum of its files' sizes, if the board could measure them all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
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
    /// Returns the data that has shrunk in `version`, each with the newest version that has more of it.
    pub fn shrunk_in<'a>(&'a self, version: &Version) -> BTreeMap<&'a str, &'a Version> {
        let mut found = BTreeMap::new();
        let earlier = self.versions.iter();
        for earlier in earlier.filter(|earlier| earlier.number < version.number) {
            for data in earlier.holdings() {
                if version.continues(data) && !version.covers(data) {
                    found.insert(data.title.as_str(), earlier);
                }
            }
        }
        found
    }
}

impl Version {
    /// Returns the data that has files.
    pub(super) fn holdings(&self) -> impl Iterator<Item = &Data> {
        self.data.iter().filter(|data| data.copy.has_files)
    }

    /// Returns whether it has a later state of this data.
    pub(super) fn continues(&self, earlier: &Data) -> bool {
        self.holdings().any(|own| own.continues(earlier))
    }

    /// Returns whether it has only another branch of this data, under any name and on any board.
    pub(super) fn has_parted_from(&self, earlier: &Data) -> bool {
        let mut all = self.holdings();
        all.any(|own| own.compare(earlier) == Comparison::Diverged) && !self.continues(earlier)
    }

    /// Returns whether it has a later state of this data that has not shrunk.
    pub(super) fn covers(&self, earlier: &Data) -> bool {
        let mut later = self.holdings().filter(|own| own.continues(earlier));
        later.any(|own| !own.has_shrunk_from(earlier))
    }
}
