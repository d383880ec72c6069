//! Keeps a secret that was replaced from coming back, because it may have been revoked.
//!
//! The rule: a site that goes back to an earlier release keeps each secret that its order had, unless
//! the owner asks for the old ones, or the release that it leaves has never worked. To undo a change of values is to bring its secrets back, so the
//! owner must ask for that too.

use super::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most earlier contents of one secret that are remembered.
const REPLACED_MAX: usize = 16;

/// Contents in base64, by their keys.
type Secrets = BTreeMap<String, String>;
/// The names of sites, by the key of a secret.
pub type SitesBySecret = BTreeMap<String, Vec<String>>;

/// A secret that an order has in place of those that it has replaced, wherever they come from.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeptSecret {
    /// In base64.
    pub(super) newest: String,
    /// The checksums of the earlier contents.
    replaced: Vec<u32>,
}

/// By their keys.
pub type KeptSecrets = BTreeMap<String, KeptSecret>;

/// The secrets that a site has, with those that only another release would use.
#[derive(Default)]
struct Present {
    all: Secrets,
    /// Those that it would have if none were set.
    of_release: Secrets,
}

fn checksum(content: &str) -> u32 {
    crc32c::crc32c(content.as_bytes())
}

impl KeptSecret {
    fn replaces(&self, content: &str) -> bool {
        self.replaced.contains(&checksum(content))
    }

    fn prefer(&mut self, newest: &str, replaced: &str) {
        let earlier = std::mem::replace(&mut self.newest, newest.to_owned());
        for content in [earlier.as_str(), replaced] {
            if !content.is_empty() && !self.replaces(content) {
                self.replaced.push(checksum(content));
            }
        }
        self.replaced.retain(|other| *other != checksum(newest));
        let excess = self.replaced.len().saturating_sub(REPLACED_MAX);
        self.replaced.drain(..excess);
    }
}

impl Release {
    /// Returns the number that ends its name, as in `shop.7.skep`.
    pub fn number(&self) -> Option<u64> {
        let stem = self.name.strip_suffix(".skep")?;
        stem.rsplit('.').next()?.parse().ok()
    }

    /// Returns `None` unless both have numbers.
    pub fn is_before(&self, other: &Self) -> Option<bool> {
        Some(self.number()? < other.number()?)
    }

    /// Returns what its bundle, its project and a site's `settings` offer. The later one wins.
    fn offered_secrets(&self, settings: &Settings) -> Secrets {
        let mut secrets = self.bundled_secrets.clone();
        secrets.extend(self.sealed.secrets.clone());
        secrets.extend(settings.secrets.clone());
        secrets
    }
}

impl Member {
    pub(super) fn has_failed_job(&self) -> bool {
        let status = self.status(Kind::Release);
        status.is_some_and(|status| status.state == JobState::Failed)
    }

    /// Returns the secrets that the site gets in place of those that a release and `settings` offer.
    pub fn kept_with(&self, release: &Release, settings: &Settings) -> Secrets {
        let mut secrets = Secrets::new();
        if self.kept_secrets.is_empty() {
            return secrets;
        }
        for (key, offered) in release.offered_secrets(settings) {
            if let Some(kept) = self.kept_secrets.get(&key)
                && kept.replaces(&offered)
            {
                secrets.insert(key, kept.newest.clone());
            }
        }
        secrets
    }

    /// Returns the secrets that the site has with this release and these settings.
    fn secrets_with(&self, release: &Release, settings: &Settings) -> Secrets {
        let mut secrets = release.offered_secrets(settings);
        secrets.extend(self.kept_with(release, settings));
        secrets
    }

    /// Returns what the site's order has with this release and these settings.
    pub fn deployment(&self, release: &Release, mut settings: Settings) -> Deployment {
        let kept = self.kept_with(release, &settings);
        settings.secrets.extend(kept);
        release.deployment(settings)
    }

    /// Applies the rule to a site that a halt sends to `target`, which may be older than what it runs.
    pub(super) fn keep_running_secrets(
        &mut self,
        releases: &BTreeMap<String, Release>,
        target: &str,
    ) {
        let running = self.running().and_then(|digest| releases.get(digest));
        if let Some((running, next)) = running.zip(releases.get(target))
            && next.is_before(running) == Some(true)
        {
            let none = Settings::default();
            let present = self.secrets_with(running, &none);
            self.keep(&present, &next.offered_secrets(&none), true);
        }
    }

