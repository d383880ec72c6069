//! Collects what keeps a deploy from starting, so that the owner learns of all at once.

use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;

#[derive(Default)]
pub(super) struct Obstacles {
    lasting: Vec<String>,
    /// Those that end with `docker compose stop`, which is a step of every move.
    until_stop: Vec<String>,
}

impl Obstacles {
    pub(super) fn add(&mut self, text: &str) {
        self.lasting.extend(text.lines().map(printable));
    }

    pub(super) fn add_until_stop(&mut self, text: &str) {
        self.until_stop.push(printable(text));
    }

    pub(super) fn add_failure(&mut self, checked: CliResult) {
        if let Err(failure) = checked {
            self.add(&failure.message);
        }
    }

    pub(super) fn awaits_stop(&self) -> bool {
        !self.until_stop.is_empty()
    }

    /// Fails with all obstacles, if there are any.
    pub(super) fn refuse(&self) -> CliResult {
        Exit::from_failures([self.until_stop.as_slice(), &self.lasting].concat())
    }

    /// Ends a dry run. It fails only if the deploy would fail after `docker compose stop` too.
    pub(super) fn report(self) -> CliResult {
        for text in &self.until_stop {
            notices::note(format!("Before the deploy: {text}"));
        }
        if self.lasting.is_empty() {
            return Ok(());
        }
        Err(Exit::failure(format!(
            "this dry run has changed nothing, and the deploy would be refused:\n  {}",
            self.lasting.join("\n  ")
        )))
    }
}
