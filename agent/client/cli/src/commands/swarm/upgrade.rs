//! `swarm upgrade`: uploads release archives to a manager, and follows the rollout.

use crate::args::command::{Arity, Command, Invocation};
use crate::node_rollout::{Options, UPGRADE};
use crate::opts::releases::{self, TRIAL_FLAGS};
use skep_client::Client;
use skep_console::exit::{self, CliResult, Exit};
use skep_project::upgrade::{Trial, read_spec};
use std::fs::File;

pub(crate) const COMMAND: Command = Command::new(
    &["swarm upgrade"],
    "[OPTIONS] [FILE...]",
    "Upgrade every node's agent from release archives, or follow the current upgrade",
    Arity::Any,
    &[
        "\
. cancel bool Upgrade no more nodes
d detach bool Do not wait for the nodes
. retry bool Resume a halted upgrade, and try the failed nodes again
. skip-failed bool Resume a halted upgrade without the failed nodes",
        TRIAL_FLAGS,
    ],
    upgrade,
);

fn upgrade(inv: &Invocation) -> CliResult {
    if inv.operands.is_empty() && (inv.flags.changed("timeout") || inv.flags.changed("monitor")) {
        return Err(Exit::failure(
            "--timeout and --monitor apply to a new upgrade: give its release archives too",
        ));
    }
    let options = Options::from_flags(&inv.flags, &inv.operands, &UPGRADE)?;
    let start = || start(&inv.client, &inv.operands, releases::trial(&inv.flags));
    UPGRADE.run(&inv.client, &options, start).map(drop)
}

fn start(client: &Client, paths: &[String], trial: Trial) -> CliResult {
    let spec = read_spec(paths, trial)?;
    client.verify_upgrade(&spec)?;
    for (path, archive) in paths.iter().zip(&spec.archives) {
        exit::print_line(&format!(
            "Sending {} ({})",
            archive.name, archive.architecture
        ))?;
        let file = File::open(path).map_err(|error| format!("{path}: {error}"))?;
        client.upload_release_archive(&archive.digest, Box::new(file))?;
    }
    Ok(client.start_upgrade(&spec)?)
}
