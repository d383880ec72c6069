//! The flags of a release of skep or of the OS, which a swarm and sites share.

use crate::args::flags::Flags;
use skep_console::exit::{CliResult, Exit};
use skep_console::units::SECOND;
use skep_model::os::Loss;
use skep_project::upgrade::Trial;
use std::collections::BTreeSet;

pub(crate) const NO_FALLBACK_FLAG: &str = ". no-fallback bool Also change the kernel, the firmware and config.txt. A board that then does not boot needs a new card";

pub(crate) const ACCEPT_LOSS_FLAG: &str =
    ". accept-loss list Keep the change even if a board loses these by it: gateway, servers, names";

pub(crate) const TRIAL_FLAGS: &str = "\
. monitor duration Time for which a new agent must work before its node keeps it (default 15s)
. timeout duration Time that a new agent has to rejoin before its node falls back (default 1m0s)";

pub(crate) fn accepted_losses(flags: &Flags) -> CliResult<BTreeSet<Loss>> {
    let words = flags
        .list("accept-loss")
        .iter()
        .flat_map(|list| list.split(','));
    let parse = |word: &str| {
        let found = Loss::ALL
            .into_iter()
            .find(|loss| loss.word() == word.trim());
        found.ok_or_else(|| {
            Exit::failure(format!(
                "--accept-loss takes gateway, servers and names, and not {word:?}"
            ))
        })
    };
    words.map(parse).collect()
}

pub(crate) fn trial(flags: &Flags) -> Trial {
    let seconds = |flag: &str| {
        let nanoseconds = flags.duration(flag)?;
        Some(u32::try_from(nanoseconds / SECOND).unwrap_or(0))
    };
    Trial {
        timeout_seconds: seconds("timeout"),
        monitor_seconds: seconds("monitor"),
    }
}
