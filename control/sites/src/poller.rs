//! Chooses the next action of a site's leader, and reports the status of its jobs.
//!
//! Invariant: only timers and error texts are kept here. A new leader starts the timers again, and
//! finds all else in the site's record.

use super::contact::{Contact, backoff_ms, has_server, interval_ms, retry_ms};
use super::start::Need;
use super::*;
use skep_model::os::OsRelease;
use skep_model::stack::{RevisionStatus, ServiceProgress, StackHistory};
use skep_model::{Millis, Upgrade, UpgradeSpec};
use std::collections::{BTreeMap, BTreeSet};

/// How often the leader looks at a job that it tries, in ms. A crash between two looks still shows.
const TRIAL_CHECK_MS: u64 = 1_000;
/// For how long it does so, and polls more often, in ms. A job that takes longer is stuck, and must
/// not use up a metered link.
const CLOSE_WATCH_MS: u64 = 1_800_000;
/// The longest pause before a file is downloaded again that had the wrong content, in ms.
const DAMAGED_PAUSE_MS_MAX: u64 = 86_400_000;

/// What the leader sees now.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub now: Millis,
    /// Unix seconds, if the clock was set.
    pub wall: Option<i64>,
    /// Of the order's stack. Empty if that has no services.
    pub history: StackHistory,
    pub services: BTreeMap<String, ServiceProgress>,
    pub is_changed_by_hand: bool,
    /// The site is newly installed, and its data is not yet restored from its last backup.
    pub awaits_data: bool,
    pub upgrade: Option<Upgrade>,
    /// The rollout of the latest OS update.
    pub os: Option<Upgrade>,
    /// Those of the boards, as release archives name them.
    pub architectures: BTreeSet<String>,
    /// The digests of the files that this node has whole and verified.
    pub blobs: BTreeSet<String>,
    /// The ID of the swarm.
    pub swarm: String,
}

impl Facts {
    /// Returns the latest rollout among the boards for this kind of job.
    pub(super) fn rollout(&self, kind: Kind) -> Option<&Upgrade> {
        match kind {
            Kind::Release => None,
            Kind::Upgrade => self.upgrade.as_ref(),
            Kind::Os => self.os.as_ref(),
        }
    }
}

/// What the agent does next. It then calls [`Poller::next`] again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Store(Box<Progress>),
    /// Fetch the order, store it, and call [`Poller::polled`].
    Poll,
    /// Upload [`Poller::report`].
    Report,
    /// Fetch more of this file, and call [`Poller::downloaded`].
    Download(Blob),
    /// Deploy this bundle with the order's values, and call [`Poller::committed`].
    Deploy(Blob),
    /// Start this upgrade, and call [`Poller::committed`].
    Upgrade(UpgradeSpec),
    /// Start an OS update with this release, and call [`Poller::committed`].
    UpdateOs(Box<OsRelease>),
    /// Return the stack to this revision. Without one, remove its services.
    RollBack(Option<u64>),
    /// Request [`SiteRequest::BeginCommand`], and only if that succeeds, run the command in the
    /// background and request [`SiteRequest::EndCommand`]. Then call [`Poller::command_ended`].
    Run(Command),
    /// Request [`SiteRequest::EndCommand`] for the command with this ID, which was interrupted.
    Abandon(u64),
    /// Nothing is due before this time.
    Wait(Millis),
}

