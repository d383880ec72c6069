//! `down` and `rm`: remove a project's services.

use super::DRY_RUN_FLAG;
use super::options::{TIMEOUT_FLAG, compose, includes_orphans};
use crate::args::command::{Arity, Command, Invocation};
use skep_console::exit::CliResult;
use skep_console::prompt;
use skep_deploy::compose::{DownOptions, ImageKinds, RemoveOptions};

pub(super) const DOWN: Command = Command::new(
    &["compose down"],
    "[OPTIONS] [SERVICE...]",
    "Remove services and their networks, and keep their data",
    Arity::Any,
    &[
        "\
. remove-orphans bool Also remove the services that the files no longer have, and running one-offs
v volumes bool Also remove the named and anonymous volumes, on every board
. rmi string Also remove images, on every board: local for those that are built, or all",
        TIMEOUT_FLAG,
        DRY_RUN_FLAG,
    ],
    down,
);

pub(super) const REMOVE: Command = Command::new(
    &["compose rm"],
    "[OPTIONS] [SERVICE...]",
    "Remove services that are stopped or have exited",
    Arity::Any,
    &[
        "\
f force bool Do not ask
s stop bool Stop them first
v volumes bool Also remove their anonymous volumes",
        DRY_RUN_FLAG,
    ],
    remove,
);

fn down(inv: &Invocation) -> CliResult {
    let options = DownOptions {
        removes_orphans: includes_orphans(&inv.flags),
        removes_volumes: inv.flags.bool("volumes"),
        removes_images: match inv.flags.str("rmi") {
            "" => None,
            "local" => Some(ImageKinds::Built),
            "all" => Some(ImageKinds::All),
            other => {
                return Err(format!("invalid value for --rmi: {other:?}: use local or all").into());
            }
        },
        stop_timeout_seconds: inv.flags.int("timeout"),
    };
    compose(inv).down(&inv.operands, &options)
}

fn remove(inv: &Invocation) -> CliResult {
    let options = RemoveOptions {
        stops: inv.flags.bool("stop"),
        removes_anonymous_volumes: inv.flags.bool("volumes"),
    };
    compose(inv).remove(&inv.operands, &options, |names| {
        let question = format!("Going to remove {}", names.join(", "));
        prompt::confirm(inv.flags.bool("force"), &question)
    })
}
