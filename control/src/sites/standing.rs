//! Decides which reports count, and the state of a site that follows from them.
//!
//! Invariants:
//! - A report counts only if it is newer than every earlier one, so a server gains nothing by
//!   repeating one.
//! - A report applies to a job only if it has that job's ID.

use super::orders::OLD_COPY_CURE;
use super::*;
use crate::model::health::Severity;
use serde::{Deserialize, Serialize};

/// A site is silent after this many poll intervals, and the next margin, without a report.
const SILENT_POLLS: u64 = 3;
/// Covers a restart of the agent, in seconds.
const SILENT_MARGIN_SECONDS: u64 = 30;

/// A site's newest report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Heard {
    pub report: Report,
    /// The latest time at which it can have been written, in Unix seconds.
    pub at: i64,
    /// For how long the jobs had worked under the site's earlier leaders. Without these, a site that
    /// is switched off each night would never outlast a long soak time.
    pub earlier_release_seconds: u64,
    pub earlier_upgrade_seconds: u64,
}

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SiteState {
    Failed,
    Silent,
    /// The site reports, but it or its owner refuses a file of the channel, or its order does not
    /// arrive.
    Blocked,
    Degraded,
    Changed,
    Held,
    Waiting,
    Deploying,
    Running,
    /// It has no job.
    Idle,
}

impl SiteState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Silent => "silent",
            Self::Blocked => "blocked",
            Self::Degraded => "degraded",
            Self::Changed => "changed",
            Self::Held => "held",
            Self::Waiting => "waiting",
            Self::Deploying => "deploying",
            Self::Running => "running",
            Self::Idle => "idle",
        }
    }

    pub fn is_trouble(self) -> bool {
        self <= Self::Changed
    }
}

impl From<JobState> for SiteState {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Waiting => Self::Waiting,
            JobState::Held => Self::Held,
            JobState::Deploying => Self::Deploying,
            JobState::Running => Self::Running,
            JobState::Degraded => Self::Degraded,
            JobState::Changed => Self::Changed,
            JobState::Failed => Self::Failed,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub state: SiteState,
    pub message: String,
}

fn standing(state: SiteState, message: impl Into<String>) -> Standing {
    let message = message.into();
    Standing { state, message }
}

impl Report {
    /// A newer report of the same site has a higher rank.
    pub fn rank(&self) -> [u64; 3] {
        [self.serial, self.term, self.sequence]
    }

    pub fn job(&self, kind: Kind) -> &JobStatus {
        match kind {
            Kind::Release => &self.deployment,
            Kind::Upgrade => &self.upgrade,
        }
    }
}

impl Heard {
    fn earlier_seconds(&self, kind: Kind) -> u64 {
        match kind {
            Kind::Release => self.earlier_release_seconds,
            Kind::Upgrade => self.earlier_upgrade_seconds,
        }
    }

    /// Returns the working time that `next` does not have, but that goes on in it.
    fn seconds_before(&self, next: &Report, kind: Kind) -> u64 {
        let old = self.report.job(kind);
        let new = next.job(kind);
        let earlier = self.earlier_seconds(kind);
        match self.report.term == next.term {
            _ if old.id != new.id => 0,
            true if new.working_seconds < old.working_seconds => 0,
            true => earlier,
            false => earlier.saturating_add(old.working_seconds),
        }
    }
}

impl Member {
    /// Takes a report that the site's key has opened. `written_by` is the latest time at which its
    /// file can have been written, in Unix seconds.
    pub fn hear(&mut self, report: Report, written_by: i64) {
        let last = self.heard.as_ref();
        let last_rank = last.map(|last| last.report.rank());
        self.has_stale_report = Some(report.rank()) < last_rank;
        self.report_problem.clear();
        if Some(report.rank()) <= last_rank {
            return;
        }
        let earlier = |kind| last.map_or(0, |last| last.seconds_before(&report, kind));
        self.heard = Some(Heard {
            // The server can hold a report back, but it cannot change the time in it.
            at: report.time.map_or(written_by, |time| time.min(written_by)),
            earlier_release_seconds: earlier(Kind::Release),
            earlier_upgrade_seconds: earlier(Kind::Upgrade),
            report,
        });
    }

    /// Returns what the site has reported of the job that it is to have.
    pub fn status(&self, kind: Kind) -> Option<&JobStatus> {
        let status = self.heard.as_ref()?.report.job(kind);
        (status.id == self.assignment(kind)?.id && status.id != 0).then_some(status)
    }

