//! Follows a job from its beginning to its verdict.
//!
//! ```text
//!   Waiting ─► Committing ─► Trying ─► Done
//!      ▲           │           │ └───► Failed     the stack or the upgrade has failed
//!      ├───────────┘           ▼
//!      └────────────────── Returning ─► Failed    the channel is back after the rollback
//!   the channel stays away
//! ```
//!
//! A failed release that the leader has not rolled back as a whole goes on to `Returning` if the
//! channel is lost soon afterwards.
//!
//! Invariant: a release is blamed for the channel only by the leader that saw the channel go with
//! the release, and come back without it.

use super::contact::{backoff_ms, loss_ms, retry_ms};
use super::*;
use skep_model::UpgradeProgress;
use skep_model::stack::{RevisionStatus, ServicePhase, StackHistory};

/// The releases whose images a site expects to have. A stack retains as many revisions.
const RELEASES_MAX: usize = 3;
/// The longest time after a rollback in which the channel's return blames the release, in ms. The
/// longer it is, the more often the end of an unrelated outage falls into it.
const BLAME_MS_MAX: u64 = 60_000;
/// The longest pause before a release is tried again after an outage, in ms.
const OUTAGE_PAUSE_MS_MAX: u64 = 86_400_000;
/// How long a running step delays the rollback of a site without its channel, in ms. The step may be
/// what holds the link down, and nobody could then reach the site to end it.
const STEP_SILENCE_MS_MAX: u64 = 86_400_000;
/// How long after its failure a release that still runs is blamed for a lost channel, in ms. It is
/// as long as a release that works is on probation.
const FAILURE_WATCH_MS: u64 = 600_000;

/// Returns the revision of the latest deploy, even if the leader has rolled that back.
fn last_deployed(history: &StackHistory) -> u64 {
    let rollout = &history.rollout;
    let undone = rollout.rolled_back_from.filter(|_| rollout.is_automatic);
    undone.unwrap_or(rollout.revision)
}

fn predecessor(kind: Kind, facts: &Facts) -> String {
    match kind {
        Kind::Release => last_deployed(&facts.history).to_string(),
        Kind::Upgrade | Kind::Os => facts.rollout(kind).iter().map(|last| &*last.id).collect(),
    }
}

fn store(kind: Kind, site: &Site, trial: Trial) -> Action {
    let mut progress = site.progress.clone();
    match kind {
        Kind::Release => progress.deployment = trial,
        Kind::Upgrade => progress.upgrade = trial,
        Kind::Os => progress.os = trial,
    }
    Action::Store(Box::new(progress))
}

fn enter(kind: Kind, site: &Site, stage: Stage, message: impl Into<String>) -> Action {
    let trial = Trial {
        stage,
        message: message.into(),
        ..site.progress.trial(kind).clone()
    };
    store(kind, site, trial)
}

impl Poller {
    /// Records that a job begins, before anything that runs is changed.
    pub(super) fn begin(&mut self, kind: Kind, site: &Site, facts: &Facts) -> Action {
        let last = site.progress.trial(kind);
        let job = site.job(kind).cloned().unwrap_or_default();
        let mut trial = Trial {
            job: job.id,
            stage: Stage::Committing,
            predecessor: predecessor(kind, facts),
            outages: if last.job == job.id { last.outages } else { 0 },
            ..Trial::default()
        };
        if kind == Kind::Release
            && let Some(deployment) = &site.order.deployment
        {
            trial.release = DeployedRelease {
                name: job.name,
                digest: deployment.bundle.digest.clone(),
                revision: 0,
            };
            self.failure_watched_until = None;
            trial.watches_channel = self.contact.is_fresh(facts.now);
        }
        let memory = self.memory_mut(kind);
        memory.may_commit = true;
        memory.outcome = None;
        store(kind, site, trial)
    }

    /// Returns what the job that has begun needs now.
    pub(super) fn follow(&mut self, kind: Kind, site: &Site, facts: &Facts) -> Option<Action> {
        match (site.progress.trial(kind).stage, kind) {
            (Stage::Committing, _) => Some(self.commit(kind, site, facts)),
            (Stage::Trying, Kind::Release) => self.judge_release(site, facts),
            (Stage::Trying, Kind::Upgrade | Kind::Os) => judge_rollout(kind, site, facts),
            (Stage::Returning, _) => self.return_to_fallback(site, facts),
            (Stage::Failed, Kind::Release) => {
                note_recovery(site, facts).or_else(|| self.watch_failure(site, facts))
            }
            (Stage::Waiting | Stage::Done | Stage::Failed, _) => None,
        }
    }

