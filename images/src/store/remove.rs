//! Removes tags and images by Docker's rules. Removing the last tag removes the image. An image
//! that a container uses is a conflict, which force overrides for a stopped container but not for a
//! running one.

use super::metadata::ImageTable;
use super::query::{ImageMatch, find_image, select_variant};
use super::{Image, ImageUse, PruneReport, Removed, Store, lock};
use crate::error::{Error, Result};
use crate::oci::digest::Digest;
use crate::oci::reference::Reference;
use std::collections::BTreeSet;

impl Store {
    /// Fails as [`Store::remove`] would, and changes nothing. Returns the image's ID.
    pub fn check_removal(&self, name: &str, force: bool, uses: &[ImageUse]) -> Result<Digest> {
        let mut table = lock(&self.inner.state).table.clone();
        let id = id_of(&find_image(&table, name)?);
        remove_one(&mut table, name, force, uses, &mut Vec::new()).map(|()| id)
    }

    /// Removes a tag, and also the image if it was the last one.
    pub fn remove(&self, name: &str, force: bool, uses: &[ImageUse]) -> Result<Vec<Removed>> {
        let mut removed = Vec::new();
        self.inner.commit(|table, _| {
            let mut updated = table.clone();
            let result = remove_one(&mut updated, name, force, uses, &mut removed);
            if result.is_ok() {
                *table = updated;
            }
            result
        })??;
        let (layers, _) = self.inner.collect_garbage(&used_image_ids(uses))?;
        if removed.iter().any(|r| matches!(r, Removed::Deleted(_))) {
            removed.extend(
                layers
                    .iter()
                    .map(|chain| Removed::Deleted(chain.to_string())),
            );
        }
        Ok(removed)
    }

    /// Removes the untagged images that no container uses, or with `all` the tagged ones too.
    /// Images for which `keep` returns true are skipped.
    pub fn prune(
        &self,
        all: bool,
        uses: &[ImageUse],
        keep: &dyn Fn(&Image) -> bool,
    ) -> Result<PruneReport> {
        let used = used_image_ids(uses);
        let mut removed = Vec::new();
        let before = self.layers_size();
        for summary in self.list()? {
            let image = summary.image;
            let is_kept = used.contains(&image.id)
                || lock(&self.inner.state).pins.contains_key(&image.id)
                || (!all && !image.repo_tags.is_empty())
                || keep(&image);
            if is_kept {
                continue;
            }
            self.inner.commit(|table, _| {
                untag_all(table, &image.id, &mut removed);
                mark_removed(table, &image.id, &mut removed);
            })?;
        }
        // Also delete the leftovers of interrupted transfers.
        self.inner.commit(|table, _| table.retry_blobs.clear())?;
        self.inner.downloads.remove_unused(&|_| false);
        self.inner.uploads.remove_unused(&|_| false);
        if self.inner.partials.is_idle() {
            self.inner.blobs.remove_unused_partials(&|_| false);
        }
        let (layers, _) = self.inner.collect_garbage(&used)?;
        removed.extend(
            layers
                .iter()
                .map(|chain| Removed::Deleted(chain.to_string())),
        );
        Ok(PruneReport {
            removed,
            // Count layers only, to match what `system df` reports as reclaimable.
            reclaimed: before.saturating_sub(self.layers_size()),
        })
    }
}

fn used_image_ids(uses: &[ImageUse]) -> BTreeSet<Digest> {
    uses.iter().map(|usage| usage.image).collect()
}

fn id_of(found: &ImageMatch) -> Digest {
    match &found.variant {
        Some(variant) => variant.id,
        None => select_variant(&found.record, None).map_or(found.record.target.digest, |v| v.id),
    }
}

