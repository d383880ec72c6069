//! The *roster*: all that the owner knows and wants of the sites of one channel. Every file in the
//! channel follows from it, so a command that is killed loses nothing but its own change.

use super::*;
use serde::{Deserialize, Serialize};
use skep_model::os::{OsRelease, Profile};
use skep_model::{Labels, UpgradeSpec};
use std::collections::{BTreeMap, BTreeSet};

/// The longest name of a site, in bytes.
const NAME_BYTES_MAX: usize = 63;
/// How often a site polls unless its owner says otherwise, in seconds.
const POLL_SECONDS_DEFAULT: u64 = 900;
/// Windows keeps these names, and those of its ports, for devices.
const DEVICE_NAMES: [&str; 4] = ["aux", "con", "nul", "prn"];

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Roster {
    /// The version of the format.
    pub skep_sites: u32,
    /// Empty if only USB sticks carry the channel.
    pub url: String,
    /// The URL before a move. Sites that have not followed the move report there.
    pub former_url: String,
    /// The public half of the recovery key.
    pub recovery_key: String,
    /// The key that signs orders, in minisign's format, and the recovery key's signature of it.
    pub signing_key: String,
    pub grant: String,
    /// Counts the replacements of the signing key.
    pub generation: u64,
    /// What holds for a site that has no setting of its own.
    pub defaults: Settings,
    pub sites: BTreeMap<String, Member>,
    /// By the digests of their bundles.
    pub releases: BTreeMap<String, Release>,
    /// By the digests of their archives.
    pub upgrades: BTreeMap<String, UpgradeSpec>,
    /// By the digests of their bundles. They have only the profiles that all sites get.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub os_releases: BTreeMap<String, OsRelease>,
    /// The latest rollout, which may be over.
    pub rollout: Option<Rollout>,
    /// The last release and upgrade that all sites were given. A new site gets them too.
    pub common_release: Option<String>,
    pub common_upgrade: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_os: Option<String>,
    /// The ID of the last job.
    pub last_id: u64,
    /// `None` unless skep uploads by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<Sharing>,
    /// What `sites rollback` undoes, from the last to the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// Counts the changes and the rollbacks.
    pub count_of_changes: u64,
    #[serde(skip_serializing_if = "Withheld::is_unused")]
    pub withheld_from_new: Withheld,
    /// Those that a new site gets.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_secrets: KeptSecrets,
    /// That of the last rollout that had several waves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// The highest number in the name of a release.
    pub last_number: u64,
    #[serde(skip_serializing_if = "Alerts::is_unused")]
    pub alerts: Alerts,
    /// The start of the last spreadsheet with values, by which a bundle's copy of it is found.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spreadsheet_start: Vec<u8>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Settings {
    pub labels: Labels,
    pub values: BTreeMap<String, String>,
    /// In base64, by their keys in the stack file.
    pub secrets: BTreeMap<String, String>,
    pub poll_seconds: Option<u64>,
    /// One without a schedule is always open.
    pub window: Option<Window>,
    pub proxy: Option<String>,
    /// The destination below which each site has a directory for its backups. Empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Release {
    pub name: String,
    pub stack: String,
    pub bundle: Blob,
    pub deltas: Vec<Delta>,
    /// The variables and secrets that its stack uses. A site's order has no others.
    pub variables: BTreeSet<String>,
    pub secrets: BTreeSet<String>,
    pub passphrases: Vec<String>,
    /// The project's own values and secrets, which travel in the orders and not in the bundle. A
    /// site's or a default secret wins over one of these.
    pub sealed: Settings,
    /// What the bundle's own encrypted secrets hold, in base64. Only a kept one enters an order.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bundled_secrets: BTreeMap<String, String>,
    /// Whether each variable that its project has read had a value. `None` if that is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub had_values: Option<BTreeMap<String, bool>>,
}

