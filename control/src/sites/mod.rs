//! Many swarms behind one static server. [`crate::model::site`] defines the terms.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `poller` | a site's leader | chooses the next action, and reports |
//! | `contact` | | when to poll, and whether the channel is lost |
//! | `start`, `window` | | what a job waits for |
//! | `trial`, `status` | | follow a job that has begun, roll back, and compute its status |
//! | `roster`, `orders` | the owner's computer | all sites, and the order that each gets |
//! | `standing` | | which reports count, and the state of a site that follows from them |
//! | `waves`, `withdrawal` | | which sites get a release next, and which lose it again |
//!
//! Invariants:
//! - Nothing that runs changes until the whole release is on the site.
//! - An unchanged poll changes no record.
//! - A site knows nothing of waves, pins or other sites.
//! - No decision of a site needs its wall clock, except for its window.

mod contact;
mod orders;
mod poller;
mod roster;
mod standing;
mod start;
mod status;
mod trial;
mod waves;
#[cfg(test)]
mod waves_tests;
mod window;
mod withdrawal;

pub use contact::Answer;
pub use orders::SERIALS_PER_KEY;
pub use poller::{Action, DownloadError, Facts, Outcome, Poller};
pub use roster::{Assignment, Kind, Member, Release, Roster, Settings, check_name};
pub use standing::{Heard, SiteState, Standing};
pub use waves::{Rollout, RolloutPlan, Tolerance, Wave, some_of};

use crate::model::site::*;
use skep_units::human_duration;

/// Returns a number of seconds as words within a sentence.
fn in_words(seconds: u64) -> String {
    human_duration(i64::try_from(seconds).unwrap_or(i64::MAX)).to_lowercase()
}
