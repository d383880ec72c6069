//! Writes lines to standard error, and lets a deploy keep its warnings for its end.

use skep_base::mutex::lock;
use skep_model::secrecy;
use std::io::Write as _;
use std::sync::Mutex;

/// Begins a line that is a warning, and not progress.
const WARNING: &str = "WARNING:";

/// The warnings that are held back, or `None` while they are printed at once.
static HELD: Mutex<Option<Vec<String>>> = Mutex::new(None);

/// Writes a line to standard error. A failed write there cannot be reported.
pub fn warn(text: &str) {
    match lock(&HELD).as_mut().filter(|_| text.starts_with(WARNING)) {
        Some(held) if held.iter().any(|earlier| earlier == text) => {}
        Some(held) => held.push(text.to_owned()),
        None => write_line(text),
    }
}

/// Writes a warning at once, and also where held warnings end.
pub fn warn_in_advance(text: &str) {
    if lock(&HELD).is_some() && text.starts_with(WARNING) {
        write_line(text);
    }
    warn(text);
}

/// Every error and warning passes this, so that none repeats a password in a CI job's log.
pub(crate) fn write_line(text: &str) {
    let typed: Vec<_> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let text = secrecy::hide_in_sentence(text, &typed);
    let _ = std::io::stderr().write_all(format!("{text}\n").as_bytes());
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
        for warning in held.unwrap_or_default() {
            warn(&warning);
        }
    }
}
