//! Decides which [`KeyPair`] stands for a site. Every colleague has had the key in the site's
//! enrolment, so after a rekey that one proves nothing.
//!
//! Invariants:
//! - Until a rekey, the pin follows the site's reports, so a new card needs nobody's consent.
//! - After it, only the owner changes the pin, by naming a fingerprint.
//! - A site counts as protected only once it has proven its key to the owner's newest one.

use super::standing::{TWIN_POLLS, standing};
use super::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most keys that wait for the owner's acceptance at one site. The oldest is dropped.
const CLAIMS_MAX: usize = 4;
/// The most passphrases of a site's backups. A destination has room for half as many.
const PASSPHRASES_MAX: usize = 32;
/// A fingerprint has this many groups of four hexadecimal digits, and so 96 bits.
const FINGERPRINT_GROUPS: usize = 6;
/// Stands for the fingerprint of a site that is too old to have a key.
const NO_KEY: &str = "none";

/// Who can read a site's orders, and write its reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    /// Whoever has its enrolment. There has been no rekey since the site was added.
    #[default]
    Enrolment,
    /// The same, although there has been one.
    Exposed,
    /// Only the pinned key, and the present owners.
    Sealed,
}

/// What the owner knows of a site's own key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Pin {
    pub protection: Protection,
    /// The public key that a sealed site has. Of any other site, it is that of the last report.
    key: String,
    /// The first public key that the site has reported.
    first_key: String,
    /// That of the last rekey since the site was added, or 0.
    generation: u64,
    /// By the generations from which on a sealed site uses them.
    pub backup_passphrases: BTreeMap<u64, String>,
    claims: Vec<Claim>,
}

/// A key with which somebody has reported as the site after a rekey, and which the owner may accept.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Claim {
    key: String,
    /// The time of its last report, in Unix seconds.
    at: i64,
    is_alerted: bool,
}

/// What a rekey has done for one site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rekeying {
    Sealed,
    /// It is sealed to the key with this fingerprint, which is not that of its first card.
    SealedToLaterCard(String),
    Exposed,
}

/// Returns what people compare in place of a public key.
pub fn fingerprint(key: &str) -> String {
    if key.is_empty() {
        return NO_KEY.to_owned();
    }
    let digits = blake3::hash(key.as_bytes()).to_hex();
    let groups = (0..FINGERPRINT_GROUPS).map(|group| &digits[4 * group..4 * group + 4]);
    groups.collect::<Vec<_>>().join("-")
}

impl Pin {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub fn is_sealed(&self) -> bool {
        self.protection == Protection::Sealed
    }

    /// Returns the fingerprint of the pinned key, if there is one.
    pub fn fingerprint(&self) -> Option<String> {
        (!self.key.is_empty()).then(|| fingerprint(&self.key))
    }

    /// Returns whether a report that has opened is the site's own.
    pub fn believes(&self, report: &Report) -> bool {
        !self.is_sealed() || report.public_key == self.key && report.proven_in == self.generation
    }

    /// Returns whether a report is from somebody who is not even said to be the sealed site.
    pub fn is_claim(&self, report: &Report) -> bool {
        self.is_sealed() && report.public_key != self.key
    }

    /// Takes the key of a report that is believed.
    pub(super) fn follow(&mut self, report: &Report) {
        self.key.clone_from(&report.public_key);
        if self.first_key.is_empty() {
            self.first_key.clone_from(&self.key);
        }
    }

    pub(super) fn note_claim(&mut self, report: &Report, written_by: i64) {
        let mut claims = self.claims.iter_mut();
        if let Some(known) = claims.find(|claim| claim.key == report.public_key) {
            known.at = known.at.max(written_by);
            return;
        }
        if self.claims.len() >= CLAIMS_MAX {
            self.claims.remove(0);
        }
        self.claims.push(Claim {
            key: report.public_key.clone(),
            at: written_by,
            is_alerted: false,
        });
    }

    pub(super) fn seal(&self) -> Option<Seal> {
        self.is_sealed().then(|| Seal {
            site_key: self.key.clone(),
            owner_key: String::new(),
            backup_passphrases: self.backup_passphrases.values().cloned().collect(),
        })
    }

    /// Drops what changes with each report of a claimant.
    pub(super) fn forget_times(&mut self) {
        self.claims.iter_mut().for_each(|claim| claim.at = 0);
    }
}

impl Member {
    /// Returns whether the site has proven that it has an order of the newest signing key.
    fn has_confirmed_seal(&self) -> bool {
        let mut reports = self.heard.iter();
        reports.any(|heard| self.pin.believes(&heard.report))
    }

    /// Returns whether a rekey has yet to shut a former colleague out of the site, whatever other
    /// state the site has.
    pub fn is_open_to_leaver(&self) -> bool {
        match self.pin.protection {
            Protection::Enrolment => false,
            Protection::Exposed => true,
            Protection::Sealed => !self.has_confirmed_seal(),
        }
    }

    /// Notes a report that is not believed. Nothing else in it is used.
    pub(super) fn hear_claim(&mut self, report: &Report, written_by: i64) {
        if !self.pin.is_claim(report) {
            // Until the site has its new order, its own last report looks like this.
            if self.has_confirmed_seal() {
                "its report in the channel is from before the last rekey, or forged"
                    .clone_into(&mut self.report_problem);
            }
            return;
        }
        self.pin.note_claim(report, written_by);
    }

