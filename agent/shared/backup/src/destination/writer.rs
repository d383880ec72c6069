//! The one process that changes a series and its repository.

use super::index::{Repository as StoredRepository, Snapshot as StoredSnapshot};
use super::journal::{RepositoryFiles, in_series};
use super::{Findings, Index, Series, Version, retention};
use ring::rand::{SecureRandom as _, SystemRandom};
use skep_model::WallTime;
use skep_model::nightly::Keep;
use skep_restic::{Id, Key, Node, Repository, Snapshot, is_damage, key_path, snapshot_path};
use skep_tree::Time;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const RESERVE_FILE: &str = "reserve";
/// Room for the index of the series, and for two of the repository's index files with their copies.
const RESERVE_BYTES: usize = 2 << 20;
/// A night that ends early loses the uploads of at most this time, of this many blobs, or of this many packs.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(180);
const CHECKPOINT_BLOBS: usize = 10_000;
const CHECKPOINT_PACKS: usize = 256;

pub struct Writer {
    pub(super) series: Series,
    pub(super) repository: Repository,
    files: Arc<RepositoryFiles>,
    key: Key,
    pub(super) keep: Keep,
    /// Whether the destination has failed in this attempt.
    pub(super) has_failed: bool,
    /// What the next checkpoint adds to the index's leftovers.
    pub(super) obsolete: Vec<String>,
    /// The last pack that this night has checked.
    pub(super) checked: Id,
    pub(super) has_checked_all: bool,
    pub(super) findings: Findings,
    /// The names of the backups that stay whatever the retention says.
    pub(super) points: Vec<String>,
    checkpoint_at: Instant,
    checkpoint_blobs: usize,
    checkpoint_packs: usize,
}

fn time_of(time: WallTime) -> Time {
    Time {
        seconds: time.seconds(),
        nanos: 0,
    }
}

impl Writer {
    /// Only reads, so that it works on a full destination. The backups with the names in `points` stay in any case.
    pub fn open(series: Series, keep: Keep, points: Vec<String>) -> io::Result<Self> {
        let stored = match series.index().repository.clone() {
            Some(stored) => stored,
            None => StoredRepository {
                key: Key::generate()?,
                ..StoredRepository::default()
            },
        };
        let files = Arc::new(RepositoryFiles::new(series.vault.clone()));
        *files.unfinished() = files.read_journal()?;
        let repository = Repository::open(files.clone(), stored.key.clone(), &stored.index_files)?;
        Ok(Self {
            series,
            files,
            key: stored.key,
            keep,
            has_failed: false,
            obsolete: Vec::new(),
            checked: stored.checked,
            has_checked_all: false,
            findings: Findings {
                damaged_files: stored.findings.damaged_files + repository.lost_index_files(),
                ..stored.findings
            },
            points,
            checkpoint_at: Instant::now(),
            checkpoint_blobs: repository.blob_count(),
            checkpoint_packs: repository.pack_count(),
            repository,
        })
    }

    pub fn series(&self) -> &Series {
        &self.series
    }

    /// Begins an attempt. From here on, any earlier writer can no longer change the index.
    pub fn prepare(&mut self, passphrase: &str, now: WallTime) -> io::Result<()> {
        self.has_failed = false;
        self.checkpoint(|_| {})?;
        // A destination that deletes nothing still gets its backup. The end of the night reports the refusal.
        let _ = self.series.remove_leftovers();
        let vault = self.series.vault.clone();
        if !vault.files.has(&vault.path(RESERVE_FILE))? {
            // Zeros take no room on a file system that compresses.
            let mut reserve = vec![0; RESERVE_BYTES];
            SystemRandom::new()
                .fill(&mut reserve)
                .map_err(|_| io::Error::other("the system gives no random numbers"))?;
            vault.files.put(&vault.path(RESERVE_FILE), &reserve)?;
        }
        let key_file = self
            .series
            .index()
            .repository
            .as_ref()
            .and_then(|stored| stored.key_file);
        if !self.repository.opens_with(key_file) {
            let new = self.repository.write_config(passphrase, time_of(now))?;
            self.obsolete.extend(key_file.map(key_path));
            self.checkpoint(|index| index.repository.get_or_insert_default().key_file = Some(new))?;
        }
        Ok(())
    }

    /// Returns the numbers of the `versions` that stay under a rule.
    pub(super) fn kept(&self, versions: &[Version], keep: Keep) -> BTreeSet<u64> {
        let points = versions
            .iter()
            .filter(|version| self.points.contains(&self.series.name_of(version)));
        let mut kept = retention::kept(versions, keep);
        kept.extend(points.map(|version| version.number));
        kept
    }

