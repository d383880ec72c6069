//! The entries that wait for the disk, and the folding of repeats. No I/O.
//!
//! An event's first occurrence is an entry of its own. Its repeats share one more, which has the
//! time of the latest and is stored again at long intervals.

use super::file::Class;
use skep_types::history::{Entry, Witness};

/// Entries that wait for a slow or full disk. A deploy has one for each object of its stack.
pub(super) const QUEUE_MAX: usize = 512;
/// Events whose repeats are folded at one time: more than a board has services.
const FOLDS_MAX: usize = 256;
/// Different errors that an object's repeats are told apart by. An error may contain an ID.
const ERRORS_MAX: usize = 3;
/// Milliseconds for which a count of repeats stays in memory only.
const FOLD_WRITE_MS: i64 = 10 * 60_000;
/// An event is no repeat after this many milliseconds without it.
const FOLD_QUIET_MS: i64 = 30 * 60_000;
/// The rest of a longer attribute is dropped.
const VALUE_BYTES_MAX: usize = 512;

#[derive(Default)]
pub(super) struct Journal {
    queue: Vec<Entry>,
    /// The most recently used is last.
    folds: Vec<Fold>,
    last_fold: i64,
    /// When the counts of repeats are stored, all in one write.
    folds_due: Option<i64>,
    is_stopped: bool,
}

struct Fold {
    latest: Entry,
    repeats: u64,
    is_stored: bool,
}

impl Journal {
    pub(super) fn push(&mut self, mut entry: Entry) {
        if self.is_stopped {
            return;
        }
        for text in entry.attributes.values_mut().chain([&mut entry.id]) {
            let mut starts = text.char_indices().map(|(at, _)| at);
            text.truncate(
                starts
                    .find(|at| *at >= VALUE_BYTES_MAX)
                    .unwrap_or(text.len()),
            );
        }
        if super::is_stop(&entry) {
            self.is_stopped = true;
            self.queue_folds();
        }
        // Managers could fold their copies differently, and a timeline would show both.
        if entry.witness != Witness::Node || !self.fold(&entry) {
            self.enqueue(entry);
        }
    }

    /// Returns true if `entry` was counted as a repeat.
    fn fold(&mut self, entry: &Entry) -> bool {
        let is_recent = |it: &Fold| entry.uptime - it.latest.uptime < FOLD_QUIET_MS;
        self.folds.retain(|it| is_recent(it) || !it.is_stored);
        let is_alike = |(_, it): &(usize, &Fold)| {
            let has_same = |key| it.latest.get(key) == entry.get(key);
            (&it.latest.kind, &it.latest.action) == (&entry.kind, &entry.action)
                && ["name", "condition", "by"].into_iter().all(has_same)
        };
        let alike = || self.folds.iter().enumerate().filter(is_alike);
        let same = alike().find(|(_, it)| it.latest.get("error") == entry.get("error"));
        let index = same.or(alike().nth(ERRORS_MAX - 1)).map(|it| it.0);
        let mut latest = entry.clone();
        let mut repeats = 0;
        if let Some(old) = index.map(|index| self.folds.remove(index)) {
            latest.fold = old.latest.fold;
            repeats = old.repeats + 1;
            latest.set("repeats", &repeats.to_string());
            self.folds_due.get_or_insert(entry.uptime + FOLD_WRITE_MS);
        } else {
            // The uptime keeps the numbers of a boot's agents apart.
            self.last_fold = (self.last_fold + 1).max(entry.uptime << 10);
            latest.fold = self.last_fold;
        }
        let is_stored = repeats == 0;
        if self.folds.len() < FOLDS_MAX {
            self.folds.push(Fold {
                latest,
                repeats,
                is_stored,
            });
        }
        !is_stored
    }

    fn unstored_folds(&self) -> impl Iterator<Item = Entry> {
        let folds = self.folds.iter().filter(|it| !it.is_stored);
        folds.map(|it| it.latest.clone())
    }

    fn queue_folds(&mut self) {
        for entry in self.unstored_folds().collect::<Vec<_>>() {
            self.queue.retain(|it| it.fold != entry.fold);
            self.enqueue(entry);
        }
        self.folds.iter_mut().for_each(|it| it.is_stored = true);
        self.folds_due = None;
    }

    fn enqueue(&mut self, entry: Entry) {
        if self.queue.len() == QUEUE_MAX {
            let other = self
                .queue
                .iter()
                .position(|it| Class::of(it) != Class::Outage);
            self.queue.remove(other.unwrap_or(0));
        }
        self.queue.push(entry);
    }

    /// Returns the uptime from which there is something to write.
    pub(super) fn due(&self) -> Option<i64> {
        self.queue.first().map(|_| 0).or(self.folds_due)
    }

    /// Returns what is due.
    pub(super) fn take(&mut self, uptime: i64) -> Vec<Entry> {
        if self.folds_due.is_some_and(|due| due <= uptime) {
            self.queue_folds();
        }
        std::mem::take(&mut self.queue)
    }

    /// Takes back entries that could not be written.
    pub(super) fn put_back(&mut self, entries: Vec<Entry>) {
        for newer in std::mem::replace(&mut self.queue, entries) {
            self.enqueue(newer);
        }
    }

    pub(super) fn unwritten(&self) -> Vec<Entry> {
        self.queue
            .iter()
            .cloned()
            .chain(self.unstored_folds())
            .collect::<Vec<_>>()
    }
}
