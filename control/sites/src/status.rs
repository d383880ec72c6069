//! Computes the status of a job that the site has begun.
//!
//! Invariant: a job counts as running only while every service of the stack works.

use super::*;
use skep_model::UpgradeProgress;
use skep_model::stack::{RevisionStatus, ServicePhase};

pub(super) fn plain(state: JobState, message: &str) -> JobStatus {
    JobStatus {
        state,
        message: message.to_owned(),
        ..JobStatus::default()
    }
}

pub(super) fn of_trial(kind: Kind, trial: &Trial, facts: &Facts) -> JobStatus {
    match (trial.stage, kind) {
        (Stage::Waiting, _) => plain(JobState::Waiting, &trial.message),
        (Stage::Committing, _) => plain(JobState::Deploying, "the leader loads it"),
        (Stage::Returning, _) => plain(
            JobState::Deploying,
            "the site has lost its channel, and rolls back",
        ),
        (Stage::Failed, _) => {
            let lines = format!("{}\n{}", trial.message, trial.log);
            plain(JobState::Failed, lines.trim_end())
        }
        (Stage::Trying | Stage::Done, Kind::Release) => of_release(trial, facts),
        (Stage::Trying, Kind::Upgrade | Kind::Os) => of_unfinished_rollout(kind, facts),
        (Stage::Done, Kind::Upgrade | Kind::Os) => of_services(JobState::Degraded, facts),
    }
}

fn of_release(trial: &Trial, facts: &Facts) -> JobStatus {
    let history = &facts.history;
    let own = history.revision(trial.release.revision);
    let is_current = history.rollout.revision == trial.release.revision;
    match own.map(|own| (own.status, &own.message)) {
        Some((RevisionStatus::Failed, message)) => plain(JobState::Failed, message),
        None => plain(
            JobState::Changed,
            "a command at the site has removed the stack",
        ),
        _ if !is_current || facts.is_changed_by_hand => plain(
            JobState::Changed,
            "a command at the site has changed the stack",
        ),
        Some((RevisionStatus::Deploying, _)) => JobStatus {
            state: JobState::Deploying,
            ..of_services(JobState::Deploying, facts)
        },
        Some(_) => {
            let mut status = of_services(JobState::Degraded, facts);
            if status.state == JobState::Running {
                status.message = first_warning(facts).unwrap_or_default();
            }
            status
        }
    }
}

/// Returns what a deploy from a laptop would warn of, such as files that a node has held back.
fn first_warning(facts: &Facts) -> Option<String> {
    facts.services.iter().find_map(|(name, progress)| {
        Some(format!("service {name}: {}", progress.warnings.first()?))
    })
}

fn of_unfinished_rollout(kind: Kind, facts: &Facts) -> JobStatus {
    let rollout = facts.rollout(kind);
    let nodes = || rollout.iter().flat_map(|rollout| rollout.nodes.values());
    let upgraded = nodes()
        .filter(|node| **node == UpgradeProgress::Upgraded)
        .count();
    let message = format!("{upgraded} of {} boards are upgraded", nodes().count());
    // The others are off, or wait for one that is.
    if upgraded > 0 && !nodes().any(UpgradeProgress::is_active) {
        plain(JobState::Degraded, &message)
    } else {
        plain(JobState::Deploying, &message)
    }
}

/// Returns the state `otherwise`, with the worst service's reason, unless all services work.
fn of_services(otherwise: JobState, facts: &Facts) -> JobStatus {
    let services = facts.services.iter();
    match services.max_by_key(|(_, progress)| progress.phase) {
        Some((name, progress)) if progress.phase > ServicePhase::Working => {
            plain(otherwise, &format!("service {name}: {}", progress.reason))
        }
        Some((name, progress))
            if progress.phase == ServicePhase::Working && otherwise == JobState::Deploying =>
        {
            plain(otherwise, &format!("service {name}: {}", progress.reason))
        }
        _ => plain(JobState::Running, ""),
    }
}
