//! `sites set`.

use super::plan::{PrintedReview, print_dry_run};
use super::rollouts::print_rollout;
use super::{dir, settings};
use crate::args::command::Invocation;
use skep_console::exit::{CliResult, Exit};
use skep_sites::members::NamedSites;
use skep_sites::set::{self, Changes, SetOptions};
use skep_sites::waves::RolloutOptions;

/// The flags that apply to the channel as a whole.
const CHANNEL_FLAGS: [&str; 3] = ["url", "upload", "webhook"];
/// The other flags that have an effect without a setting.
const ACTION_FLAGS: [&str; 5] = ["unset", "accept-key", "accept-new-card", "force", "now"];

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    if let Some(flag) = CHANNEL_FLAGS.into_iter().find(|flag| flags.changed(flag))
        && flags.bool("dry-run")
    {
        return Err(format!("--{flag} has no dry run: leave one out").into());
    }
    let review = PrintedReview::of(inv);
    let options = SetOptions {
        preview: review.preview(),
        unset: flags.list("unset"),
        accepts_new_card: flags.bool("accept-new-card"),
        accepted_key: flags.get("accept-key"),
        channel: settings::channel_options(flags),
        rollout: RolloutOptions {
            is_forced: flags.bool("force"),
            ..settings::rollout_options(flags)
        },
    };
    match set::set(dir(inv), &changes_from_flags(inv)?, &options)? {
        _ if options.preview.is_dry_run => print_dry_run(),
        Some(rollout) => print_rollout(&rollout),
        None => Ok(()),
    }
}

fn changes_from_flags(inv: &Invocation) -> CliResult<Changes<'_>> {
    let flags = &inv.flags;
    let mut given = settings::of_site(flags)?;
    let operands = inv.operands[1..].iter().cloned();
    let (pairs, names): (Vec<_>, Vec<_>) = operands.partition(|text| text.contains('='));
    settings::add_values(&mut given, &pairs)?;
    let channel_flag = CHANNEL_FLAGS.into_iter().find(|flag| flags.changed(flag));
    let changes = if flags.bool("all") {
        if !names.is_empty() || flags.changed("from") || flags.bool("accept-new-card") {
            return Err(Exit::failure(
                "--all changes the defaults: name no site with it",
            ));
        }
        Changes::Defaults(given)
    } else if let Some(flag) = channel_flag {
        return Err(format!("--{flag} is the same for all sites: give --all with it").into());
    } else {
        Changes::Sites(NamedSites::read(&names, flags.get("from"), &given)?)
    };
    let has_action = ACTION_FLAGS.into_iter().any(|flag| flags.changed(flag));
    if changes.is_empty() && !has_action && channel_flag.is_none() {
        return Err(Exit::failure(
            "nothing is to be changed: give NAME=VALUE, or a flag",
        ));
    }
    Ok(changes)
}
