//! The write queue of one log. It batches records, encrypts them and produces the writes.
//!
//! Invariant: a log has at most one write in flight (see [`super::format`]). Records that arrive
//! meanwhile are batched into the next write.

use super::encryption::{LogCipher, LogKey};
use super::format::{Journal, OldLogPolicy, Write};
use crate::codec::encode;
use serde::Serialize;
use skep_model::random::Random;

/// The queued records and write state of one log.
#[derive(Debug)]
pub(crate) struct WriteQueue<R> {
    journal: Journal,
    /// The encryption state. `None` if the log is stored in plaintext.
    cipher: Option<LogCipher>,
    queue: Vec<R>,
    in_flight: Option<u64>,
    /// The next write rewrites the entire log.
    needs_rewrite: bool,
    /// What a rewrite does with older log files.
    older: OldLogPolicy,
    rekeying: Rekeying,
}

/// Progress of re-encrypting the log with the current key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rekeying {
    /// The next rewrite must re-encrypt the log.
    Pending,
    InProgress,
    /// Finished, but not yet reported by `take_rekeyed`.
    Done,
    Reported,
}

impl<R: Serialize> WriteQueue<R> {
    /// Creates the queue. If `is_torn`, the first write rewrites the entire log.
    pub(crate) fn new(journal: Journal, cipher: Option<LogCipher>, is_torn: bool) -> Self {
        Self {
            journal,
            cipher,
            queue: Vec::new(),
            in_flight: None,
            needs_rewrite: is_torn,
            older: OldLogPolicy::Stay,
            rekeying: Rekeying::Reported,
        }
    }

    /// Switches to a new key and schedules re-encryption of the existing records.
    /// [`WriteQueue::take_rekeyed`] reports completion.
    pub(crate) fn rekey(&mut self, cipher: LogCipher) {
        self.cipher = Some(cipher);
        let is_clean = self.journal.is_empty() && self.in_flight.is_none();
        self.needs_rewrite |= !self.journal.is_empty();
        self.rekeying = if is_clean {
            Rekeying::Done
        } else {
            Rekeying::Pending
        };
    }

    /// Switches to a new key but leaves a damaged file in place until the next write. Completion is
    /// not reported before then, because repairing the file needs the old key.
    pub(crate) fn rekey_damaged(&mut self, cipher: LogCipher) {
        self.cipher = Some(cipher);
        self.rekeying = Rekeying::Pending;
    }

    /// Returns the current key once, when re-encryption has finished.
    pub(crate) fn take_rekeyed(&mut self) -> Option<LogKey> {
        if self.rekeying != Rekeying::Done {
            return None;
        }
        self.rekeying = Rekeying::Reported;
        self.cipher.as_ref().map(|cipher| cipher.key().clone())
    }

    pub(crate) fn push(&mut self, records: impl IntoIterator<Item = R>) {
        self.queue.extend(records);
    }

    /// Schedules a rewrite if `is_due` or if the log has grown well beyond `floor_bytes`.
    pub(crate) fn compact(&mut self, floor_bytes: u64, is_due: bool, older: OldLogPolicy) {
        if is_due || self.journal.is_bloated(floor_bytes) {
            self.needs_rewrite = true;
            self.older = older;
        }
    }

    /// Returns true if there is something to write and no write is in flight.
    pub(crate) fn is_ready(&self) -> bool {
        let has_work = !self.queue.is_empty() || self.needs_rewrite;
        has_work && self.in_flight.is_none()
    }

    /// Returns true if all records are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_none()
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the next write, to be acknowledged as `number`. For a rewrite, `all` must return
    /// every record to keep, including the queued ones.
    pub(crate) fn next_write(
        &mut self,
        number: u64,
        random: &mut Random,
        all: impl FnOnce() -> Vec<R>,
    ) -> Write {
        self.in_flight = Some(number);
        if self.needs_rewrite {
            self.needs_rewrite = false;
            self.queue.clear();
            return self.rewrite(&encode(&all()), random);
        }
        let payload = encode(&std::mem::take(&mut self.queue));
        if self.journal.is_empty() {
            return self.rewrite(&payload, random);
        }
        match &mut self.cipher {
            None => self.journal.append(&payload),
            Some(cipher) => {
                let encrypted = cipher.encrypt(self.journal.next_seq(), &payload, random);
                self.journal.append(&encrypted)
            }
        }
    }

    fn rewrite(&mut self, payload: &[u8], random: &mut Random) -> Write {
        let old_files = self.begin_rewrite();
        let first_seq = random.next_u64();
        let mut write = match &mut self.cipher {
            None => self.journal.replace(first_seq, &[payload]),
            Some(cipher) => {
                let encrypted = cipher.encrypt(first_seq, payload, random);
                self.journal.replace(first_seq, &[&encrypted])
            }
        };
        if let Write::Replace { older, .. } = &mut write {
            *older = old_files;
        }
        write
    }

    /// Begins a rewrite and returns what to do with older files. A key change deletes them.
    fn begin_rewrite(&mut self) -> OldLogPolicy {
        let older = std::mem::replace(&mut self.older, OldLogPolicy::Stay);
        if self.rekeying != Rekeying::Pending {
            return older;
        }
        self.rekeying = Rekeying::InProgress;
        OldLogPolicy::Go
    }

    /// Discards the queued records and any scheduled rewrite.
    pub(crate) fn discard(&mut self) {
        self.queue.clear();
        self.needs_rewrite = false;
    }

    /// Returns a write that empties the log, even if another write is in flight.
    pub(crate) fn erase(&mut self, number: u64) -> Write {
        self.queue.clear();
        self.needs_rewrite = false;
        self.in_flight = Some(number);
        self.begin_rewrite();
        self.journal.erase()
    }

    /// Handles the acknowledgement `number`. Returns true if it completes the write in flight.
    pub(crate) fn acknowledge(&mut self, number: u64) -> bool {
        let is_done = self.in_flight.is_some_and(|pending| pending <= number);
        if is_done {
            self.in_flight = None;
            let is_clean = self.rekeying == Rekeying::Pending && self.journal.is_empty();
            if is_clean || self.rekeying == Rekeying::InProgress {
                self.rekeying = Rekeying::Done;
            }
        }
        is_done
    }
}