    pub(super) fn has_begun(&self, kind: Kind) -> bool {
        let state = self.status(kind).map(|status| status.state);
        !matches!(state, None | Some(JobState::Waiting | JobState::Held))
    }

    /// Returns for how long that job is known to have worked.
    pub fn working_seconds(&self, kind: Kind) -> u64 {
        let earlier = self
            .heard
            .as_ref()
            .map_or(0, |heard| heard.earlier_seconds(kind));
        let status = self.status(kind);
        status.map_or(0, |status| status.working_seconds.saturating_add(earlier))
    }

    /// Returns whether the site has an order that this roster has not written.
    pub fn is_ahead(&self) -> bool {
        self.heard
            .as_ref()
            .is_some_and(|heard| heard.report.serial > self.serial)
    }

    pub fn has_critical_condition(&self) -> bool {
        let mut conditions = self.heard.iter().flat_map(|heard| &heard.report.conditions);
        conditions.any(|condition| condition.severity == Severity::Critical)
    }
}

impl Roster {
    /// Returns the worst that is known of a site. `now` is in Unix seconds.
    pub fn standing(&self, member: &Member, now: i64) -> Standing {
        let release = self.standing_of_job(member, Kind::Release);
        let upgrade = self.standing_of_job(member, Kind::Upgrade);
        // An upgrade is degraded while any service does not work, as during each deploy.
        let is_explained = release
            .as_ref()
            .is_some_and(|own| own.state != SiteState::Running);
        let upgrade = upgrade.filter(|own| own.state != SiteState::Degraded || !is_explained);
        let job = release.into_iter().chain(upgrade);
        let job = job.min_by_key(|standing| standing.state);
        match (self.channel_trouble(member, now), job) {
            // A failure must not hide that the site has died since.
            (Some(trouble), Some(job)) if job.state < trouble.state => {
                standing(job.state, format!("{}; {}", trouble.message, job.message))
            }
            (Some(trouble), _) => trouble,
            (None, Some(job)) => job,
            (None, None) => standing(SiteState::Idle, "it has no release yet"),
        }
    }

    pub(super) fn standing_of_job(&self, member: &Member, kind: Kind) -> Option<Standing> {
        let assignment = member.assignment(kind)?;
        let name = self.name_of(kind, &assignment.target);
        Some(match member.status(kind) {
            Some(status) if status.state == JobState::Running => standing(SiteState::Running, ""),
            Some(status) if status.message.is_empty() => standing(status.state.into(), name),
            Some(status) => standing(status.state.into(), format!("{name}: {}", status.message)),
            None => standing(
                SiteState::Waiting,
                format!("{name}: the site has not reported this order yet"),
            ),
        })
    }

    /// Returns why the site's last report may not be the truth, or why orders do not reach it.
    pub(super) fn channel_trouble(&self, member: &Member, now: i64) -> Option<Standing> {
        let refusal = if member.has_stale_report {
            "its report in the channel is older than one before it: if it has a new card, run \
                 \"skep sites step\" and copy the directory public"
        } else {
            &member.report_problem
        };
        let silent = |how: &str| {
            let separator = if refusal.is_empty() { "" } else { ": " };
            Some(standing(
                SiteState::Silent,
                format!("{how}{separator}{refusal}"),
            ))
        };
        let Some(heard) = &member.heard else {
            return silent("it has never reported");
        };
        // The site has the one interval until the order with the other reaches it.
        let interval = heard.report.poll_seconds.max(self.poll_seconds(member));
        let polls = interval.saturating_mul(SILENT_POLLS);
        // Sticks have no interval.
        let is_overdue = |since: i64| {
            let age = u64::try_from(now.saturating_sub(since)).unwrap_or(0);
            !self.url.is_empty() && age > polls.saturating_add(SILENT_MARGIN_SECONDS)
        };
        if is_overdue(heard.at) {
            return silent(&format!(
                "no report for {}",
                in_words(now.abs_diff(heard.at))
            ));
        }
        if member.is_ahead() {
            let reason = format!("this directory is older than its order: {OLD_COPY_CURE}");
            return Some(standing(SiteState::Blocked, reason));
        }
        let reason = if !refusal.is_empty() {
            refusal
        } else if !heard.report.problem.is_empty() {
            &heard.report.problem
        } else if heard.report.serial < member.serial && is_overdue(member.ordered_at) {
            "its newest order has not reached it: copy the directory public to the server"
        } else {
            return None;
        };
        Some(standing(SiteState::Blocked, reason))
    }
}