    /// The release's own secrets count too, because those that hide them may be unset later.
    fn keep_all(
        &mut self,
        present: &Present,
        release: &Release,
        settings: &Settings,
        is_going_back: bool,
    ) {
        let own = release.offered_secrets(&Settings::default());
        self.keep(&present.of_release, &own, is_going_back);
        self.keep(
            &present.all,
            &release.offered_secrets(settings),
            is_going_back,
        );
    }

    /// Keeps the `present` secrets in place of those that are `offered`. Without `is_going_back`, an
    /// offer counts as new unless the site is known to have replaced it.
    fn keep(&mut self, present: &Secrets, offered: &Secrets, is_going_back: bool) {
        for (key, offered) in offered {
            let kept = self.kept_secrets.get(key);
            let is_replaced = kept.is_some_and(|kept| kept.replaces(offered));
            if let Some(present) = present.get(key)
                && (is_replaced || is_going_back && present != offered)
            {
                let kept = self.kept_secrets.entry(key.clone()).or_default();
                kept.prefer(present, offered);
            }
        }
    }
}

impl Roster {
    fn secrets_at(&self, name: &str) -> Present {
        let Some(member) = self.sites.get(name) else {
            return Present::default();
        };
        let Some(release) = member.release_in(&self.releases) else {
            return Present::default();
        };
        Present {
            all: member.secrets_with(release, &self.settings_of(member)),
            of_release: member.secrets_with(release, &Settings::default()),
        }
    }

    /// Returns the keys of the secrets that the latest release has replaced, and that a pinned site
    /// still has. They may have been revoked.
    pub fn outdated_secrets(&self, member: &Member) -> Vec<String> {
        let rollout = self.rollout.as_ref();
        let rolled_out = rollout.and_then(|rollout| self.releases.get(&rollout.target));
        let latest = rolled_out.or_else(|| self.releases.get(self.common_release.as_ref()?));
        let own = member
            .release_in(&self.releases)
            .filter(|_| member.is_pinned);
        let Some((own, latest)) = own.zip(latest) else {
            return Vec::new();
        };
        if latest.is_before(own) == Some(true) {
            return Vec::new();
        }
        let settings = self.settings_of(member);
        let newest = member.secrets_with(latest, &settings);
        let mut present = member.secrets_with(own, &settings);
        present.retain(|key, content| newest.get(key).is_some_and(|new| new != content));
        present.into_keys().collect()
    }

    /// Returns the releases that have failed at some site, and that none runs. Their secrets may be
    /// the cause, and have replaced nothing.
    fn unproven_releases(&self) -> BTreeSet<String> {
        let members = || self.sites.values();
        let failed = members().filter(|member| member.has_failed_job());
        let mut unproven: BTreeSet<_> = failed
            .filter_map(|member| Some(member.release.as_ref()?.target.clone()))
            .collect();
        for running in members().filter_map(Member::running) {
            unproven.remove(running);
        }
        unproven
    }

    /// Returns the secrets that a site keeps if it goes back.
    fn proven_secrets_at(&self, name: &str, unproven: &BTreeSet<String>) -> Present {
        let member = self.sites.get(name);
        let Some(member) = member.filter(|member| {
            member
                .release
                .iter()
                .any(|job| unproven.contains(&job.target))
        }) else {
            return self.secrets_at(name);
        };
        let none = Settings::default();
        let running = member
            .running()
            .and_then(|digest| self.releases.get(digest));
        let mut present = Present::default();
        if let Some(running) = running {
            present.of_release = member.secrets_with(running, &none);
        }
        present
    }

    /// Has each site keep the secrets that it had `before` a release was undone.
    pub(super) fn keep_secrets_of(&mut self, before: &Self) {
        let unproven = before.unproven_releases();
        let mut sites = std::mem::take(&mut self.sites);
        for (name, member) in &mut sites {
            if let Some(release) = member.release_in(&self.releases) {
                let settings = self.settings_of(member);
                member.keep_all(
                    &before.proven_secrets_at(name, &unproven),
                    release,
                    &settings,
                    true,
                );
            }
        }
        self.sites = sites;
        self.keep_secrets_for_new_sites();
    }

