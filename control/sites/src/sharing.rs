//! Lets several people change one roster, of which the channel's server holds numbered *revisions*.
//!
//! Invariants:
//! - A copy of the roster is replaced only by a revision that descends from it.
//! - A blob leaves the server only when no order names it, and no site can still be using an order
//!   that does.

use super::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most revisions whose IDs a roster has. An older copy is taken to be an ancestor.
const ANCESTORS_MAX: usize = 1000;
/// For how long a blob waits for the sites that have not reported their order, in seconds.
const RETIREMENT_SECONDS: i64 = 86_400;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Sharing {
    /// The URL to which the owners upload, with its credentials.
    pub upload: String,
    /// The same before a move. Sites that have not followed it get their orders there.
    pub former_upload: String,
    /// 0 before the first.
    pub revision: u64,
    /// The last revision of another command than `sites step`.
    pub decided_in: u64,
    /// The random IDs of the last revisions, which end with this one's.
    ids: Vec<u32>,
    /// The blobs that the server holds. One that no order names has the time since when, in Unix seconds.
    blobs: BTreeMap<String, Option<i64>>,
    /// The sites that were removed. Colleagues' directories may still have their keys.
    pub removed_names: BTreeSet<String>,
    /// The sites whose provisioning files are missing on the server. The next command that has a local
    /// copy uploads it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_cards: BTreeSet<String>,
}

impl Sharing {
    /// Returns whether this is `other`, or was made from it.
    fn descends_from(&self, other: &Self) -> bool {
        let Some(distance) = self.revision.checked_sub(other.revision) else {
            return false;
        };
        let distance = usize::try_from(distance).unwrap_or(usize::MAX);
        let ancestor = self.ids.iter().rev().nth(distance);
        ancestor.is_none_or(|id| Some(id) == other.ids.last())
    }

    /// Returns the last revision that both have, or 0.
    fn common_revision(&self, other: &Self) -> u64 {
        let id_of = |sharing: &Self, revision: u64| {
            let distance = usize::try_from(sharing.revision - revision).ok()?;
            sharing.ids.iter().rev().nth(distance).copied()
        };
        let revisions = (1..=self.revision.min(other.revision)).rev();
        let mut known = revisions.take(ANCESTORS_MAX);
        let is_common = |revision: &u64| {
            id_of(self, *revision).is_some_and(|id| id_of(other, *revision) == Some(id))
        };
        known.find(is_common).unwrap_or(0)
    }

    /// Makes this the next revision.
    pub fn advance(&mut self, id: u32) {
        self.revision += 1;
        if self.ids.len() == ANCESTORS_MAX {
            self.ids.remove(0);
        }
        self.ids.push(id);
    }
}

impl Roster {
    pub fn revision(&self) -> u64 {
        self.sharing.as_ref().map_or(0, |sharing| sharing.revision)
    }

    /// Takes the server's newest revision if that is newer than this copy.
    ///
    /// # Errors
    /// Each of the two has a change that the other lacks.
    pub fn catch_up(&mut self, mut newest: Self) -> Result<(), String> {
        let own = self.sharing.clone().unwrap_or_default();
        let theirs = newest.sharing.clone().unwrap_or_default();
        // The server may have been restored from a backup. The next revision repairs that.
        if own.descends_from(&theirs) {
            return Ok(());
        }
        if !theirs.descends_from(&own) {
            let common = own.common_revision(&theirs);
            // Cron's `step` may meet a restored server first, and must not lock the newest copy out.
            if theirs.decided_in <= common && newest.ordered_since(common).is_empty() {
                self.follow(theirs, common);
                return Ok(());
            }
            let lost = match some_of(&self.ordered_since(common)) {
                names if names.is_empty() => names,
                names => format!(" (for {names})"),
            };
            return Err(format!(
                "revision {} of the server's roster lacks a change of this directory's revision {}{lost}, \
                 as after a restore of the server",
                theirs.revision, own.revision
            ));
        }
        // A revision is stored only for a decision, so this copy may have newer reports.
        for (name, member) in &mut newest.sites {
            let known = self.sites.remove(name).filter(|own| own.key == member.key);
            // An older client drops the pin, and a rekey would then take any key that is reported.
            if let Some(own) = known.as_ref().filter(|_| member.pin.is_unused()) {
                member.pin.clone_from(&own.pin);
            }
            let stored = member.heard.as_ref().map(|heard| &heard.report);
            if let Some(heard) = known.and_then(|own| own.heard)
                && stored.is_none_or(|stored| !stored.is_of_other_swarm(&heard.report))
                && member.is_news(&heard.report)
            {
                member.hear(heard.report, heard.at);
            }
        }
        *self = newest;
        Ok(())
    }

