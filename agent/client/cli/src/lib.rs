//! The Docker-compatible command-line client.
//!
//! Parses commands and flags, calls the Docker Engine API, and prints results and exits as `docker`
//! does. It does not use the agent's stores or types: it handles only JSON, plus stack files and
//! bundles, which Docker's API does not cover.
//!
//! Invariant: the client reaches the node only through the API socket, so every feature is
//! available to other API clients too. The exception is `doctor`, which also inspects the machine
//! for when no agent responds.

mod args;
mod commands;
mod containers;
mod health;
mod node_rollout;
mod node_volumes;
mod opts;
mod output;
mod prune;
mod pull;
mod render;

use skep_types::nightly::{FETCH_COMMAND, NIGHT_COMMAND};
use skep_types::updates::UPDATE_COMMAND;
use std::ffi::OsString;
use std::process::ExitCode;

use args::command::{Command, Group, Invocation};
use args::flags::Flags;
use args::suggestion::suggestion;
use commands::{ALL, scope};
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::{CliResult, Exit};
use skep_console::{notices, sys};

/// Runs the client with the process's arguments, the program name first.
/// Must be called before any thread exists: attaching masks signals.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let mut args = args.into_iter();
    let program = args.next().map_or_else(
        || "skep".to_owned(),
        |path| program_name(&path.to_string_lossy()),
    );
    let argv = decode_arguments(args);
    sys::with_terminal(|| skep_console::exit::report(argv.and_then(|argv| run(&program, &argv))))
}

/// The error does not show the argument, which may be a password.
fn decode_arguments(args: impl Iterator<Item = OsString>) -> CliResult<Vec<String>> {
    let decode = |(number, argument): (usize, OsString)| {
        argument.into_string().map_err(|_| {
            format!(
                "argument {number} is not UTF-8: save the script as UTF-8, or use a UTF-8 locale"
            )
            .into()
        })
    };
    (1..).zip(args).map(decode).collect()
}

fn program_name(path: &str) -> String {
    match path.rsplit(std::path::is_separator).next() {
        Some("docker" | "docker.exe") => "docker".to_owned(),
        _ => "skep".to_owned(),
    }
}

fn run(program: &str, argv: &[String]) -> CliResult {
    let job: Option<fn() -> CliResult> = match argv {
        [command] if command == NIGHT_COMMAND => Some(skep_data::nightly::night::run),
        [command] if command == FETCH_COMMAND => Some(skep_data::nightly::fetch::run),
        [command] if command == UPDATE_COMMAND => Some(skep_data::update::run),
        _ => None,
    };
    if let Some(job) = job {
        notices::deliver_to(&output::Unattended);
        return job();
    }
    notices::deliver_to(&output::Terminal);
    if let Some((_, line)) = argv
        .split_first()
        .filter(|(first, _)| *first == commands::completion::COMPLETE_COMMAND)
    {
        return commands::completion::complete(&ALL, program, line);
    }
    let top = args::flags::parse(
        &args::global::top_table(),
        argv,
        args::flags::FlagOrder::FlagsFirst,
        opts::check,
    )
    .map_err(|error| args::help::flag_error(program, "", "[OPTIONS] COMMAND [ARG...]", error))?;
    skep_client::context::use_config_flag(top.flags.get("config"));
    let rest = &top.operands;
    if top.flags.bool("version") {
        return commands::system::short_version(program);
    }
    if rest.is_empty() {
        return args::help::print_for(&ALL, program, &[]);
    }
    if rest[0] == "help" {
        return args::help::print_for(&ALL, program, &rest[1..]);
    }
    let (rest, group_flags) = take_group_flags(program, rest)?;
    let rest = &rest;
    let Some((command, used)) = ALL.find(rest) else {
        if args::global::wants_help(&group_flags) {
            return args::help::print_for(&ALL, program, &rest[..1]);
        }
        return no_such_command(program, rest);
    };
    if args::global::wants_help(&top.flags) || args::global::wants_help(&group_flags) {
        return args::help::print_for(&ALL, program, &rest[..used]);
    }
    run_command(program, command, rest, used, &top.flags, group_flags)
}

