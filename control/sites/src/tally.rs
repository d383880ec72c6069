//! Judges a rollout by the reports of its open waves.

use super::*;

/// The sites of the open waves, by their reports of the rollout.
#[derive(Default)]
pub(super) struct Tally<'a> {
    succeeded: usize,
    failed: Vec<&'a str>,
    /// They are silent, or have other trouble.
    doubtful: Vec<&'a str>,
    pending: Vec<&'a str>,
    /// The same for the last open wave alone.
    has_latest_site: bool,
    has_latest_success: bool,
    has_latest_failure: bool,
}

impl Roster {
    /// Returns one line on the rollout: how far it is, and what it waits for.
    pub fn describe_rollout(&self, now: i64) -> Option<String> {
        let sentences = [self.describe_waves(now), self.describe_late_values()];
        let sentences: Vec<_> = sentences.into_iter().flatten().collect();
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }

    /// Returns the sites that run their release, and whose newest values have one of these states.
    /// Values that all sites get at once have no rollout that would follow them.
    fn sites_with_values_in(&self, states: &[Option<JobState>]) -> Vec<&str> {
        if !self.changes.last().is_some_and(Change::is_of_values) {
            return Vec::new();
        }
        let sites = self.sites.iter().filter(|(_, member)| {
            let target = member.release.as_ref().map(|job| job.target.as_str());
            let state = member.status(Kind::Release).map(|status| status.state);
            target.is_some() && member.running() == target && states.contains(&state)
        });
        sites.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns whether values or secrets that were given at once have failed at some site.
    pub fn has_failed_values(&self) -> bool {
        let last = self.changes.last();
        last.is_some_and(|change| change.kind == ChangeKind::Values)
            && !self
                .sites_with_values_in(&[Some(JobState::Failed)])
                .is_empty()
    }

    /// An owner may be about to revoke a secret that these sites still use.
    fn describe_late_values(&self) -> Option<String> {
        let has_waves = |own: &Rollout| own.is_of_values() && !own.is_complete;
        if self.rollout.as_ref().is_some_and(has_waves) {
            return None;
        }
        let failed = self.sites_with_values_in(&[Some(JobState::Failed)]);
        let pending = [None, Some(JobState::Waiting), Some(JobState::Deploying)];
        let pending = self.sites_with_values_in(&pending);
        let parts = [("have failed", failed), ("are unconfirmed", pending)];
        let parts: Vec<_> = parts
            .iter()
            .filter(|(_, sites)| !sites.is_empty())
            .map(|(verb, sites)| format!("{verb} at {}", some_of(sites)))
            .collect();
        (!parts.is_empty())
            .then(|| format!("The newest values and secrets {}.", parts.join(", and ")))
    }

    fn describe_waves(&self, now: i64) -> Option<String> {
        let rollout = self.rollout.as_ref()?;
        let name = self.name_of_rollout(rollout);
        let name = match name.strip_prefix("the ").filter(|_| rollout.is_of_values()) {
            Some(rest) => format!("The {rest}"),
            None => name.to_owned(),
        };
        let tally = self.tally(rollout, now);
        let wave = format!("wave {} of {}", rollout.opened, rollout.waves);
        if let Some(reason) = &rollout.halt {
            return Some(format!("{name} is halted in {wave}: {reason}."));
        }
        if rollout.is_complete {
            return Some(match self.lagging_in(rollout)[..] {
                [] => format!("{name} is rolled out."),
                ref sites => format!(
                    "{name} is rolled out, but it has failed or is unconfirmed at {}.",
                    some_of(sites)
                ),
            });
        }
        let failure = tally
            .failure(rollout)
            .map(|reason| format!("{reason}, so \"skep sites step\" halts it"));
        let next = failure.or_else(|| self.obstacle(rollout, &tally));
        Some(format!(
            "{name} is in {wave}, and has succeeded at {} of {} sites so far: {}.",
            tally.succeeded,
            tally.total(),
            next.as_deref().unwrap_or("\"skep sites step\" goes on")
        ))
    }

    /// Returns the sites that were given the change, and have not reported that they run their job.
    fn lagging_in(&self, rollout: &Rollout) -> Vec<&str> {
        let sites = self.sites.iter().filter(|(_, member)| {
            let is_given = member.wave.is_some() || member.is_pinned && rollout.is_of_values();
            let state = member.status(rollout.kind).map(|status| status.state);
            // A site that waits for later values has this release all the same.
            is_given
                && member.running() != Some(&rollout.target)
                && matches!(state, None | Some(JobState::Failed | JobState::Waiting))
        });
        sites.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns whether the rollout works at some site, and has failed at no more than it may.
    pub(super) fn has_worked(&self, rollout: &Rollout) -> bool {
        let members = self.sites.values();
        let given = members.filter(|member| member.wave.is_some_and(|wave| wave < rollout.opened));
        let states: Vec<_> = given
            .map(|member| match member.status(rollout.kind) {
                Some(status) => Some(status.state),
                // The site may run the release, and not have reported its newest values yet.
                None => (member.running() == Some(&rollout.target)).then_some(JobState::Running),
            })
            .collect();
        let failures = states
            .iter()
            .filter(|state| **state == Some(JobState::Failed));
        states.contains(&Some(JobState::Running))
            && failures.count() <= rollout.tolerance.among(states.len())
    }

    pub(super) fn tally<'a>(&'a self, rollout: &Rollout, now: i64) -> Tally<'a> {
        let mut tally = Tally::default();
        for (name, member) in &self.sites {
            let Some(wave) = member.wave.filter(|wave| *wave < rollout.opened) else {
                continue;
            };
            let is_latest = wave + 1 == rollout.opened;
            tally.has_latest_site |= is_latest;
            let job = self.standing_of_job(member, rollout.kind);
            let state = job.map_or(SiteState::Waiting, |job| job.state);
            let has_soaked = member.working_seconds(rollout.kind) >= rollout.soak_seconds;
            if state == SiteState::Failed {
                tally.failed.push(name);
                tally.has_latest_failure |= is_latest;
            } else if state.is_trouble() || self.channel_trouble(member, now).is_some() {
                tally.doubtful.push(name);
            } else if state == SiteState::Running && has_soaked {
                tally.succeeded += 1;
                tally.has_latest_success |= is_latest;
            } else if state != SiteState::Running && member.has_critical_condition() {
                // A board that is off may keep the site from ever finishing.
                tally.doubtful.push(name);
            } else {
                tally.pending.push(name);
            }
        }
        tally
    }

