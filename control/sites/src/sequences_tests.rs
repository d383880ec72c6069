//! Tries every short sequence of an owner's commands on three sites.

use super::values_tests::{rolled_out, set, unset};
use super::waves_tests::{NOW, SOAK, plan_of, say};
use super::*;
use std::collections::{BTreeMap, BTreeSet};

/// The first wave, and a site of the second. No verb names the third site.
const FIRST: &str = "s0";
const LATER: &str = "s2";
const THIRD: &str = "s3";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    Release,
    ReleaseWithValue,
    SetInWaves,
    SetAtOnce,
    /// Each site reports success, or a hold, before `sites step`.
    Step,
    Halt,
    Rollback,
    RollbackRelease,
    /// Its project has another secret.
    ReleaseWithOwnSecret,
    /// As with `release --secret`.
    ReleaseWithSecret,
    SetSecretInWaves,
    SetSecretAtOnce,
    /// The first wave reports a failure before `sites step`.
    Fail,
    Add,
    PinOrUnpin(&'static str),
    SetOrUnset(&'static str),
}

const FOR_ALL_SITES: [Verb; 7] = [
    Verb::Release,
    Verb::ReleaseWithValue,
    Verb::SetInWaves,
    Verb::SetAtOnce,
    Verb::Step,
    Verb::Halt,
    Verb::Rollback,
];

const FOR_ONE_SITE: [Verb; 6] = [
    Verb::Fail,
    Verb::Add,
    Verb::PinOrUnpin(FIRST),
    Verb::PinOrUnpin(LATER),
    Verb::SetOrUnset(FIRST),
    Verb::SetOrUnset(LATER),
];

const WITH_SECRETS: [Verb; 9] = [
    Verb::ReleaseWithOwnSecret,
    Verb::ReleaseWithSecret,
    Verb::SetSecretInWaves,
    Verb::SetSecretAtOnce,
    Verb::Step,
    Verb::Halt,
    Verb::Rollback,
    Verb::RollbackRelease,
    Verb::PinOrUnpin(FIRST),
];

#[derive(Clone)]
struct World {
    roster: Roster,
    history: Vec<Verb>,
    /// The releases and values that were to go in waves, and that no site has reported as working.
    untried: BTreeSet<String>,
    /// The sites that have had a wave to themselves.
    trial_sites: BTreeSet<String>,
    /// The contents of the secret that each site has run, with the newest last.
    secrets_run: BTreeMap<String, Vec<String>>,
}

/// The release and the value of A in a site's order.
#[derive(Debug)]
struct Ordered {
    site: String,
    release: String,
    value: String,
    secret: String,
    is_held: bool,
}

fn set_secret(roster: &mut Roster, content: &str, plan: Option<RolloutPlan>) -> Result<(), String> {
    let earlier = roster.earlier_settings();
    let secrets = &mut roster.defaults.secrets;
    secrets.insert("token".to_owned(), content.to_owned());
    let named = Named {
        defaults: ["token".to_owned()].into(),
        ..Named::default()
    };
    roster.change_values(&earlier, &named, plan, NOW)
}

/// Rolls back as an owner who does not ask for old secrets.
fn roll_back(roster: &mut Roster, is_of_release: bool) -> Result<(), String> {
    let before = roster.clone();
    let undone = roster.roll_back(Rollback {
        is_of_release,
        ..Rollback::default()
    })?;
    if !roster.revived_secrets(&before).is_empty() {
        assert!(matches!(undone, Undone::Values(_)));
        return Err("it needs the old secrets".to_owned());
    }
    // What was set after the release stays, and only the release's own value goes.
    let last = before.changes.last();
    if is_of_release && last.is_some_and(|last| last.is_of_values() && last.names.contains("A")) {
        let value = &before.defaults.values["A"];
        assert!(value.starts_with("needs") || *value == roster.defaults.values["A"]);
    }
    Ok(())
}

impl World {
    fn new() -> Self {
        let mut roster = rolled_out();
        roster
            .sites
            .retain(|name, _| [FIRST, LATER, THIRD].contains(&name.as_str()));
        Self {
            roster,
            secrets_run: BTreeMap::new(),
            history: Vec::new(),
            untried: BTreeSet::new(),
            trial_sites: BTreeSet::new(),
        }
    }

    fn with_secret() -> Self {
        let mut world = Self::new();
        for release in world.roster.releases.values_mut() {
            let number = 1 + u8::from(release.name == "new");
            release.name = format!("shop.{number}.skep");
            release.secrets.insert("token".to_owned());
            let secrets = &mut release.sealed.secrets;
            secrets.insert("token".to_owned(), format!("of {}", release.name));
        }
        world.roster.settle(NOW).unwrap();
        world.report_all();
        world
    }

    fn ordered(&self, site: &str) -> Ordered {
        let member = &self.roster.sites[site];
        let job = member.release.as_ref().unwrap();
        let release = &self.roster.releases[&job.target];
        let mut deployment = member.deployment(release, self.roster.settings_of(member));
        Ordered {
            site: site.to_owned(),
            secret: deployment.secrets.remove("token").unwrap_or_default(),
            release: job.target.clone(),
            value: deployment.values["A"].clone(),
            is_held: job.is_held,
        }
    }

    fn all_ordered(&self) -> Vec<Ordered> {
        self.roster
            .sites
            .keys()
            .map(|site| self.ordered(site))
            .collect()
    }

    fn report_all(&mut self) {
        let sites: Vec<_> = self.roster.sites.keys().cloned().collect();
        for site in sites {
            let ordered = self.ordered(&site);
            if ordered.is_held {
                say(&mut self.roster, &site, JobState::Held, 0);
            } else {
                say(&mut self.roster, &site, JobState::Running, SOAK);
                self.untried.remove(&ordered.release);
                self.untried.remove(&ordered.value);
                self.secrets_run
                    .entry(site)
                    .or_default()
                    .push(ordered.secret);
            }
        }
    }

    fn apply(&mut self, verb: Verb) -> Result<(), String> {
        let word = self.history.len().to_string();
        self.history.push(verb);
        let roster = &mut self.roster;
        let mut release = roster.releases.values().next().unwrap().clone();
        release.name = format!("shop.1{word}.skep");
        if WITH_SECRETS.contains(&verb) {
            let secrets = &mut release.sealed.secrets;
            secrets.insert("token".to_owned(), format!("of {word}"));
        }
        roster.releases.insert(word.clone(), release);
        let plan = plan_of(&word, "ring=true");
        match verb {
            Verb::Release | Verb::ReleaseWithOwnSecret => roster.start(plan, NOW)?,
            Verb::ReleaseWithValue => set(roster, "", &format!("needs {word}"), Some(plan))?,
            Verb::SetInWaves => set(roster, "", &word, Some(plan_of("", "ring=true")))?,
            Verb::SetAtOnce => set(roster, "", &format!("urgent {word}"), None)?,
            Verb::Step => {
                self.report_all();
                self.roster.step(NOW);
            }
            Verb::Halt => roster.halt("by hand"),
            Verb::Rollback => roll_back(roster, false)?,
            Verb::RollbackRelease => roll_back(roster, true)?,
            Verb::ReleaseWithSecret => set_secret(roster, &word, Some(plan))?,
            Verb::SetSecretInWaves => set_secret(roster, &word, Some(plan_of("", "ring=true")))?,
            Verb::SetSecretAtOnce => set_secret(roster, &word, None)?,
            Verb::Fail if !roster.rollout.iter().any(Rollout::is_under_way) => {
                return Err("no rollout can fail".to_owned());
            }
            Verb::Fail => {
                say(roster, FIRST, JobState::Failed, 0);
                roster.step(NOW);
            }
            Verb::Add => roster.add(&format!("added{word}"), String::new(), Settings::default()),
            Verb::PinOrUnpin(site) if roster.sites[site].is_pinned => {
                roster.unpin_with_secrets(site, false)
            }
            Verb::PinOrUnpin(site) => roster.pin(site, None, false),
            Verb::SetOrUnset(site) if roster.sites[site].settings.values.is_empty() => {
                set(roster, site, "own", None)?;
                // A rollout of values ends if no site is left for its later waves.
                if roster.rollout.iter().all(|rollout| rollout.is_complete) {
                    self.untried.clear();
                }
            }
            Verb::SetOrUnset(site) => unset(roster, site),
        }
        self.untried.extend([format!("needs {word}"), word]);
        self.note_trial();
        self.roster.settle(NOW)
    }

    /// Notes the site that is alone in the latest open wave.
    fn note_trial(&mut self) {
        let Some(rollout) = &self.roster.rollout else {
            return;
        };
        let sites = self.roster.sites.iter();
        let wave: Vec<_> = sites
            .filter(|(_, member)| member.wave == Some(rollout.opened - 1))
            .collect();
        if let [(site, _)] = wave[..] {
            self.trial_sites.insert(site.clone());
            // Pinned and new sites get a value with the last wave, however small that is.
            if rollout.opened == rollout.waves {
                self.untried.clear();
            }
        }
    }

    /// Returns the rule that the orders break.
    fn fault_of_orders(&self) -> Option<&'static str> {
        let mut orders = self.all_ordered();
        orders.retain(|order| !order.is_held);
        let is_widespread = |word: &String| {
            let mut having = orders
                .iter()
                .filter(|order| order.release == *word || order.value == *word);
            having.clone().count() > 1
                && having.any(|order| !self.trial_sites.contains(&order.site))
        };
        let is_parted = |order: &Ordered| {
            ["old", "new"].contains(&order.release.as_str()) && order.value.starts_with("needs")
        };
        let is_revived = |order: &Ordered| {
            self.secrets_run
                .get(&order.site)
                .is_some_and(|run| run.contains(&order.secret) && run.last() != Some(&order.secret))
        };
        if orders.iter().any(is_revived) {
            Some("a replaced secret has come back")
        } else if self.untried.iter().any(is_widespread) {
            Some("an untried change has left the first wave")
        } else if orders.iter().any(is_parted) {
            Some("a value has gone without its release")
        } else {
            None
        }
    }

    /// Returns the rule that is broken now, or once cron has run for a while.
    fn fault(&self) -> Option<String> {
        let mut calm = self.clone();
        for _ in 0..3 {
            if let Some(fault) = calm.fault_of_orders() {
                return Some(format!("{fault}: {:?}", calm.all_ordered()));
            }
            calm.apply(Verb::Step).unwrap();
        }
        let common = calm.ordered(THIRD);
        let is_split = calm.roster.sites.iter().any(|(site, member)| {
            let own = calm.ordered(site);
            let value = member.settings.values.get("A").unwrap_or(&common.value);
            // A halt gives a new site the earlier release, and a rollback leaves it there.
            let is_left_behind = site.starts_with("added")
                && self.history.contains(&Verb::Halt)
                && self.history.last() != Some(&Verb::Add);
            !member.is_pinned
                && !is_left_behind
                && (own.release != common.release || own.value != *value || own.is_held)
        });
        let is_shown = calm.roster.is_halted();
        (is_split && !is_shown)
            .then(|| format!("the sites differ in silence: {:?}", calm.all_ordered()))
    }

    /// Returns the faults after this history, and after each of up to `length` verbs that begins so.
    fn explore(&self, verbs: &[Verb], length: usize) -> Vec<String> {
        if let Some(fault) = self.fault() {
            return vec![format!("{:?}: {fault}", self.history)];
        }
        let mut faults = Vec::new();
        if self.history.len() < length {
            for verb in verbs {
                let mut next = self.clone();
                if next.apply(*verb).is_ok() {
                    faults.extend(next.explore(verbs, length));
                }
            }
        }
        faults
    }
}

