//! `fleet takeover`, with which the survivor of two managers goes on alone.

use crate::args::command::{Arity, Command, Invocation};
use skep_console::exit::{self, CliResult, Exit};
use skep_console::prompt;
use skep_console::text::printable;
use skep_data::takeover;
use skep_model::takeover::Takeover;

pub(in crate::commands) const COMMAND: Command = Command::new(
    &["fleet takeover"],
    "[OPTIONS]",
    "Let the survivor of two managers lead alone, and run the replicated projects",
    Arity::Exactly(0),
    &["f force bool Do not ask whether the other board is off"],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let is_forced = inv.flags.bool("force");
    let done = takeover::run(&inv.client, |plan| confirm(plan, is_forced))?;
    let mut text = format!("{} has taken over.", done.hostname);
    if done.ends_quorum
        && let [lost] = &done.lost_boards[..]
    {
        text += &format!(
            " If {lost} returns, make it a manager again with `skep node promote {lost}`."
        );
    }
    exit::print_line(&printable(&text))
}

fn confirm(plan: &Takeover, is_forced: bool) -> CliResult {
    let lost = printable(&plan.lost_boards.join(" and "));
    exit::print_line(&format!(
        "{} takes over from {lost}.",
        printable(&plan.hostname)
    ))?;
    for sentence in &plan.consequences {
        exit::print_line(&format!("  {}", printable(sentence)))?;
    }
    if !plan.volumes.is_empty() {
        exit::print_line(&format!(
            "Later writes stay on {lost}, which keeps them if it returns."
        ))?;
    }
    prompt::confirm(
        is_forced,
        &format!("Is {lost} switched off, and not only cut off?"),
    )
    .map_err(|_| {
        Exit::failure(format!(
            "nothing was taken over: switch {lost} off, and answer y"
        ))
    })
}