/// One site, as its owner knows it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Member {
    pub key: String,
    pub settings: Settings,
    pub release: Option<Assignment>,
    pub upgrade: Option<Assignment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<Assignment>,
    /// Those that only this site gets, by the keys of [`Roster::os_releases`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub profiles: BTreeMap<String, Vec<Profile>>,
    /// The release that `sites rollback` returns to.
    pub previous_release: Option<String>,
    /// No rollout changes its release, or upgrades it.
    pub is_pinned: bool,
    /// Its wave in the latest rollout, counted from 0.
    pub wave: Option<usize>,
    /// See [`Order::doctor`].
    pub doctor: u64,
    /// The last such request that the site has answered.
    pub diagnosed: u64,
    pub serial: u64,
    /// A checksum of the order that has this serial.
    pub order_checksum: u32,
    /// When the oldest order was written that the site has not reported, in Unix seconds.
    pub ordered_at: i64,
    /// The serial of its last order with an earlier URL of the channel, or 0.
    pub former_url_serial: u64,
    pub heard: Option<Heard>,
    /// Why the file that should be its report was refused, the last time that it was read.
    pub report_problem: String,
    /// That file was genuine, but older than one before it.
    pub has_stale_report: bool,
    /// See [`Order::earlier_serials`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_serials: Vec<u64>,
    /// The revisions of a shared roster that first had its order, and the site itself.
    pub ordered_in: u64,
    pub added_in: u64,
    #[serde(skip_serializing_if = "Withheld::is_unused")]
    pub withheld: Withheld,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_secrets: KeptSecrets,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<RequestedCommand>,
    #[serde(skip_serializing_if = "Cards::is_unused")]
    pub cards: Cards,
    #[serde(skip_serializing_if = "Alerted::is_unused")]
    pub alerted: Alerted,
    #[serde(skip_serializing_if = "Pin::is_unused")]
    pub pin: Pin,
    /// The running command has `--force`, and so may replace the order of a newer roster.
    #[serde(skip)]
    pub may_overtake: bool,
}

/// The job of one kind that a site is to have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Assignment {
    /// A key of [`Roster::releases`], [`Roster::upgrades`] or [`Roster::os_releases`].
    pub target: String,
    /// 0 until [`Roster::settle`] gives it one.
    pub id: u64,
    /// A checksum of the values and secrets that this ID stands for.
    pub values_checksum: u32,
    pub is_held: bool,
    pub ignores_window: bool,
}

/// Checks a site's name, which also names its files on any system and is part of their URLs.
///
/// # Errors
/// The message lists the allowed names.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let has_form = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(is_plain)
        && name.len() <= NAME_BYTES_MAX;
    if !has_form {
        return Err(format!(
            "{name:?} cannot name a site: use up to {NAME_BYTES_MAX} of the letters a to z, \
             digits, - and _, with a letter or a digit first"
        ));
    }
    let lower = name.to_ascii_lowercase();
    let is_port = matches!(
        lower.as_bytes(),
        [b'c', b'o', b'm', b'0'..=b'9'] | [b'l', b'p', b't', b'0'..=b'9']
    );
    if is_port || DEVICE_NAMES.contains(&lower.as_str()) {
        Err(format!(
            "{name:?} cannot name a site, because Windows has no such file: choose another name"
        ))
    } else {
        Ok(())
    }
}

impl Settings {
    /// Adds `other`, which wins where both have a setting.
    pub fn merge(&mut self, other: &Self) {
        self.labels.extend(other.labels.clone());
        self.values.extend(other.values.clone());
        self.secrets.extend(other.secrets.clone());
        self.poll_seconds = other.poll_seconds.or(self.poll_seconds);
        self.window = other.window.clone().or(self.window.take());
        self.proxy = other.proxy.clone().or(self.proxy.take());
        self.backup = other.backup.clone().or(self.backup.take());
    }
}

impl Member {
    pub fn assignment(&self, kind: Kind) -> Option<&Assignment> {
        match kind {
            Kind::Release => self.release.as_ref(),
            Kind::Upgrade => self.upgrade.as_ref(),
            Kind::Os => self.os.as_ref(),
        }
    }

    pub(super) fn assignment_mut(&mut self, kind: Kind) -> &mut Option<Assignment> {
        match kind {
            Kind::Release => &mut self.release,
            Kind::Upgrade => &mut self.upgrade,
            Kind::Os => &mut self.os,
        }
    }

