//! Reads a repository's packs in turn, and frees what no backup needs.

use super::series::SUSPECT_FILE;
use super::writer::{RESERVE_FILE, Writer};
use super::{Version, retention};
use skep_model::nightly::Keep;
use skep_restic::{Id, PACK_BYTES, PackUse};
use std::collections::BTreeSet;
use std::io;

/// Each night reads this share of the repository, and at least this many bytes.
const CHECK_NIGHTS: u64 = 60;
const CHECK_BYTES_MIN: u64 = 16 << 20;
/// A pruning reads all trees. It is due once this many backups have expired, or some that had added this share.
const PRUNE_VERSIONS: u64 = 7;
const PRUNE_PERCENT: u64 = 10;
/// A pack is replaced if less than this share of it is in use, and on a full destination this share.
const USED_PERCENT_MIN: u64 = 50;
const USED_PERCENT_MIN_IF_FULL: u64 = 90;
/// The most packs that are copied before the old ones are deleted.
const BATCH_PACKS_MAX: usize = 32;

impl Writer {
    /// Verifies the next share of the packs. It runs first, so the backup stores damaged blobs again.
    pub(super) fn check_in_turn(&mut self) -> io::Result<()> {
        let vault = &self.series.vault;
        if vault
            .files
            .get(&vault.path(SUSPECT_FILE))?
            .is_some_and(|text| !text.is_empty())
        {
            return self.check_all();
        }
        let mut packs = self.repository.packs();
        packs.sort_unstable_by_key(|pack| (pack.id <= self.checked, pack.id));
        let total: u64 = packs.iter().map(|pack| pack.bytes).sum();
        let mut left = CHECK_BYTES_MIN.max(total / CHECK_NIGHTS);
        for pack in packs {
            // Damage seldom comes alone.
            if !self.repository.is_intact(pack.id)? {
                return self.check_all();
            }
            self.checked = pack.id;
            left = left.saturating_sub(pack.bytes);
            if left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Reads all packs, and takes each damaged blob out of the index.
    pub(super) fn check_all(&mut self) -> io::Result<()> {
        if self.has_checked_all {
            return Ok(());
        }
        self.series.report_damage();
        let mut damaged = Vec::new();
        for pack in self.repository.packs() {
            if !self.repository.is_intact(pack.id)? {
                damaged.push(pack.number);
            }
        }
        self.damaged_packs += damaged.len();
        self.replace_packs(&damaged, true)?;
        self.has_checked_all = true;
        let vault = &self.series.vault;
        // The file is emptied, because some destinations delete nothing.
        vault.files.put(&vault.path(SUSPECT_FILE), &[])
    }

    fn replace_packs(&mut self, numbers: &[u32], keeps_unmarked: bool) -> io::Result<()> {
        if numbers.is_empty() {
            return Ok(());
        }
        self.obsolete
            .extend(self.repository.replace_packs(numbers, keeps_unmarked)?);
        self.checkpoint(|_| {})
    }

    /// Returns the number of damaged files that this night has found, and the names of the backups that still lack
    /// something for that reason.
    pub fn damage(&mut self) -> io::Result<(usize, Vec<String>)> {
        let count = self.damaged_packs + self.repository.lost_index_files();
        let mut names = Vec::new();
        for version in self.series.index().versions.iter().filter(|_| count > 0) {
            self.repository.clear_marks();
            if let Some(tree) = version.tree()
                && !self.repository.mark(tree)?
            {
                names.push(self.series.name_of(version));
            }
        }
        Ok((count, names))
    }

    fn trees(&self, is_chosen: impl Fn(&Version) -> bool) -> Vec<Id> {
        let versions = self.series.index().versions.iter();
        versions
            .filter(|version| is_chosen(version))
            .filter_map(Version::tree)
            .collect()
    }

    fn mark(&mut self, trees: &[Id], keeps_progress: bool) -> io::Result<()> {
        self.repository.clear_marks();
        for tree in trees {
            self.repository.mark(*tree)?;
        }
        // This comes last, because a marked tree stands for all below it.
        if keeps_progress {
            self.repository.mark_touched();
        }
        Ok(())
    }

    /// Returns the packs of which less than this share is marked, the emptiest first.
    fn wasteful_packs(&self, used_percent_min: u64) -> Vec<PackUse> {
        let mut packs = self.repository.packs();
        packs.retain(|pack| pack.used_bytes * 100 < pack.bytes * used_percent_min);
        packs.sort_unstable_by_key(|pack| pack.used_bytes);
        packs
    }

    /// Deletes the files of expired backups, and prunes the repository if that is due.
    pub fn tidy_up(&mut self) -> io::Result<()> {
        let index = self.series.index();
        let total: u64 = self.repository.packs().iter().map(|pack| pack.bytes).sum();
        let is_due = index.repository.as_ref().is_some_and(|stored| {
            stored.expired_versions >= PRUNE_VERSIONS
                || stored.expired_bytes * 100 >= total * PRUNE_PERCENT
        });
        // What was uploaded of a volume that has failed saves the next attempt that work.
        let keeps_progress = index.versions.last().is_some_and(|last| !last.is_complete);
        let removed = self.series.remove_leftovers();
        if !is_due {
            return removed;
        }
        self.mark(&self.trees(|_| true), keeps_progress)?;
        // A copy of a pack that cannot be deleted would only take more room.
        self.prune(if removed.is_ok() { USED_PERCENT_MIN } else { 1 })
    }

    /// Frees the blobs that are not marked.
    fn prune(&mut self, used_percent_min: u64) -> io::Result<()> {
        let wasteful = self.wasteful_packs(used_percent_min);
        let numbers: Vec<u32> = wasteful.iter().map(|pack| pack.number).collect();
        let mut rest = &numbers[..];
        let mut count = wasteful.partition_point(|pack| pack.used_bytes == 0);
        // Each batch frees the room for a larger one.
        for limit in std::iter::successors(Some(1), |limit| Some(BATCH_PACKS_MAX.min(limit * 2))) {
            let batch;
            (batch, rest) = rest.split_at(count.min(rest.len()));
            self.replace_packs(batch, false)?;
            self.series.remove_leftovers()?;
            count = limit;
            if rest.is_empty() {
                break;
            }
        }
        self.checkpoint(|index| {
            let stored = index.repository.get_or_insert_default();
            stored.expired_versions = 0;
            stored.expired_bytes = 0;
        })
    }

    /// Frees room for a pack on a full destination. For that it gives up as few backups as it can, the oldest first,
    /// but neither the newest nor the last good copy of any data. It gives up none in vain. Returns false if it
    /// cannot make room.
    pub fn make_room(&mut self) -> io::Result<bool> {
        if !self.repository.is_index_whole() {
            let given_up = std::mem::take(&mut self.given_up);
            *self = Self::open(self.series.clone(), self.keep)?;
            self.given_up = given_up;
        }
        let versions = &self.series.index().versions;
        let needed = retention::kept(versions, Keep::NEWEST);
        let spare: Vec<Version> = versions
            .iter()
            .filter(|version| !needed.contains(&version.number))
            .cloned()
            .collect();
        let mut count = 0;
        let given_up = loop {
            let Some(oldest) = spare.get(..count) else {
                return Ok(false);
            };
            let numbers: BTreeSet<u64> = oldest.iter().map(|version| version.number).collect();
            self.mark(
                &self.trees(|version| !numbers.contains(&version.number)),
                true,
            )?;
            let packs = self.wasteful_packs(USED_PERCENT_MIN_IF_FULL);
            let of_packs: u64 = packs.iter().map(|pack| pack.bytes - pack.used_bytes).sum();
            let of_streams: u64 = oldest.iter().map(|version| version.stream.bytes).sum();
            if of_packs + of_streams >= PACK_BYTES as u64 {
                break numbers;
            }
            count += 1;
        };
        let vault = &self.series.vault;
        vault.files.delete(&vault.path(RESERVE_FILE))?;
        self.checkpoint(|index| index.expire(|version| given_up.contains(&version.number)))?;
        self.given_up.extend(
            spare[..count]
                .iter()
                .map(|version| self.series.name_of(version)),
        );
        self.prune(USED_PERCENT_MIN_IF_FULL).map(|()| true)
    }

    /// Returns the names of the backups that were given up for room.
    pub fn given_up(&self) -> &[String] {
        &self.given_up
    }
}
