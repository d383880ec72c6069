//! Changes the sites' values and secrets, at once or in waves.
//!
//! The roster's settings are always the newest. A site whose wave has not opened has the earlier
//! values *withheld*: they replace the newest in its order.
//!
//! Invariant: a site's order has a withheld value only until a rollout opens that site's wave.

use super::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

type Table = BTreeMap<String, String>;
/// `None` removes the name.
type TableEdits = BTreeMap<String, Option<String>>;

/// Turns one set of values and secrets into another.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Edits {
    values: TableEdits,
    secrets: TableEdits,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Withheld {
    /// Turns the newest values into those that the site is to have.
    pub(super) present: Edits,
    /// The same before its wave opened. A halt returns to it.
    earlier: Edits,
}

/// The settings as they were before a command edited them.
pub struct EarlierSettings {
    defaults: Settings,
    own: BTreeMap<String, Settings>,
}

/// The names of the values and secrets that a command sets or removes.
#[derive(Default)]
pub struct Named {
    pub defaults: BTreeSet<String>,
    pub own: BTreeMap<String, BTreeSet<String>>,
}

fn table_edits(from: &Table, to: &Table) -> TableEdits {
    let names = from.keys().chain(to.keys());
    let different = names.filter(|name| from.get(*name) != to.get(*name));
    different
        .map(|name| (name.clone(), to.get(name).cloned()))
        .collect()
}

fn edit_table(table: &mut Table, edits: &TableEdits) {
    for (name, content) in edits {
        match content {
            Some(content) => table.insert(name.clone(), content.clone()),
            None => table.remove(name),
        };
    }
}

impl Edits {
    fn between(from: &Settings, to: &Settings) -> Self {
        Self {
            values: table_edits(&from.values, &to.values),
            secrets: table_edits(&from.secrets, &to.secrets),
        }
    }

    pub(super) fn apply(&self, settings: &mut Settings) {
        edit_table(&mut settings.values, &self.values);
        edit_table(&mut settings.secrets, &self.secrets);
    }

    /// Copies the values and secrets that these edits name, and returns their names.
    fn redo(&self, from: &Settings, to: &mut Settings) -> BTreeSet<String> {
        let mut edits = Self::between(to, from);
        edits
            .values
            .retain(|name, _| self.values.contains_key(name));
        edits
            .secrets
            .retain(|key, _| self.secrets.contains_key(key));
        edits.apply(to);
        self.names().map(str::to_owned).collect()
    }

    pub(super) fn append(&mut self, other: Self) {
        self.values.extend(other.values);
        self.secrets.extend(other.secrets);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.secrets.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let names = self.values.keys().chain(self.secrets.keys());
        names.map(String::as_str)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&String) -> bool) {
        self.values.retain(|name, _| is_kept(name));
        self.secrets.retain(|name, _| is_kept(name));
    }

    fn secrets(&self) -> impl Iterator<Item = (&String, &String)> {
        let secrets = self.secrets.iter();
        secrets.filter_map(|(name, content)| Some((name, content.as_ref()?)))
    }
}

impl Withheld {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub fn names(&self) -> Vec<&str> {
        self.present.names().collect()
    }

    pub(super) fn give(&mut self) {
        self.earlier = std::mem::take(&mut self.present);
    }

    pub(super) fn take_back(&mut self) {
        if !self.earlier.is_empty() {
            self.present = std::mem::take(&mut self.earlier);
        }
    }

    pub(super) fn forget_earlier(&mut self) {
        self.earlier = Edits::default();
    }

    /// Has the site take the newest of these values, also after a halt.
    pub(super) fn give_named(&mut self, is_named: impl Fn(&String) -> bool) {
        self.present.retain(|name| !is_named(name));
        self.earlier.retain(|name| !is_named(name));
    }

    /// Returns what a new site lacks, which has the settings `own`.
    pub(super) fn for_new_site(&self, own: &Settings) -> Self {
        let mut withheld = self.clone();
        withheld.give_named(|name| own.has(name));
        withheld
    }

    pub(super) fn restore(&mut self, change: &Change, mut before: Edits) {
        if change.kind == ChangeKind::Values {
            // A rollout may have given the other values since.
            before.retain(|name| change.names.contains(name));
            self.present.append(before);
        } else {
            self.present = before;
            self.forget_earlier();
        }
    }
}

impl Release {
    fn uses(&self, name: &str) -> bool {
        self.variables.contains(name) || self.secrets.contains(name)
    }
}

impl Member {
    pub(super) fn release_in<'a>(
        &self,
        releases: &'a BTreeMap<String, Release>,
    ) -> Option<&'a Release> {
        releases.get(&self.release.as_ref()?.target)
    }
}

