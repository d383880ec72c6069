//! Finds and reads a stack's files, with the environment and the files that they name.

use crate::args::command::Invocation;
use crate::files;
use crate::output::exit::{self, CliResult, Exit};
use skep_control::compose::{
    self, ComposeError, Dialect, FILE_BYTES_MAX, File, Header, Loaded, PROFILES, Surroundings,
};
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const FILES_VARIABLE: &str = "COMPOSE_FILE";
const ENV_FILES_VARIABLE: &str = "COMPOSE_ENV_FILES";
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The flags that select stack files, shared by all commands that read them.
pub(super) const FILE_FLAGS: &str = "\
c compose-file list Path to a stack file, or - for standard input; later files override earlier ones (default: compose.yaml)
f file list Same as --compose-file";

/// The flags of every command that reads stack files.
pub(crate) const PROJECT_FLAGS: &str = "\
. compose bool Give the files the meaning that Compose gives them
. env-file list Read variables from this file, and not from .env (default $COMPOSE_ENV_FILES)
. profile list Also include the services of this profile";

/// A stack as read from its files.
pub(crate) struct Project {
    pub(crate) loaded: Loaded,
    /// The absolute directory of the first file.
    pub(crate) dir: PathBuf,
    /// The requested name, or else the one that Compose gives the project if it has that meaning.
    pub(crate) name: Option<String>,
    /// The files of variables that were read for it.
    pub(crate) env_files: Vec<PathBuf>,
}

/// How to read a stack's files.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    /// Apply Compose's semantics instead of Swarm's, regardless of the files' content.
    pub(crate) is_compose: bool,
    pub(crate) interpolates: bool,
    /// Only the name is wanted, so nothing about the services is worth a warning.
    pub(crate) is_quiet: bool,
    /// The variables of `x-skep-site` get no value here.
    pub(crate) leaves_site_variables: bool,
}

impl Reading {
    pub(crate) fn from_flags(inv: &Invocation) -> Self {
        Self {
            is_compose: inv.flags.bool("compose"),
            interpolates: !inv.flags.bool("skip-interpolation"),
            is_quiet: false,
            leaves_site_variables: false,
        }
    }
}

fn to_exit(problem: ComposeError) -> Exit {
    Exit::failure(problem.to_string())
}

impl Project {
    /// Loads the files that the flags of a `stack` command name.
    pub(super) fn from_flags(inv: &Invocation) -> CliResult<Self> {
        let paths = [inv.flags.list("compose-file"), inv.flags.list("file")].concat();
        Self::load(
            inv,
            &paths,
            inv.operands.first().cloned(),
            Reading::from_flags(inv),
        )
    }

    /// Loads the files, or the default ones, and prints any warnings.
    pub(crate) fn load(
        inv: &Invocation,
        paths: &[String],
        mut name: Option<String>,
        reading: Reading,
    ) -> CliResult<Self> {
        let is_compose = reading.is_compose;
        let chosen_env_files = chosen_env_files(inv);
        // Docker's flag accepts comma-separated paths.
        let mut paths: Vec<String> = paths
            .iter()
            .flat_map(|list| list.split(','))
            .map(str::to_owned)
            .collect();
        if paths.is_empty() {
            paths = default_files(is_compose, &chosen_env_files)?;
            exit::warn(&format!("Using {}", paths.join(", ")));
        }
        let files: Vec<File> = paths
            .iter()
            .map(|path| read_file(path))
            .collect::<CliResult<_>>()?;
        let (mut context, header) = read_context(&files, &paths[0], &chosen_env_files, reading)?;
        let dir = PathBuf::from(&context.folder);
        let dialect = is_compose.then_some(Dialect::Compose).or(header.dialect);
        let variables = &mut context.environment;
        let profiles = inv.flags.list("profile").join(",");
        if dialect == Some(Dialect::Compose) {
            let chosen = variables
                .get(NAME_VARIABLE)
                .filter(|text| !text.is_empty())
                .cloned()
                .or(header.name);
            let of_dir = || Some(dir.file_name()?.to_string_lossy().into_owned());
            name = name.or_else(|| project_name(&chosen.or_else(of_dir)?));
            variables.extend(name.clone().map(|name| (NAME_VARIABLE.to_owned(), name)));
            // In Compose, the flag replaces the variable.
            variables.retain(|key, _| key != PROFILES || profiles.is_empty());
        }
        if !profiles.is_empty() {
            *variables.entry(PROFILES.to_owned()).or_default() += &format!(",{profiles}");
        }
        let files = compose::with_included(files, &context, &mut read_text).map_err(to_exit)?;
        let draft = compose::read_as(&files, context, dialect).map_err(to_exit)?;
        let texts = draft
            .named_files()
            .map(|path| (path.clone(), read_text(&path)))
            .collect();
        let loaded = draft.finish(&texts).map_err(to_exit)?;
        if !reading.is_quiet {
            print_warnings(&loaded.remarks.warnings);
        }
        // Those of services are relative to their own files, which may be elsewhere.
        let stated = loaded
            .stack
            .services
            .values()
            .flat_map(|service| &service.env_file.0);
        let stated: Vec<_> = stated
            .map(|file| Path::new(&file.path).file_name())
            .collect();
        let named = texts.keys().map(PathBuf::from);
        let named = named.filter(|path| stated.contains(&path.file_name()));
        let env_files = named
            .chain(chosen_env_files.iter().map(PathBuf::from))
            .collect();
        Ok(Self {
            loaded,
            dir,
            name,
            env_files,
        })
    }
}