/// Takes out the flags between the name of a group and that of its command.
fn take_group_flags(program: &str, argv: &[String]) -> CliResult<(Vec<String>, Flags)> {
    let group = &argv[0];
    let Some(own) = ALL.flags_of_group(group) else {
        return Ok((argv.to_vec(), Flags::default()));
    };
    let table = args::global::command_table(&[own]);
    let order = args::flags::FlagOrder::FlagsFirst;
    let parsed = args::flags::parse(&table, &argv[1..], order, opts::check)
        .map_err(|error| args::help::flag_error(program, group, "[OPTIONS] COMMAND", error))?;
    Ok((
        [vec![group.clone()], parsed.operands].concat(),
        parsed.flags,
    ))
}

fn run_command(
    program: &str,
    command: &'static Command,
    argv: &[String],
    used: usize,
    top: &Flags,
    group_flags: Flags,
) -> CliResult {
    let path = argv[..used].join(" ");
    let table = args::global::command_table(command.flags);
    let order = if command.flags_end_at_operand {
        args::flags::FlagOrder::FlagsFirst
    } else {
        args::flags::FlagOrder::Mixed
    };
    let mut parsed = args::flags::parse(&table, &argv[used..], order, opts::check)
        .map_err(|error| args::help::flag_error(program, &path, command.operands, error))?;
    parsed.flags.add_earlier(group_flags);
    let bare = command.shows_help_without_flags && parsed.flags.is_empty();
    if bare || args::global::wants_help(&parsed.flags) {
        return args::help::print_for(&ALL, program, &argv[..used]);
    }
    if let Some(message) = command.arity.check(parsed.operands.len()) {
        return Err(args::help::arity_error(
            program,
            &path,
            command.operands,
            &message,
        ));
    }
    let host =
        args::global::select_host(program, top, &parsed.flags, scope::host_sources(command))?;
    let node = scope::chosen_node(command, top, &mut parsed.flags)?;
    // A client that stands in for `docker` takes names as Docker does.
    let resolve = scope::resolution(command).filter(|_| program != "docker");
    skep_client::routing::set_target(&host, node, resolve);
    let invocation = Invocation {
        program: program.to_owned(),
        path,
        flags: parsed.flags,
        operands: parsed.operands,
        client: Client::new(host),
        docker_context: top.get("context").map(str::to_owned),
        commands: &ALL,
    };
    let result = commands::compose::refuse_unsupported(command, &invocation)
        .and_then(|()| scope::prepare(command, &invocation))
        .and_then(|()| (command.run)(&invocation));
    let result = result.map_err(|exit| add_hints(program, &invocation.client, exit));
    skep_client::fleets::disconnect();
    result
}

/// Rewrites Docker's messages, which the API keeps, to name `skep` commands, because the node may
/// lack `docker`. Adds a hint if the agent is unreachable.
fn add_hints(program: &str, client: &Client, mut exit: Exit) -> Exit {
    if program == "docker" {
        return exit;
    }
    for command in ["swarm", "node", "info", "login"] {
        for quote in ['"', '\''] {
            let theirs = format!("{quote}docker {command}");
            let ours = format!("{quote}skep {command}");
            exit.message = exit.message.replace(&theirs, &ours);
        }
    }
    if exit.message.is_empty() {
        return exit;
    }
    // Scripts look for the sentence before it, which is Docker's.
    let question = "Is the docker daemon running?";
    exit.message = exit.message.replace(question, "Is skep's agent running?");
    // A command may have done without the agent, and have failed for another reason.
    let is_about_host = exit.message.contains(&client.host().to_string());
    if !client.is_unreachable() {
        exit.message += &commands::name_hints::for_error(client, &exit.message);
    } else if let Some(fleet) = fleet_meant_by(client.host()) {
        exit.message += &format!(
            "
To reach the fleet {fleet}, write -H skep://{fleet}."
        );
    } else if sys::HAS_AGENT && is_about_host && !matches!(client.host(), Host::Fleet(_)) {
        exit.message += "
Start it with `systemctl start skep` or `skep agent`. `skep doctor` checks why it does not run.";
        let fleets = skep_client::fleets::names();
        if let Some(fleet) = fleets.first().filter(|_| client.host().is_default()) {
            exit.message += &format!(
                "
To talk to a fleet instead, run `skep use {fleet}`."
            );
        }
    }
    exit
}

