//! The `stack` commands. A stack is a set of services, networks and other objects described by
//! Compose files.
//!
//! [`skep_control::compose`] interprets the files. This module reads them and the environment, and
//! prints the warnings.

pub(super) mod check;
mod deploy;
mod history;
mod list;
mod rollout;
mod stepwise;

pub(super) use deploy::{Deployment, file_body, read_content, waits};

use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::opts::files;
use crate::output::exit::{self, CliResult, Exit};
use skep_control::compose::{
    self, FILE_BYTES_MAX, File, Ineffective, Loaded, NAMESPACE_LABEL, PROFILES, Surroundings,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;

/// The flags that select stack files, shared by all commands that read them.
pub(super) const FILE_FLAGS: &str = "\
c compose-file list Path to a stack file, or - for standard input; later files override earlier ones (default: compose.yaml)
f file list Same as --compose-file
. profile list Also include the services of this profile";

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
    let loaded = load_from_flags(inv, interpolate)?;
    for warning in &loaded.remarks.unprintable {
        exit::warn(&format!("WARNING: {warning}"));
    }
    warn_dropped(&loaded);
    // No error: Docker's client prints such files too, and one may be only a part of a stack.
    let specs = loaded
        .specs(ANY_NAME)
        .map_err(|problem| problem.to_string());
    if interpolate && let Err(problem) = specs.and_then(check::offline) {
        exit::warn(&format!("WARNING: a deploy would be refused: {problem}"));
    }
    exit::print(&loaded.stack.to_yaml())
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

/// Loads the stack files named by the flags, or else the default files.
fn load_from_flags(inv: &Invocation, interpolate: bool) -> CliResult<Loaded> {
    let mut files = [inv.flags.list("compose-file"), inv.flags.list("file")].concat();
    if files.is_empty() {
        files = default_files();
        if !files.is_empty() {
            exit::warn(&format!("Using {}", files.join(", ")));
        }
    }
    load(&files, inv.flags.list("profile"), interpolate)
}

/// The files that Compose reads when none is named: those of `COMPOSE_FILE`, else the
/// current directory's Compose file and its override file.
fn default_files() -> Vec<String> {
    if let Some(list) = std::env::var("COMPOSE_FILE")
        .ok()
        .filter(|value| !value.is_empty())
    {
        return list.split(':').map(str::to_owned).collect();
    }
    let find = |infix: &str| {
        let stems = ["compose", "docker-compose"].into_iter();
        let mut names =
            stems.flat_map(|stem| ["yaml", "yml"].map(|end| format!("{stem}{infix}.{end}")));
        names.find(|name| Path::new(name).is_file())
    };
    let Some(main) = find("") else {
        return Vec::new();
    };
    [main].into_iter().chain(find(".override")).collect()
}

/// Loads the files and those that they reference into one stack, and prints any warnings.
pub(super) fn load(paths: &[String], profiles: &[String], interpolate: bool) -> CliResult<Loaded> {
    // Docker's flag accepts comma-separated paths.
    let paths: Vec<&str> = paths.iter().flat_map(|path| path.split(',')).collect();
    let Some(first) = paths.first() else {
        return Err(Exit::failure(
            "specify a Compose file (with --compose-file)",
        ));
    };
    let dir = parent_dir(first)?;
    let files: Vec<File> = paths
        .iter()
        .map(|path| read_file(path))
        .collect::<CliResult<_>>()?;
    let variables = std::env::vars_os().map(|(name, value)| {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        (text(name), text(value))
    });
    let mut context = Surroundings {
        environment: variables.collect(),
        interpolates: interpolate,
        folder: dir,
    };
    let dot_env = format!("{}/.env", context.folder);
    if Path::new(&dot_env).is_file() {
        let to_exit = |problem: compose::ComposeError| Exit::failure(problem.to_string());
        for warning in context
            .read_dot_env(&read_file(&dot_env)?)
            .map_err(to_exit)?
        {
            exit::warn(&format!("WARNING: {warning}"));
        }
    }
    let profiles = profiles.join(",");
    if !profiles.is_empty() {
        let active = context.environment.entry(PROFILES.to_owned());
        *active.or_default() += &format!(",{profiles}");
    }
    let mut fetch = |path: &str| read_text(path);
    let files = compose::with_included(files, &context, &mut fetch);
    let draft = files.and_then(|files| compose::read(&files, context));
    let loaded = draft.and_then(|draft| {
        let texts: BTreeMap<_, _> = draft
            .named_files()
            .map(|path| {
                let text = read_text(&path);
                (path, text)
            })
            .collect();
        draft.finish(&texts)
    });
    let loaded = loaded.map_err(|problem| Exit::failure(problem.to_string()))?;
    for warning in &loaded.remarks.warnings {
        exit::warn(&format!("WARNING: {warning}"));
    }
    Ok(loaded)
}

/// Returns the absolute directory of a stack file, the base for its relative paths.
fn parent_dir(path: &str) -> CliResult<String> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    Ok(dir.to_string_lossy().into_owned())
}

fn read_file(path: &str) -> CliResult<File> {
    let (name, text) = match path {
        "-" => ("standard input", read_bounded(io::stdin())),
        path => (path, read_text(path)),
    };
    match text {
        Ok(text) => Ok(File {
            name: name.to_owned(),
            text,
            ..File::default()
        }),
        Err(reason) => Err(Exit::failure(format!("open {name}: {reason}"))),
    }
}

fn read_text(path: &str) -> Result<String, String> {
    std::fs::File::open(path)
        .map_err(|e| files::error_text(&e))
        .and_then(read_bounded)
}

/// Reads and decodes a text of at most [`FILE_BYTES_MAX`] bytes.
fn read_bounded(reader: impl Read) -> Result<String, String> {
    let mut bytes = Vec::new();
    reader
        .take(FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| files::error_text(&e))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!(
            "a stack file or env file has at most {FILE_BYTES_MAX} bytes: keep data in files \
             that the stack names under configs or secrets"
        ));
    }
    Ok(compose::decode(&bytes))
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
