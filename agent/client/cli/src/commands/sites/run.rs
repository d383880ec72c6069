//! `sites run`: has the sites' leaders run one command of the client.

use super::{dir, runnable};
use crate::args::command::Invocation;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::text::printable;
use skep_site_control::command_line;
use skep_sites::filter::Filter;
use skep_sites::requests::{self, Selection};
use skep_sites::results::{self, SiteResult};
use skep_sites::some_sites;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

/// A pipe that has not ended after this long counts as input. Its writer may be slow.
const INPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a file or a pipe gives this client any input, or may still do so.
fn has_input() -> bool {
    if skep_console::term::stdin_is_terminal() {
        return false;
    }
    let (sender, count) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(std::io::stdin().read(&mut [0]).unwrap_or(0)));
    count.recv_timeout(INPUT_TIMEOUT) != Ok(0)
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let operands = &inv.operands[1..];
    let filter = Filter::parse(flags.list("filter"))?;
    let is_chosen_by_flag = flags.bool("all") || !filter.is_empty();
    let count = match flags.count_after_dashes() {
        Some(words) if words <= operands.len() => operands.len() - words,
        _ if flags.bool("withdraw") => operands.len(),
        _ => usize::from(!is_chosen_by_flag).min(operands.len()),
    };
    let (names, words) = operands.split_at(count);
    if names.is_empty() && !is_chosen_by_flag {
        return Err(Exit::failure(
            "name a site before --, or give --all or --filter",
        ));
    }
    if !names.is_empty() && flags.bool("all") {
        return Err(Exit::failure("--all is for every site: name none with it"));
    }
    let selection = Selection { names, filter };
    if flags.bool("withdraw") {
        if !words.is_empty() {
            return Err(Exit::failure(
                "--withdraw takes no command: it withdraws all that wait",
            ));
        }
        return withdraw(dir(inv), &selection);
    }
    let command = runnable::check(inv.commands, words, has_input)?;
    let requested = requests::request_command(dir(inv), &selection, &command)?;
    let mut failures = requested.refusals;
    let sites: Vec<_> = requested.ids.keys().map(String::as_str).collect();
    let path = dir(inv).display();
    match sites[..] {
        [] => {}
        _ if flags.bool("wait") => {
            let failed = results::wait(dir(inv), &requested.ids, print_result)?;
            if !failed.is_empty() {
                failures.push(format!(
                    "the command has not succeeded at {}",
                    some_sites(&failed)
                ));
            }
        }
        [site] => exit::print_line(&format!(
            "After the site's next poll, \"skep sites ls {path} {site}\" shows the output."
        ))?,
        _ => exit::print_line(&format!(
            "The command waits for {}. After a site's next poll, \"skep sites ls {path} SITE\" shows its output.",
            some_sites(&sites)
        ))?,
    }
    Exit::from_failures(failures)
}

fn print_result(result: &SiteResult<'_>) -> CliResult {
    let mut text = format!("Site {}: the command {}.\n", result.site, result.outcome);
    text.extend(result.output.lines().map(|line| format!("  {line}\n")));
    exit::print(&printable(&text))
}

fn withdraw(dir: &Path, selection: &Selection<'_>) -> CliResult {
    for (site, commands) in requests::withdraw_commands(dir, selection)? {
        for command in commands {
            let words = command_line(&command.args);
            exit::print_line(&format!("Withdrawn from site {site}: skep {words}"))?;
        }
    }
    exit::print_line(&format!(
        "A site may have begun since its last report. After its next, \"skep sites ls {} SITE\" shows that.",
        dir.display()
    ))
}
