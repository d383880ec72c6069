//! The write queue of one log. It batches records, encrypts them and produces the writes.
//!
//! Invariant: a log has at most one write in flight (see [`crate::journal`]). Records that arrive
//! meanwhile are batched into the next write.

use crate::journal::{Journal, Older, Write};
use crate::random::Random;
use crate::seal::{LogKey, Seal};
use serde::Serialize;

/// The queued records and write state of one log.
#[derive(Debug)]
pub(crate) struct Disk<R> {
    journal: Journal,
    /// The encryption state. `None` if the log is stored in plaintext.
    seal: Option<Seal>,
    queue: Vec<R>,
    under_way: Option<u64>,
    /// The next write rewrites the entire log.
    is_to_replace: bool,
    /// What a rewrite does with older log files.
    older: Older,
    rekeying: Rekeying,
}

/// Progress of re-encrypting the log with the current key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rekeying {
    /// The next rewrite must re-encrypt the log.
    Wanted,
    UnderWay,
    /// Finished, but not yet reported by `take_rekeyed`.
    Done,
    Told,
}

impl<R: Serialize> Disk<R> {
    /// Creates the queue. If `is_torn`, the first write rewrites the entire log.
    pub(crate) fn new(journal: Journal, seal: Option<Seal>, is_torn: bool) -> Self {
        Self {
            journal,
            seal,
            queue: Vec::new(),
            under_way: None,
            is_to_replace: is_torn,
            older: Older::Stay,
            rekeying: Rekeying::Told,
        }
    }

    /// Switches to a new key and schedules re-encryption of the existing records.
    /// [`Disk::take_rekeyed`] reports completion.
    pub(crate) fn rekey(&mut self, seal: Seal) {
        self.seal = Some(seal);
        let is_clean = self.journal.is_empty() && self.under_way.is_none();
        self.is_to_replace |= !self.journal.is_empty();
        self.rekeying = match is_clean {
            true => Rekeying::Done,
            false => Rekeying::Wanted,
        };
    }

    /// Switches to a new key but leaves a damaged file in place until the next write. Completion is
    /// not reported before then, because repairing the file needs the old key.
    pub(crate) fn rekey_damaged(&mut self, seal: Seal) {
        self.seal = Some(seal);
        self.rekeying = Rekeying::Wanted;
    }

    /// Returns the current key once, when re-encryption has finished.
    pub(crate) fn take_rekeyed(&mut self) -> Option<LogKey> {
        if self.rekeying != Rekeying::Done {
            return None;
        }
        self.rekeying = Rekeying::Told;
        self.seal.as_ref().map(|seal| seal.key().clone())
    }

    pub(crate) fn push(&mut self, records: impl IntoIterator<Item = R>) {
        self.queue.extend(records);
    }

    /// Schedules a rewrite if `is_due` or if the log has grown well beyond `floor_bytes`.
    pub(crate) fn compact(&mut self, floor_bytes: u64, is_due: bool, older: Older) {
        if is_due || self.journal.is_bloated(floor_bytes) {
            self.is_to_replace = true;
            self.older = older;
        }
    }

    /// Returns true if there is something to write and no write is in flight.
    pub(crate) fn is_ready(&self) -> bool {
        let wants = !self.queue.is_empty() || self.is_to_replace;
        wants && self.under_way.is_none()
    }

    /// Returns true if all records are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.under_way.is_none()
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// Returns the next write, to be acknowledged as `number`. For a rewrite, `all` must return
    /// every record to keep, including the queued ones.
    pub(crate) fn write(
        &mut self,
        number: u64,
        random: &mut Random,
        all: impl FnOnce() -> Vec<R>,
    ) -> Write {
        self.under_way = Some(number);
        if self.is_to_replace {
            self.is_to_replace = false;
            self.queue.clear();
            return self.replace(&encode(&all()), random);
        }
        let payload = encode(&std::mem::take(&mut self.queue));
        if self.journal.is_empty() {
            return self.replace(&payload, random);
        }
        match &mut self.seal {
            None => self.journal.append(&payload),
            Some(seal) => {
                let sealed = seal.seal(self.journal.next_seq(), &payload, random);
                self.journal.append(&sealed)
            }
        }
    }

    fn replace(&mut self, payload: &[u8], random: &mut Random) -> Write {
        let becomes = self.replacing();
        let first = random.word();
        let mut write = match &mut self.seal {
            None => self.journal.replace(first, &[payload]),
            Some(seal) => {
                let sealed = seal.seal(first, payload, random);
                self.journal.replace(first, &[&sealed])
            }
        };
        if let Write::Replace { older, .. } = &mut write {
            *older = becomes;
        }
        write
    }

    /// Begins a rewrite and returns what to do with older files. A key change deletes them.
    fn replacing(&mut self) -> Older {
        let older = std::mem::replace(&mut self.older, Older::Stay);
        if self.rekeying != Rekeying::Wanted {
            return older;
        }
        self.rekeying = Rekeying::UnderWay;
        Older::Go
    }

    /// Discards the queued records and any scheduled rewrite.
    pub(crate) fn forget(&mut self) {
        self.queue.clear();
        self.is_to_replace = false;
    }

    /// Returns a write that empties the log, even if another write is in flight.
    pub(crate) fn erase(&mut self, number: u64) -> Write {
        self.queue.clear();
        self.is_to_replace = false;
        self.under_way = Some(number);
        self.replacing();
        self.journal.erase()
    }

    /// Handles the acknowledgement `number`. Returns true if it completes the write in flight.
    pub(crate) fn stored(&mut self, number: u64) -> bool {
        let is_done = self.under_way.is_some_and(|waits| waits <= number);
        if is_done {
            self.under_way = None;
            let is_clean = self.rekeying == Rekeying::Wanted && self.journal.is_empty();
            if is_clean || self.rekeying == Rekeying::UnderWay {
                self.rekeying = Rekeying::Done;
            }
        }
        is_done
    }
}

/// Encodes `records`. Writing to memory cannot fail for types of known length.
pub(crate) fn encode<T: Serialize + ?Sized>(records: &T) -> Vec<u8> {
    postcard::to_allocvec(records).unwrap_or_default()
}
