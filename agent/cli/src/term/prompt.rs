//! Prompts: confirmation of destructive commands, and passwords and keys read without echo.

use std::io::{self, BufRead, Write};

use rustix::termios::{self, LocalModes, OptionalActions};

use crate::output::exit::{self, CliResult, Exit};

/// Prompts for confirmation unless `force` is set. Declining exits with status 0.
pub(crate) fn confirm(force: bool, warning: &str) -> CliResult {
    if force {
        return Ok(());
    }
    exit::print(&format!("{warning} [y/N] "))?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Exit::quiet(0)),
    }
}

/// Reads a line from standard input without echo and trims it.
pub(crate) fn read_secret(prompt: &str) -> CliResult<String> {
    Ok(read_password(prompt)?.trim().to_owned())
}

/// Like `read_secret`, but keeps leading and trailing whitespace.
pub(crate) fn read_password(prompt: &str) -> CliResult<String> {
    let stdin = io::stdin();
    let saved = termios::tcgetattr(&stdin).ok();
    if let Some(saved) = &saved {
        io::stdout().write_all(prompt.as_bytes())?;
        io::stdout().flush()?;
        let mut silent = saved.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        termios::tcsetattr(&stdin, OptionalActions::Now, &silent).map_err(io::Error::from)?;
    }
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    if let Some(saved) = &saved {
        let _ = termios::tcsetattr(&stdin, OptionalActions::Now, saved);
        exit::print_line("")?;
    }
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
