//! The `stack` commands. A stack is a set of services, networks and other objects described by
//! Compose files.
//!
//! [`skep_control::compose`] interprets the files. `project` reads them and the environment.

pub(super) mod check;
mod deploy;
mod history;
mod list;
mod project;
pub(super) mod project_files;
mod rollout;
mod stepwise;

pub(super) use deploy::{Deployment, file_body, read_content, waits};
pub(super) use project::{PROJECT_FLAGS, Project};

use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::output::exit::{self, CliResult, Exit};
use skep_control::compose::{Ineffective, Loaded, NAMESPACE_LABEL};
use std::collections::BTreeSet;

/// The flags that select stack files, shared by all commands that read them.
pub(super) const FILE_FLAGS: &str = "\
c compose-file list Path to a stack file, or - for standard input; later files override earlier ones (default: compose.yaml)
f file list Same as --compose-file";

pub(super) const COMMANDS: &[Command] = &[
    deploy::COMMAND,
    history::HISTORY,
    history::ROLLBACK,
    list::LIST,
    list::PS,
    list::SERVICES,
    list::REMOVE,
    Command::new(
        &["stack config"],
        "[OPTIONS]",
        "Print the stack files after merging and variable interpolation",
        Arity::Exactly(0),
        &[
            FILE_FLAGS,
            PROJECT_FLAGS,
            ". skip-interpolation bool Do not interpolate variables",
        ],
        config,
    ),
];

/// Stands for a stack's name where that is not known yet.
pub(super) const ANY_NAME: &str = "STACK";

/// Returns the API path of a stack's resource.
pub(super) fn stack_path(stack: &str, rest: &str) -> String {
    format!("/skep/v1/stacks/{}{rest}", percent_encode(stack))
}

/// Returns a query for all objects with the stack's label.
fn stack_query(stack: &str) -> Query {
    let mut filters = Filters::default();
    filters.add("label", format!("{NAMESPACE_LABEL}={stack}"));
    Query::new().filters(&filters)
}

/// Rejects, with Docker's message, a stack name that is empty or contains whitespace or quotes.
pub(super) fn check_name(stack: &str) -> CliResult {
    let is_empty = stack.trim().is_empty();
    match is_empty || stack.contains(|c: char| c.is_whitespace() || "\"'".contains(c)) {
        true => Err(Exit::failure(format!("invalid stack name: {stack:?}"))),
        false => Ok(()),
    }
}

fn config(inv: &Invocation) -> CliResult {
    let interpolate = !inv.flags.bool("skip-interpolation");
    let Project {
        mut loaded, name, ..
    } = Project::from_flags(inv, interpolate)?;
    for warning in &loaded.remarks.unprintable {
        exit::warn(&format!("WARNING: {warning}"));
    }
    match loaded.stack.is_compose() {
        true => warn_ignored(&loaded),
        false => warn_dropped(&loaded),
    }
    let heading = name
        .iter()
        .map(|name| format!("name: {name}\n"))
        .collect::<String>();
    let text = heading + &loaded.stack.to_yaml();
    let name = name.as_deref().unwrap_or(ANY_NAME);
    loaded.stack.name_built_images(name);
    // No error: Docker's client prints such files too, and one may be only a part of a stack.
    let specs = loaded.specs(name).map_err(|problem| problem.to_string());
    if interpolate && let Err(problem) = specs.and_then(check::offline) {
        exit::warn(&format!("WARNING: a deploy would be refused: {problem}"));
    }
    exit::print(&text)
}

/// Warns about options that are omitted from the printed stack.
fn warn_dropped(loaded: &Loaded) {
    let dropped = &loaded.remarks.ineffective.dropped;
    let names: Vec<&str> = dropped.iter().map(String::as_str).collect();
    if !names.is_empty() {
        exit::warn(&format!(
            "Ignoring unsupported options: {}",
            names.join(", ")
        ));
    }
}

/// Warns about options that a deployment ignores, with the messages of Docker's client.
pub(super) fn warn_ignored(loaded: &Loaded) {
    for warning in ignored_warnings(&loaded.remarks.ineffective) {
        exit::warn(&warning);
    }
}

fn ignored_warnings(ineffective: &Ineffective) -> Vec<String> {
    let dropped = ineffective.dropped.iter().map(String::as_str);
    let names: BTreeSet<&str> = dropped
        .chain(ineffective.unsupported.iter().copied())
        .collect();
    let mut warnings = Vec::new();
    if !names.is_empty() {
        let names: Vec<&str> = names.into_iter().collect();
        warnings.push(format!(
            "Ignoring unsupported options: {}\n",
            names.join(", ")
        ));
    }
    if !ineffective.deprecated.is_empty() {
        warnings.push("Ignoring deprecated options:\n".to_owned());
        let reasons = ineffective.deprecated.iter();
        warnings.extend(reasons.map(|(option, reason)| format!("{option}: {reason}\n")));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_about_ignored_options_match_docker() {
        assert!(ignored_warnings(&Ineffective::default()).is_empty());
        let ineffective = Ineffective {
            dropped: BTreeSet::from(["develop".to_owned()]),
            unsupported: BTreeSet::from(["links", "build"]),
            deprecated: BTreeSet::from([("expose", "No need.")]),
        };
        let expected = "Ignoring unsupported options: build, develop, links\n\n\
            Ignoring deprecated options:\n\nexpose: No need.\n";
        assert_eq!(ignored_warnings(&ineffective).join("\n"), expected);
    }
}