/// Returns the imported fleet whose name was given as a host, which makes that a TCP address.
fn fleet_meant_by(host: &Host) -> Option<String> {
    let Host::Tcp(address) = host else {
        return None;
    };
    let (name, _) = address.rsplit_once(':')?;
    skep_client::fleets::names()
        .into_iter()
        .find(|fleet| fleet == name)
}

fn no_such_command(program: &str, argv: &[String]) -> CliResult {
    if let [group, verb, ..] = argv
        && group == "compose"
    {
        commands::compose::refuse_verb(verb)?;
    }
    let group = ALL.groups.iter().find(|g| g.name == argv[0]);
    match (group, argv.get(1).map(String::as_str)) {
        (Some(group), Some("--help" | "-h")) => {
            skep_console::exit::print(&args::help::group_text(&ALL, program, group))
        }
        // Like Docker, print a bare group's help to stderr.
        (Some(group), None) => {
            skep_console::exit::eprint_line(
                args::help::group_text(&ALL, program, group).trim_end(),
            );
            Ok(())
        }
        (Some(Group { name, .. }), Some(arg)) if arg.starts_with('-') => {
            let error = args::flags::FlagError::unknown(arg);
            Err(args::help::flag_error(program, name, "", error))
        }
        (Some(Group { name, .. }), Some(arg)) => Err(Exit::failure(format!(
            "{program}: unknown command: {program} {name} {arg}\n{}\nUsage:  {program} {name}\n\nRun '{program} {name} --help' for more information",
            suggestion(
                arg,
                &format!("{program} {name} "),
                ALL.subcommands(name).map(|(arg, _)| arg)
            )
        ))),
        (None, _) => Err(Exit::failure(format!(
            "{program}: unknown command: {program} {}\n{}\nRun '{program} --help' for more information",
            argv[0],
            match alternative_hint(&argv[0]) {
                "" => suggestion(
                    &argv[0],
                    &format!("{program} "),
                    ALL.subcommands("").map(|(arg, _)| arg)
                ),
                hint => hint.to_owned(),
            }
        ))),
    }
}

/// Returns a hint about skep's alternative to a Docker command that it lacks.
fn alternative_hint(arg: &str) -> &'static str {
    match arg {
        "build" | "builder" | "buildx" => {
            "skep does not build images: `skep compose build` has your Docker build those of a Compose project.\n"
        }
        "agent" if !sys::HAS_AGENT => {
            "Nodes run on Linux. On this system, skep is only the client.\n"
        }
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
        let socket = std::env::temp_dir().join(format!("skep-none-{}", std::process::id()));
        let client = Client::new(Host::Unix(socket.display().to_string()));
        let other = add_hints("skep", &client, Exit::failure("no such service: x"));
        let message = client.api_version().unwrap_err().message;
        assert!(message.starts_with("Cannot connect to the Docker daemon at unix:///"));
        let hinted = |program, text: &str| add_hints(program, &client, Exit::failure(text)).message;
        let ours = hinted("skep", &message);
        assert!(ours.starts_with("Cannot connect to the Docker daemon at unix:///"));
        assert!(ours.contains("Is skep's agent running?") && ours.contains("skep doctor"));
        assert_eq!(hinted("docker", &message), message);
        assert_eq!(hinted("skep", ""), "");
        assert_eq!(other.message, "no such service: x");
    }

    #[test]
    fn an_unknown_command_suggests_an_alternative() {
        let message = |arg: &str| match no_such_command("skep", &[arg.to_owned()]) {
            Err(exit) => exit.message,
            Ok(()) => String::new(),
        };
        assert_eq!(
            message("context"),
            "skep: unknown command: skep context\n`--context` uses the contexts that Docker's \
             client made; `-H` names a node.\n\n\
             Run 'skep --help' for more information"
        );
        assert_eq!(
            message("nope"),
            "skep: unknown command: skep nope\nDid you mean 'skep node'?\n\n\
             Run 'skep --help' for more information"
        );
    }
}
