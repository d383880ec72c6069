//! The one small file that says which images there are: records by the digest
//! that tags point to, tags, and the unpacked layers known to be durable.
//! Written whole beside the old one and renamed over it, after everything it
//! speaks of has reached the disk; so it is always true.

use crate::{
    config::null_as_default,
    digest::Digest,
    error::{Error, Result},
    manifest::Descriptor,
    platform::Platform,
    store::history::History,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write,
    path::Path,
};

/// Of the file's layout; an unknown one is put aside, not guessed at.
const VERSION: u32 = 1;
const FILE: &str = "table.json";
const DRAFT: &str = "table.json.new";
/// The table before the last change, for the day that the card forgets that.
const BEFORE: &str = "table.json.old";
/// One that could not be read, for people.
const ASIDE: &str = "table.json.damaged";

/// One image for one platform inside a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Variant {
    /// Digest of the config: the image id.
    pub(crate) id: Digest,
    /// Of layers that are here.
    pub(crate) manifest: Digest,
    /// The manifest that its names lead to, if that is another one: of some layers it
    /// says, only what was in them came.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) told: Option<Digest>,
    pub(crate) platform: Platform,
    /// Chain ids, bottom first.
    pub(crate) chain: Vec<Digest>,
}

impl Variant {
    /// The manifest that everybody knows it by.
    pub(crate) fn told(&self) -> Digest {
        self.told.unwrap_or(self.manifest)
    }
}

/// What a tag can point to: a manifest, or an index with its whole variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) target: Descriptor,
    pub(crate) variants: Vec<Variant>,
    /// Every blob the record needs, its own included.
    pub(crate) blobs: BTreeSet<Digest>,
    /// Unix seconds.
    pub(crate) loaded_at: i64,
    /// Removed by force while a container used it: kept for that container
    /// and shown to no one.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(crate) is_removed: bool,
    /// Canonical repositories that it was pulled from by its digest: no tag
    /// says where it came from.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) repositories: BTreeSet<String>,
    /// A task needed it, and no person asked for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) came_by_itself: bool,
}

impl Record {
    /// Whether it came for a task from the registry that the name says, to this node
    /// or by way of another.
    pub(crate) fn is_cached_of(&self, name: &crate::Reference) -> bool {
        self.came_by_itself && self.repositories.contains(&name.repository())
    }
}

/// Where a canonical name leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tagged {
    pub(crate) target: Digest,
    /// Unix seconds.
    pub(crate) at: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    version: u32,
    pub(crate) records: BTreeMap<Digest, Record>,
    /// By canonical `domain/path:tag`.
    pub(crate) tags: BTreeMap<String, Tagged>,
    /// Chain id of each unpacked layer → bytes of its files.
    pub(crate) layers: BTreeMap<Digest, u64>,
    /// Layers of a bundle that was cut off: kept so that the next try need not
    /// bring them again, until a bundle comes whole or is refused.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) arrived: BTreeSet<Digest>,
    /// Of `layers`, those of images that are still coming: in here already so that the
    /// packed ones can go, and of no use if the rest does not come.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) early: BTreeSet<Digest>,
    #[serde(default)]
    pub(crate) history: History,
}

impl Table {
    /// Reads the table of a store; a new store has an empty one.
    pub(crate) fn read(folder: &Path) -> Result<Self> {
        let path = folder.join(FILE);
        // A check of the file system takes away what it cannot mend.
        if !path.exists() && folder.join(BEFORE).exists() {
            let message = format!("image table {} is gone", path.display());
            return Err(Error::internal(message));
        }
        Self::parse(&path)
    }

    /// The table before the one that cannot be read, which is kept beside it;
    /// an empty one where there is none.
    pub(crate) fn before(folder: &Path) -> Self {
        put_by(folder, ASIDE);
        Self::parse(&folder.join(BEFORE)).unwrap_or_default()
    }

    fn parse(path: &Path) -> Result<Self> {
        let damaged = |why: String| {
            let path = path.display();
            Error::internal(format!("image table {path} is damaged: {why}"))
        };
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(e) => return Err(Error::from(e).within(path.display())),
        };
        let table: Self = serde_json::from_slice(&bytes).map_err(|e| damaged(e.to_string()))?;
        if table.version != VERSION {
            return Err(damaged(format!(
                "version {} is not {VERSION}",
                table.version
            )));
        }
        Ok(table)
    }

    /// Makes this table the one that a next start reads.
    pub(crate) fn write(&mut self, folder: &Path) -> Result<()> {
        self.version = VERSION;
        let variants = self.records.values().flat_map(|record| &record.variants);
        let images = variants.map(|variant| variant.id).collect();
        self.history.keep_only(&images);
        let draft = folder.join(DRAFT);
        let within = |e: std::io::Error| Error::from(e).within(draft.display());
        let bytes = serde_json::to_vec(self).map_err(|e| Error::internal(e.to_string()))?;
        let mut file = File::create(&draft).map_err(within)?;
        file.write_all(&bytes).map_err(within)?;
        file.sync_all().map_err(within)?;
        put_by(folder, BEFORE);
        fs::rename(&draft, folder.join(FILE)).map_err(within)?;
        File::open(folder)
            .and_then(|folder| folder.sync_all())
            .map_err(within)
    }

    /// All blobs that some record needs.
    pub(crate) fn blobs(&self) -> BTreeSet<Digest> {
        self.records
            .values()
            .flat_map(|record| record.blobs.iter().copied())
            .collect()
    }

    /// All blobs that are to stay, though nobody may have looked into some.
    pub(crate) fn kept(&self) -> BTreeSet<Digest> {
        let mut kept = self.blobs();
        kept.extend(&self.arrived);
        kept
    }

    /// All layers that some record would need unpacked.
    pub(crate) fn chains(&self) -> BTreeSet<Digest> {
        let variants = self.records.values().flat_map(|record| &record.variants);
        variants
            .flat_map(|variant| variant.chain.iter().copied())
            .collect()
    }

    /// Canonical names that lead to a record.
    pub(crate) fn names_of<'a>(&'a self, target: &'a Digest) -> impl Iterator<Item = &'a String> {
        self.tags
            .iter()
            .filter(move |(_, tagged)| tagged.target == *target)
            .map(|(name, _)| name)
    }

    /// Points a name at a record; gives where it pointed before, if elsewhere.
    pub(crate) fn tag(&mut self, name: String, target: Digest, at: i64) -> Option<Digest> {
        if let Some(record) = self.records.get_mut(&target) {
            record.is_removed = false;
            record.came_by_itself = false;
        }
        match self.tags.get(&name) {
            Some(tagged) if tagged.target == target => None,
            _ => self
                .tags
                .insert(name, Tagged { target, at })
                .map(|before| before.target),
        }
    }
}

/// Gives the table of now one more name, which it keeps when another takes its
/// place. Without it everything goes on.
fn put_by(folder: &Path, name: &str) {
    let _ = fs::remove_file(folder.join(name));
    let _ = fs::hard_link(folder.join(FILE), folder.join(name));
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Table>("image-table");
        skep_compat::json::<crate::Distribution>("image-distribution");
    }
}
