//! Takes a rollout back: by a halt, a rollback, or another rollout.
//!
//! Invariant: after a halt, no site and no new card begins the job, unless it works there.

use super::*;

impl Roster {
    pub fn is_halted(&self) -> bool {
        self.rollout
            .as_ref()
            .is_some_and(|rollout| rollout.halt.is_some())
    }

    /// Opens no more waves, and holds the job at each site that has not begun it.
    pub fn halt(&mut self, reason: &str) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        rollout.halt.get_or_insert_with(|| reason.to_owned());
        let kind = rollout.kind;
        for member in self
            .sites
            .values_mut()
            .filter(|member| member.wave.is_some())
        {
            // A site that has failed goes on reporting that, but its next card must not try.
            let state = member.status(kind).map(|status| status.state);
            let must_hold = !member.has_begun(kind) || state == Some(JobState::Failed);
            if let Some(job) = member.assignment_mut(kind) {
                job.is_held |= job.target == rollout.target && must_hold;
            }
        }
        *self.common_mut(kind) = rollout.replaced.clone();
    }

    /// Ends the latest rollout if it is an upgrade, and takes that out of the orders of the sites
    /// that do not run it. Returns those sites.
    pub fn withdraw_upgrade(&mut self) -> Option<Vec<String>> {
        let rollout = self.rollout.as_ref();
        let rollout = rollout.filter(|rollout| rollout.kind == Kind::Upgrade)?;
        let target = rollout.target.clone();
        self.halt("it is withdrawn");
        self.rollout = None;
        let mut names = Vec::new();
        for (name, member) in &mut self.sites {
            member.wave = None;
            let is_unwanted = |job: &mut Assignment| job.target == target && job.is_held;
            if member.upgrade.take_if(is_unwanted).is_some() {
                names.push(name.clone());
            }
        }
        Some(names)
    }

    /// Returns each site that was given the latest release to the one that it ran before. Returns
    /// the sites that return, and how many have no earlier release.
    ///
    /// # Errors
    /// The latest rollout is no release.
    pub fn roll_back(&mut self, ignores_windows: bool) -> Result<(Vec<String>, usize), String> {
        let rollout = self
            .rollout
            .clone()
            .filter(|rollout| rollout.kind == Kind::Release);
        let rollout = rollout.ok_or(
            "there is no rollout, or it is rolled back already: to go back, give the older \
             bundle to \"skep sites release\", or the older archives to \"skep sites upgrade\"",
        )?;
        self.halt("it is rolled back");
        let mut returning = Vec::new();
        let mut staying = 0;
        for (name, member) in &mut self.sites {
            let is_given = member
                .release
                .as_ref()
                .is_some_and(|job| job.target == rollout.target);
            if member.wave.take().is_none() || !is_given {
                continue;
            }
            match member.previous_release.clone().or(rollout.replaced.clone()) {
                Some(previous) => {
                    member.assign(Kind::Release, &previous, ignores_windows);
                    returning.push(name.clone());
                }
                None => staying += 1,
            }
        }
        self.rollout = None;
        Ok((returning, staying))
    }

    /// Keeps the sites of later waves from beginning what a new rollout may correct.
    pub(super) fn replace_rollout(&mut self, kind: Kind) {
        // No command could take a halted upgrade back later.
        if self.is_halted() && kind == Kind::Release {
            self.withdraw_upgrade();
        }
        let old = self.rollout.as_ref();
        let Some(old) = old.filter(|old| old.kind == kind && !old.is_complete) else {
            return;
        };
        let members = self.sites.values().filter(|member| member.wave.is_some());
        let given = members.filter(|member| {
            member
                .assignment(kind)
                .is_some_and(|job| job.target == old.target)
        });
        let states: Vec<_> = given
            .filter_map(|member| Some(member.status(kind)?.state))
            .collect();
        // An owner who gives all sites each release at once may never run `step`.
        let has_worked = states.contains(&JobState::Running) && !states.contains(&JobState::Failed);
        let common = self.common_mut(kind).clone();
        self.halt("another rollout has replaced it");
        if has_worked {
            *self.common_mut(kind) = common;
        }
    }

    /// Gives each site that has confirmed a hold the job that it had before. New values and a new
    /// card then have a release again. Any sooner, the site might have begun, and would go back.
    pub(super) fn withdraw_held(&mut self) {
        let halted = self
            .rollout
            .as_ref()
            .filter(|rollout| rollout.halt.is_some());
        for member in self.sites.values_mut() {
            let reported = member.heard.as_ref().map(|heard| heard.report.serial);
            for kind in Kind::ALL {
                let state = member.status(kind).map(|status| status.state);
                let held = member.assignment(kind).filter(|job| job.is_held);
                let is_confirmed = reported == Some(member.serial) && state == Some(JobState::Held);
                let Some(held) = held.filter(|_| is_confirmed) else {
                    continue;
                };
                let mut releases = member.previous_release.iter().chain(&self.common_release);
                let earlier = releases.find(|release| **release != held.target).cloned();
                match (kind, earlier) {
                    (Kind::Release, Some(release)) => member.assign(kind, &release, false),
                    (Kind::Release, None) => continue,
                    (Kind::Upgrade, _) => member.upgrade = None,
                }
                member
                    .wave
                    .take_if(|_| halted.is_some_and(|rollout| rollout.kind == kind));
            }
        }
    }
}
