//! Gives a release, an upgrade or new values to the sites in *waves*: groups, each of which waits for the ones
//! before it.
//!
//! Invariants:
//! - A wave opens only on the reports of sites that are not silent, and have worked for the soak time.
//! - However many failures are tolerated, a wave without one success opens no other.
//! - A default reaches several sites of a later wave only after some site has run it.
//! - A halted value goes on only with a command that names it, or with the correction of its release.

use super::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// The most sites that a message names.
const NAMES_MAX: usize = 5;

/// Which sites a wave adds to those before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wave {
    Label {
        key: String,
        value: String,
    },
    /// As many as bring the total to this percentage, or to this number.
    Percent(usize),
    Count(usize),
}

impl FromStr for Wave {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some((key, value)) = text.split_once('=') {
            let key = key.to_owned();
            let value = value.to_owned();
            return Ok(Self::Label { key, value });
        }
        match text.parse() {
            Ok(Tolerance::Percent(percent @ 1..)) => Ok(Self::Percent(percent)),
            Ok(Tolerance::Count(count @ 1..)) => Ok(Self::Count(count)),
            _ => Err(format!(
                "{text:?} is no wave: write a label as ring=test, a share as 10%, or a number of sites"
            )),
        }
    }
}

/// How many sites of the open waves may fail, or be silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tolerance {
    Count(usize),
    Percent(usize),
}

impl Tolerance {
    pub(super) fn among(self, sites: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => sites * percent / 100,
        }
    }
}

impl Default for Tolerance {
    fn default() -> Self {
        Self::Count(0)
    }
}

impl FromStr for Tolerance {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = match text.strip_suffix('%') {
            Some(number) => number
                .parse()
                .ok()
                .filter(|percent| *percent <= 100)
                .map(Self::Percent),
            None => text.parse().ok().map(Self::Count),
        };
        parsed
            .ok_or_else(|| format!("{text:?} is neither a number of sites nor a share such as 2%"))
    }
}

/// The flags of a rollout that later ones repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Pace {
    /// As in `--waves`.
    pub waves: String,
    pub soak_seconds: u64,
    pub tolerance: Tolerance,
}

/// A rollout as the owner requests it.
#[derive(Clone, Debug, Default)]
pub struct RolloutPlan {
    pub kind: Kind,
    /// Empty if only values change.
    pub target: String,
    /// A last wave takes the sites that these leave out.
    pub waves: Vec<Wave>,
    pub soak_seconds: u64,
    pub tolerance: Tolerance,
    pub ignores_windows: bool,
    /// The first wave takes it even if a newer roster has written its orders.
    pub is_forced: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rollout {
    pub kind: Kind,
    /// Empty if only values change. Each site then keeps its release.
    pub target: String,
    /// What new sites got before.
    pub replaced: Option<String>,
    /// The releases since that one, which most sites have never run. A rollback passes over them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) abandoned: BTreeSet<String>,
    /// The number of its waves, and of those that are open.
    pub waves: usize,
    pub opened: usize,
    pub soak_seconds: u64,
    pub tolerance: Tolerance,
    pub ignores_windows: bool,
    /// Why it is halted.
    pub halt: Option<String>,
    /// Its last wave has succeeded. What happens to a site later is not its doing.
    pub is_complete: bool,
    pub is_halt_alerted: bool,
    /// Of a rollout of values: which they are, and the rollout of a release or an upgrade before it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub values: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) interrupted: Option<Box<Interrupted>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Interrupted {
    rollout: Rollout,
    /// By the names of the sites.
    waves: BTreeMap<String, usize>,
}

impl Rollout {
    pub fn is_of_values(&self) -> bool {
        self.target.is_empty()
    }

    pub(super) fn is_of_release(&self) -> bool {
        self.kind == Kind::Release && !self.is_of_values()
    }

    pub(super) fn has_reached_all(&self) -> bool {
        self.opened == self.waves && self.halt.is_none()
    }

    pub fn is_under_way(&self) -> bool {
        self.halt.is_none() && !self.is_complete
    }

    /// Returns this rollout, and the one that it has interrupted.
    pub(super) fn with_interrupted(&self) -> impl Iterator<Item = &Self> {
        let interrupted = self.interrupted.iter().map(|own| &own.rollout);
        [self].into_iter().chain(interrupted)
    }
}

impl Member {
    /// A rollout of values has the sites whose orders it changes, and a pin keeps only a release.
    pub(super) fn takes_part_in(&self, rollout: &Rollout) -> bool {
        if rollout.is_of_values() {
            !self.withheld.names().is_empty()
        } else {
            !self.is_pinned
        }
    }