    pub fn awaits_diagnosis(&self) -> bool {
        self.doctor != 0 && self.doctor != self.diagnosed
    }

    /// Returns the digest of the release that the site last reported as running.
    pub fn running(&self) -> Option<&str> {
        Some(&self.heard.as_ref()?.report.running.as_ref()?.digest)
    }

    /// Has the site try its release and values again if they have failed. Values that are set to
    /// what they were would not change its order.
    pub(super) fn retry_failed_release(&mut self) {
        if self.has_failed_job()
            && let Some(job) = &mut self.release
        {
            job.values_checksum = !job.values_checksum;
        }
    }

    pub(super) fn assign(&mut self, kind: Kind, target: &str, ignores_window: bool) {
        let state = self.status(kind).map(|status| status.state);
        let needs_retry =
            matches!(state, Some(JobState::Failed | JobState::Changed)) || self.is_ahead();
        let current = self.assignment_mut(kind).take();
        let is_same = current.as_ref().is_some_and(|job| job.target == target);
        if kind == Kind::Release && !is_same {
            // A release that the site has never run is no place to return to.
            let running = self.running().filter(|running| *running != target);
            self.previous_release = running.map(str::to_owned);
        }
        // A site that has the job keeps its ID, and with it the time for which it has worked.
        let kept = current.filter(|_| is_same && !needs_retry);
        *self.assignment_mut(kind) = Some(Assignment {
            target: target.to_owned(),
            is_held: false,
            ignores_window,
            ..kept.unwrap_or_default()
        });
    }
}

impl Roster {
    /// Adds a site, which gets what all others were given, and joins the last wave of a rollout.
    pub fn add(&mut self, name: &str, key: String, settings: Settings) {
        for change in &mut self.changes {
            change.add_site(name, &settings);
        }
        let mut member = Member {
            key,
            withheld: self.withheld_from_new.for_new_site(&settings),
            settings,
            added_in: self.revision() + 1,
            ..Member::default()
        };
        self.join_others(&mut member);
        self.sites.insert(name.to_owned(), member);
    }

    /// Moves the channel, or changes the sites' password.
    pub fn set_url(&mut self, url: String) {
        if url != self.url {
            for member in self.sites.values_mut() {
                member.former_url_serial = member.serial;
            }
        }
        let last = std::mem::replace(&mut self.url, url);
        // After a mistyped URL and its correction, the sites are still at the first.
        if self.former_url.is_empty() {
            self.former_url = last;
        }
        if self.former_url == self.url {
            self.former_url.clear();
        }
    }

    /// Gives a site one release, whatever the others get.
    pub fn pin(&mut self, name: &str, release: Option<&str>, ignores_window: bool) {
        let Some(member) = self.sites.get_mut(name) else {
            return;
        };
        member.is_pinned = true;
        member.wave = None;
        if let Some(release) = release {
            member.assign(Kind::Release, release, ignores_window);
        }
    }

    pub fn unpin(&mut self, name: &str) {
        if let Some(mut member) = self.sites.remove(name) {
            member.is_pinned = false;
            self.join_others(&mut member);
            self.sites.insert(name.to_owned(), member);
        }
    }

    fn join_others(&self, member: &mut Member) {
        self.share_kept_secrets(member);
        for (kind, common) in [
            (Kind::Release, &self.common_release),
            (Kind::Upgrade, &self.common_upgrade),
            (Kind::Os, &self.common_os),
        ] {
            // A site that has the latest rollout's target does not go back, because older code may be
            // unable to read its data.
            let own = member.assignment(kind).map(|job| &job.target);
            let is_ahead = self
                .rollout
                .iter()
                .any(|rollout| own == Some(&rollout.target));
            if let Some(target) = common
                .as_ref()
                .filter(|_| !is_ahead || own == common.as_ref())
            {
                member.assign(kind, target, false);
            }
        }
        if let Some(rollout) = &self.rollout {
            let is_given = member.assignment(rollout.kind).map(|job| &job.target);
            let is_given = is_given == Some(&rollout.target);
            let is_to_come = rollout.opened < rollout.waves && member.takes_part_in(rollout);
            member.wave = (is_given || is_to_come).then(|| rollout.waves.saturating_sub(1));
        }
    }

