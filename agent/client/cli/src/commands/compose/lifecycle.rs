//! `start`, `stop`, `restart`, `kill`, `pause` and `unpause`: change whether a project's services run, and nothing else.

use super::DRY_RUN_FLAG;
use super::options::{self, TIMEOUT_FLAG, WAIT_FLAGS, compose};
use crate::args::command::{Arity, Command, Invocation};
use skep_console::exit::CliResult;
use skep_deploy::compose::KillOptions;

pub(super) const START: Command = Command::new(
    &["compose start"],
    "[OPTIONS] [SERVICE...]",
    "Start services that are stopped or have exited, and those that they depend on",
    Arity::Any,
    &[WAIT_FLAGS, DRY_RUN_FLAG],
    start,
);

pub(super) const ACCEPT_DATA: Command = Command::new(
    &["compose accept-data"],
    "[OPTIONS] [SERVICE...]",
    "Let services start on the data that is there now, or empty",
    Arity::Any,
    &[WAIT_FLAGS],
    |inv| compose(inv).accept_data(&inv.operands, options::wait(&inv.flags)),
);

pub(super) const STOP: Command = Command::new(
    &["compose stop"],
    "[OPTIONS] [SERVICE...]",
    "Stop services. They stay stopped through reboots, and raise no alert",
    Arity::Any,
    &[TIMEOUT_FLAG, DRY_RUN_FLAG],
    stop,
);

pub(super) const RESTART: Command = Command::new(
    &["compose restart"],
    "[OPTIONS] [SERVICE...]",
    "Restart the containers of services, with the settings that they have",
    Arity::Any,
    &[
        TIMEOUT_FLAG,
        ". no-deps bool Leave out the services whose depends_on has restart: true for these",
        DRY_RUN_FLAG,
    ],
    restart,
);

pub(super) const KILL: Command = Command::new(
    &["compose kill"],
    "[OPTIONS] [SERVICE...]",
    "Send a signal to services. After KILL or TERM they stay stopped",
    Arity::Any,
    &[
        "\
s signal string The signal (default SIGKILL)
. remove-orphans bool Also kill the services that the files no longer have",
        DRY_RUN_FLAG,
    ],
    kill,
);

pub(super) const PAUSE: Command = Command::new(
    &["compose pause"],
    "[OPTIONS] [SERVICE...]",
    "Freeze the containers of services",
    Arity::Any,
    &[DRY_RUN_FLAG],
    |inv| compose(inv).pause(&inv.operands),
);

pub(super) const UNPAUSE: Command = Command::new(
    &["compose unpause"],
    "[OPTIONS] [SERVICE...]",
    "Let frozen containers go on",
    Arity::Any,
    &[DRY_RUN_FLAG],
    |inv| compose(inv).unpause(&inv.operands),
);

fn start(inv: &Invocation) -> CliResult {
    compose(inv).start(&inv.operands, options::wait(&inv.flags))
}

fn stop(inv: &Invocation) -> CliResult {
    compose(inv).stop(&inv.operands, options::stop_timeout(&inv.flags))
}

fn restart(inv: &Invocation) -> CliResult {
    let options = options::stop_timeout(&inv.flags);
    if inv.flags.bool("no-deps") {
        compose(inv).restart_alone(&inv.operands, options)
    } else {
        compose(inv).restart(&inv.operands, options)
    }
}

fn kill(inv: &Invocation) -> CliResult {
    let options = KillOptions {
        signal: inv.flags.get("signal").unwrap_or("KILL").to_owned(),
        includes_orphans: options::includes_orphans(&inv.flags),
    };
    compose(inv).kill(&inv.operands, &options)
}
