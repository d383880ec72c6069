//! Reads a repository's packs in turn, and frees what no backup needs.

use super::series::SUSPECT_FILE;
use super::writer::{RESERVE_FILE, Writer};
use super::{Findings, Version};
use skep_model::OwnFiles;
use skep_model::nightly::Keep;
use skep_restic::{Id, Kept, PACK_BYTES, PackUse, is_damage};
use std::collections::BTreeSet;
use std::io;

/// Each night reads this share of the repository, and at least this many bytes.
const CHECK_NIGHTS: u64 = 60;
const CHECK_BYTES_MIN: u64 = 16 << 20;
/// A pruning reads all trees. It is due once this many backups have expired, or some that had added this share.
const PRUNE_VERSIONS: u64 = 7;
const PRUNE_PERCENT: u64 = 10;
/// A pack is replaced if less than this share of it is in use. The others hold for a destination that is full,
/// and for one that refuses to delete.
const USED_PERCENT_MIN: u64 = 50;
const USED_PERCENT_MIN_IF_FULL: u64 = 90;
const USED_PERCENT_MIN_IF_LOCKED: u64 = 1;
/// The most packs that are copied before the old ones are deleted.
const BATCH_PACKS_MAX: usize = 32;

impl Writer {
    /// Verifies the next share of the packs. It runs first, so the backup stores damaged blobs again.
    pub fn check_in_turn(&mut self) -> io::Result<()> {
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
        self.findings.damaged_files += damaged.len();
        self.replace_packs(&damaged, Kept::Intact)?;
        self.has_checked_all = true;
        let vault = &self.series.vault;
        // The file is emptied, because some destinations delete nothing.
        vault.files.put(&vault.path(SUSPECT_FILE), &[])
    }

    fn replace_packs(&mut self, numbers: &[u32], kept: Kept) -> io::Result<()> {
        if numbers.is_empty() {
            return Ok(());
        }
        let replaced = self.repository.replace_packs(numbers, kept);
        let obsolete = self.watch(replaced)?;
        self.obsolete.extend(obsolete);
        self.checkpoint(|_| {})
    }

    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Clears the findings, once they are reported.
    pub fn forget_findings(&mut self) -> io::Result<()> {
        if self.findings == Findings::default() {
            return Ok(());
        }
        self.series
            .change(|index| index.repository.get_or_insert_default().findings = Findings::default())
    }

    /// Returns the names of the backups that lack something because of damaged files.
    pub fn damaged_backups(&mut self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for version in &self.series.index().versions {
            self.repository.clear_marks();
            if let Some(tree) = version.tree()
                && !self.repository.mark(tree)?
            {
                names.push(self.series.name_of(version));
            }
        }
        Ok(names)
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
            let marked = self.repository.mark(*tree);
            self.watch(marked)?;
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
        self.prune(match removed {
            Ok(()) => USED_PERCENT_MIN,
            Err(_) => USED_PERCENT_MIN_IF_LOCKED,
        })
    }

    /// Frees the blobs that are not marked.
    fn prune(&mut self, used_percent_min: u64) -> io::Result<()> {
        let wasteful = self.wasteful_packs(used_percent_min);
        let numbers: Vec<u32> = wasteful.iter().map(|pack| pack.number).collect();
        let unused = wasteful.partition_point(|pack| pack.used_bytes == 0);
        let (mut batch, mut rest) = numbers.split_at(unused);
        let mut next_count = 1;
        loop {
            self.replace_packs(batch, Kept::Marked)?;
            self.series.remove_leftovers()?;
            if rest.is_empty() {
                break;
            }
            // Each batch frees the room for a larger one.
            (batch, rest) = rest.split_at(next_count.min(rest.len()));
            next_count = BATCH_PACKS_MAX.min(next_count * 2);
        }
        self.checkpoint(|index| {
            let stored = index.repository.get_or_insert_default();
            stored.expired_versions = 0;
            stored.expired_bytes = 0;
        })
    }

    /// Deals with the error of an attempt, and returns true if another attempt may succeed. The backup is to have
    /// about `data_bytes`.
    pub fn recover(&mut self, error: &io::Error, data_bytes: u64) -> io::Result<bool> {
        if !self.repository.is_index_whole() {
            let findings = std::mem::take(&mut self.findings);
            *self = Self::open(self.series.clone(), self.keep, self.points.clone())?;
            self.findings = findings;
        }
        if error.kind() == io::ErrorKind::StorageFull && self.make_room(data_bytes)? {
            return Ok(true);
        }
        if is_damage(error) && !self.has_checked_all {
            return self.check_all().map(|()| true);
        }
        // If this fails too, the next night removes the uploads since the last checkpoint.
        let _ = self.save_progress();
        Ok(false)
    }

    /// Returns false if the data has grown by more than all backups but the `needed` ones take together.
    fn may_fit(&mut self, data_bytes: u64, needed: &BTreeSet<u64>) -> io::Result<bool> {
        self.mark(
            &self.trees(|version| needed.contains(&version.number)),
            false,
        )?;
        let versions = &self.series.index().versions;
        let spare = versions
            .iter()
            .filter(|version| !needed.contains(&version.number));
        let of_streams: u64 = spare.map(|version| version.stream.bytes).sum();
        let packs = self.repository.packs();
        let of_packs: u64 = packs.iter().map(|pack| pack.bytes - pack.used_bytes).sum();
        let saved = |version: &Version| {
            let all = version.data.iter();
            let lasting = all.filter(|data| OwnFiles::of(&data.title).is_none());
            lasting.filter_map(|data| data.bytes).sum()
        };
        let growth = data_bytes.saturating_sub(versions.iter().map(saved).max().unwrap_or(0));
        Ok(self.repository.estimate_stored(growth) <= of_packs + of_streams)
    }

    /// Frees room for a pack on a full destination. For that it gives up as few backups as it can, the oldest first,
    /// but neither the newest nor the last good copy of any data. Returns false if it cannot make room.
    fn make_room(&mut self, data_bytes: u64) -> io::Result<bool> {
        let needed = self.kept(&self.series.index().versions, Keep::NEWEST);
        if !self.may_fit(data_bytes, &needed)? {
            return Ok(false);
        }
        let versions = &self.series.index().versions;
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
        let names = spare[..count]
            .iter()
            .map(|version| self.series.name_of(version));
        self.findings.given_up.extend(names);
        self.checkpoint(|index| index.expire(|version| given_up.contains(&version.number)))?;
        self.prune(USED_PERCENT_MIN_IF_FULL).map(|()| true)
    }
}
