//! The Docker-compatible command-line client.
//!
//! Parses commands and flags, calls the Docker Engine API, and prints results and exits as `docker`
//! does. It does not use the agent's stores or types: it handles only JSON, plus stack files and
//! bundles, which Docker's API does not cover.
//!
//! Invariant: the client reaches the node only through the API socket, so every feature is
//! available to other API clients too. The exception is `doctor`, which also inspects the machine
//! for when no agent responds.

mod bundle;
mod command;
mod completion;
mod container;
mod context;
mod convert;
mod credentials;
mod examples;
mod exit;
mod files;
mod filters;
mod flags;
mod format;
mod help;
mod host;
mod http;
mod image;
mod inspect;
mod literal;
mod login;
mod man;
mod network;
mod node;
mod progress;
mod prompt;
mod reference;
mod secret;
mod service;
mod signals;
mod stack;
mod streams;
mod swarm;
mod system;
mod table;
mod task;
mod template;
mod terminal;
mod time;
mod units;
mod vocabulary;
mod volume;

use std::ffi::OsString;
use std::process::ExitCode;

use command::{Command, Invocation};
use exit::{Exit, Outcome};
use flags::Flags;
use host::Host;
use http::Client;
use skep_control::json;
use vocabulary::Group;

/// Runs the client with the process's arguments, the program name first.
/// Must be called before any thread exists: attaching masks signals.
/// `agent` describes the flags of `skep agent`, for completion and man pages.
pub(crate) fn main(args: Vec<OsString>, agent: fn() -> clap::Command) -> ExitCode {
    let _ = vocabulary::AGENT.set(agent);
    let mut words = args.into_iter().map(|a| a.to_string_lossy().into_owned());
    let program = words
        .next()
        .map_or_else(|| "skep".to_owned(), |path| program_name(&path));
    let words: Vec<String> = words.collect();
    exit::report(run(&program, &words))
}

fn program_name(path: &str) -> String {
    match path.rsplit('/').next() {
        Some("docker") => "docker".to_owned(),
        _ => "skep".to_owned(),
    }
}

fn run(program: &str, words: &[String]) -> Outcome {
    if let Some((_, line)) = words
        .split_first()
        .filter(|(first, _)| *first == completion::QUERY)
    {
        return completion::answer(program, line);
    }
    let top = flags::parse(
        &flags::table(&[help::GLOBAL_FLAGS]),
        words,
        flags::Order::FlagsFirst,
        convert::check,
    )
    .map_err(|wrong| help::flag_error(program, "", "[OPTIONS] COMMAND [ARG...]", wrong))?;
    context::use_config_flag(&top.flags);
    let rest = &top.operands;
    if top.flags.bool("version") {
        return system::short_version(program);
    }
    if rest.is_empty() {
        help::print_top(program);
        return Ok(());
    }
    if rest[0] == "help" {
        return help::print_for(program, &rest[1..]);
    }
    let Some((command, used)) = vocabulary::find(rest) else {
        return no_such_command(program, rest);
    };
    if top.flags.bool("help") {
        return help::print_for(program, &rest[..used]);
    }
    start(program, command, rest, used, &top.flags)
}

fn start(
    program: &str,
    command: &'static Command,
    words: &[String],
    used: usize,
    top: &Flags,
) -> Outcome {
    let path = words[..used].join(" ");
    let table = flags::table(command.flags);
    let order = if command.flags_end_at_operand {
        flags::Order::FlagsFirst
    } else {
        flags::Order::Mixed
    };
    let parsed = flags::parse(&table, &words[used..], order, convert::check)
        .map_err(|wrong| help::flag_error(program, &path, command.operands, wrong))?;
    let bare = command.helps_without_flags && parsed.flags.is_empty();
    if bare || parsed.flags.bool("help") {
        return help::print_for(program, &words[..used]);
    }
    if let Some(complaint) = command.arity.complain(parsed.operands.len()) {
        return Err(help::arity_error(
            program,
            &path,
            command.operands,
            &complaint,
        ));
    }
    let host = Host::choose(top)?;
    let invocation = Invocation {
        program: program.to_owned(),
        path,
        flags: parsed.flags,
        operands: parsed.operands,
        client: Client::new(host),
    };
    (command.run)(&invocation).map_err(|exit| with_way_out(program, exit))
}

