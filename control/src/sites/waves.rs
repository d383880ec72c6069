//! Gives a release or an upgrade to the sites in *waves*: groups, each of which waits for the ones
//! before it.
//!
//! Invariants:
//! - A wave opens only on the reports of sites that are not silent, and have worked for the soak time.
//! - However many failures are tolerated, a wave without one success opens no other.

use super::*;
use serde::{Deserialize, Serialize};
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

/// A rollout as the owner requests it.
#[derive(Clone, Debug, Default)]
pub struct RolloutPlan {
    pub kind: Kind,
    pub target: String,
    /// A last wave takes the sites that these leave out.
    pub waves: Vec<Wave>,
    pub soak_seconds: u64,
    pub tolerance: Tolerance,
    pub ignores_windows: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rollout {
    pub kind: Kind,
    pub target: String,
    /// What new sites got before.
    pub replaced: Option<String>,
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
}

/// The sites of the open waves, by their reports of the rollout.
#[derive(Default)]
struct Tally<'a> {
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
    /// A wave has no site, or a rollout of the other kind is under way.
    pub fn start(&mut self, plan: RolloutPlan, now: i64) -> Result<(), String> {
        if let Some(other) = &self.rollout
            && other.kind != plan.kind
            && other.opened < other.waves
            && other.halt.is_none()
        {
            return Err(format!(
                "{} has not reached all sites: wait until \"skep sites step\" has opened its last \
                 wave, or end it with \"skep sites halt\"",
                self.name_of(other.kind, &other.target)
            ));
        }
        let shrinks = |pair: &[Wave]| match pair {
            [Wave::Percent(first), Wave::Percent(next)]
            | [Wave::Count(first), Wave::Count(next)] => next <= first,
            _ => false,
        };
        if plan.waves.windows(2).any(shrinks) {
            return Err("each share or number of --waves includes the waves before it, so they must grow, as in 1,10,50%".to_owned());
        }
        let waves = self.divide(&plan.waves, now)?;
        self.replace_rollout(plan.kind);
        self.sites
            .values_mut()
            .for_each(|member| member.wave = None);
        for (number, names) in waves.iter().enumerate() {
            for name in names {
                self.sites.entry(name.clone()).or_default().wave = Some(number);
            }
        }
        // The same release again still replaces what it replaced the first time.
        let same = self.rollout.take().filter(|old| old.target == plan.target);
        let common = self.common_mut(plan.kind).clone();
        self.rollout = Some(Rollout {
            kind: plan.kind,
            replaced: same.map_or(common, |old| old.replaced),
            target: plan.target,
            waves: waves.len().max(1),
            soak_seconds: plan.soak_seconds,
            tolerance: plan.tolerance,
            ignores_windows: plan.ignores_windows,
            ..Rollout::default()
        });
        for member in self.sites.values_mut() {
            member.may_overtake = plan.kind == Kind::Release && member.wave == Some(0);
        }
        self.open_wave();
        Ok(())
    }

    /// Returns the names of each wave's sites.
    fn divide(&self, waves: &[Wave], now: i64) -> Result<Vec<Vec<String>>, String> {
        let mut left: Vec<_> = self
            .sites
            .iter()
            .filter(|(_, member)| !member.is_pinned)
            .collect();
        // A site that cannot report would hold an early wave up. The checksum keeps the first sites
        // the same from one release to the next, without taking them all from one end of the alphabet.
        left.sort_by_cached_key(|(name, member)| {
            let has_trouble = self.channel_trouble(member, now).is_some();
            (has_trouble, crc32c::crc32c(name.as_bytes()))
        });
        let total = left.len();
        let mut divided: Vec<Vec<String>> = Vec::new();
        for wave in waves.iter().chain([&Wave::Percent(100)]) {
            let taken = total - left.len();
            let goal = match wave {
                Wave::Percent(percent) => (total * percent).div_ceil(100),
                Wave::Count(count) => total.min(*count),
                Wave::Label { key, value } => {
                    let lacks_label = |member: &Member| {
                        let own = member.settings.labels.get(key);
                        own.or(self.defaults.labels.get(key)) != Some(value)
                    };
                    left.sort_by_key(|(_, member)| lacks_label(member));
                    let count = left.partition_point(|(_, member)| !lacks_label(member));
                    if count == 0 {
                        return Err(format!(
                            "the wave {key}={value} would be empty: give that label to a site that \
                             is neither pinned nor in an earlier wave, with \"skep sites set --label\""
                        ));
                    }
                    taken + count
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
        }
    }

    fn open_wave(&mut self) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        let members = self.sites.values_mut();
        for member in members.filter(|member| member.wave == Some(rollout.opened)) {
            member.assign(rollout.kind, &rollout.target, rollout.ignores_windows);
        }
        rollout.opened += 1;
        if rollout.opened == rollout.waves {
            let kind = rollout.kind;
            *self.common_mut(kind) = Some(rollout.target.clone());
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
        let Some(rollout) =
            rollout.filter(|rollout| rollout.halt.is_none() && !rollout.is_complete)
        else {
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
            self.open_wave();
        } else if let Some(rollout) = &mut self.rollout {
            rollout.is_complete = true;
        }
    }

    /// Returns one line on the rollout: how far it is, and what it waits for.
    pub fn describe_rollout(&self, now: i64) -> Option<String> {
        let rollout = self.rollout.as_ref()?;
        let name = self.name_of(rollout.kind, &rollout.target);
        let tally = self.tally(rollout, now);
        let wave = format!("wave {} of {}", rollout.opened, rollout.waves);
        if let Some(reason) = &rollout.halt {
            return Some(format!("{name} is halted in {wave}: {reason}."));
        }
        if rollout.is_complete {
            return Some(format!("{name} is rolled out."));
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

    fn tally<'a>(&'a self, rollout: &Rollout, now: i64) -> Tally<'a> {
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
            } else {
                tally.pending.push(name);
            }
        }
        tally
    }

    /// Returns why the next wave cannot open.
    fn obstacle(&self, rollout: &Rollout, tally: &Tally<'_>) -> Option<String> {
        if let Err(reason) = self.check_current(|member| member.wave.is_some()) {
            return Some(reason);
        }
        if !tally.pending.is_empty() {
            return Some(format!(
                "it waits until it has worked for {} at {}",
                crate::format::units::duration(
                    i64::try_from(rollout.soak_seconds.saturating_mul(1_000_000_000)).unwrap_or(0)
                ),
                some_of(&tally.pending)
            ));
        }
        let unsuccessful = [&tally.failed[..], &tally.doubtful].concat();
        let lacks_success = tally.has_latest_site && !tally.has_latest_success;
        // Without a site that has tried it, as after pins, a release has shown nothing.
        if tally.total() == 0 && rollout.opened < rollout.waves {
            return Some("no site is left in its open waves: release it again".to_owned());
        }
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
    fn failure(&self, rollout: &Rollout) -> Option<String> {
        let has_only_failures =
            self.has_latest_failure && !self.has_latest_success && self.pending.is_empty();
        (self.failed.len() > self.allowed(rollout) || has_only_failures)
            .then(|| format!("it has failed at {}", some_of(&self.failed)))
    }

    fn allowed(&self, rollout: &Rollout) -> usize {
        match rollout.tolerance {
            Tolerance::Count(count) => count,
            Tolerance::Percent(percent) => self.total() * percent / 100,
        }
    }
}
