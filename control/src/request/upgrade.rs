//! Starts, resumes and cancels an upgrade of the agents, and stores its progress. The upgrade is a
//! record, which managers of every version can replicate.

use super::*;
use std::ops::RangeInclusive;

/// Maximum number of archives. There are three architectures.
const ARCHIVES_MAX: usize = 8;
/// Maximum size of a spec as JSON, in bytes. A release's checksums take about 600.
const SPEC_BYTES_MAX: usize = 32 << 10;
/// The allowed timeouts and monitoring periods of a trial, in seconds.
const TRIAL_SECONDS: RangeInclusive<u32> = 1..=3600;

/// What messages call a rollout, and the command that controls it.
#[derive(Clone, Copy)]
pub(super) struct Subject {
    noun: &'static str,
    command: &'static str,
}

pub(super) const AGENTS: Subject = Subject {
    noun: "upgrade",
    command: "skep swarm upgrade",
};
pub(super) const OS: Subject = Subject {
    noun: "OS update",
    command: "skep os apply",
};

/// A change to the swarm's upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeRequest {
    /// Replaces the previous upgrade with one of all current nodes.
    Start(UpgradeSpec),
    /// Resumes a halted upgrade. The failed nodes try again, or are left out.
    Resume { skips_failed: bool },
    /// Lets trials that have begun end, and begins no more.
    Cancel,
    /// Stores the leader's decision, unless the upgrade has changed since `version`.
    Advance { version: u64, nodes: UpgradeNodes },
}

pub(super) fn evaluate(context: &mut Context<'_>, request: UpgradeRequest) -> Outcome {
    let stored = context.state.upgrade();
    let existing = || ApiError::conflict("this swarm has no upgrade: start one with an archive");
    let os_update = context.state.record::<skep_model::os::OsUpdate>("");
    let os_rollout = os_update.map(|update| update.rollout);
    let upgrade = match request {
        UpgradeRequest::Start(spec) => {
            check_upgrade(&spec)?;
            refuse_if_active(os_rollout.as_ref(), OS)?;
            start(context, stored, spec, AGENTS)?
        }
        UpgradeRequest::Resume { skips_failed } => {
            refuse_if_active(os_rollout.as_ref(), OS)?;
            resume(context, stored.ok_or_else(existing)?, skips_failed, AGENTS)?
        }
        UpgradeRequest::Cancel => {
            let mut upgrade = stored.ok_or_else(existing)?;
            upgrade.is_cancelled |= !upgrade.is_over();
            upgrade
        }
        UpgradeRequest::Advance { version, nodes } => {
            let index = context.state.upgrade_version();
            check_version(version, Version { index })?;
            let stored = stored.ok_or_else(existing)?;
            let next = Upgrade { nodes, ..stored };
            refuse_second_turn(&next, os_rollout, OS)?;
            next
        }
    };
    let change = context.state.put_record("", &upgrade)?;
    Ok(Accepted {
        changes: change.into_iter().collect(),
        reply: RequestReply::Stored(upgrade.id),
    })
}

pub(super) fn refuse_if_active(
    rollout: Option<&Upgrade>,
    subject: Subject,
) -> Result<(), ApiError> {
    let Subject { noun, command } = subject;
    if rollout.is_some_and(Upgrade::is_active) {
        return Err(ApiError::conflict(format!(
            "an {noun} is in progress: follow it with \"{command}\", or end it with \
             \"{command} --cancel\""
        )));
    }
    Ok(())
}

/// Both rollouts may wait for the same board to return. The second of them then waits for the first.
pub(super) fn refuse_second_turn(
    next: &Upgrade,
    other: Option<Upgrade>,
    subject_of_other: Subject,
) -> Result<(), ApiError> {
    refuse_if_active(
        other.as_ref().filter(|_| next.is_active()),
        subject_of_other,
    )
}

pub(super) fn start(
    context: &mut Context<'_>,
    previous: Option<Upgrade>,
    spec: UpgradeSpec,
    subject: Subject,
) -> Result<Upgrade, ApiError> {
    refuse_if_active(previous.as_ref(), subject)?;
    let cluster = context.state.cluster();
    if cluster.is_some_and(|it| it.spec.encryption_config.auto_lock_managers) {
        return Err(ApiError::conflict(format!(
            "a manager with autolock cannot rejoin by itself after a restart: run \"skep swarm \
             update --autolock=false\" first, and turn it on again after the {}",
            subject.noun
        )));
    }
    for node in context.state.nodes() {
        node.description.check_floor().map_err(|too_old| {
            ApiError::conflict(format!(
                "node {} runs {too_old}: install a newer skep on it by hand, or remove it with \
                 \"skep node rm\"",
                node.display_name()
            ))
        })?;
    }
    let nodes = context.state.nodes();
    let nodes = nodes.map(|node| (node.id.clone(), UpgradeProgress::Waiting));
    Ok(Upgrade {
        id: context.random.id(),
        spec,
        nodes: nodes.collect(),
        is_cancelled: false,
    })
}

pub(super) fn resume(
    context: &mut Context<'_>,
    mut upgrade: Upgrade,
    skips_failed: bool,
    subject: Subject,
) -> Result<Upgrade, ApiError> {
    let Subject { noun, command } = subject;
    if upgrade.is_cancelled {
        return Err(ApiError::conflict(format!(
            "the {noun} was cancelled: start another with a release"
        )));
    }
    if !upgrade.is_halted() {
        return Err(ApiError::conflict(format!("the {noun} is not halted")));
    }
    if upgrade.is_active() {
        return Err(ApiError::conflict(format!(
            "some nodes are still in their trials: wait for them with \"{command}\""
        )));
    }
    for progress in upgrade.nodes.values_mut() {
        if let UpgradeProgress::Failed(reason) = progress {
            *progress = if skips_failed {
                UpgradeProgress::Skipped(std::mem::take(reason))
            } else {
                UpgradeProgress::Waiting
            };
        }
    }
    upgrade.id = context.random.id();
    Ok(upgrade)
}

/// Checks all that the leader would refuse of an upgrade in any swarm.
///
/// # Errors
/// The spec exceeds a limit, or has two archives for one architecture.
pub fn check_upgrade(spec: &UpgradeSpec) -> Result<(), ApiError> {
    let bytes = serde_json::to_vec(spec).map_or(usize::MAX, |json| json.len());
    if !(1..=ARCHIVES_MAX).contains(&spec.archives.len()) || bytes > SPEC_BYTES_MAX {
        return Err(ApiError::invalid(format!(
            "an upgrade takes 1 to {ARCHIVES_MAX} archives, and at most {SPEC_BYTES_MAX} bytes \
             of names, checksums and signature"
        )));
    }
    let mut seen = BTreeMap::new();
    for archive in &spec.archives {
        if let Some(other) = seen.insert(&archive.architecture, &archive.name) {
            return Err(ApiError::invalid(format!(
                "{other} and {} are both for {}: give one archive for each architecture",
                archive.name, archive.architecture
            )));
        }
    }
    let periods = [spec.timeout_seconds, spec.monitor_seconds];
    if periods.iter().all(|it| TRIAL_SECONDS.contains(it)) {
        Ok(())
    } else {
        Err(ApiError::invalid(format!(
            "a trial's timeout and monitoring period must each be between {}s and {}s",
            TRIAL_SECONDS.start(),
            TRIAL_SECONDS.end()
        )))
    }
}