/// What has come of [`Action::Deploy`], [`Action::Upgrade`] or [`Action::UpdateOs`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Deployed {
        revision: u64,
    },
    Upgrading,
    /// This delta does not load, so a larger file is needed.
    BaseMissing(Blob),
    /// The swarm would refuse it again.
    Refused(String),
    Unavailable(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownloadError {
    /// The link has failed. What has arrived is kept.
    Interrupted(String),
    /// The server or the card cannot give the file now. Little was transferred to learn that.
    Refused(String),
    /// The whole file has arrived, with another digest.
    Damaged(String),
}

/// What the leader remembers of the job of one kind.
#[derive(Debug, Default)]
pub(super) struct JobMemory {
    /// The ID that the order has.
    wanted: u64,
    pub(super) seen_at: Millis,
    /// The job and the stage of the trial, as of `entered_at`.
    stage: (u64, Stage),
    entered_at: Millis,
    /// When the stack stopped changing within that stage.
    pub(super) settled_at: Option<Millis>,
    working_since: Option<Millis>,
    /// This leader has stored [`Stage::Committing`], and has not yet committed.
    pub(super) may_commit: bool,
    pub(super) outcome: Option<Outcome>,
    /// The deltas that did not load.
    pub(super) unusable: BTreeSet<String>,
    pub(super) failures: u32,
    pub(super) retry_at: Millis,
    download: DownloadMemory,
}

#[derive(Debug, Default)]
struct DownloadMemory {
    received: u64,
    /// The failures since the last progress, and the files that were damaged.
    failures: u32,
    damages: u32,
    error: Option<DownloadError>,
    retry_at: Millis,
}

#[derive(Debug, Default)]
pub struct Poller {
    pub(super) contact: Contact,
    pub(super) release: JobMemory,
    upgrade: JobMemory,
    os: JobMemory,
    /// This leader has seen the channel go during the trial of the release.
    pub(super) has_seen_loss: bool,
    /// Until when a lost channel rolls back a release that has failed and still runs.
    pub(super) failure_watched_until: Option<Millis>,
    /// The kind of the job whose file is being downloaded.
    downloading: Kind,
    /// The states that the last report had. `None` if a report is due in any case.
    reported: Option<States>,
    sequence: u64,
    pub(super) is_running_command: bool,
    pub(super) leading_since: Option<Millis>,
}

/// A change of these is reported at once.
#[derive(Debug, PartialEq, Eq)]
struct States {
    jobs: [(u64, JobState); 3],
    last_command: Option<CommandResult>,
}

impl Poller {
    pub fn next(&mut self, site: &Site, facts: &Facts) -> Action {
        self.observe(site, facts);
        for kind in Kind::ALL {
            if let Some(action) = self.follow(kind, site, facts) {
                return action;
            }
        }
        if let Some(action) = self.follow_commands(site, facts) {
            return action;
        }
        let now = facts.now;
        let may_request = now >= self.contact.deferred_until;
        let may_poll_early = may_request && self.contact.silent_since.is_none();
        let mut wake = Millis(u64::MAX);
        let has_waiting_command = !self.is_running_command && self.has_commands(site, facts);
        let awaits_services = has_waiting_command && self.awaits_services(facts);
        if has_server(site) {
            wake = self
                .contact
                .next_poll(site, self.watches_channel(site, now));
            let awaits_contact = has_waiting_command && !awaits_services;
            if wake <= now || awaits_contact && may_poll_early {
                return Action::Poll;
            }
            if self.contact.has_response && self.reported != Some(self.states(site, facts)) {
                if may_request {
                    return Action::Report;
                }
                wake = wake.min(self.contact.deferred_until);
            }
        }
        for kind in Kind::ALL {
            let download_at = self
                .memory(kind)
                .download
                .retry_at
                .max(self.contact.deferred_until);
            match self.need(kind, site, facts) {
                Need::Begin => return self.begin(kind, site, facts),
                Need::Contact if may_poll_early => return Action::Poll,
                Need::File(_) if site.route.url.is_empty() => {}
                Need::File(blob) if download_at <= now => {
                    self.downloading = kind;
                    return Action::Download(blob);
                }
                Need::File(_) => wake = wake.min(download_at),
                Need::Time { until, .. } => wake = wake.min(until),
                Need::Nothing | Need::Held | Need::Contact => {}
            }
            if awaits_services || self.is_watched_closely(kind, site, now) {
                wake = wake.min(now.plus(TRIAL_CHECK_MS));
            }
        }
        Action::Wait(wake)
    }

    pub fn polled(&mut self, now: Millis, answer: Answer) {
        // The link is back, so a download need not sit out its pause.
        if self.contact.silent_since.is_some() && answer == Answer::Order {
            for memory in [&mut self.release, &mut self.upgrade, &mut self.os] {
                if matches!(memory.download.error, Some(DownloadError::Interrupted(_))) {
                    memory.download.retry_at = now;
                }
            }
        }
        self.contact.note(now, answer);
        self.reported = None;
    }

    /// Obeys a server's `Retry-After`.
    pub fn defer(&mut self, now: Millis, pause_ms: u64) {
        self.contact.defer(now, pause_ms);
        // The request that the server has turned away may have been the report.
        self.reported = None;
    }

    /// `result` has the bytes of the file that the node has by now.
    pub fn downloaded(&mut self, site: &Site, now: Millis, result: Result<u64, DownloadError>) {
        let memory = self.memory_mut(self.downloading);
        // A delta may have lacked only the room that the larger bundle lacks too.
        if matches!(result, Err(DownloadError::Refused(_))) {
            memory.unusable.clear();
        }
        let download = &mut memory.download;
        download.error = result.clone().err();
        let pause_ms = match result {
            Ok(received) => {
                download.received = received;
                download.failures = 0;
                0
            }
            Err(DownloadError::Interrupted(_) | DownloadError::Refused(_)) => {
                download.failures = download.failures.saturating_add(1);
                retry_ms(site, download.failures)
            }
            // Each attempt costs the whole file, perhaps on a metered link.
            Err(DownloadError::Damaged(_)) => {
                download.received = 0;
                download.damages = download.damages.saturating_add(1);
                backoff_ms(interval_ms(site), download.damages, DAMAGED_PAUSE_MS_MAX)
            }
        };
        download.retry_at = now.plus(pause_ms);
    }

    /// Notes why the file that a job waits for could not be copied from a stick.
    pub fn refuse_file(&mut self, site: &Site, facts: &Facts, reason: String) {
        let lacks_file = |kind: &Kind| matches!(self.need(*kind, site, facts), Need::File(_));
        if let Some(kind) = Kind::ALL.into_iter().find(lacks_file) {
            self.memory_mut(kind).download.error = Some(DownloadError::Refused(reason));
        }
    }

    /// Forgets all but the count of the reports, when this node no longer leads the site.
    pub fn resign(&mut self) {
        *self = Self {
            sequence: self.sequence,
            ..Self::default()
        };
    }

    pub fn committed(&mut self, kind: Kind, outcome: Outcome) {
        self.memory_mut(kind).outcome = Some(outcome);
    }

    /// Returns a file that a job waits for.
    pub fn missing_blob(&self, site: &Site, facts: &Facts) -> Option<Blob> {
        let mut needs = Kind::ALL
            .into_iter()
            .map(|kind| self.need(kind, site, facts));
        needs.find_map(|need| match need {
            Need::File(blob) => Some(blob),
            _ => None,
        })
    }

    /// Returns whether a job is about to begin, or has begun and has no verdict yet.
    pub fn is_busy(&self, site: &Site, facts: &Facts) -> bool {
        let is_moving = |kind| {
            let is_due = matches!(self.need(kind, site, facts), Need::Begin | Need::Contact);
            is_due || self.status(kind, site, facts).state == JobState::Deploying
        };
        let current = facts.history.current();
        let is_rolling_back = current.is_some_and(|own| own.status == RevisionStatus::Deploying);
        is_rolling_back || self.has_commands(site, facts) || Kind::ALL.into_iter().any(is_moving)
    }

    /// Returns why the last poll returned no order, or nothing if it did.
    pub fn poll_failure(&self) -> &str {
        &self.contact.failure
    }

    /// Returns the next report, without what the agent adds: the term, the time and the swarm's health.
    pub fn report(&mut self, site: &Site, facts: &Facts) -> Report {
        self.observe(site, facts);
        self.reported = Some(self.states(site, facts));
        self.sequence += 1;
        let is_refusal = self.contact.has_response && !self.contact.failure.is_empty();
        let refusal = is_refusal.then_some(&self.contact.failure);
        let downloads = Kind::ALL.into_iter().filter_map(|kind| {
            match (
                self.need(kind, site, facts),
                &self.memory(kind).download.error,
            ) {
                (
                    Need::File(_),
                    Some(DownloadError::Refused(reason) | DownloadError::Damaged(reason)),
                ) => Some(reason),
                _ => None,
            }
        });
        let problems = refusal.into_iter().chain(downloads).map(String::as_str);
        let mut releases = site.progress.releases.iter();
        let running = releases.find(|release| release.revision == facts.history.rollout.revision);
        Report {
            serial: site.order.serial,
            sequence: self.sequence,
            poll_seconds: site.order.poll_seconds,
            running: running.filter(|_| !facts.is_changed_by_hand).cloned(),
            deployment: self.status(Kind::Release, site, facts),
            upgrade: self.status(Kind::Upgrade, site, facts),
            os: self.status(Kind::Os, site, facts),
            swarm: facts.swarm.clone(),
            commands: site
                .commands
                .iter()
                .map(CommandResult::without_output)
                .collect(),
            problem: problems.collect::<Vec<_>>().join("; "),
            ..Report::default()
        }
    }

    pub(super) fn memory(&self, kind: Kind) -> &JobMemory {
        match kind {
            Kind::Release => &self.release,
            Kind::Upgrade => &self.upgrade,
            Kind::Os => &self.os,
        }
    }

    pub(super) fn memory_mut(&mut self, kind: Kind) -> &mut JobMemory {
        match kind {
            Kind::Release => &mut self.release,
            Kind::Upgrade => &mut self.upgrade,
            Kind::Os => &mut self.os,
        }
    }

    /// Starts the timers of a new job, of a new stage, and of a job that has begun to work.
    fn observe(&mut self, site: &Site, facts: &Facts) {
        self.leading_since.get_or_insert(facts.now);
        for kind in Kind::ALL {
            let wanted = site.job(kind).map_or(0, |job| job.id);
            let trial = site.progress.trial(kind);
            let is_working = status::of_trial(kind, trial, facts).state == JobState::Running;
            let memory = self.memory_mut(kind);
            if memory.wanted != wanted {
                memory.wanted = wanted;
                memory.seen_at = facts.now;
                memory.unusable.clear();
                memory.failures = 0;
                memory.retry_at = Millis(0);
                memory.download = DownloadMemory::default();
            }
            if memory.stage != (trial.job, trial.stage) {
                memory.stage = (trial.job, trial.stage);
                memory.entered_at = facts.now;
                memory.settled_at = None;
            }
            memory.working_since = is_working.then(|| memory.working_since.unwrap_or(facts.now));
        }
    }

    fn is_watched_closely(&self, kind: Kind, site: &Site, now: Millis) -> bool {
        let is_open = matches!(
            site.progress.trial(kind).stage,
            Stage::Trying | Stage::Returning
        );
        is_open && now < self.memory(kind).entered_at.plus(CLOSE_WATCH_MS)
    }

    fn watches_channel(&self, site: &Site, now: Millis) -> bool {
        let watches_failure = self.failure_watched_until.is_some_and(|end| now < end);
        site.progress.deployment.watches_channel
            && (watches_failure || self.is_watched_closely(Kind::Release, site, now))
    }

    fn states(&self, site: &Site, facts: &Facts) -> States {
        let jobs = Kind::ALL.map(|kind| {
            let status = self.status(kind, site, facts);
            (status.id, status.state)
        });
        let last_command = site.commands.last().map(CommandResult::without_output);
        States { jobs, last_command }
    }

    pub fn status(&self, kind: Kind, site: &Site, facts: &Facts) -> JobStatus {
        let Some(job) = site.job(kind) else {
            return JobStatus::default();
        };
        let memory = self.memory(kind);
        let waiting = |message: &str| status::plain(JobState::Waiting, message);
        let status = match self.need(kind, site, facts) {
            Need::Nothing => {
                let since = memory.working_since.unwrap_or(facts.now);
                JobStatus {
                    working_seconds: facts.now.since(since) / 1000,
                    ..status::of_trial(kind, site.progress.trial(kind), facts)
                }
            }
            Need::Held => status::plain(
                JobState::Held,
                "the site does not begin it, because its rollout was halted",
            ),
            Need::File(blob) => waiting(&describe_download(&blob, &memory.download)),
            Need::Time { reason, .. } => waiting(&reason),
            Need::Contact | Need::Begin => waiting("the site is about to begin"),
        };
        JobStatus {
            id: job.id,
            ..status
        }
    }
}

fn describe_download(blob: &Blob, download: &DownloadMemory) -> String {
    let received = download.received.min(blob.size);
    let progress = format!("the site has {received} of its {} bytes", blob.size);
    match &download.error {
        Some(DownloadError::Interrupted(reason)) => format!("{progress}, and resumes: {reason}"),
        _ => progress,
    }
}
