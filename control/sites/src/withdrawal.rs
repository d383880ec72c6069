//! Takes a rollout back: by a halt, a rollback, or another rollout.
//!
//! Invariant: after a halt, no site and no new card begins the job, unless it works there.

use super::*;

const LATER_CHANGE_UNDONE: &str = "a later change was rolled back";

/// What a rollback has undone.
#[derive(Debug, PartialEq, Eq)]
pub enum Undone {
    /// A change of values, in these words.
    Values(String),
    /// An upgrade, which these sites do not get.
    Upgrade(Vec<String>),
    /// The same for an OS release.
    Os(Vec<String>),
    Release {
        returning: Vec<String>,
        /// The number of the sites that have no earlier release.
        staying: usize,
    },
}

/// A rollback as the owner requests it.
#[derive(Clone, Copy, Default)]
pub struct Rollback {
    /// It undoes the last release, and leaves the later changes of values and secrets in force.
    pub is_of_release: bool,
    pub gives_old_secrets: bool,
    pub ignores_windows: bool,
}

impl Member {
    /// Returns whether the site's release is the one that it runs, or that new sites get. A halt then
    /// holds only the job's values.
    fn has_sound_release(&self, common: Option<&str>) -> bool {
        let target = self.release.as_ref().map(|job| job.target.as_str());
        target.is_some() && (target == common || target == self.running())
    }
}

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
            let has_values = rollout.is_of_values() && member.wave < Some(rollout.opened);
            if let Some(job) = member.assignment_mut(kind) {
                job.is_held |= (has_values || job.target == rollout.target) && must_hold;
            }
        }
        if kind == Kind::Release {
            self.withheld_from_new.take_back();
        }
        if !rollout.is_of_values() {
            *self.common_mut(kind) = rollout.replaced.clone();
        }
    }

    /// Returns the words for the last change if that was one of values, which a rollback undoes first.
    pub fn last_change_of_values(&self) -> Option<String> {
        let last = self.changes.last().filter(|change| change.is_of_values());
        last.map(Change::describe)
    }

    /// Undoes the last change, or the last release.
    ///
    /// # Errors
    /// There is none.
    pub fn roll_back(&mut self, rollback: Rollback) -> Result<Undone, String> {
        let before = self.clone();
        let undone = if rollback.is_of_release {
            self.undo_release_alone(rollback.ignores_windows)?
        } else {
            self.undo_last(rollback.ignores_windows)?
        };
        if matches!(undone, Undone::Release { .. }) && !rollback.gives_old_secrets {
            self.keep_secrets_of(&before);
        }
        Ok(undone)
    }

    /// Undoes all changes up to the release, and makes the later ones again. Their records are then
    /// those of a history that never had the release.
    fn undo_release_alone(&mut self, ignores_windows: bool) -> Result<Undone, String> {
        let mut later = Vec::new();
        while let Some(change) = self.changes.last().filter(|last| last.is_of_values()) {
            later.push((change.clone(), self.clone()));
            self.undo_last(ignores_windows)?;
        }
        self.resume_interrupted();
        if !self.rollout.as_ref().is_some_and(Rollout::is_of_release) {
            return Err(
                "the last release is undone already, or an upgrade or an OS release has followed it: \
                 release the older version of your project or its bundle again"
                    .to_owned(),
            );
        }
        let undone = self.undo_last(ignores_windows)?;
        for (change, after) in later.iter().rev() {
            self.redo_values(change, after)?;
            // Values that are on their way have been tried only with the release that is gone.
            if change.kind == ChangeKind::ValuesInWaves {
                self.resume_interrupted();
                self.halt_withheld_values("the release was rolled back");
            }
        }
        Ok(undone)
    }

    /// Undoes the last change, of whichever kind.
    fn undo_last(&mut self, ignores_windows: bool) -> Result<Undone, String> {
        let undone = if let Some(change) = self.changes.pop_if(|change| change.is_of_values()) {
            self.roll_values_back(change)
        } else if let Some(undone) = self.withdraw_upgrade() {
            self.count_of_changes += 1;
            return Ok(undone);
        } else {
            let undone = self.roll_release_back(ignores_windows)?;
            // A roster of 0.3.0 has no record of its last release.
            if let Some(change) = self.changes.pop() {
                self.undo_values(change);
            }
            self.halt_withheld_values(LATER_CHANGE_UNDONE);
            undone
        };
        self.release_holds();
        Ok(undone)
    }

    /// Lets each site go on at which a halt has held only values.
    pub(super) fn release_holds(&mut self) {
        let common = self.common_release.as_deref();
        for member in self.sites.values_mut() {
            let is_sound = member.has_sound_release(common);
            if let Some(job) = &mut member.release {
                job.is_held &= !is_sound;
            }
        }
    }

    fn roll_values_back(&mut self, change: Change) -> Undone {
        let undone = Undone::Values(change.describe());
        let has_rollout = change.kind == ChangeKind::ValuesInWaves || change.overtakes_rollout();
        self.undo_values(change);
        if has_rollout {
            self.resume_interrupted();
            self.halt_withheld_values(LATER_CHANGE_UNDONE);
        }
        undone
    }

    /// Shows the values that a rollback has left at only some sites as a halted rollout. The undone
    /// change had taken them along, and no wave is left that has tried them alone.
    fn halt_withheld_values(&mut self, reason: &str) {
        let withheld = some_of(&self.withheld_names());
        let is_carrying = |own: &Rollout| own.is_of_release() && !own.has_reached_all();
        if withheld.is_empty() || self.rollout.as_ref().is_some_and(is_carrying) {
            return;
        }
        self.rollout = Some(Rollout {
            kind: Kind::Release,
            values: format!("the change of {withheld}"),
            halt: Some(reason.to_owned()),
            waves: 2,
            opened: 1,
            interrupted: self.interrupt(),
            ..Rollout::default()
        });
        let on_trial = self.withheld_from_new.names();
        for member in self.sites.values_mut().filter(|member| !member.is_pinned) {
            let is_lagging = !member.withheld.names().is_empty();
            // A site with its own value has not tried the default.
            let has_own = on_trial.iter().any(|name| member.settings.has(name));
            member.wave = (is_lagging || !has_own).then_some(usize::from(is_lagging));
        }
    }

    /// Ends the latest rollout if it is an upgrade or an OS release, and takes that from the sites
    /// that do not run it. Returns those sites.
    fn withdraw_upgrade(&mut self) -> Option<Undone> {
        let rollout = self.rollout.as_ref();
        let rollout = rollout.filter(|rollout| rollout.kind != Kind::Release)?;
        let kind = rollout.kind;
        let target = rollout.target.clone();
        self.halt("it is withdrawn");
        self.changes
            .retain(|change| change.kind != ChangeKind::Upgrade);
        self.rollout = None;
        let mut names = Vec::new();
        for (name, member) in &mut self.sites {
            member.wave = None;
            let is_unwanted = |job: &mut Assignment| job.target == target && job.is_held;
            if member.assignment_mut(kind).take_if(is_unwanted).is_some() {
                names.push(name.clone());
            }
        }
        Some(if kind == Kind::Os {
            Undone::Os(names)
        } else {
            Undone::Upgrade(names)
        })
    }

    /// Returns each site that was given the latest release to the one that it had before.
    fn roll_release_back(&mut self, ignores_windows: bool) -> Result<Undone, String> {
        self.resume_interrupted();
        let rollout = self
            .rollout
            .clone()
            .filter(|rollout| rollout.kind == Kind::Release);
        let rollout = rollout.ok_or(
            "no change is left to undo: to go further back, release the older \
             version of your project or its bundle again, or give the older archives to \"skep sites upgrade\"",
        )?;
        self.halt("it is rolled back");
        // Without a common release, an abandoned one is the only way back.
        let common = rollout.replaced.as_ref();
        let is_abandoned = |release: &String| {
            common.is_some_and(|own| own != release) && rollout.abandoned.contains(release)
        };
        let mut returning = Vec::new();
        let mut staying = 0;
        for (name, member) in &mut self.sites {
            let is_given = member
                .release
                .as_ref()
                .is_some_and(|job| job.target == rollout.target || is_abandoned(&job.target));
            member.wave = None;
            if member.is_pinned || !is_given {
                continue;
            }
            let previous = member.previous_release.clone();
            match previous
                .filter(|own| !is_abandoned(own))
                .or(rollout.replaced.clone())
            {
                Some(previous) => {
                    member.assign(Kind::Release, &previous, ignores_windows);
                    returning.push(name.clone());
                }
                None => staying += 1,
            }
        }
        self.rollout = None;
        // A new site gets the release that all others have again, even if that was once halted.
        let unpinned = self.sites.values().filter(|member| !member.is_pinned);
        let jobs: Vec<_> = unpinned.flat_map(|member| &member.release).collect();
        if let Some(first) = jobs.first()
            && staying == 0
            && jobs
                .iter()
                .all(|job| job.target == first.target && !job.is_held)
        {
            self.common_release = Some(first.target.clone());
        }
        Ok(Undone::Release { returning, staying })
    }

    /// Keeps the sites of later waves from beginning what a new rollout may correct.
    pub(super) fn replace_rollout(&mut self, kind: Kind) {
        // No command could take a halted upgrade back later.
        if self.is_halted() && self.rollout.as_ref().is_some_and(|old| old.kind != kind) {
            self.withdraw_upgrade();
        }
        let old = self.rollout.as_ref();
        let Some(old) = old.filter(|old| old.kind == kind && !old.is_complete) else {
            return;
        };
        // An owner who gives all sites each release at once may never run `step`.
        let has_worked = self.has_worked(old);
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
        let of_the_others = self.common_release_in_use();
        for member in self.sites.values_mut() {
            let reported = member.heard.as_ref().map(|heard| heard.report.serial);
            for kind in Kind::ALL {
                let state = member.status(kind).map(|status| status.state);
                let held = member.assignment(kind).filter(|job| job.is_held);
                let is_confirmed = reported == Some(member.serial) && state == Some(JobState::Held);
                let Some(held) = held.filter(|_| is_confirmed) else {
                    continue;
                };
                // The others run the common release, which a site that was off may have missed.
                let earlier = if member.has_sound_release(self.common_release.as_deref()) {
                    Some(held.target.clone())
                } else {
                    of_the_others
                        .clone()
                        .or(member.previous_release.clone())
                        .or(self.common_release.clone())
                };
                match (kind, earlier) {
                    (Kind::Release, Some(release)) => {
                        member.keep_running_secrets(&self.releases, &release);
                        member.assign(kind, &release, false);
                        member.withheld.take_back();
                    }
                    (Kind::Release, None) => continue,
                    (Kind::Upgrade | Kind::Os, _) => *member.assignment_mut(kind) = None,
                }
                member
                    .wave
                    .take_if(|_| halted.is_some_and(|rollout| rollout.kind == kind));
            }
        }
    }
}
