//! Follows which swarm reports as a site. A new card of its first board founds a new swarm, and so
//! does a second card with the same files.
//!
//! Invariant: no report of an earlier swarm counts twice, so a server gains nothing by repeating it.

use super::*;
use serde::{Deserialize, Serialize};

/// The most earlier swarms of a site that are remembered.
const FORMER_MAX: usize = 8;
/// After this many uploads, a site's leader downloads the site's report to detect a twin: a second
/// swarm that reports as the same site. Both poll at the same interval, so the owner may only ever
/// see the reports of one.
pub const TWIN_CHECK_REPORTS: u32 = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Cards {
    former: Vec<FormerSwarm>,
    /// When two swarms last reported in turn, in Unix seconds.
    alternated_at: Option<i64>,
    /// When an earlier swarm last reported that it has a twin, in Unix seconds.
    twin_reported_at: Option<i64>,
    /// The swarm that had data when another took its place, until the owner accepts that.
    lost_swarm: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FormerSwarm {
    id: String,
    /// That of its last report.
    rank: [u64; 3],
}

impl Cards {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub fn has_lost_data(&self) -> bool {
        self.lost_swarm.is_some()
    }

    /// Returns false if an earlier card is in use again.
    pub(super) fn has_lost_data_to_new_card(&self) -> bool {
        self.has_lost_data() && self.alternated_at.is_none()
    }

    /// Returns the Unix time of the last sign of two swarms, apart from the newest report's own word.
    pub(super) fn twin_seen_at(&self) -> Option<i64> {
        self.alternated_at.max(self.twin_reported_at)
    }

    pub(super) fn describe_loss(&self) -> &'static str {
        if self.alternated_at.is_some() {
            "an earlier card is in use again, and lacks what the other has written: keep that one until \
             you have checked the data"
        } else {
            "a new card has taken the place of one that had data, which is lost unless a backup \
             has brought it back"
        }
    }

    /// Returns false if no data was lost.
    pub fn accept_loss(&mut self) -> bool {
        self.lost_swarm.take().is_some()
    }

    /// Returns whether a report of another swarm than the `last` one's is new.
    pub(super) fn is_news(&self, report: &Report, last: &Report) -> bool {
        match self.former.iter().find(|former| former.id == report.swarm) {
            Some(former) => report.rank() > former.rank,
            // A card that gets no order has the serial 0, and must be able to report why.
            None => report.serial >= last.serial || report.serial == 0,
        }
    }

    /// Notes that another swarm than the `last` one has reported.
    pub(super) fn change_swarm(&mut self, report: &Report, last: &Heard, at: i64) {
        if last.report.has_twin {
            self.twin_reported_at = Some(last.at);
        }
        let last = &last.report;
        let known = self
            .former
            .extract_if(.., |former| former.id == report.swarm);
        self.alternated_at = (known.count() > 0).then_some(at);
        self.lost_swarm.take_if(|lost| *lost == report.swarm);
        // The reporting swarm lacks the data of the previous one, whether it is new or was seen before.
        if last.has_data {
            self.lost_swarm = Some(last.swarm.clone());
        }
        if self.former.len() == FORMER_MAX {
            self.former.remove(0);
        }
        self.former.push(FormerSwarm {
            id: last.swarm.clone(),
            rank: last.rank(),
        });
    }
}
