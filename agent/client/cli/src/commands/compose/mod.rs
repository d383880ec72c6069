//! `skep compose`: the flags and the output of the verbs in [`skep_deploy::compose`].
//!
//! Invariant: a verb or flag has Compose's meaning, or is refused by its name.

mod config;
mod down;
mod events;
mod history;
mod inside;
mod lifecycle;
mod list;
mod logs;
mod options;
mod run;
mod up;
mod wait;
mod watch;

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::notices;

/// Begins the help of a flag that is refused. What to do instead follows it.
const UNSUPPORTED: &str = "Not supported";

/// The flags before the verb.
pub(super) const FLAGS: &str = "\
f file list Path to a Compose file; later files override earlier ones (default: compose.yaml)
p project-name string The project's name (default: $COMPOSE_PROJECT_NAME, name in the file, or the directory's)
. project-directory string The directory of .env and of relative paths (default: that of the first file)
. env-file list Read variables from this file, and not from .env (default $COMPOSE_ENV_FILES)
. profile list Also include the services of this profile
. dry-run bool Show what would change, and change nothing
. ansi string Accepted, without effect
. compatibility bool Accepted, with a warning: container names keep their hyphens
. parallel int Accepted, without effect
. progress string With quiet, print no progress (default $COMPOSE_PROGRESS)
. verbose bool Accepted, without effect
. all-resources bool Not supported: only what a service uses is created";

/// Compose takes it after any verb too.
const DRY_RUN_FLAG: &str = ". dry-run bool Show what would change, and change nothing";
/// The verbs that can only pretend by doing nothing. The others either have a dry run, or only read.
const WITHOUT_DRY_RUN: [&str; 9] = [
    "attach", "build", "commit", "cp", "exec", "export", "rollback", "run", "watch",
];

/// Compose's other verbs, each with what to do instead.
const UNSUPPORTED_VERBS: &[(&str, &str)] = &[
    ("bridge", "skep converts no projects"),
    (
        "publish",
        "\"skep bundle create\" makes one file of a project",
    ),
    (
        "push",
        "the fleet needs no registry, and \"docker compose push\" fills one",
    ),
    ("volumes", "use \"skep volume ls\""),
];

pub(super) const COMMANDS: &[Command] = &[
    up::UP,
    up::CREATE,
    up::BUILD,
    up::PULL,
    up::SCALE,
    down::DOWN,
    down::REMOVE,
    lifecycle::START,
    lifecycle::STOP,
    lifecycle::RESTART,
    lifecycle::KILL,
    lifecycle::PAUSE,
    lifecycle::UNPAUSE,
    lifecycle::ACCEPT_DATA,
    list::PS,
    list::PROJECTS,
    list::IMAGES,
    list::PORT,
    logs::COMMAND,
    inside::EXEC,
    inside::ATTACH,
    inside::COPY,
    inside::COMMIT,
    inside::EXPORT,
    inside::TOP,
    inside::STATS,
    run::COMMAND,
    config::COMMAND,
    events::COMMAND,
    wait::COMMAND,
    watch::COMMAND,
    history::HISTORY,
    history::ROLLBACK,
    Command::new(
        &["compose version"],
        "[OPTIONS]",
        "Show the version of this client",
        Arity::Exactly(0),
        &["\
f format string pretty or json
. short bool Show only the number"],
        version,
    ),
];

/// Fails for a verb that Compose has and skep lacks.
pub(crate) fn refuse_verb(verb: &str) -> CliResult {
    match UNSUPPORTED_VERBS.iter().find(|(name, _)| *name == verb) {
        Some((_, instead)) => Err(Exit::failure(format!(
            "skep compose {verb} is not supported: {instead}"
        ))),
        None => Ok(()),
    }
}

/// Fails if one of Compose's verbs has a flag that skep knows and cannot honour.
pub(crate) fn refuse_unsupported(command: &Command, inv: &Invocation) -> CliResult {
    let name = command.names[0];
    let Some(verb) = name.strip_prefix("compose ") else {
        return Ok(());
    };
    let table = flags::table(&[command.flags, &[FLAGS]].concat());
    for flag in table {
        let is_given = match flag.kind {
            "bool" => inv.flags.bool(flag.long),
            _ => inv.flags.changed(flag.long),
        };
        if let Some(instead) = flag.about.strip_prefix(UNSUPPORTED).filter(|_| is_given) {
            return Err(format!("skep {name} --{} is not supported{instead}", flag.long).into());
        }
    }
    if inv.flags.bool("dry-run") && WITHOUT_DRY_RUN.contains(&verb) {
        return Err(format!("skep {name} --dry-run is not supported: leave the flag out").into());
    }
    if inv.flags.bool("compatibility") && ["up", "create"].contains(&verb) {
        notices::warn(
            "--compatibility has no effect, so containers are named PROJECT-SERVICE-1: \
             give container_name for another name",
        );
    }
    Ok(())
}

fn version(inv: &Invocation) -> CliResult {
    let version = skep_base::VERSION;
    exit::print_line(&match inv.flags.str("format") {
        _ if inv.flags.bool("short") => version.to_owned(),
        "json" => serde_json::json!({ "version": version }).to_string(),
        _ => format!("skep compose version {version}"),
    })
}