    /// Returns the settings that a site's order has.
    pub fn settings_of(&self, member: &Member) -> Settings {
        let mut settings = self.newest_settings_of(member);
        member.withheld.present.apply(&mut settings);
        settings
    }

    /// Returns a site's own settings, with the defaults for the rest.
    pub fn newest_settings_of(&self, member: &Member) -> Settings {
        let mut settings = self.defaults.clone();
        settings.merge(&member.settings);
        settings
    }

    pub fn poll_seconds(&self, member: &Member) -> u64 {
        let chosen = member.settings.poll_seconds.or(self.defaults.poll_seconds);
        chosen.unwrap_or(POLL_SECONDS_DEFAULT)
    }

    /// Returns the releases that must work with a site's values: its own, and one that is on its way.
    pub fn releases_of<'a>(&'a self, member: &'a Member) -> BTreeSet<&'a str> {
        let rollout = self.rollout.iter().filter(|rollout| {
            rollout.kind == Kind::Release && rollout.halt.is_none() && member.wave.is_some()
        });
        let coming = rollout.map(|rollout| rollout.target.as_str());
        let own = member.release.iter().map(|job| job.target.as_str());
        own.chain(coming).collect()
    }

    /// Returns the common release, unless every site has another, as after a halt in a last wave.
    pub fn common_release_in_use(&self) -> Option<String> {
        self.common_release.clone().filter(|common| {
            let mut jobs = self.sites.values().flat_map(|member| &member.release);
            self.sites.is_empty() || jobs.any(|job| job.target == *common)
        })
    }

    /// Returns the releases that sites have, or are about to have, the most widespread first.
    pub fn bases(&self) -> Vec<String> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for member in self.sites.values() {
            let given = member.release.as_ref().map(|job| job.target.as_str());
            for release in given
                .into_iter()
                .chain(member.running())
                .collect::<BTreeSet<_>>()
            {
                *counts.entry(release).or_default() += 1;
            }
        }
        counts.retain(|release, _| self.releases.contains_key(*release));
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        counts
            .into_iter()
            .map(|(release, _)| release.to_owned())
            .collect::<Vec<_>>()
    }

    /// Forgets the releases and upgrades that nothing refers to.
    pub(super) fn drop_unused(&mut self) {
        // A site may run a release that only a newer copy of the roster has.
        for member in self.sites.values_mut() {
            member
                .previous_release
                .take_if(|digest| !self.releases.contains_key(digest));
        }
        let mut used = BTreeSet::<&str>::new();
        for member in self.sites.values() {
            let jobs = member
                .release
                .iter()
                .chain(&member.upgrade)
                .chain(&member.os);
            used.extend(jobs.map(|job| job.target.as_str()));
            used.extend(member.previous_release.as_deref());
            used.extend(member.running());
        }
        used.extend(self.common_release.as_deref());
        used.extend(self.common_upgrade.as_deref());
        used.extend(self.common_os.as_deref());
        for rollout in self.rollout.iter().flat_map(Rollout::with_interrupted) {
            used.insert(&rollout.target);
            used.extend(rollout.replaced.as_deref());
        }
        self.releases.retain(|digest, _| used.contains(&**digest));
        self.upgrades.retain(|key, _| used.contains(&**key));
        self.os_releases.retain(|key, _| used.contains(&**key));
        for member in self.sites.values_mut() {
            member
                .profiles
                .retain(|key, _| self.os_releases.contains_key(key));
        }
    }

    /// Returns the digests of all files that the channel must hold.
    pub fn blobs(&self) -> BTreeSet<&str> {
        let mut digests = BTreeSet::new();
        for release in self.releases.values() {
            digests.insert(release.bundle.digest.as_str());
            digests.extend(release.deltas.iter().map(|delta| &*delta.blob.digest));
        }
        let archives = self.upgrades.values().flat_map(|spec| &spec.archives);
        let archives = archives.chain(self.os_releases.values().flat_map(|os| &os.packages));
        digests.extend(archives.map(|archive| archive.digest.as_str()));
        digests
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Roster>("site-roster");
        skep_compat::json::<super::Pin>("site-pin");
    }
}