fn remove_one(
    table: &mut ImageTable,
    name: &str,
    force: bool,
    uses: &[ImageUse],
    removed: &mut Vec<Removed>,
) -> Result<()> {
    let found = find_image(table, name)?;
    let id = id_of(&found);
    let names = tags_of_image(table, &id);
    let mut users = uses.iter().filter(|usage| usage.image == id);
    if found.by_id {
        if is_single_reference(&names) {
            check_conflicts(&id, force, uses, 0)?;
            untag_all(table, &id, removed);
        }
        let remaining = tags_of_image(table, &id).len();
        check_conflicts(&id, force, uses, remaining)?;
        untag_all(table, &id, removed);
        mark_removed(table, &id, removed);
        return Ok(());
    }
    if !force
        && is_single_reference(&names)
        && let Some(user) = users.next()
    {
        return Err(Error::conflict(format!(
            "conflict: unable to remove repository reference {name:?} (must force) - \
             container {} is using its referenced image {}",
            short_id(&user.container),
            id.short()
        )));
    }
    let reference: Reference = name.parse()?;
    match &reference.digest {
        // Digest references are not stored as tags, so remove all tags of the image.
        Some(_) => untag_all(table, &id, removed),
        None => {
            let reference = reference.tagged();
            untag(table, &reference.to_string(), removed);
        }
    }
    if !tags_of_image(table, &id).is_empty() {
        return Ok(());
    }
    // An image that a running container uses stays, untagged.
    if check_conflicts(&id, force, uses, 0).is_ok() {
        mark_removed(table, &id, removed);
    }
    Ok(())
}

/// Checks for Docker's conflicts on deleting an image, starting with those that force cannot
/// override.
fn check_conflicts(id: &Digest, force: bool, uses: &[ImageUse], names: usize) -> Result<()> {
    let conflict = |severity: &str, reason: String| {
        Err(Error::conflict(format!(
            "conflict: unable to delete {} ({severity}) - {reason}",
            id.short()
        )))
    };
    let users = || uses.iter().filter(|usage| usage.image == *id);
    if let Some(user) = users().find(|usage| usage.running) {
        let reason = format!(
            "image is being used by running container {}",
            short_id(&user.container)
        );
        return conflict("cannot be forced", reason);
    }
    if force {
        return Ok(());
    }
    if names > 1 {
        return conflict(
            "must be forced",
            "image is referenced in multiple repositories".into(),
        );
    }
    match users().next() {
        None => Ok(()),
        Some(user) => {
            let container = short_id(&user.container);
            let reason = format!("image is being used by stopped container {container}");
            conflict("must be forced", reason)
        }
    }
}

/// Returns true if the image has at most one name. Docker then removes the name too when deleting
/// by ID.
fn is_single_reference(names: &[String]) -> bool {
    names.len() <= 1
}

/// Returns the canonical tags that refer to an image ID through any record.
fn tags_of_image(table: &ImageTable, id: &Digest) -> Vec<String> {
    let points_to_image = |target: &Digest| {
        let record = table.records.get(target);
        record.is_some_and(|r| select_variant(r, None).is_some_and(|variant| variant.id == *id))
    };
    table
        .tags
        .iter()
        .filter(|(_, t)| points_to_image(&t.target))
        .map(|(name, _)| name.clone())
        .collect()
}

fn untag_all(table: &mut ImageTable, id: &Digest, removed: &mut Vec<Removed>) {
    for name in tags_of_image(table, id) {
        untag(table, &name, removed);
    }
}

/// Removes a tag. If it was the image's last tag in its repository, also reports `name@digest` as
/// untagged.
fn untag(table: &mut ImageTable, name: &str, removed: &mut Vec<Removed>) {
    let Some(tagged) = table.tags.remove(name) else {
        return;
    };
    let Ok(reference) = name.parse::<Reference>() else {
        return;
    };
    removed.push(Removed::Untagged(reference.familiar()));
    let repository = reference.repository();
    let mut remaining = table
        .tags_of(&tagged.target)
        .filter_map(|n| n.parse::<Reference>().ok());
    if !remaining.any(|other| other.repository() == repository) {
        let digest = format!("{}@{}", reference.familiar_repository(), tagged.target);
        removed.push(Removed::Untagged(digest));
    }
}

/// Marks every record of the image as removed. A later sweep deletes the unused ones.
fn mark_removed(table: &mut ImageTable, id: &Digest, removed: &mut Vec<Removed>) {
    let mut existed = false;
    for record in table
        .records
        .values_mut()
        .filter(|record| !record.is_removed)
    {
        if select_variant(record, None).is_some_and(|variant| variant.id == *id) {
            record.is_removed = true;
            existed = true;
        }
    }
    if existed {
        removed.push(Removed::Deleted(id.to_string()));
    }
}

fn short_id(container: &str) -> String {
    container.chars().take(12).collect()
}