/// Returns the environment of the files, whose first is at `first`, and their header.
fn read_context(
    files: &[File],
    first: &str,
    env_files: &[String],
    reading: Reading,
) -> CliResult<(Surroundings, Header)> {
    let (mut context, mut warnings) =
        surroundings(parent_dir(first)?, env_files, &BTreeSet::new())?;
    context.interpolates = reading.interpolates;
    let header = Header::read(files, &context).map_err(to_exit)?;
    // Other variables of `.env` may be made of those that stay open.
    if reading.leaves_site_variables && !header.site_variables.is_empty() {
        (context, warnings) = surroundings(context.folder, env_files, &header.site_variables)?;
    }
    print_warnings(&warnings);
    Ok((context, header))
}

fn print_warnings(warnings: &[String]) {
    warnings
        .iter()
        .for_each(|warning| exit::warn(&format!("WARNING: {warning}")));
}

/// Keeps the characters that Compose allows in a project's name.
fn project_name(text: &str) -> Option<String> {
    let mut name = text.to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    Some(name.trim_start_matches(['-', '_']).to_owned()).filter(|text| !text.is_empty())
}

/// Returns the files that take the place of `.env`.
fn chosen_env_files(inv: &Invocation) -> Vec<String> {
    match inv.flags.list("env-file") {
        [] => {
            let list = std::env::var(ENV_FILES_VARIABLE).unwrap_or_default();
            let paths = list.split(',').filter(|path| !path.is_empty());
            paths.map(str::to_owned).collect()
        }
        paths => paths.to_vec(),
    }
}

/// Returns the environment with `env_files`, or else the directory's `.env`, and the warnings about
/// those files. The variables in `open` are left to each site.
fn surroundings(
    folder: String,
    env_files: &[String],
    open: &BTreeSet<String>,
) -> CliResult<(Surroundings, Vec<String>)> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let dot_env = format!("{folder}/.env");
    let mut context = Surroundings {
        environment: std::env::vars_os()
            .map(|(name, value)| (text(name), text(value)))
            .collect(),
        interpolates: true,
        folder,
    };
    if cfg!(windows)
        && let Some(home) = std::env::home_dir()
    {
        context
            .environment
            .entry("HOME".to_owned())
            .or_insert(text(home.into()));
    }
    context.leave_open(open);
    let has_dot_env = env_files.is_empty() && Path::new(&dot_env).is_file();
    let paths = env_files.iter().chain(has_dot_env.then_some(&dot_env));
    let files: Vec<File> = paths
        .map(|path| read_file(path))
        .collect::<CliResult<_>>()?;
    let warnings = context.read_env_files(&files).map_err(to_exit)?;
    Ok((context, warnings))
}

/// Returns the files of `COMPOSE_FILE`, else the current directory's Compose file and its override
/// file. Compose also takes the variable from `.env`, and searches the parent directories.
fn default_files(is_compose: bool, env_files: &[String]) -> CliResult<Vec<String>> {
    let list = if is_compose {
        let (mut context, _) = surroundings(".".to_owned(), env_files, &BTreeSet::new())?;
        context.environment.remove(FILES_VARIABLE)
    } else {
        std::env::var(FILES_VARIABLE).ok()
    };
    if let Some(list) = list.filter(|text| !text.is_empty()) {
        return Ok(std::env::split_paths(&list)
            .map(|path| path.display().to_string())
            .collect());
    }
    let current = std::env::current_dir()?;
    for dir in [Path::new("")]
        .into_iter()
        .chain(current.ancestors().skip(1).filter(|_| is_compose))
    {
        let find = |infix: &str| {
            let stems = ["compose", "docker-compose"].into_iter();
            let mut paths = stems.flat_map(|stem| {
                ["yaml", "yml"].map(|end| dir.join(format!("{stem}{infix}.{end}")))
            });
            Some(
                paths
                    .find(|path| path.is_file())?
                    .to_string_lossy()
                    .into_owned(),
            )
        };
        if let Some(main) = find("") {
            return Ok([main].into_iter().chain(find(".override")).collect());
        }
    }
    Err(Exit::failure(if is_compose {
        "no compose.yaml is in this directory or above it: specify a Compose file (with -f)"
    } else {
        "specify a Compose file (with --compose-file)"
    }))
}

/// Returns the absolute directory of a stack file, the base for its relative paths.
fn parent_dir(path: &str) -> CliResult<String> {
    let path = std::path::absolute(path)?;
    let mut dir = PathBuf::new();
    for part in path.parent().unwrap_or(&path).components() {
        match part {
            // As the paths in the file are resolved.
            std::path::Component::ParentDir => _ = dir.pop(),
            part => dir.push(part),
        }
    }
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
