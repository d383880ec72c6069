//! Prompts: confirmation of destructive commands, and passwords and keys read without echo.

use std::io::{self, BufRead, Write};

use crate::exit::{self, CliResult, Exit};
use crate::sys::TerminalMode;

/// Prompts for confirmation unless `force` is set. Declining exits with status 0.
pub fn confirm(force: bool, warning: &str) -> CliResult {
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
pub fn read_secret(prompt: &str) -> CliResult<String> {
    Ok(read_password(prompt)?.trim().to_owned())
}

/// Like `read_secret`, but keeps leading and trailing whitespace.
pub fn read_password(prompt: &str) -> CliResult<String> {
    let stdin = io::stdin();
    let saved = crate::term::stdin_is_terminal()
        .then(TerminalMode::current)
        .transpose()?;
    if let Some(saved) = &saved {
        io::stdout().write_all(prompt.as_bytes())?;
        io::stdout().flush()?;
        saved.clone().without_echo().apply()?;
    }
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    if let Some(saved) = &saved {
        let _ = saved.apply();
        exit::print_line("")?;
    }
    read.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            "standard input is not UTF-8: save the file as UTF-8, or use a UTF-8 locale".to_owned()
        }
        _ => format!("read standard input: {error}"),
    })?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
