//! Shell completion.
//!
//! The scripts only pass the command line to `skep __complete`, which gets candidates from the
//! command tables and the node, so an installed script never goes out of date. The output has
//! Cobra's format: `WORD<tab>DESCRIPTION` lines, then a `:DIRECTIVE` line.

use crate::args::command::{Arity, Command, CommandTable, Invocation};
use crate::args::flags::{self, Flag};
use crate::args::{examples, global};
use crate::client::{Client, RequestResult, context};
use crate::opts;
use crate::output::exit::{self, CliResult, Exit};
use serde::de::DeserializeOwned;
use skep_control::compose::NAMESPACE_LABEL;
use skep_types::container::ContainerSummary;
use skep_types::image::ImageSummary;
use skep_types::network::Network;
use skep_types::node::Node;
use skep_types::secret::Secret;
use skep_types::service::Service;
use skep_types::volume::ListResponse;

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
    // This fails if the word is the value of a global flag.
    let Ok(top) = flags::parse(
        &global_flags,
        before,
        flags::FlagOrder::FlagsFirst,
        opts::check,
    ) else {
        return Vec::new();
    };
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
    let order = match command.flags_end_at_operand {
        true => flags::FlagOrder::FlagsFirst,
        false => flags::FlagOrder::Mixed,
    };
    let kind = match flags::parse(&table, &words[used..], order, opts::check) {
        Ok(parsed) if command.flags_end_at_operand && !parsed.operands.is_empty() => {
            return Vec::new();
        }
        Ok(_) if current.starts_with('-') => return flag_names(&table),
        Ok(parsed) => operand_kind(command.operands, parsed.operands.len()),
        Err(_) => match words.last().map_or("", String::as_str) {
            "--network" | "--network-add" | "--network-rm" => "NETWORK",
            "--image" => "IMAGE",
            "--label" | "-l" | "--label-add" => return examples::label_names(command),
            _ => "",
        },
    };
    if kind.contains("bash|") {
        return kind.split('|').map(|shell| to_owned((shell, ""))).collect();
    }
    context::use_config_flag(top.flags.get("config"));
    let client = global::select_host(&top.flags, false).map(Client::new);
    client
        .and_then(|client| object_names(&client, kind))
        .unwrap_or_default()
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
    const NOUNS: [&str; 9] = [
        "CONTAINER",
        "IMAGE",
        "SERVICE",
        "NODE",
        "NETWORK",
        "VOLUME",
        "SECRET",
        "CONFIG",
        "STACK",
    ];
    let noun = NOUNS.into_iter().find(|noun| kind.contains(noun));
    let noun = noun.unwrap_or_default();
    let names = match noun {
        "CONTAINER" => list(client, "/containers/json?all=1", |c: ContainerSummary| {
            c.names
        })?,
        "IMAGE" => list(client, "/images/json", |image: ImageSummary| {
            image.repo_tags
        })?,
        "SERVICE" => list(client, "/services", |service: Service| [service.spec.name])?,
        "NODE" => list(client, "/nodes", |node: Node| [node.description.hostname])?,
        "NETWORK" => list(client, "/networks", |network: Network| [network.name])?,
        "VOLUME" => {
            let volumes = client.get_as::<ListResponse>("/volumes")?.volumes;
            volumes.into_iter().map(|volume| volume.name).collect()
        }
        "SECRET" => list(client, "/secrets", |secret: Secret| [secret.spec.name])?,
        "CONFIG" => list(client, "/configs", |config: Secret| [config.spec.name])?,
        "STACK" => list(client, "/services", |service: Service| {
            service.spec.labels.get(NAMESPACE_LABEL).cloned()
        })?,
        _ => Vec::new(),
    };
    let candidate = |name: &String| (name.trim_start_matches('/').to_owned(), noun.to_lowercase());
    Ok(names.iter().map(candidate).collect())
}

/// Gets the objects at `path` and returns the names of all of them.
fn list<T: DeserializeOwned, N: IntoIterator<Item = String>>(
    client: &Client,
    path: &str,
    names: impl Fn(T) -> N,
) -> RequestResult<Vec<String>> {
    let objects: Vec<T> = client.get_as(path)?;
    Ok(objects.into_iter().flat_map(names).collect())
}