    /// Seals the site's orders to the key that has this fingerprint. With `none`, it unseals them.
    ///
    /// # Errors
    /// No report has had that key, or the site needs no acceptance. The message has no subject.
    pub fn accept_key(&mut self, wanted: &str) -> Result<(), String> {
        let pin = &mut self.pin;
        if pin.protection == Protection::Enrolment {
            return Err("has had no rekey, so any card with its files gets its orders".to_owned());
        }
        let plain = |text: &str| text.to_ascii_lowercase().replace(['-', ' '], "");
        let claimed = pin.claims.iter().map(|claim| claim.key.as_str());
        let keys: Vec<_> = claimed.chain([pin.key.as_str(), ""]).collect();
        let key = keys
            .into_iter()
            .find(|key| plain(&fingerprint(key)) == plain(wanted));
        let key = key.map(str::to_owned).ok_or_else(|| {
            format!(
                "has no report from a card with the fingerprint {wanted:?}: compare it with what \
                 \"skep sites fingerprint\" prints at the site, and wait for that card's next report"
            )
        })?;
        pin.claims.clear();
        self.pin_key(key);
        Ok(())
    }

    fn pin_key(&mut self, key: String) {
        self.pin.protection = if key.is_empty() {
            Protection::Exposed
        } else {
            Protection::Sealed
        };
        self.pin.key = key;
        // A forged serial would make this roster look outdated, and so keep the new order back.
        if !self.has_confirmed_seal()
            && let Some(heard) = &mut self.heard
        {
            heard.report.serial = heard.report.serial.min(self.serial);
        }
    }
}

impl Roster {
    /// Shuts the holders of earlier rosters out of a site, as far as its key is known. The roster has
    /// its new generation already, and `backup_passphrase` is random.
    pub fn rekey_site(&mut self, name: &str, backup_passphrase: String, now: i64) -> Rekeying {
        let member = self.sites.get(name);
        let is_duplicated = member.is_some_and(|member| self.is_duplicated(member, now));
        let Some(member) = self.sites.get_mut(name) else {
            return Rekeying::Exposed;
        };
        let pin = &mut member.pin;
        pin.generation = self.generation;
        pin.backup_passphrases
            .insert(self.generation, backup_passphrase);
        if pin.backup_passphrases.len() > PASSPHRASES_MAX {
            pin.backup_passphrases.pop_first();
        }
        let key = match pin.protection {
            // Whoever left before the last rekey may have reported this key.
            Protection::Exposed => return Rekeying::Exposed,
            // A second card must not win because its report happens to be the last.
            Protection::Enrolment if is_duplicated => pin.first_key.clone(),
            Protection::Enrolment | Protection::Sealed => pin.key.clone(),
        };
        let rekeying = if key.is_empty() {
            Rekeying::Exposed
        } else if pin.is_sealed() || key == pin.first_key {
            Rekeying::Sealed
        } else {
            Rekeying::SealedToLaterCard(fingerprint(&key))
        };
        member.pin_key(key);
        rekeying
    }

    /// A claim has ended once the site itself has reported, and the claimant has been quiet for long.
    fn is_open_claim(&self, member: &Member, claim: &Claim, now: i64) -> bool {
        let has_later_report = member.has_confirmed_seal()
            && member
                .heard
                .as_ref()
                .is_some_and(|heard| heard.at > claim.at);
        let is_quiet =
            self.url.is_empty() || self.has_missed_polls(member, TWIN_POLLS, claim.at, now);
        member.pin.is_sealed() && !(has_later_report && is_quiet)
    }

    /// Returns the name of each site with a claim that no alert has named, and words about that.
    pub(super) fn take_new_claims(&mut self, now: i64) -> Vec<(String, String)> {
        let mut sites = std::mem::take(&mut self.sites);
        let mut claimed = Vec::new();
        for (name, member) in &mut sites {
            let mut claims = std::mem::take(&mut member.pin.claims);
            let mut new = Vec::new();
            for claim in &mut claims {
                let is_open = self.is_open_claim(member, claim, now);
                if is_open && !claim.is_alerted {
                    new.push(fingerprint(&claim.key));
                }
                claim.is_alerted = is_open;
            }
            member.pin.claims = claims;
            if !new.is_empty() {
                claimed.push((name.clone(), describe_claims(&new)));
            }
        }
        self.sites = sites;
        claimed
    }

    /// Returns what a rekey has left open at a site.
    pub(super) fn standing_of_key(&self, member: &Member, now: i64) -> Option<Standing> {
        let claims = member.pin.claims.iter();
        let open = claims.filter(|claim| self.is_open_claim(member, claim, now));
        let open: Vec<_> = open.map(|claim| fingerprint(&claim.key)).collect();
        match member.pin.protection {
            Protection::Enrolment => None,
            Protection::Exposed => Some(standing(
                SiteState::Exposed,
                "its orders and reports are exposed to whoever had the old key",
            )),
            Protection::Sealed if !open.is_empty() => {
                Some(standing(SiteState::Claimed, describe_claims(&open)))
            }
            Protection::Sealed if member.has_confirmed_seal() => None,
            Protection::Sealed => Some(standing(
                SiteState::Waiting,
                "it has not confirmed the new key, and may still obey the old one",
            )),
        }
    }
}

fn describe_claims(fingerprints: &[String]) -> String {
    format!(
        "another card reports as this site, and gets no order (fingerprint {})",
        fingerprints.join(", ")
    )
}
