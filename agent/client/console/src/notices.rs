//! Carries the notices and results of the client's libraries to the program that has called them.
//!
//! A library's call may last for hours, so it passes each on as it arises.
//!
//! Invariant: no library prints. The [`Recipient`] decides what is shown, and where.

use crate::exit::CliResult;
use skep_base::mutex::lock;
use skep_model::Notice;
use std::sync::{Mutex, OnceLock};

pub trait Recipient: Sync {
    fn notice(&self, notice: &Notice);

    /// Takes a line that scripts may read.
    fn result(&self, line: &str) -> CliResult;
}

static RECIPIENT: OnceLock<&dyn Recipient> = OnceLock::new();
/// The warnings that are held back, or `None` while they are passed on at once.
static HELD: Mutex<Option<Vec<Notice>>> = Mutex::new(None);

/// Sets the recipient for the whole process. Until then, notices and results are discarded.
pub fn deliver_to(recipient: &'static dyn Recipient) {
    RECIPIENT.get_or_init(|| recipient);
}

pub fn notify(notice: Notice) {
    match lock(&HELD).as_mut().filter(|_| notice.is_warning()) {
        Some(held) if held.contains(&notice) => {}
        Some(held) => held.push(notice),
        None => deliver(&notice),
    }
}

pub fn warn(text: impl Into<String>) {
    notify(Notice::warning(text));
}

pub fn note(text: impl Into<String>) {
    notify(Notice::note(text));
}

pub fn progress(text: impl Into<String>) {
    notify(Notice::progress(text));
}

pub fn result(line: &str) -> CliResult {
    RECIPIENT
        .get()
        .map_or(Ok(()), |recipient| recipient.result(line))
}

fn deliver(notice: &Notice) {
    if let Some(recipient) = RECIPIENT.get() {
        recipient.notice(notice);
    }
}

/// Holds warnings back until it is dropped, so that progress does not scroll them away.
#[must_use]
pub struct HeldWarnings;

impl HeldWarnings {
    pub fn begin() -> Self {
        lock(&HELD).get_or_insert_default();
        Self
    }
}

impl Drop for HeldWarnings {
    fn drop(&mut self) {
        let held = lock(&HELD).take();
        held.iter().flatten().for_each(deliver);
    }
}