/// Rewrites Docker's messages, which the API keeps, to name `skep` commands, because the node may
/// lack `docker`. Adds a hint if the agent is unreachable.
fn with_way_out(program: &str, mut exit: Exit) -> Exit {
    if program == "docker" {
        return exit;
    }
    for command in ["swarm", "node", "info", "login"] {
        for quote in ['"', '\''] {
            let (theirs, ours) = (
                format!("{quote}docker {command}"),
                format!("{quote}skep {command}"),
            );
            exit.message = exit.message.replace(&theirs, &ours);
        }
    }
    if exit.message.contains("Cannot connect to the Docker daemon") {
        exit.message += "\nStart it with `systemctl start skep` or `skep agent`. `skep doctor` checks why it does not run.";
    }
    exit
}

fn no_such_command(program: &str, words: &[String]) -> Outcome {
    let group = vocabulary::GROUPS.iter().find(|g| g.name == words[0]);
    match (group, words.get(1).map(String::as_str)) {
        (Some(group), Some("--help" | "-h")) => exit::print(&help::group_text(program, group)),
        // Like Docker, print a bare group's help to stderr.
        (Some(group), None) => {
            exit::warn(help::group_text(program, group).trim_end());
            Ok(())
        }
        (Some(Group { name, .. }), Some(word)) if word.starts_with('-') => {
            let wrong = flags::Wrong::unknown(word);
            Err(help::flag_error(program, name, "", wrong))
        }
        (Some(Group { name, .. }), Some(word)) => Err(Exit::failure(format!(
            "{program}: unknown command: {program} {name} {word}\n{}\nUsage:  {program} {name}\n\nRun '{program} {name} --help' for more information",
            help::suggestion(
                word,
                &format!("{program} {name} "),
                vocabulary::after(name).map(|(word, _)| word)
            )
        ))),
        (None, _) => Err(Exit::failure(format!(
            "{program}: unknown command: {program} {}\n{}\nRun '{program} --help' for more information",
            words[0],
            match instead_of(&words[0]) {
                "" => help::suggestion(
                    &words[0],
                    &format!("{program} "),
                    vocabulary::after("").map(|(word, _)| word)
                ),
                hint => hint.to_owned(),
            }
        ))),
    }
}

/// Returns a hint about skep's alternative to a Docker command that it lacks.
fn instead_of(word: &str) -> &'static str {
    match word {
        "build" | "builder" | "buildx" => {
            "Images are built elsewhere: `load` and `pull` bring them.\n"
        }
        "compose" => "`stack deploy` reads the same files.\n",
        "context" => {
            "`--context` uses the contexts that Docker's client made; `-H` names a node.\n"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_agent_error_suggests_skep_doctor() {
        let said =
            "Cannot connect to the Docker daemon at unix:///x. Is the docker daemon running?";
        let ours = with_way_out("skep", Exit::failure(said)).message;
        assert!(ours.starts_with(said) && ours.contains("skep doctor"));
        assert_eq!(with_way_out("docker", Exit::failure(said)).message, said);
        let other = with_way_out("skep", Exit::failure("no such service: x"));
        assert_eq!(other.message, "no such service: x");
    }

    #[test]
    fn an_unknown_command_suggests_an_alternative() {
        let said = |word: &str| match no_such_command("skep", &[word.to_owned()]) {
            Err(exit) => exit.message,
            Ok(()) => String::new(),
        };
        assert_eq!(
            said("compose"),
            "skep: unknown command: skep compose\n`stack deploy` reads the same files.\n\n\
             Run 'skep --help' for more information"
        );
        assert_eq!(
            said("nope"),
            "skep: unknown command: skep nope\nDid you mean 'skep node'?\n\n\
             Run 'skep --help' for more information"
        );
    }
}
