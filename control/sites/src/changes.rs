//! Records what `sites rollback` needs to undo each of the last commands.

use super::values::Edits;
use super::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most changes that `sites rollback` can undo, one after the other.
const CHANGES_MAX: usize = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ChangeKind {
    #[default]
    Values,
    ValuesInWaves,
    Release,
    /// An upgrade or an OS release. Neither can be taken back from a site that has it.
    Upgrade,
}

/// What `sites rollback` needs to undo one command.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Change {
    pub(super) kind: ChangeKind,
    /// The values and secrets that the command named.
    pub(super) names: BTreeSet<String>,
    /// These restore the defaults, and the sites' own settings.
    pub(super) defaults: Edits,
    pub(super) own: BTreeMap<String, Edits>,
    /// What was withheld from each site, and from new sites.
    withheld: BTreeMap<String, Edits>,
    withheld_from_new: Edits,
    /// Of a release that came with values: these give a site with an earlier release its earlier ones.
    #[serde(skip_serializing_if = "Edits::is_empty")]
    pub(super) for_earlier_releases: Edits,
}

impl Change {
    pub(super) fn is_of_values(&self) -> bool {
        matches!(self.kind, ChangeKind::Values | ChangeKind::ValuesInWaves)
    }

    pub(super) fn is_release(&self) -> bool {
        self.kind == ChangeKind::Release
    }

    pub(super) fn has_edits(&self) -> bool {
        !self.defaults.is_empty() || !self.own.is_empty()
    }

    /// Returns the values that some site lacked before it.
    pub(super) fn withheld_names(&self) -> BTreeSet<&str> {
        self.withheld.values().flat_map(Edits::names).collect()
    }

    /// Returns whether it names a value that was on its way.
    pub(super) fn overtakes_rollout(&self) -> bool {
        let mut withheld = self.withheld_names().into_iter();
        withheld.any(|name| self.names.contains(name))
    }

    /// Has its rollback treat a site that is added later as it would have treated a new one.
    pub(super) fn add_site(&mut self, name: &str, own: &Settings) {
        let mut lacking = self.withheld_from_new.clone();
        lacking.retain(|value| !own.has(value));
        if !lacking.is_empty() {
            self.withheld.insert(name.to_owned(), lacking);
        }
    }

    /// Has its rollback also undo the values of an abandoned release, with the edits `undo`.
    pub(super) fn absorb_release(&mut self, undo: Edits) {
        let names: BTreeSet<_> = undo.names().map(str::to_owned).collect();
        for edits in self
            .withheld
            .values_mut()
            .chain([&mut self.withheld_from_new])
        {
            edits.retain(|name| !names.contains(name));
        }
        self.for_earlier_releases.append(undo.clone());
        self.defaults.append(undo);
        self.names.extend(names);
    }

    /// Returns the values and the sites that it concerns.
    pub(super) fn describe(&self) -> String {
        let names: Vec<_> = self.names.iter().map(String::as_str).collect();
        let sites: Vec<_> = self.own.keys().map(String::as_str).collect();
        match sites[..] {
            [] => format!("the change of {}", some_of(&names)),
            _ => format!("the change of {} at {}", some_of(&names), some_of(&sites)),
        }
    }
}

impl Roster {
    /// Returns a change that has edited no setting.
    pub(super) fn new_change(&self, kind: ChangeKind) -> Change {
        let sites = self.sites.iter();
        let lagging = sites.filter(|(_, member)| !member.withheld.present.is_empty());
        let withheld =
            lagging.map(|(name, member)| (name.clone(), member.withheld.present.clone()));
        Change {
            kind,
            withheld: withheld.collect(),
            withheld_from_new: self.withheld_from_new.present.clone(),
            ..Change::default()
        }
    }

    pub(super) fn record(&mut self, change: Change) {
        self.count_of_changes += 1;
        // A command that only hurries or retries the last change is part of it, so one rollback undoes both.
        let is_repeated = |last: &Change| {
            last.kind == ChangeKind::ValuesInWaves && change.names.is_subset(&last.names)
        };
        if change.is_of_values()
            && !change.has_edits()
            && self.changes.last().is_some_and(is_repeated)
        {
            return;
        }
        // The bundles before the last are not kept, so a rollback leads past a release only to the
        // values that this release has taken along.
        if change.kind == ChangeKind::Release {
            let withheld = change.withheld_names();
            let is_taken_along = |earlier: &Change| {
                earlier.kind == ChangeKind::ValuesInWaves
                    && earlier
                        .names
                        .iter()
                        .all(|name| withheld.contains(name.as_str()))
            };
            let last = self.changes.drain(..).rfind(is_taken_along);
            self.changes.extend(last);
        }
        if self.changes.len() == CHANGES_MAX {
            // The change that is forgotten may be the one that has replaced a release's value.
            if self.changes[0].is_release() {
                self.changes[0].for_earlier_releases = self.for_earlier_releases();
            }
            self.changes
                .remove(usize::from(self.changes[0].is_release()));
        }
        self.changes.push(change);
    }

    /// Returns the edits that undo the last release's values, except those that were set again since.
    pub(super) fn for_earlier_releases(&self) -> Edits {
        let mut changes = self
            .changes
            .iter()
            .skip_while(|change| !change.is_release());
        let mut edits = changes
            .next()
            .map(|release| release.for_earlier_releases.clone())
            .unwrap_or_default();
        for later in changes.filter(|later| later.own.is_empty()) {
            edits.retain(|name| !later.names.contains(name));
        }
        edits
    }

    /// Restores the values and secrets that were in force before a change.
    pub(super) fn undo_values(&mut self, mut change: Change) {
        change.defaults.apply(&mut self.defaults);
        let from_new = std::mem::take(&mut change.withheld_from_new);
        self.withheld_from_new.restore(&change, from_new);
        for (name, member) in &mut self.sites {
            if let Some(undo) = change.own.get(name) {
                undo.apply(&mut member.settings);
                member
                    .withheld
                    .give_named(|value| undo.names().any(|own| own == value));
            }
            let before = change.withheld.remove(name).unwrap_or_default();
            member.withheld.restore(&change, before);
        }
        self.count_of_changes += 1;
    }
}