#[test]
fn no_five_commands_for_all_sites_break_a_rule() {
    let faults = World::new().explore(&FOR_ALL_SITES, 5);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_four_commands_with_pins_own_values_and_new_sites_break_a_rule() {
    let verbs = [&FOR_ALL_SITES[..], &FOR_ONE_SITE].concat();
    let faults = World::new().explore(&verbs, 4);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_four_commands_with_the_rollback_of_a_release_alone_break_a_rule() {
    let others = [Verb::RollbackRelease, Verb::SetOrUnset(LATER)];
    let faults = World::new().explore(&[&FOR_ALL_SITES[..], &others].concat(), 4);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_four_commands_bring_a_replaced_secret_back() {
    let faults = World::with_secret().explore(&WITH_SECRETS, 4);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn neither_a_halt_nor_the_end_of_a_pin_brings_a_replaced_secret_back() {
    use Verb::{Halt, PinOrUnpin, ReleaseWithOwnSecret, ReleaseWithSecret, Step};
    for start in [
        [ReleaseWithOwnSecret, Step, Halt],
        [ReleaseWithOwnSecret, PinOrUnpin(FIRST), Step],
        [ReleaseWithSecret, Step, PinOrUnpin(FIRST)],
    ] {
        let mut world = World::with_secret();
        for verb in start {
            world.apply(verb).unwrap();
        }
        let faults = world.explore(&WITH_SECRETS, 5);
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }
}