    fn commit(&mut self, kind: Kind, site: &Site, facts: &Facts) -> Action {
        let trial = site.progress.trial(kind);
        let is_wanted = site.job(kind).is_some_and(|job| job.id == trial.job);
        let memory = self.memory_mut(kind);
        if std::mem::take(&mut memory.may_commit) && is_wanted {
            return match kind {
                Kind::Release => {
                    Action::Deploy(start::smallest_bundle(site, memory).unwrap_or_default())
                }
                Kind::Upgrade => Action::Upgrade(start::own_upgrade(site, facts)),
                Kind::Os => {
                    let os = site.order.os.clone().unwrap_or_default();
                    Action::UpdateOs(Box::new(os.release))
                }
            };
        }
        let is_committed = predecessor(kind, facts) != trial.predecessor;
        match (memory.outcome.clone(), kind) {
            (Some(Outcome::Refused(reason)), _) => enter(kind, site, Stage::Failed, reason),
            (Some(Outcome::BaseMissing(delta)), _) => {
                memory.unusable.insert(delta.digest);
                enter(kind, site, Stage::Waiting, "")
            }
            (Some(Outcome::Deployed { revision }), _) => start_trying(site, facts, revision),
            // A power cut or a change of leader may have come between the commit and its result.
            (_, Kind::Release) if is_committed => {
                start_trying(site, facts, last_deployed(&facts.history))
            }
            (_, Kind::Upgrade | Kind::Os) if is_committed => enter(kind, site, Stage::Trying, ""),
            (Some(Outcome::Unavailable(reason)), _) => {
                memory.failures = memory.failures.saturating_add(1);
                memory.retry_at = facts.now.plus(retry_ms(site, memory.failures));
                enter(kind, site, Stage::Waiting, reason)
            }
            (Some(Outcome::Upgrading) | None, _) => enter(kind, site, Stage::Waiting, ""),
        }
    }

    fn judge_release(&mut self, site: &Site, facts: &Facts) -> Option<Action> {
        let trial = &site.progress.deployment;
        let history = &facts.history;
        let is_current = history.rollout.revision == trial.release.revision;
        let Some(own) = history.revision(trial.release.revision) else {
            return Some(enter(Kind::Release, site, Stage::Done, ""));
        };
        let is_watching = trial.watches_channel && is_current;
        if is_watching && self.contact.is_lost(site) {
            return self.begin_return(site, facts);
        }
        if own.status == RevisionStatus::Deploying && is_current {
            return None;
        }
        let settled_at = *self.release.settled_at.get_or_insert(facts.now);
        let is_cleared = |time| !is_watching || self.contact.has_answered_since(time);
        if own.status == RevisionStatus::Failed {
            let failed = Trial {
                stage: Stage::Failed,
                message: own.message.clone(),
                failed_task: own.failed_task.clone(),
                ..trial.clone()
            };
            // A first release stays even if it fails, so it too may hold the link down.
            if !is_cleared(settled_at) {
                return None;
            }
            // What the leader has kept for a step may yet cut the link, and there is a way back.
            let is_kept = is_watching && trial.fallback.is_some();
            self.failure_watched_until = is_kept.then(|| facts.now.plus(FAILURE_WATCH_MS));
            return Some(store(Kind::Release, site, failed));
        }
        let is_proven = !own.is_unproven && is_cleared(settled_at.plus(loss_ms(site)));
        (is_proven || !is_current).then(|| enter(Kind::Release, site, Stage::Done, ""))
    }

    /// Begins the rollback of a site that has lost its channel, unless a step must end first.
    fn begin_return(&mut self, site: &Site, facts: &Facts) -> Option<Action> {
        // A rollback would end a migration halfway, and most outages have another cause.
        let mut services = facts.services.values();
        let silent_ms = facts
            .now
            .since(self.contact.silent_since.unwrap_or(facts.now));
        if services.any(|progress| progress.phase == ServicePhase::Working)
            && silent_ms < STEP_SILENCE_MS_MAX
        {
            return None;
        }
        self.has_seen_loss = true;
        let failure = self.contact.failure.clone();
        Some(enter(Kind::Release, site, Stage::Returning, failure))
    }

    /// Rolls back what still runs of a failed release, if the channel goes soon after the failure.
    fn watch_failure(&mut self, site: &Site, facts: &Facts) -> Option<Action> {
        let is_soon = self.contact.silent_since? < self.failure_watched_until?;
        let is_current =
            facts.history.rollout.revision == site.progress.deployment.release.revision;
        if is_soon && is_current && self.contact.is_lost(site) {
            self.begin_return(site, facts)
        } else {
            None
        }
    }

