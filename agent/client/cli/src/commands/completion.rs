//! Shell completion.
//!
//! The scripts only pass the command line to `skep __complete`, which gets candidates from the
//! command tables and the node, so an installed script never goes out of date. The output has
//! Cobra's format: `WORD<tab>DESCRIPTION` lines, then a `:DIRECTIVE` line.

use crate::args::command::{Arity, Command, CommandTable, Invocation};
use crate::args::flags::{self, Flag};
use crate::args::{examples, global};
use crate::opts;
use skep_client::filters::Filters;
use skep_client::host::Host;
use skep_client::routes::containers::ListOptions;
use skep_client::{Client, RequestResult, context};
use skep_compose::NAMESPACE_LABEL;
use skep_console::exit::{self, CliResult, Exit};
use skep_model::FileKind;

/// The hidden command that the scripts call.
pub(crate) const COMPLETE_COMMAND: &str = "__complete";

pub(super) const COMMAND: Command = Command::new(
    &["completion"],
    "bash|zsh|fish",
    "Print the completion script for a shell",
    Arity::Exactly(1),
    &[],
    print_script,
);

const BASH: &str = r#"_PROGRAM() {
    local words line
    read -ra words <<<"${COMP_LINE:0:COMP_POINT}"
    [[ ${COMP_LINE:COMP_POINT-1:1} == " " ]] && words+=("")
    # Bash replaces only what follows the last colon or equals sign.
    local kept=${words[-1]%"${words[-1]##*[:=]}"}
    COMPREPLY=()
    while IFS=$'\t' read -r line _; do
        [[ $line == :* ]] || COMPREPLY+=("${line#"$kept"}")
    done < <("${words[0]}" __complete "${words[@]:1}" 2>/dev/null)
}
complete -o default -F _PROGRAM PROGRAM
"#;

