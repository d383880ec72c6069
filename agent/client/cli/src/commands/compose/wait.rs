//! `wait`: ends when the containers of some services have exited, with their exit code.

use super::options::compose;
use crate::args::command::{Arity, Command, Invocation};
use skep_console::exit::{self, CliResult, Exit};
use skep_deploy::compose::DownOptions;

pub(super) const COMMAND: Command = Command::new(
    &["compose wait"],
    "[OPTIONS] SERVICE [SERVICE...]",
    "Wait until the containers of services have exited, and exit with the code of the last",
    Arity::AtLeast(1),
    &[". down-project bool Then remove the project, as skep compose down --remove-orphans does"],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let compose = compose(inv);
    let code = compose.await_exit(&inv.operands, |ended| {
        exit::print_line(&format!(
            "container {:?} exited with status code {}",
            ended.container_id, ended.code
        ))
    })?;
    if inv.flags.bool("down-project") {
        let options = DownOptions {
            removes_orphans: true,
            ..DownOptions::default()
        };
        compose.down(&[], &options)?;
    }
    match code {
        0 => Ok(()),
        code => Err(Exit::quiet(code)),
    }
}