impl Settings {
    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name) || self.secrets.contains_key(name)
    }

    /// Returns the names of its values and secrets.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.values.keys().chain(self.secrets.keys())
    }
}

impl Roster {
    pub fn earlier_settings(&self) -> EarlierSettings {
        let sites = self.sites.iter();
        let own = sites.map(|(name, member)| (name.clone(), member.settings.clone()));
        EarlierSettings {
            defaults: self.defaults.clone(),
            own: own.collect(),
        }
    }

    /// Delivers the values and secrets that a command has edited since `earlier`: at once, or with
    /// the rollout `plan`. A plan without a target leaves each site its release.
    ///
    /// # Errors
    /// The rollout cannot start.
    pub fn change_values(
        &mut self,
        earlier: &EarlierSettings,
        named: &Named,
        plan: Option<RolloutPlan>,
        now: i64,
    ) -> Result<(), String> {
        self.accept_named_secrets(named);
        let change = self.change_since(earlier, named);
        self.deliver(change, earlier, named, plan, now)
    }

    /// Has each site that has failed try again, if a command has named a value or a secret that it
    /// gets. The site has returned to its earlier ones, although its order is as the command wants.
    /// Returns their names.
    pub fn retry_named(&mut self, named: &Named) -> Vec<String> {
        let mut retried = Vec::new();
        for (site, member) in &mut self.sites {
            let release = member.release_in(&self.releases);
            let gets_default = |name: &String| {
                !member.settings.has(name) && release.is_some_and(|own| own.uses(name))
            };
            let is_named = named.own.contains_key(site) || named.defaults.iter().any(gets_default);
            if is_named && member.has_failed_job() {
                member.retry_failed_release();
                retried.push(site.clone());
            }
        }
        retried
    }

    /// Returns the record that undoes the edits since `earlier`.
    fn change_since(&self, earlier: &EarlierSettings, named: &Named) -> Change {
        let mut change = self.new_change(ChangeKind::Values);
        change.names = named.own.values().flatten().cloned().collect();
        change.names.extend(named.defaults.iter().cloned());
        change.defaults = Edits::between(&self.defaults, &earlier.defaults);
        for (name, before) in &earlier.own {
            let own = self.sites.get(name).map(|member| &member.settings);
            let undo = own.map(|own| Edits::between(own, before));
            change.own.extend(
                undo.filter(|undo| !undo.is_empty())
                    .map(|undo| (name.clone(), undo)),
            );
        }
        change
    }

    /// Makes a change again that was undone. `after` is the roster that had it as its last one.
    pub(super) fn redo_values(&mut self, undone: &Change, after: &Self) -> Result<(), String> {
        let earlier = self.earlier_settings();
        let mut named = Named {
            defaults: undone.defaults.redo(&after.defaults, &mut self.defaults),
            ..Named::default()
        };
        for (site, undo) in &undone.own {
            if let Some((member, later)) = self.sites.get_mut(site).zip(after.sites.get(site)) {
                let names = undo.redo(&later.settings, &mut member.settings);
                named.own.insert(site.clone(), names);
            }
        }
        let mut change = self.change_since(&earlier, &named);
        if undone.kind == ChangeKind::Values {
            return self.deliver(change, &earlier, &named, None, 0);
        }
        // Only the sites that its waves have reached get it again.
        self.withhold(&earlier);
        let give = |withheld: &mut Withheld, later: &Withheld| {
            let lacking = later.names();
            withheld.give_named(|name| {
                undone.names.contains(name) && !lacking.contains(&name.as_str())
            });
        };
        give(&mut self.withheld_from_new, &after.withheld_from_new);
        for (member, later) in self.sites.values_mut().zip(after.sites.values()) {
            give(&mut member.withheld, &later.withheld);
        }
        change.kind = ChangeKind::ValuesInWaves;
        change.names.clone_from(&undone.names);
        self.record(change);
        Ok(())
    }

