//! The image table, `table.json`: image records by target digest, tags, and the unpacked layers
//! known to be durable. It is written to a temporary file and renamed into place only after
//! everything that it references is synced, so it is always consistent with the disk.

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

/// Version of the file format. A table with an unknown version is set aside as damaged.
const VERSION: u32 = 1;
const FILE: &str = "table.json";
const DRAFT: &str = "table.json.new";
/// The table before the last change, used for recovery if the current one is lost.
const BEFORE: &str = "table.json.old";
/// An unreadable table, kept for manual inspection.
const ASIDE: &str = "table.json.damaged";

/// One image for one platform inside a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Variant {
    /// Digest of the config: the image id.
    pub(crate) id: Digest,
    /// Digest of the manifest that lists the layers as they are stored locally.
    pub(crate) manifest: Digest,
    /// Digest of the published manifest, if it differs because some of its layers are stored only
    /// uncompressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) told: Option<Digest>,
    pub(crate) platform: Platform,
    /// Chain ids, bottom first.
    pub(crate) chain: Vec<Digest>,
}

impl Variant {
    /// Returns the digest of the published manifest.
    pub(crate) fn told(&self) -> Digest {
        self.told.unwrap_or(self.manifest)
    }
}

/// The target of a tag: a manifest, or an index together with its locally complete variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) target: Descriptor,
    pub(crate) variants: Vec<Variant>,
    /// Every blob the record needs, its own included.
    pub(crate) blobs: BTreeSet<Digest>,
    /// Unix seconds.
    pub(crate) loaded_at: i64,
    /// Force-removed while a container used it. The image is kept for that container, but hidden
    /// from listings and lookups.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(crate) is_removed: bool,
    /// Canonical repositories that the image was pulled from by digest, in which case no tag
    /// records its origin.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) repositories: BTreeSet<String>,
    /// Fetched automatically for a task, not requested by a user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) came_by_itself: bool,
}

impl Record {
    /// Returns true if the image was fetched for a task from the repository in `name`, directly or
    /// through another node.
    pub(crate) fn is_cached_of(&self, name: &crate::Reference) -> bool {
        self.came_by_itself && self.repositories.contains(&name.repository())
    }
}

/// A tag's target and the time it was set.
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
    /// Maps the chain ID of each unpacked layer to the size of its files in bytes.
    pub(crate) layers: BTreeMap<Digest, u64>,
    /// Layers received by an interrupted transfer. They are kept for a retry until the transfer
    /// completes or is rejected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) arrived: BTreeSet<Digest>,
    /// The subset of `layers` whose images are still incomplete. They are recorded early so that
    /// their blob files can be deleted, and are removed if the image is never completed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) early: BTreeSet<Digest>,
    #[serde(default)]
    pub(crate) history: History,
}

impl Table {
    /// Reads a store's table. A new store has an empty one.
    pub(crate) fn read(folder: &Path) -> Result<Self> {
        let path = folder.join(FILE);
        // fsck deletes files that it cannot repair.
        if !path.exists() && folder.join(BEFORE).exists() {
            let message = format!("image table {} is gone", path.display());
            return Err(Error::internal(message));
        }
        Self::parse(&path)
    }

    /// Sets the unreadable table aside and returns the previous copy, or an empty table if there is
    /// no usable copy.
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
                "found version {}, expected {VERSION}",
                table.version
            )));
        }
        Ok(table)
    }

    /// Writes the table atomically and syncs it to disk.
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

    /// Returns all blobs that a record references.
    pub(crate) fn blobs(&self) -> BTreeSet<Digest> {
        self.records
            .values()
            .flat_map(|record| record.blobs.iter().copied())
            .collect()
    }

    /// Returns all blobs to keep, including those in `arrived`, whose content may not have been
    /// checked yet.
    pub(crate) fn kept(&self) -> BTreeSet<Digest> {
        let mut kept = self.blobs();
        kept.extend(&self.arrived);
        kept
    }

    /// Returns the chain IDs of all layers that a record references.
    pub(crate) fn chains(&self) -> BTreeSet<Digest> {
        let variants = self.records.values().flat_map(|record| &record.variants);
        variants
            .flat_map(|variant| variant.chain.iter().copied())
            .collect()
    }

    /// Returns the canonical tags that point to `target`.
    pub(crate) fn names_of<'a>(&'a self, target: &'a Digest) -> impl Iterator<Item = &'a String> {
        self.tags
            .iter()
            .filter(move |(_, tagged)| tagged.target == *target)
            .map(|(name, _)| name)
    }

    /// Points a tag at a record. Returns its previous target, if different.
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

/// Hard-links the current table as `name`, so that it survives being replaced. Errors are ignored.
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
