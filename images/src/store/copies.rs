//! What a node needs from its store to keep images for other nodes: whether it has a usable copy,
//! and under which names others may know it.

use super::query::{find_image, select_variant};
use super::{Image, Store, lock, now};
use crate::error::Result;
use crate::oci::digest::Digest;
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use std::collections::BTreeSet;

impl Store {
    /// Returns whether a node of `platform` could fetch the manifest or index `digest` from this
    /// store, as far as is known without reading the layers.
    #[must_use]
    pub fn has_copy(&self, digest: &Digest, platform: &Platform) -> bool {
        let Ok(found) = find_image(&lock(&self.inner.state).table, &digest.to_string()) else {
            return false;
        };
        let record = found.record;
        let mut blobs = record.blobs.iter();
        if let Some(blob) = blobs.find(|blob| self.inner.blobs.size(blob).is_none()) {
            self.suspect(*blob);
            return false;
        }
        let manifest = self.fetch(*digest, None, Some(platform.clone())).id();
        manifest.is_ok_and(|id| record.variants.iter().any(|variant| variant.id == id))
            && !self.damaged().contains_key(&record.target.digest)
    }

    /// Returns whether `image` is for another platform although its index lists this node's.
    #[must_use]
    pub fn lacks_own_variant(&self, image: &Image) -> bool {
        let host = Platform::host();
        let runs = |platform: &Platform| host.rank(platform).is_some();
        let listed = || self.distribution(&image.target.digest.to_string());
        !runs(&image.platform) && listed().is_ok_and(|it| it.platforms.iter().any(runs))
    }

    /// Returns the digests and canonical tags that would stop resolving if `name` were removed.
    #[must_use]
    pub fn names_lost_with(&self, name: &str) -> Vec<String> {
        let table = &lock(&self.inner.state).table;
        let Ok(found) = find_image(table, name) else {
            return Vec::new();
        };
        let id_of = |record| select_variant(record, None).map(|variant| variant.id);
        let records = table.records.values();
        let mut tags = Vec::new();
        let mut digests = BTreeSet::new();
        for record in records.filter(|record| id_of(record) == id_of(&found.record)) {
            tags.extend(table.tags_of(&record.target.digest).cloned());
            digests.insert(record.target.digest);
            digests.extend(
                record
                    .variants
                    .iter()
                    .flat_map(|it| [it.id, it.published_digest()]),
            );
        }
        match name.parse::<Reference>().map(|it| it.tagged().to_string()) {
            Ok(tag) if tags.len() > 1 && tags.contains(&tag) => vec![tag],
            _ => digests.iter().map(Digest::to_string).chain(tags).collect(),
        }
    }

    /// Returns the repositories from which the image `target` was pulled by digest or for a task.
    #[must_use]
    pub fn repositories(&self, target: &Digest) -> BTreeSet<String> {
        let state = lock(&self.inner.state);
        let record = state.table.records.get(target);
        record.map(|it| it.repositories.clone()).unwrap_or_default()
    }

    /// Gives an image the tag that it has on another node, without making it a user's image. A tag
    /// in use moves only with `may_move`, and never to an image of another platform.
    pub fn adopt_tag(&self, target: &Digest, tag: &Reference, may_move: bool) -> Result<()> {
        self.inner.commit(|table, _| {
            let platform = |it| Some(&select_variant(table.records.get(it)?, None)?.platform);
            let tag = tag.to_string();
            let before = table.tags.get(&tag).map(|it| &it.target);
            let is_free = before.is_none_or(|it| may_move && platform(it) == platform(target));
            let record = table
                .records
                .get(target)
                .filter(|it| is_free && !it.is_removed);
            if let Some(record) = record.cloned() {
                table.tag(tag, *target, now());
                table.records.insert(*target, record);
            }
        })
    }
}