    /// Gives the site the target of a rollout whose wave has opened.
    fn enter_wave(&mut self, rollout: &Rollout) {
        let state = self.status(rollout.kind).map(|status| status.state);
        let has_failed = state == Some(JobState::Failed);
        if rollout.is_of_values() {
            if let Some(job) = &mut self.release {
                // A new ID has the site try again, and lets `--now` apply to it.
                if has_failed || !self.withheld.names().is_empty() {
                    job.id = 0;
                }
                job.ignores_window = rollout.ignores_windows;
                job.is_held &= !has_failed;
            }
            return;
        }
        let given = self.release.as_ref().map(|job| job.target.clone());
        let earlier = given
            .filter(|release| !rollout.abandoned.contains(release))
            .or(self.previous_release.clone());
        self.assign(rollout.kind, &rollout.target, rollout.ignores_windows);
        // A site that was off has missed the release of the others, and a rollback leads to that one.
        if rollout.kind == Kind::Release
            && !has_failed
            && earlier == rollout.replaced
            && earlier.as_ref().is_some_and(|own| *own != rollout.target)
        {
            self.previous_release = earlier;
        }
    }
}

/// Returns the first few names, and how many follow.
pub fn some_of(names: &[&str]) -> String {
    let shown = names.get(..NAMES_MAX).unwrap_or(names).join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

impl Roster {
    /// Replaces the rollout, and opens its first wave. `now` is in Unix seconds.
    ///
    /// # Errors
    /// A wave has no site, or a rollout of another kind is under way.
    pub fn start(&mut self, plan: RolloutPlan, now: i64) -> Result<(), String> {
        let change = self.new_change(match plan.kind {
            Kind::Release => ChangeKind::Release,
            Kind::Upgrade | Kind::Os => ChangeKind::Upgrade,
        });
        self.start_change(plan, change, now)
    }

    /// Refuses a rollout that would hide the latest one, or deliver its values unasked.
    fn check_succession(&self, plan: &RolloutPlan, change: &Change) -> Result<(), String> {
        let Some(latest) = self.rollout.as_ref().filter(|own| !own.has_reached_all()) else {
            return Ok(());
        };
        let name = self.name_of_rollout(latest);
        let is_halted = latest.halt.is_some();
        // A release takes the values along that are on their way. Values cannot do so with a release.
        if plan.target.is_empty() && !latest.is_of_values() {
            let advice = if is_halted {
                "it is halted, so first correct it, or undo it with \"skep sites rollback\""
            } else {
                "wait until \"skep sites step\" has opened its last wave"
            };
            return Err(format!(
                "{name} has not reached all sites: {advice}. With --waves 100%, \"skep sites set\" \
                 changes a value at once"
            ));
        }
        if latest.kind != plan.kind && !is_halted {
            return Err(format!(
                "{name} has not reached all sites: wait until \"skep sites step\" has opened its last \
                 wave, or end it with \"skep sites halt\""
            ));
        }
        let is_correction = latest.is_of_release() && plan.kind == Kind::Release;
        let mut unnamed = change.withheld_names();
        unnamed.retain(|value| !change.names.contains(*value));
        if is_halted && !is_correction && !unnamed.is_empty() {
            let unnamed: Vec<_> = unnamed.into_iter().collect();
            return Err(format!(
                "{name} is halted, and only some sites have the new {}: first correct it, give it again, \
                 or undo it. \"skep sites ls\" shows what a rollback would undo",
                some_of(&unnamed)
            ));
        }
        Ok(())
    }

    fn check_start(&self, plan: &RolloutPlan, change: &Change) -> Result<(), String> {
        self.check_succession(plan, change)?;
        let shrinks = |pair: &[Wave]| match pair {
            [Wave::Percent(first), Wave::Percent(next)]
            | [Wave::Count(first), Wave::Count(next)] => next <= first,
            _ => false,
        };
        if plan.waves.windows(2).any(shrinks) {
            return Err("each share or number of --waves includes the waves before it, so they must grow, as in 1,10,50%".to_owned());
        }
        Ok(())
    }

    pub(super) fn start_change(
        &mut self,
        plan: RolloutPlan,
        mut change: Change,
        now: i64,
    ) -> Result<(), String> {
        self.check_start(&plan, &change)?;
        let mut rollout = Rollout {
            kind: plan.kind,
            target: plan.target,
            soak_seconds: plan.soak_seconds,
            tolerance: plan.tolerance,
            ignores_windows: plan.ignores_windows,
            ..Rollout::default()
        };
        let waves = self.divide(&rollout, &plan.waves, now)?;
        rollout.waves = waves.len().max(1);
        // A CI job may release the same project again. The first record has the values to undo.
        let same = self
            .rollout
            .as_ref()
            .filter(|old| old.is_of_release() && old.target == rollout.target);
        // If the release reaches more sites this time, it is the last change, whatever was set between.
        let is_resumed = same.is_some_and(|old| !old.has_reached_all())
            && self.last_change_of_values().is_some();
        let is_repeated = same.is_some()
            && !is_resumed
            && !change.has_edits()
            && self.changes.iter().any(Change::is_release);
        if is_resumed {
            change.absorb_release(self.for_earlier_releases());
        }
        self.resume_interrupted();
        if rollout.is_of_values() {
            rollout.values = change.describe();
            rollout.interrupted = self.interrupt();
        } else {
            self.replace_rollout(rollout.kind);
            if let Some(old) = &self.rollout
                && old.is_of_release()
                && self.is_abandoned(old)
                && rollout.is_of_release()
            {
                rollout.abandoned.clone_from(&old.abandoned);
                rollout.abandoned.insert(old.target.clone());
                change.absorb_release(self.for_earlier_releases());
            }
            // The same release again still replaces what it replaced the first time.
            let same = self
                .rollout
                .take()
                .filter(|old| old.target == rollout.target);
            let common = self.common_mut(rollout.kind).clone();
            rollout.replaced = same.map_or(common, |old| old.replaced);
        }
        self.sites
            .values_mut()
            .for_each(|member| member.wave = None);
        for (number, names) in waves.iter().enumerate() {
            for name in names {
                self.sites.entry(name.clone()).or_default().wave = Some(number);
            }
        }
        for member in self.sites.values_mut() {
            member.may_overtake = plan.is_forced && member.wave == Some(0);
            if rollout.kind == Kind::Release {
                member.withheld.forget_earlier();
            }
        }
        self.withheld_from_new.forget_earlier();
        self.rollout = Some(rollout);
        if is_repeated {
            self.count_of_changes += 1;
        } else {
            self.record(change);
        }
        self.open_wave();
        self.check_pins()
    }

    /// Returns whether a release that another has replaced is no place to return to.
    fn is_abandoned(&self, replaced: &Rollout) -> bool {
        let members = || self.sites.values().filter(|member| !member.is_pinned);
        let running = members().filter(|member| member.running() == Some(&replaced.target));
        self.common_release.as_ref() != Some(&replaced.target)
            && (replaced.opened < replaced.waves || running.count() * 2 <= members().count())
    }

    pub(super) fn interrupt(&mut self) -> Option<Box<Interrupted>> {
        let rollout = self.rollout.take()?;
        let sites = self.sites.iter();
        let waves = sites.filter_map(|(name, member)| Some((name.clone(), member.wave?)));
        let waves = waves.collect();
        Some(Box::new(Interrupted { rollout, waves }))
    }

    /// Ends a rollout of values. The rollout that it has interrupted is then the latest again.
    pub(super) fn resume_interrupted(&mut self) {
        let Some(ended) = self.rollout.take_if(|rollout| rollout.is_of_values()) else {
            return;
        };
        let waves = ended.interrupted.as_ref().map(|own| &own.waves);
        for (name, member) in &mut self.sites {
            let wave = waves.and_then(|waves| waves.get(name));
            member.wave = wave.copied().filter(|_| !member.is_pinned);
        }
        self.rollout = ended.interrupted.map(|own| own.rollout);
    }

    /// Returns whether every site that is not pinned has been given this release.
    pub fn is_everywhere(&self, release: &String) -> bool {
        let mut rollouts = self.rollout.iter();
        self.common_release.as_ref() == Some(release)
            && rollouts.all(|own| !own.is_of_release() || own.has_reached_all())
    }

    pub fn name_of_rollout<'a>(&'a self, rollout: &'a Rollout) -> &'a str {
        if rollout.is_of_values() {
            &rollout.values
        } else {
            self.name_of(rollout.kind, &rollout.target)
        }
    }

    fn has_label(&self, member: &Member, key: &str, value: &String) -> bool {
        let own = member.settings.labels.get(key);
        own.or(self.defaults.labels.get(key)) == Some(value)
    }

    fn has_trouble(&self, member: &Member, now: i64) -> bool {
        self.channel_trouble(member, now).is_some() || member.has_critical_condition()
    }

    /// Returns the names of each wave's sites.
    fn divide(
        &self,
        rollout: &Rollout,
        waves: &[Wave],
        now: i64,
    ) -> Result<Vec<Vec<String>>, String> {
        // The sites that have tried unfinished values do so again, before any other gets those.
        let unfinished = self.rollout.as_ref();
        let unfinished = unfinished.filter(|old| old.is_of_values() && !old.is_complete);
        let has_tried = |member: &Member| {
            unfinished.is_some_and(|old| member.wave.is_some_and(|wave| wave < old.opened))
        };
        let mut left: Vec<_> = self
            .sites
            .iter()
            .filter(|(_, member)| member.takes_part_in(rollout) || has_tried(member))
            .collect();
        // Its owner may have pinned a site so that no rollout waits for it.
        left.retain(|(_, member)| !(member.is_pinned && self.has_trouble(member, now)));
        // A site that cannot report would hold an early wave up. The checksum keeps the first sites
        // the same from one release to the next, without taking them all from one end of the alphabet.
        left.sort_by_cached_key(|(name, member)| {
            let has_trouble = self.has_trouble(member, now) && !has_tried(member);
            (
                member.is_pinned,
                has_trouble,
                crc32c::crc32c(name.as_bytes()),
            )
        });
        let total = left.len();
        let mut divided: Vec<Vec<String>> = Vec::new();
        for wave in waves.iter().chain([&Wave::Percent(100)]) {
            let taken = total - left.len();
            let goal = match wave {
                Wave::Percent(percent) => (total * percent).div_ceil(100),
                Wave::Count(count) => total.min(*count),
                Wave::Label { key, value } => {
                    let lacks_label = |member: &Member| !self.has_label(member, key, value);
                    let is_later = |member: &Member| member.is_pinned || lacks_label(member);
                    left.sort_by_key(|(_, member)| is_later(member));
                    let count = left.partition_point(|(_, member)| !is_later(member));
                    // If the values change nothing at the labelled sites, another must try them.
                    let is_known = self.sites.values().any(|member| !lacks_label(member));
                    if count == 0 && !(rollout.is_of_values() && is_known) {
                        return Err(format!(
                            "the wave {key}={value} would be empty: give that label to a site that \
                             is neither pinned nor in an earlier wave, with \"skep sites set --label\""
                        ));
                    }
                    total.min(taken + count.max(1))
                }
            };
            let members = left.drain(..goal.saturating_sub(taken));
            divided.push(members.map(|(name, _)| name.clone()).collect());
        }
        divided.retain(|names| !names.is_empty());
        Ok(divided)
    }

    pub(super) fn common_mut(&mut self, kind: Kind) -> &mut Option<String> {
        match kind {
            Kind::Release => &mut self.common_release,
            Kind::Upgrade => &mut self.common_upgrade,
            Kind::Os => &mut self.common_os,
        }
    }

    fn open_wave(&mut self) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        let members = self.sites.values_mut();
        for member in members.filter(|member| member.wave == Some(rollout.opened)) {
            member.enter_wave(rollout);
        }
        rollout.opened += 1;
        if rollout.opened == rollout.waves && !rollout.is_of_values() {
            let kind = rollout.kind;
            *self.common_mut(kind) = Some(rollout.target.clone());
        }
        self.give_values();
    }

    /// Has one site of the next wave go first, if that wave would get a value that no site has tried.
    fn add_wave_for_untried_value(&mut self, now: i64) {
        let candidates = self
            .rollout
            .iter()
            .flat_map(|rollout| self.next_with_untried_value(rollout));
        let first = candidates
            .min_by_key(|(name, member)| {
                (
                    member.is_pinned,
                    self.has_trouble(member, now),
                    crc32c::crc32c(name.as_bytes()),
                )
            })
            .map(|(name, _)| name.clone());
        let Some((first, rollout)) = first.zip(self.rollout.as_mut()) else {
            return;
        };
        rollout.waves += 1;
        for (name, member) in &mut self.sites {
            if let Some(wave) = &mut member.wave
                && *wave >= rollout.opened
                && *name != first
            {
                *wave += 1;
            }
        }
    }

    /// Opens the next wave, or halts the rollout, if the reports call for that.
    pub fn step(&mut self, now: i64) {
        // A site with a new card or a restored backup counts its reports from the start. A higher
        // serial ranks them above the old ones again.
        for member in self.sites.values_mut() {
            let reported = member.heard.as_ref().map(|heard| heard.report.serial);
            if member.has_stale_report && reported == Some(member.serial) {
                member.order_checksum = !member.order_checksum;
            }
        }
        // Otherwise the site would send the same again after each restart.
        for member in self
            .sites
            .values_mut()
            .filter(|member| !member.awaits_diagnosis())
        {
            member.doctor = 0;
        }
        let rollout = self.rollout.as_ref();
        let Some(rollout) = rollout.filter(|rollout| rollout.is_under_way()) else {
            return;
        };
        let tally = self.tally(rollout, now);
        if let Some(reason) = tally.failure(rollout) {
            return self.halt(&reason);
        }
        if self.obstacle(rollout, &tally).is_some() {
            return;
        }
        if rollout.opened < rollout.waves {
            self.add_wave_for_untried_value(now);
            self.open_wave();
        } else if let Some(rollout) = &mut self.rollout {
            rollout.is_complete = true;
            let members = self.sites.values_mut();
            members.for_each(|member| member.withheld.forget_earlier());
        }
    }
}
