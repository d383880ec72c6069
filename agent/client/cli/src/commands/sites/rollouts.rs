//! `sites release`, `upgrade`, `step`, `halt`, `rollback` and `pin`.

use super::directory::Directory;
use super::releases::{NewRelease, store_blob};
use super::{check, reports, some_sites};
use crate::args::command::Invocation;
use crate::output::exit::{self, CliResult, Exit};
use skep_control::model::SECOND;
use skep_control::sites::{Kind, RolloutPlan, Tolerance};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const SOAK_SECONDS_DEFAULT: u64 = 3600;

/// Returns the plan that the flags describe, without its target.
fn plan(inv: &Invocation, kind: Kind) -> CliResult<RolloutPlan> {
    let flags = &inv.flags;
    let waves = flags
        .get("waves")
        .into_iter()
        .flat_map(|list| list.split(','));
    let waves: Result<_, String> = waves.map(str::parse).collect();
    let tolerance = flags
        .get("max-failures")
        .map(str::parse::<Tolerance>)
        .transpose();
    let soak_seconds = match flags.duration("soak").filter(|_| flags.changed("soak")) {
        Some(nanoseconds) => {
            u64::try_from(nanoseconds / SECOND).map_err(|_| "--soak is negative".to_owned())?
        }
        None => SOAK_SECONDS_DEFAULT,
    };
    Ok(RolloutPlan {
        kind,
        target: String::new(),
        waves: waves.map_err(|reason| format!("--waves: {reason}"))?,
        soak_seconds,
        tolerance: tolerance
            .map_err(|reason| format!("--max-failures: {reason}"))?
            .unwrap_or_default(),
        ignores_windows: flags.bool("now"),
    })
}

fn print_rollout(directory: &Directory) -> CliResult {
    let line = directory.roster.describe_rollout(directory.now);
    exit::print_line(line.as_deref().unwrap_or("No rollout is under way."))
}

pub(super) fn release(inv: &Invocation) -> CliResult {
    let mut plan = plan(inv, Kind::Release)?;
    let mut directory = Directory::open(inv)?;
    reports::read_or_warn(&mut directory, None);
    let new = NewRelease::read(inv, &mut directory, &inv.operands[1])?;
    let unpinned = directory
        .roster
        .sites
        .iter()
        .filter(|(_, member)| !member.is_pinned);
    let names: Vec<_> = unpinned.map(|(name, _)| name.as_str()).collect();
    check::release_at(&directory, &new.release, &new.bundle, &names)?;
    plan.target.clone_from(&new.release.bundle.digest);
    directory.roster.start(plan, directory.now)?;
    new.store(&mut directory)?;
    directory.publish()?;
    print_rollout(&directory)
}

pub(super) fn upgrade(inv: &Invocation) -> CliResult {
    let mut plan = plan(inv, Kind::Upgrade)?;
    let mut directory = Directory::open(inv)?;
    let paths = &inv.operands[1..];
    let spec = crate::commands::upgrade::read_spec(inv, paths)?;
    skep_control::request::check_upgrade(&spec).map_err(|error| error.to_string())?;
    reports::read_or_warn(&mut directory, None);
    let digests: BTreeSet<_> = spec
        .archives
        .iter()
        .map(|archive| archive.digest.as_str())
        .collect();
    plan.target = Vec::from_iter(digests).join(" ");
    directory
        .roster
        .upgrades
        .insert(plan.target.clone(), spec.clone());
    directory.roster.start(plan, directory.now)?;
    for (path, archive) in paths.iter().zip(&spec.archives) {
        store_blob(&directory, Path::new(path), &archive.digest)?;
    }
    directory.publish()?;
    print_rollout(&directory)
}

pub(super) fn step(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let read = reports::read(&mut directory, None);
    // The reports that could not be read may contain a failure.
    if read.is_ok() {
        directory.roster.step(directory.now);
    }
    directory.publish()?;
    print_rollout(&directory)?;
    read?;
    reports::warn_of_refusals(&directory);
    directory.roster.check_current(|_| true)?;
    if directory.roster.is_halted() {
        Err(Exit::quiet(1))
    } else {
        Ok(())
    }
}

pub(super) fn halt(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    if directory.roster.rollout.is_none() {
        return Err(Exit::failure(
            "no rollout is under way, so there is none to halt",
        ));
    }
    // Holding a job that a site has begun does no harm, so older reports suffice.
    directory.roster.halt("\"skep sites halt\" was run");
    directory.publish()?;
    print_rollout(&directory)
}

pub(super) fn roll_back(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    reports::read_or_warn(&mut directory, None);
    if let Some(names) = directory.roster.withdraw_upgrade() {
        directory.publish()?;
        return exit::print_line(&format!(
            "The upgrade is withdrawn from {} of the sites. Those that run it keep it, until \
             \"skep sites upgrade\" gets the older archives.",
            names.len()
        ));
    }
    let (returning, staying) = directory.roster.roll_back(inv.flags.bool("now"))?;
    if returning.is_empty() && staying > 0 {
        return Err(Exit::failure(
            "no site has had an earlier release: release a corrected bundle, or run \"skep sites halt\"",
        ));
    }
    // A value that only the earlier release uses may have been removed since.
    check::sites(
        &directory,
        &returning.iter().map(String::as_str).collect::<Vec<_>>(),
    )?;
    directory.publish()?;
    if staying > 0 {
        exit::warn(&format!(
            "WARNING: {staying} of the sites have had no earlier release, and keep this one"
        ));
    }
    let mut by_release = BTreeMap::<&str, Vec<&str>>::new();
    for name in &returning {
        let target = directory
            .member(name)?
            .release
            .as_ref()
            .map_or("", |job| &job.target);
        by_release
            .entry(directory.roster.name_of(Kind::Release, target))
            .or_default()
            .push(name);
    }
    for (release, names) in by_release {
        exit::print_line(&format!("Back to {release}: {}.", some_sites(&names)))?;
    }
    Ok(())
}

pub(super) fn pin(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let name = inv.operands[1].as_str();
    let is_pinned = directory.member(name)?.is_pinned;
    match (inv.operands.get(2), inv.flags.bool("remove")) {
        (Some(_), true) => return Err(Exit::failure("--remove takes no bundle")),
        (None, true) if !is_pinned => return Err(format!("site {name} is not pinned").into()),
        (None, true) => {
            directory.roster.unpin(name);
            check::sites(&directory, &[name])?;
        }
        (None, false) => {
            reports::read_or_warn(&mut directory, Some(&[name]));
            let running = directory.member(name)?.running().map(str::to_owned);
            let running = running.filter(|digest| directory.roster.releases.contains_key(digest));
            directory
                .roster
                .pin(name, running.as_deref(), inv.flags.bool("now"));
            check::sites(&directory, &[name])?;
        }
        (Some(path), false) => {
            reports::read_or_warn(&mut directory, Some(&[name]));
            let new = NewRelease::read(inv, &mut directory, path)?;
            check::release_at(&directory, &new.release, &new.bundle, &[name])?;
            directory.roster.pin(
                name,
                Some(&new.release.bundle.digest),
                inv.flags.bool("now"),
            );
            new.store(&mut directory)?;
        }
    }
    directory.publish()?;
    let member = directory.member(name)?;
    let release = member.release.as_ref();
    let release = release.map_or("no release", |job| {
        directory.roster.name_of(Kind::Release, &job.target)
    });
    let state = if member.is_pinned {
        "is pinned to"
    } else {
        "follows the others, with"
    };
    exit::print_line(&format!("Site {name} {state} {release}."))
}
