//! `bundle deploy`.

use super::KEY_FLAGS;
use crate::args::command::{Arity, Command, Invocation};
use crate::opts::passphrase;
use skep_console::exit::{self, CliResult};
use skep_console::{Interrupt, term};
use skep_deploy::bundle::{self, Options};
use skep_deploy::service::WaitOptions;
use skep_project::keys::parse_keys;

pub(super) const COMMAND: Command = Command::new(
    &["bundle deploy"],
    "[OPTIONS] BUNDLE [STACK]",
    "Load a bundle's images on the node and deploy its stack to the swarm",
    Arity::Between(1, 2),
    &[
        KEY_FLAGS,
        passphrase::FLAGS,
        "\
d detach bool Do not wait for the services to converge (the default without a terminal)
. prune bool Remove services that the bundle no longer names
q quiet bool Print no progress
. rollback-on-failure bool Have the leader roll the whole stack back if a service fails",
    ],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let stated = |flag| flags.changed(flag).then(|| flags.bool(flag));
    let options = Options {
        path: inv.operands[0].clone().into(),
        stack: inv.operands.get(1).cloned(),
        keys: parse_keys(flags.list("key"))?,
        passphrase: passphrase::source(flags),
        prunes: stated("prune"),
        rolls_back_on_failure: stated("rollback-on-failure"),
        is_quiet: flags.bool("quiet"),
    };
    // Scripts rely on a deploy that returns at once. A person wants to know how it went.
    let waits = !flags.bool_or("detach", !term::stdout_is_terminal());
    let wait = WaitOptions {
        program: &inv.program,
        is_quiet: options.is_quiet,
        interrupt: &Interrupt::install(!waits)?,
    };
    let accepted = bundle::deploy(&inv.client, &options, waits.then_some(&wait))?;
    if let Some(revision) = accepted.report.revision
        && accepted.report.receipt.is_some()
        && !waits
        && !flags.changed("detach")
        && !options.is_quiet
    {
        exit::print_line(&format!(
            "Revision {revision} of stack {} is accepted, and may still fail: --detach=false \
             waits for it.",
            accepted.stack
        ))?;
    }
    Ok(())
}