    /// Notes a failure of the destination. After damage, the next attempt reads all packs.
    pub(super) fn watch<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| {
            self.has_failed = true;
            if is_damage(error) {
                self.series.report_damage();
            }
        })
    }

    pub(super) fn length_of(&self, id: Id) -> Option<u32> {
        self.repository.length_of(id)
    }

    pub(super) fn read_piece(&mut self, id: Id) -> io::Result<Vec<u8>> {
        let read = self.repository.read_alone(id);
        self.watch(read)
    }

    pub(super) fn store_piece(&mut self, bytes: Cow<'_, [u8]>) -> io::Result<Id> {
        let stored = self
            .repository
            .store(bytes)
            .and_then(|id| self.checkpoint_if_due().map(|()| id));
        self.watch(stored)
    }

    pub(super) fn store_tree(&mut self, nodes: Vec<Node>) -> io::Result<Id> {
        let stored = self.repository.store_tree(nodes);
        self.watch(stored)
    }

    fn checkpoint_if_due(&mut self) -> io::Result<()> {
        let is_due = self.checkpoint_at.elapsed() >= CHECKPOINT_INTERVAL
            || self.repository.blob_count() >= self.checkpoint_blobs + CHECKPOINT_BLOBS
            || self.repository.pack_count() >= self.checkpoint_packs + CHECKPOINT_PACKS;
        if is_due {
            self.checkpoint(|_| {})
        } else {
            Ok(())
        }
    }

    /// Keeps what a failed attempt has uploaded for the next one.
    pub(super) fn save_progress(&mut self) -> io::Result<()> {
        // The next backup may need none of it, so it counts toward a pruning.
        let uploaded = self.repository.written_bytes();
        self.checkpoint(|index| index.repository.get_or_insert_default().expired_bytes += uploaded)
    }

    /// Writes all blobs, and makes the index of the series name them, with one further change.
    pub(super) fn checkpoint(&mut self, edit: impl FnOnce(&mut Index)) -> io::Result<()> {
        let index_files = self.repository.write_index()?;
        let mut unfinished: BTreeSet<String> = self.files.unfinished().iter().cloned().collect();
        if !unfinished.is_empty() {
            for path in self.repository.paths() {
                unfinished.remove(&path);
            }
        }
        self.series.change(|index| {
            let stored = index.repository.get_or_insert_default();
            stored.key = self.key.clone();
            stored.index_files = index_files;
            stored.checked = self.checked;
            stored.findings = self.findings.clone();
            edit(index);
            for path in index.repository_paths() {
                unfinished.remove(&path);
            }
            for name in self
                .obsolete
                .iter()
                .chain(&unfinished)
                .map(|name| in_series(name))
            {
                index.add_leftover(name);
            }
        })?;
        self.obsolete.clear();
        self.files.unfinished().clear();
        self.checkpoint_at = Instant::now();
        self.checkpoint_blobs = self.repository.blob_count();
        self.checkpoint_packs = self.repository.pack_count();
        Ok(())
    }

    /// Adds a version, and returns its name. What the retention gives up becomes a leftover.
    pub(super) fn commit(&mut self, tree: Id, mut version: Version) -> io::Result<String> {
        self.obsolete.extend(self.repository.renew_index());
        // restic must never find a snapshot whose blobs are in no index, also after the next night has tidied up.
        self.checkpoint(|_| {})?;
        let index = self.series.index();
        version.number = index.versions.last().map_or(0, |last| last.number) + 1;
        let name = self.series.name_of(&version);
        let id = self.repository.write_snapshot(&Snapshot {
            time: time_of(version.time),
            tree,
            hostname: &index.fleet,
            tags: &[&name, version.state()],
        })?;
        version.snapshot = Some(StoredSnapshot {
            id,
            tree,
            added_bytes: self.repository.written_bytes(),
        });
        let mut added = index.clone();
        added.add(version);
        let kept = self.kept(&added.versions, self.keep);
        self.checkpoint(|index| {
            index.versions = added.versions;
            index.expire(|version| !kept.contains(&version.number));
        })?;
        Ok(name)
    }
}

impl Index {
    /// Returns the files of the repository that it needs, beside the packs and the index files.
    fn repository_paths(&self) -> impl Iterator<Item = String> {
        let snapshots = self
            .versions
            .iter()
            .filter_map(|version| version.snapshot.as_ref());
        let key_file = self.repository.as_ref().and_then(|stored| stored.key_file);
        let paths = snapshots.map(|snapshot| snapshot_path(snapshot.id));
        paths
            .chain(key_file.map(key_path))
            .chain([skep_restic::CONFIG_PATH.to_owned()])
    }

    fn add_leftover(&mut self, name: String) {
        if !self.leftovers.contains(&name) {
            self.leftovers.push(name);
        }
    }

    /// Takes versions out. Their files become leftovers, and their blobs are left to the next pruning.
    pub(super) fn expire(&mut self, has_expired: impl Fn(&Version) -> bool) {
        for version in self.versions.extract_if(.., |version| has_expired(version)) {
            let Some(snapshot) = version.snapshot else {
                self.leftovers.push(version.stream.name);
                continue;
            };
            self.leftovers.push(in_series(&snapshot_path(snapshot.id)));
            let stored = self.repository.get_or_insert_default();
            stored.expired_versions += 1;
            stored.expired_bytes += snapshot.added_bytes;
        }
        let older = || {
            self.versions
                .iter()
                .filter(|version| version.snapshot.is_none())
        };
        let unused = self.images.extract_if(.., |key, _| {
            !older().any(|version| version.images.contains(key))
        });
        self.leftovers.extend(unused.map(|(_, object)| object.name));
    }
}