    fn deliver(
        &mut self,
        mut change: Change,
        earlier: &EarlierSettings,
        named: &Named,
        plan: Option<RolloutPlan>,
        now: i64,
    ) -> Result<(), String> {
        let Some(plan) = plan else {
            self.give_at_once(named);
            self.follow_own_values(earlier, &change);
            let mut changes = self.changes.iter();
            let is_correction = changes
                .rfind(|last| last.kind == ChangeKind::ValuesInWaves)
                .is_some_and(|last| last.own.is_empty() && last.names.is_subset(&named.defaults));
            let is_overtaking = change.overtakes_rollout();
            // A rollout of values ends once it has nothing left to give.
            let is_spent = |own: &Rollout| {
                own.is_of_values() && (is_overtaking || is_correction || own.is_complete)
            };
            if self.rollout.as_ref().is_some_and(is_spent) && self.withheld_names().is_empty() {
                self.resume_interrupted();
                self.release_holds();
            }
            // A command that has changed nothing must not hide the one before it from a rollback.
            if is_overtaking || change.has_edits() {
                self.record(change);
            }
            return Ok(());
        };
        self.withhold(earlier);
        if !plan.target.is_empty() {
            change.kind = ChangeKind::Release;
            change.for_earlier_releases = self.withheld_from_new.present.clone();
            change
                .for_earlier_releases
                .retain(|name| named.defaults.contains(name));
            return self.start_change(plan, change, now);
        }
        if self
            .sites
            .values()
            .any(|member| !member.withheld.present.is_empty())
        {
            change.kind = ChangeKind::ValuesInWaves;
            return self.start_change(plan, change, now);
        }
        // No site's order changes, so there is nothing that a wave could try.
        self.withheld_from_new = Withheld::default();
        if change.has_edits() {
            self.record(change);
        }
        Ok(())
    }

    fn give_at_once(&mut self, named: &Named) {
        self.withheld_from_new
            .give_named(|name| named.defaults.contains(name));
        for (site, member) in &mut self.sites {
            let own = named.own.get(site);
            member.withheld.give_named(|name| {
                let is_default = named.defaults.contains(name) && !member.settings.has(name);
                is_default || own.is_some_and(|own| own.contains(name))
            });
        }
    }

    /// Corrects the part in the rollout of each site whose own values `change` has edited.
    fn follow_own_values(&mut self, earlier: &EarlierSettings, change: &Change) {
        let Some(rollout) = self.rollout.as_ref().filter(|own| !own.has_reached_all()) else {
            return;
        };
        let on_trial = change.withheld_names();
        for (site, undo) in &change.own {
            let Some(member) = self.sites.get_mut(site) else {
                continue;
            };
            if member.wave.is_none_or(|wave| wave >= rollout.opened) {
                // A site that returns to a default gets the one that has passed its waves.
                let mut passed = self
                    .withheld_from_new
                    .for_new_site(&member.settings)
                    .present;
                passed.retain(|name| undo.names().any(|edited| edited == name));
                member.withheld.present.append(passed);
            } else if rollout.is_of_values() {
                let mut before = earlier.defaults.clone();
                before.merge(earlier.own.get(site).unwrap_or(&member.settings));
                let mut after = self.defaults.clone();
                after.merge(&member.settings);
                // A site that no longer runs the value on trial proves nothing about it.
                if Edits::between(&before, &after)
                    .names()
                    .any(|name| on_trial.contains(name))
                {
                    member.wave = None;
                }
            }
        }
    }

    /// Keeps each site's order as it was with the `earlier` settings.
    fn withhold(&mut self, earlier: &EarlierSettings) {
        let withhold = |withheld: &mut Withheld, newest: Settings, mut before: Settings| {
            withheld.present.apply(&mut before);
            withheld.present = Edits::between(&newest, &before);
            withheld.forget_earlier();
        };
        withhold(
            &mut self.withheld_from_new,
            self.defaults.clone(),
            earlier.defaults.clone(),
        );
        for (name, member) in &mut self.sites {
            let mut newest = self.defaults.clone();
            newest.merge(&member.settings);
            let mut before = earlier.defaults.clone();
            before.merge(earlier.own.get(name).unwrap_or(&member.settings));
            withhold(&mut member.withheld, newest, before);
            // A site on which a value has no effect would pass a wave without trying it.
            let release = member.release_in(&self.releases);
            member
                .withheld
                .present
                .retain(|name| release.is_some_and(|own| own.uses(name)));
        }
    }

    /// Withholds the values of an unfinished release from each site that has an earlier release,
    /// however it came to that. They may not work with it.
    pub(super) fn keep_values_with_release(&mut self) {
        let is_unfinished = |own: &&Rollout| own.is_of_release() && !own.has_reached_all();
        let Some(rollout) = self.rollout.as_ref().filter(is_unfinished) else {
            return;
        };
        let mut edits = self.for_earlier_releases();
        // A site that has been given a release's secret keeps it.
        edits.secrets.clear();
        let is_earlier = |job: &Assignment| {
            job.target != rollout.target && !rollout.abandoned.contains(&job.target)
        };
        for member in self.sites.values_mut() {
            // A halt may return a pinned site to the earlier release too.
            let is_left_out = member.is_pinned && rollout.halt.is_none();
            if is_left_out || !member.release.as_ref().is_some_and(is_earlier) {
                continue;
            }
            let release = member.release_in(&self.releases);
            let mut own = edits.clone();
            own.retain(|name| {
                !member.settings.has(name) && release.is_some_and(|own| own.uses(name))
            });
            member.withheld.present.append(own);
        }
    }

