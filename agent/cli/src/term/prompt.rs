//! Confirmation prompts for destructive commands.

use std::io::BufRead;

use crate::output::exit::{self, CliResult, Exit};

/// Prompts for confirmation unless `force` is set. Declining exits with status 0.
pub(crate) fn confirm(force: bool, warning: &str) -> CliResult {
    if force {
        return Ok(());
    }
    exit::print(&format!("{warning} [y/N] "))?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Exit::quiet(0)),
    }
}