    /// Applies the rule to sites that are about to be given the release `target`, by a pin or a rollout.
    pub fn prepare_secrets(&mut self, names: &[String], target: &str, gives_old: bool) {
        let Some(release) = self.releases.get(target).cloned() else {
            return;
        };
        let unproven = self.unproven_releases();
        for name in names {
            let present = self.proven_secrets_at(name, &unproven);
            let settings = self.sites.get(name).map(|member| self.settings_of(member));
            let settings = settings.unwrap_or_default();
            let Some(member) = self.sites.get_mut(name) else {
                continue;
            };
            if gives_old {
                member.kept_secrets.clear();
                continue;
            }
            let Some(given) = member.release_in(&self.releases) else {
                continue;
            };
            // A site that still runs the target returns to it from a release that it has not finished.
            let is_going_back = member.running() == Some(target)
                || release
                    .is_before(given)
                    .unwrap_or(member.previous_release.as_deref() == Some(target));
            member.keep_all(&present, &release, &settings, is_going_back);
        }
        self.keep_secrets_for_new_sites();
    }

    /// Like [`Self::unpin`], which may send the site back to the release of the others.
    pub fn unpin_with_secrets(&mut self, name: &str, gives_old: bool) {
        let mut trial = self.clone();
        trial.unpin(name);
        if let Some(job) = trial.sites.remove(name).and_then(|member| member.release) {
            self.prepare_secrets(&[name.to_owned()], &job.target, gives_old);
        }
        self.unpin(name);
    }

    /// A new site gets a newer secret once all others have it. Until then it is untried.
    fn keep_secrets_for_new_sites(&mut self) {
        let mut others = self.sites.values().filter(|member| !member.is_pinned);
        let Some(first) = others.next() else {
            return;
        };
        let mut common = first.kept_secrets.clone();
        for member in others {
            common.retain(|key, kept| {
                let own = member.kept_secrets.get(key);
                own.is_some_and(|own| own.newest == kept.newest)
            });
        }
        self.kept_secrets = common;
    }

    /// Gives a site that joins the others the secrets that all of them keep.
    pub(super) fn share_kept_secrets(&self, member: &mut Member) {
        for (key, kept) in &self.kept_secrets {
            let own = member.kept_secrets.entry(key.clone());
            own.or_insert_with(|| kept.clone());
        }
    }

    /// An owner who sets a secret by name means that content, even if it was once replaced.
    pub(super) fn accept_named_secrets(&mut self, named: &Named) {
        let accept = |kept: &mut KeptSecrets, key: &String, settings: &Settings| {
            if let Some((kept, content)) = kept.get_mut(key).zip(settings.secrets.get(key)) {
                kept.replaced.retain(|other| *other != checksum(content));
            }
        };
        for key in &named.defaults {
            accept(&mut self.kept_secrets, key, &self.defaults);
            for member in self.sites.values_mut() {
                accept(&mut member.kept_secrets, key, &self.defaults);
            }
        }
        for (name, member) in &mut self.sites {
            for key in named.own.get(name).into_iter().flatten() {
                accept(&mut member.kept_secrets, key, &member.settings);
            }
        }
    }

    /// Like [`Self::revived_secrets`], once all waves have opened.
    pub fn uncovered_secrets(&self, before: &Self) -> SitesBySecret {
        let mut after = self.clone();
        for member in after.sites.values_mut() {
            member.withheld = Withheld::default();
        }
        after.revived_secrets(before)
    }

    /// Returns the secrets that have other contents than `before` a rollback.
    pub fn revived_secrets(&self, before: &Self) -> SitesBySecret {
        let mut revived = SitesBySecret::new();
        for name in self.sites.keys() {
            // Such a site has returned to its earlier secrets by itself.
            if before.sites.get(name).is_some_and(Member::has_failed_job) {
                continue;
            }
            let present = before.secrets_at(name).all;
            for (key, content) in self.secrets_at(name).all {
                if present.get(&key).is_some_and(|own| *own != content) {
                    revived.entry(key).or_default().push(name.clone());
                }
            }
        }
        revived
    }
}