    /// Returns the pinned sites that the rollout would give a value without the release that it came with.
    fn pinned_in_the_way(&self) -> Vec<String> {
        let rollout = self.rollout.as_ref();
        let Some(rollout) = rollout.filter(|own| own.is_of_release() && own.halt.is_none()) else {
            return Vec::new();
        };
        let of_release = self.for_earlier_releases().values;
        let sites = self.sites.iter().filter(|(_, member)| {
            let mut lacking = member.withheld.present.values.keys();
            member.is_pinned
                && member
                    .release
                    .iter()
                    .any(|job| job.target != rollout.target)
                && lacking.any(|name| of_release.contains_key(name))
        });
        sites.map(|(name, _)| name.clone()).collect()
    }

    /// Refuses to give a pinned site a value of another release, which may not work with its own.
    pub(super) fn check_pins(&self) -> Result<(), String> {
        let sites = self.pinned_in_the_way();
        let names: Vec<_> = sites.iter().map(String::as_str).collect();
        if names.is_empty() {
            return Ok(());
        }
        let of_release = self.for_earlier_releases().values;
        let values: Vec<_> = of_release.keys().map(String::as_str).collect();
        Err(format!(
            "with a pin, {} would get the new {} without the release that it came with: first give each \
             such site its own value with \"skep sites set DIR SITE NAME=VALUE\", or do without the pin",
            some_of(&names),
            some_of(&values)
        ))
    }

    /// Returns the next wave's sites that would get a default that no site of the open waves runs,
    /// because each of those has its own value.
    pub(super) fn next_with_untried_value(&self, rollout: &Rollout) -> Vec<(&String, &Member)> {
        for value in self.withheld_from_new.present.names() {
            let mut users: Vec<_> = self.sites.iter().collect();
            users.retain(|(_, member)| {
                let coming = self.releases.get(&rollout.target);
                let release = coming.or(member.release_in(&self.releases));
                !member.settings.has(value) && release.is_some_and(|own| own.uses(value))
            });
            let mut waves = users.iter().filter_map(|(_, member)| member.wave);
            let is_tried = waves.any(|wave| wave < rollout.opened);
            users.retain(|(_, member)| member.wave == Some(rollout.opened));
            if !is_tried && users.len() > 1 {
                return users;
            }
        }
        Vec::new()
    }

    /// Gives the newest values to each site that the rollout has reached. Its last wave also reaches
    /// the pinned sites, which would otherwise keep a revoked secret for ever.
    pub(super) fn give_values(&mut self) {
        let rollout = self.rollout.as_ref();
        let Some(rollout) = rollout.filter(|own| own.kind == Kind::Release && own.halt.is_none())
        else {
            return;
        };
        let is_last = rollout.opened == rollout.waves;
        // These keep their values, by which `check_pins` finds them.
        let in_the_way = self.pinned_in_the_way();
        let reached = self
            .sites
            .iter_mut()
            .filter(|(name, _)| !in_the_way.contains(name))
            .map(|(_, member)| member)
            .filter(|member| is_last || member.wave.is_some_and(|wave| wave < rollout.opened))
            .map(|member| &mut member.withheld);
        for withheld in reached.chain(is_last.then_some(&mut self.withheld_from_new)) {
            if !withheld.present.is_empty() {
                withheld.give();
            }
        }
    }

    /// Returns the names of the values that some site does not have yet.
    pub fn withheld_names(&self) -> Vec<&str> {
        let members = self.sites.values();
        let names = members.flat_map(|member| member.withheld.present.names());
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns each secret that a site has or may get, in base64, with its key and its site. That of
    /// a default is empty.
    pub fn all_secrets(&self) -> impl Iterator<Item = [&str; 3]> {
        let defaults = self.defaults.secrets.iter();
        let defaults = defaults.chain(self.releases.values().flat_map(|own| &own.sealed.secrets));
        let defaults = defaults.map(|(key, content)| [content.as_str(), key, ""]);
        let own = self.sites.iter().flat_map(|(site, member)| {
            let secrets = member.settings.secrets.iter();
            let secrets = secrets.chain(member.withheld.present.secrets());
            let kept = member.kept_secrets.iter();
            let secrets = secrets.chain(kept.map(|(key, kept)| (key, &kept.newest)));
            secrets.map(move |(key, content)| [content.as_str(), key, site])
        });
        defaults.chain(own)
    }
}