    fn return_to_fallback(&mut self, site: &Site, facts: &Facts) -> Option<Action> {
        let trial = &site.progress.deployment;
        let history = &facts.history;
        if history.rollout.revision == trial.release.revision {
            let memory = &mut self.release;
            let is_due = facts.now >= memory.retry_at;
            return is_due.then(|| {
                memory.failures = memory.failures.saturating_add(1);
                memory.retry_at = facts.now.plus(retry_ms(site, memory.failures));
                Action::RollBack(trial.fallback)
            });
        }
        if self.has_seen_loss && self.contact.silent_since.is_none() {
            let message = format!(
                "the site lost its channel with this release, and got it back by rolling back: {}",
                trial.message
            );
            return Some(enter(Kind::Release, site, Stage::Failed, message));
        }
        if self.has_seen_loss {
            let current = history.current();
            if current.is_some_and(|revision| revision.status == RevisionStatus::Deploying) {
                return None;
            }
            let settled_at = *self.release.settled_at.get_or_insert(facts.now);
            let deadline = settled_at.plus(loss_ms(site).min(BLAME_MS_MAX));
            if !self.contact.is_silent_at(deadline) {
                return None;
            }
        }
        let outages = trial.outages.saturating_add(1);
        // A release that does cut the link, but lets go of it slowly, must not do so all day.
        let pause_ms = backoff_ms(loss_ms(site), outages, OUTAGE_PAUSE_MS_MAX);
        self.release.retry_at = facts.now.plus(pause_ms);
        let waiting = Trial {
            stage: Stage::Waiting,
            message: "it rolled back when it lost its channel, which stayed away".to_owned(),
            outages,
            ..trial.clone()
        };
        Some(store(Kind::Release, site, waiting))
    }
}

/// Ends the failure of a release that was not rolled back, and has since begun to work.
fn note_recovery(site: &Site, facts: &Facts) -> Option<Action> {
    let trial = &site.progress.deployment;
    let current = facts.history.current()?;
    if current.number != trial.release.revision || current.status != RevisionStatus::Deployed {
        return None;
    }
    let done = Trial {
        stage: Stage::Done,
        message: String::new(),
        log: String::new(),
        failed_task: None,
        ..trial.clone()
    };
    Some(store(Kind::Release, site, done))
}

fn start_trying(site: &Site, facts: &Facts, revision: u64) -> Action {
    let mut progress = site.progress.clone();
    let trial = &mut progress.deployment;
    let history = &facts.history;
    let own = history.revision(revision);
    // A revision that has outlasted its first ten minutes has kept the link all that time.
    trial.watches_channel &= own.is_some_and(|own| own.is_unproven);
    let candidates = [own.and_then(|own| own.previous), history.last_good];
    let candidates = candidates.into_iter().flatten();
    let mut candidates: Vec<_> = candidates
        .filter_map(|number| history.revision(number))
        .collect();
    candidates.retain(|other| other.number != revision && other.status != RevisionStatus::Failed);
    // What ran just before had the channel. If its rollout was interrupted, it is the last resort.
    candidates.sort_by_key(|other| other.status != RevisionStatus::Deployed);
    trial.fallback = candidates.first().map(|other| other.number);
    trial.release.revision = revision;
    trial.stage = Stage::Trying;
    let releases = &mut progress.releases;
    releases.retain(|release| release.revision != revision);
    releases.push(progress.deployment.release.clone());
    // The stack keeps its last good revision however many fail, and so does this list.
    let is_dropped = |release: &DeployedRelease| history.revision(release.revision).is_none();
    if releases.len() > RELEASES_MAX {
        releases.remove(releases.iter().position(is_dropped).unwrap_or(0));
    }
    Action::Store(Box::new(progress))
}

fn judge_rollout(kind: Kind, site: &Site, facts: &Facts) -> Option<Action> {
    let upgrade = facts.rollout(kind)?;
    let reasons = upgrade
        .nodes
        .values()
        .filter_map(|progress| match progress {
            UpgradeProgress::Failed(reason) | UpgradeProgress::Skipped(reason) => {
                Some(reason.as_str())
            }
            _ => None,
        });
    let reasons = reasons.collect::<Vec<_>>().join("; ");
    let (stage, message) = match upgrade.is_over() {
        _ if upgrade.is_active() => return None,
        _ if upgrade.is_cancelled => (Stage::Failed, "a command at the site has cancelled it"),
        false if !upgrade.is_halted() => return None,
        _ if reasons.is_empty() => (Stage::Done, ""),
        _ => (Stage::Failed, reasons.as_str()),
    };
    Some(enter(kind, site, stage, message))
}