const ZSH: &str = r#"#compdef PROGRAM
_PROGRAM() {
    local line
    local -a found
    for line in "${(@f)$("${words[1]}" __complete "${(@)words[2,CURRENT]}" 2>/dev/null)}"; do
        [[ -z $line || $line == :* ]] || found+=("${${line//:/\\:}/$'\t'/:}")
    done
    if (( $#found )); then _describe PROGRAM found; else _files; fi
}
if [[ $funcstack[1] == _PROGRAM ]]; then _PROGRAM "$@"; else compdef _PROGRAM PROGRAM; fi
"#;

const FISH: &str = r#"function __PROGRAM_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l found ($words[1] __complete $words[2..] "$current" 2>/dev/null | string match -v ':*')
    set -q found[1]; or set found (__fish_complete_path "$current")
    string join \n -- $found
end
complete -c PROGRAM -f -a '(__PROGRAM_complete)'
"#;

fn print_script(inv: &Invocation) -> CliResult {
    let script = match inv.operands[0].as_str() {
        "bash" => BASH,
        "zsh" => ZSH,
        "fish" => FISH,
        other => {
            return Err(Exit::failure(format!(
                "unknown shell {other:?}: use bash, zsh or fish"
            )));
        }
    };
    exit::print(&script.replace("PROGRAM", &inv.program))
}

/// A word and its description.
type Candidate = (String, String);

/// Prints the completions for the last word of a command line.
pub(crate) fn complete(commands: &CommandTable, program: &str, line: &[String]) -> CliResult {
    let (current, before) = line
        .split_last()
        .map_or(("", line), |(last, before)| (last, before));
    let mut matches = candidates(commands, before, current);
    matches
        .retain(|(word, _)| word.starts_with(current) && (program != "docker" || word != "agent"));
    matches.sort();
    matches.dedup_by(|a, b| a.0 == b.0);
    // Names are user-controlled, so drop any that would break the line format.
    matches.retain(|(word, _)| !word.contains(|c: char| c.is_whitespace() || c.is_control()));
    let lines = matches
        .iter()
        .map(|(word, about)| format!("{word}\t{about}\n"));
    // Cobra's directives: 0 falls back to file names, 4 does not.
    exit::print(&format!(
        "{}:{}\n",
        lines.collect::<String>(),
        if matches.is_empty() { 0 } else { 4 }
    ))
}

fn candidates(commands: &CommandTable, before: &[String], current: &str) -> Vec<Candidate> {
    let to_owned = |(word, about): (&str, &str)| (word.to_owned(), about.to_owned());
    let global_flags = flags::table(&[global::GLOBAL_FLAGS]);
    // The word may be the value of a flag that any command takes.
    let (before, wanted) = match before.split_last() {
        Some((last, _)) if last == "-H" || last == "--host" && before.len() == 1 => {
            return fleet_names("skep://");
        }
        Some((last, rest)) if last == "--node" => (rest, Some("NODE")),
        _ => (before, None),
    };
    // This fails if the word is the value of another global flag.
    let Ok(top) = flags::parse(
        &global_flags,
        before,
        flags::FlagOrder::FlagsFirst,
        opts::check,
    ) else {
        return Vec::new();
    };
    context::use_config_flag(top.flags.get("config"));
    let objects = |kind: &str, own: &flags::Flags| {
        let sources = global::HostSources {
            dockers: global::DockerSettings::Daemon,
            remembered: true,
        };
        let client = global::select_host("skep", &top.flags, own, sources).map(Client::new);
        let node = top.flags.get("node").or(own.get("node"));
        let names = client.and_then(|client| object_names(&client.on_node(node), kind));
        names.unwrap_or_default()
    };
    if let Some(kind) = wanted {
        return objects(kind, &flags::Flags::default());
    }
    let words = &top.operands;
    let Some((command, used)) = commands.find(words) else {
        return match words.first().map(String::as_str) {
            None if current.starts_with('-') => flag_names(&global_flags),
            Some("agent") if current.starts_with('-') => agent_flags(),
            None | Some("help") => commands.subcommands("").map(to_owned).collect(),
            Some(group) if words.len() == 1 => commands.subcommands(group).map(to_owned).collect(),
            Some(_) => Vec::new(),
        };
    };
    let table = flags::table(command.flags);
    let order = if command.flags_end_at_operand {
        flags::FlagOrder::FlagsFirst
    } else {
        flags::FlagOrder::Mixed
    };
    let accepted = global::command_table(command.flags);
    let parsed = flags::parse(&accepted, &words[used..], order, opts::check);
    let kind = match &parsed {
        Ok(parsed) if command.flags_end_at_operand && !parsed.operands.is_empty() => {
            return Vec::new();
        }
        Ok(_) if current.starts_with('-') => return flag_names(&table),
        Ok(parsed) => operand_kind(command.operands, parsed.operands.len()),
        Err(_) => match words.last().map_or("", String::as_str) {
            "--network" | "--network-add" | "--network-rm" => "NETWORK",
            "--image" => "IMAGE",
            "--role" if command.names[0] == "access create" => "reader|operator|admin",
            "--label" | "-l" | "--label-add" => return examples::label_names(command),
            _ => "",
        },
    };
    if kind.contains("bash|") || kind.contains("reader|") {
        return kind.split('|').map(|word| to_owned((word, ""))).collect();
    }
    if kind.contains("FLEET") {
        return fleet_names("");
    }
    let kind = if command.names[0] == "access rm" {
        "KEY"
    } else {
        kind
    };
    objects(kind, &parsed.map(|parsed| parsed.flags).unwrap_or_default())
}

fn fleet_names(prefix: &str) -> Vec<Candidate> {
    let names = skep_client::fleets::names().into_iter();
    names
        .map(|name| (format!("{prefix}{name}"), "fleet".to_owned()))
        .collect()
}

/// Returns the services, and the short names of their tasks on any node.
fn task_names(client: &Client) -> RequestResult<Vec<String>> {
    list(client.services(&Filters::none()), |service| {
        let replicas = service.spec.mode.replicated.and_then(|mode| mode.replicas);
        let name = service.spec.name;
        let slots = (1..=replicas.unwrap_or(0)).map(|slot| format!("{name}.{slot}"));
        slots.chain([name.clone()]).collect::<Vec<_>>()
    })
}

fn flag_names(table: &[Flag]) -> Vec<Candidate> {
    table
        .iter()
        .map(|flag| (format!("--{}", flag.long), flag.about.to_owned()))
        .collect()
}

fn agent_flags() -> Vec<Candidate> {
    let agent = <skep_provision::flags::Flags as clap::CommandFactory>::command();
    let flags = agent.get_arguments().filter_map(|flag| {
        let about = flag.get_help().map(ToString::to_string).unwrap_or_default();
        Some((format!("--{}", flag.get_long()?), about))
    });
    flags.collect()
}

/// Returns the usage line's word for the operand at an index, such as `SERVICE`.
fn operand_kind(usage: &str, index: usize) -> &str {
    let words: Vec<&str> = usage
        .split(' ')
        .filter(|word| *word != "[OPTIONS]")
        .collect();
    let repeated = words.last().filter(|word| word.contains("..."));
    words.get(index).or(repeated).copied().unwrap_or_default()
}

/// Lists the node's objects of the kind that a word of a usage line names.
fn object_names(client: &Client, kind: &str) -> CliResult<Vec<Candidate>> {
    const NOUNS: [&str; 11] = [
        "KEY",
        "CONTAINER",
        "IMAGE",
        "SERVICE",
        "NODE",
        "NETWORK",
        "VOLUME",
        "SECRET",
        "CONFIG",
        "STACK",
        "PROJECT",
    ];
    let is_named = |noun: &&str| kind == *noun || *noun != "KEY" && kind.contains(noun);
    let noun = NOUNS.into_iter().find(is_named);
    let noun = noun.unwrap_or_default();
    let names = match noun {
        "KEY" => list(client.access_keys(), |key| [key.name])?,
        "CONTAINER" => {
            let own = list(
                client.containers(&ListOptions {
                    all: true,
                    ..ListOptions::default()
                }),
                |container| container.names,
            )?;
            // A node outside a swarm has no services.
            [own, task_names(client).unwrap_or_default()].concat()
        }
        "IMAGE" => list(client.images(false, &Filters::none()), |image| {
            image.repo_tags
        })?,
        "SERVICE" => list(client.services(&Filters::none()), |service| {
            [service.spec.name]
        })?,
        "NODE" => list(client.nodes(), |node| [node.description.hostname])?,
        "NETWORK" => list(client.networks(&Filters::none()), |network| [network.name])?,
        "VOLUME" => {
            let volumes = client.volumes(&Filters::none())?.volumes;
            let mut names: Vec<_> = volumes.into_iter().map(|volume| volume.name).collect();
            if matches!(client.host(), Host::Fleet(_)) && client.node().is_none() {
                let all = list(client.volume_locations(), |volume| [volume.name]);
                names.extend(all.unwrap_or_default());
            }
            names
        }
        "SECRET" => list(client.files(FileKind::Secret, &Filters::none()), |secret| {
            [secret.spec.name]
        })?,
        "CONFIG" => list(client.files(FileKind::Config, &Filters::none()), |config| {
            [config.spec.name]
        })?,
        "STACK" | "PROJECT" => list(client.services(&Filters::none()), |service| {
            service.spec.labels.get(NAMESPACE_LABEL).cloned()
        })?,
        _ => Vec::new(),
    };
    let candidate = |name: &String| (name.trim_start_matches('/').to_owned(), noun.to_lowercase());
    Ok(names.iter().map(candidate).collect())
}

/// Returns the names of all the objects.
fn list<T, N: IntoIterator<Item = String>>(
    objects: RequestResult<Vec<T>>,
    names: impl Fn(T) -> N,
) -> RequestResult<Vec<String>> {
    Ok(objects?.into_iter().flat_map(names).collect())
}
