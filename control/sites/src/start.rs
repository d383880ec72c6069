//! Decides what a job waits for before the site begins it: its files, its window, and the channel.

use super::poller::JobMemory;
use super::*;
use skep_model::stack::RevisionStatus;
use skep_model::{Millis, ReleaseArchive, Upgrade, UpgradeSpec};

/// How long a job waits for its window if the site's clock is not set, in ms.
const UNSET_CLOCK_WAIT_MS: u64 = 86_400_000;
/// The longest wait before the leader reads its wall clock again, which may have been set, in ms.
const CLOCK_CHECK_MS: u64 = 60_000;
/// How often the leader looks whether the job of another kind has ended, in ms.
const OTHER_JOB_CHECK_MS: u64 = 2_000;

/// What comes next for the job of one kind.
pub(super) enum Need {
    /// There is no such job, or the site has begun it.
    Nothing,
    Held,
    File(Blob),
    /// It waits for `reason`. Time may change that at `until`.
    Time {
        reason: String,
        until: Millis,
    },
    Contact,
    Begin,
}

/// Returns the smallest file from which the site can get a release.
pub(super) fn smallest_bundle(site: &Site, memory: &JobMemory) -> Option<Blob> {
    let deployment = site.order.deployment.as_ref()?;
    let has_base = |delta: &&Delta| {
        let mut releases = site.progress.releases.iter();
        releases.any(|release| release.digest == delta.base)
    };
    let deltas = deployment.deltas.iter().filter(has_base);
    let blobs = deltas.map(|delta| &delta.blob);
    let usable = blobs.filter(|blob| !memory.unusable.contains(&blob.digest));
    let all = usable.chain([&deployment.bundle]);
    all.min_by_key(|blob| blob.size).cloned()
}

/// Returns the upgrade without the archives that no board of the site needs.
pub(super) fn own_upgrade(site: &Site, facts: &Facts) -> UpgradeSpec {
    let upgrade = site.order.upgrade.as_ref();
    let mut spec = upgrade
        .map(|upgrade| upgrade.spec.clone())
        .unwrap_or_default();
    spec.archives
        .retain(|archive| facts.architectures.contains(&archive.architecture));
    spec
}

impl Poller {
    pub(super) fn need(&self, kind: Kind, site: &Site, facts: &Facts) -> Need {
        let memory = self.memory(kind);
        let trial = site.progress.trial(kind);
        let Some(job) = site.job(kind) else {
            return Need::Nothing;
        };
        if trial.job == job.id && trial.stage != Stage::Waiting {
            return Need::Nothing;
        }
        if job.is_held {
            return Need::Held;
        }
        let blob_of = |archive: &ReleaseArchive| Blob {
            digest: archive.digest.clone(),
            size: archive.size,
        };
        let files: Vec<_> = match kind {
            Kind::Release => smallest_bundle(site, memory).into_iter().collect(),
            Kind::Upgrade => own_upgrade(site, facts)
                .archives
                .iter()
                .map(blob_of)
                .collect(),
            Kind::Os => {
                let archives = site.order.os.iter().flat_map(|os| &os.release.packages);
                archives.map(blob_of).collect()
            }
        };
        let mut missing = files.into_iter();
        if let Some(blob) = missing.find(|blob| !facts.blobs.contains(&blob.digest)) {
            return Need::File(blob);
        }
        if facts.now < memory.retry_at {
            return Need::Time {
                reason: format!("the site tries again later: {}", trial.message),
                until: memory.retry_at,
            };
        }
        if kind == Kind::Release && facts.awaits_data {
            return Need::Time {
                reason: "the card first gets the data of the site's last backup".to_owned(),
                until: facts.now.plus(OTHER_JOB_CHECK_MS),
            };
        }
        // A site that runs nothing yet has nothing to disturb.
        let is_exempt = job.ignores_window || kind == Kind::Release && facts.services.is_empty();
        let window = site.order.window.as_ref().filter(|_| !is_exempt);
        let closed = window.and_then(|window| closed_window(window, memory, facts));
        if let Some(need) = closed.or_else(|| other_job(kind, site, facts)) {
            return need;
        }
        if self.has_current_order(site, facts.now) {
            Need::Begin
        } else {
            Need::Contact
        }
    }

    /// Returns whether the server has just had the chance to replace the site's order.
    pub(super) fn has_current_order(&self, site: &Site, now: Millis) -> bool {
        // A stick's order does not wait for a server that is silent.
        let does_without = site.is_from_stick && self.contact.silent_since.is_some();
        !contact::has_server(site) || does_without || self.contact.is_fresh(now)
    }
}

fn closed_window(window: &Window, memory: &JobMemory, facts: &Facts) -> Option<Need> {
    let (reason, wait_ms) = match facts.wall.map(|now| window.seconds_until_open(now)) {
        Some(Ok(seconds)) => (
            format!("its window opens in {}", in_words(seconds)),
            seconds.saturating_mul(1000),
        ),
        Some(Err(reason)) => (format!("its window is invalid: {reason}"), u64::MAX),
        None => {
            let end = memory.seen_at.plus(UNSET_CLOCK_WAIT_MS);
            let wait_ms = end.since(facts.now);
            let reason = format!(
                "the site's clock is not set, so it begins in {}, and not in its window",
                in_words(wait_ms / 1000)
            );
            (reason, wait_ms)
        }
    };
    let until = facts.now.plus(wait_ms.min(CLOCK_CHECK_MS));
    (wait_ms > 0).then_some(Need::Time { reason, until })
}

/// Two changes at once would leave open which of them has failed.
fn other_job(kind: Kind, site: &Site, facts: &Facts) -> Option<Need> {
    let stage = site.progress.deployment.stage;
    let status = facts.history.current().map(|revision| revision.status);
    let is_deploying = stage == Stage::Trying && status == Some(RevisionStatus::Deploying);
    // A release that is on trial would be blamed for the channel that a wrong profile cuts.
    let watches_channel = stage == Stage::Trying && site.progress.deployment.watches_channel;
    let is_active = |kind| facts.rollout(kind).is_some_and(Upgrade::is_active);
    let reason = if is_active(Kind::Upgrade) {
        "a board is being upgraded"
    } else if is_active(Kind::Os) {
        "a board's system is being updated"
    } else if stage == Stage::Returning {
        "the site is rolling back"
    } else if kind != Kind::Release && is_deploying {
        "a release is being deployed"
    } else if kind == Kind::Os && watches_channel {
        "a release is still on trial"
    } else {
        return None;
    };
    Some(Need::Time {
        reason: reason.to_owned(),
        until: facts.now.plus(OTHER_JOB_CHECK_MS),
    })
}