    /// Returns why the next wave cannot open.
    pub(super) fn obstacle(&self, rollout: &Rollout, tally: &Tally<'_>) -> Option<String> {
        if let Err(reason) = self.check_current(|member| member.wave.is_some()) {
            return Some(reason);
        }
        if !tally.pending.is_empty() {
            return Some(format!(
                "it waits until it has worked for {} at {}",
                skep_units::duration(
                    i64::try_from(rollout.soak_seconds.saturating_mul(1_000_000_000)).unwrap_or(0)
                ),
                some_of(&tally.pending)
            ));
        }
        let unsuccessful = [&tally.failed[..], &tally.doubtful].concat();
        let lacks_success = tally.has_latest_site && !tally.has_latest_success;
        (unsuccessful.len() > tally.allowed(rollout) || lacks_success).then(|| {
            format!(
                "it waits for good news from {}; \"skep sites pin\" leaves a site out",
                some_of(&unsuccessful)
            )
        })
    }
}

impl Tally<'_> {
    fn total(&self) -> usize {
        self.succeeded + self.failed.len() + self.doubtful.len() + self.pending.len()
    }

    /// Returns why the rollout must halt.
    pub(super) fn failure(&self, rollout: &Rollout) -> Option<String> {
        // Without a site that has tried it, as after pins, a change has shown nothing, and never will.
        if self.total() == 0 && rollout.opened < rollout.waves {
            return Some(
                "no site is left in its open waves, and it must be given again".to_owned(),
            );
        }
        let has_only_failures =
            self.has_latest_failure && !self.has_latest_success && self.pending.is_empty();
        (self.failed.len() > self.allowed(rollout) || has_only_failures)
            .then(|| format!("it has failed at {}", some_of(&self.failed)))
    }

    fn allowed(&self, rollout: &Rollout) -> usize {
        rollout.tolerance.among(self.total())
    }
}