    /// Returns the sites whose orders are from after that revision.
    fn ordered_since(&self, revision: u64) -> Vec<&str> {
        let sites = self
            .sites
            .iter()
            .filter(|(_, member)| member.ordered_in > revision);
        sites.map(|(name, _)| name.as_str()).collect()
    }

    /// Numbers the changes since the revision `common` as if they had come after `theirs`.
    fn follow(&mut self, theirs: Sharing, common: u64) {
        let own = self.sharing.get_or_insert_default();
        let id = own.ids.last().copied().unwrap_or(0);
        own.revision = theirs.revision;
        own.ids = theirs.ids;
        own.advance(id);
        own.decided_in = own.revision;
        for member in self.sites.values_mut() {
            for revision in [&mut member.ordered_in, &mut member.added_in] {
                if *revision > common {
                    *revision = own.revision;
                }
            }
        }
    }

    /// Returns the roster without what every report changes. A revision is due if this differs.
    #[must_use]
    pub fn essentials(&self) -> Self {
        let mut roster = self.clone();
        // The time for which a site has worked under one leader is lost with the report of the next.
        if self.rollout.as_ref().is_some_and(Rollout::is_under_way) {
            return roster;
        }
        for member in roster.sites.values_mut() {
            member.report_problem.clear();
            member.has_stale_report = false;
            member.pin.forget_times();
            member.heard = member.heard.take().map(|heard| Heard {
                report: Report {
                    serial: heard.report.serial,
                    swarm: heard.report.swarm,
                    has_data: heard.report.has_data,
                    running: heard.report.running,
                    proven_in: heard.report.proven_in,
                    ..Report::default()
                },
                ..Heard::default()
            });
        }
        roster
    }

    /// Returns the blobs that orders name, and that the server is not known to hold.
    pub fn new_blobs(&self) -> Vec<&str> {
        let held = self.sharing.as_ref().map(|sharing| &sharing.blobs);
        let is_held = |digest: &str| held.is_some_and(|held| held.get(digest) == Some(&None));
        self.blobs()
            .into_iter()
            .filter(|digest| !is_held(digest))
            .collect()
    }

    /// Records the blobs that the server holds. Returns those to delete once this revision is stored.
    pub fn retire_blobs(&mut self, now: i64) -> Vec<String> {
        let used: BTreeSet<_> = self.blobs().into_iter().map(str::to_owned).collect();
        let is_current = |member: &Member| {
            let heard = member.heard.as_ref();
            heard.is_none_or(|heard| heard.report.serial == member.serial)
        };
        let are_all_current = self.sites.values().all(is_current);
        let Some(sharing) = &mut self.sharing else {
            return Vec::new();
        };
        sharing
            .blobs
            .extend(used.iter().map(|digest| (digest.clone(), None)));
        let mut expired = Vec::new();
        sharing.blobs.retain(|digest, since| match *since {
            _ if used.contains(digest) => true,
            Some(since) if are_all_current || now - since >= RETIREMENT_SECONDS => {
                expired.push(digest.clone());
                false
            }
            _ => {
                since.get_or_insert(now);
                true
            }
        });
        expired
    }

    /// Returns the sites whose orders the server may lack, if it has all up to the revision `published`.
    pub fn unpublished(&self, published: u64) -> impl Iterator<Item = (&String, &Member)> {
        let is_missed = |member: &Member| {
            member.heard.as_ref().is_some_and(|heard| {
                // The site has polled since the order was written, and has got an older one.
                let is_behind = heard.report.serial < member.serial && heard.at > member.ordered_at;
                is_behind || !heard.report.problem.is_empty()
            })
        };
        self.sites.iter().filter(move |(_, member)| {
            // The order of a newer roster must stay.
            !member.is_ahead()
                && (published == 0 || member.ordered_in > published || is_missed(member))
        })
    }
}
