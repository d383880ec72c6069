//! Many swarms behind one static server. [`skep_model::site`] defines the terms.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `poller` | a site's leader | chooses the next action, and reports |
//! | `contact` | | when to poll, and whether the channel is lost |
//! | `start`, `window` | | what a job waits for |
//! | `trial`, `status` | | follow a job that has begun, roll back, and compute its status |
//! | `commands` | both | runs a client's command at a site, at most once |
//! | `roster`, `orders` | the owner's computer | all sites, and the order that each gets |
//! | `standing` | | which reports count, and the state of a site that follows from them |
//! | `waves`, `withdrawal` | | which sites get a release next, and which lose it again |
//! | `values` | | the same for values and secrets |
//! | `tally` | | whether a rollout goes on, waits or halts |
//! | `changes` | | what a rollback undoes |
//! | `secrets` | | which secrets a site keeps when it goes back |
//! | `os` | | which profiles of an OS release each site gets |
//! | `cards` | | notices a new card, and two swarms that report as one site |
//! | `pins` | | which key stands for a site once a colleague has left |
//! | `sharing` | | one roster for several owners |
//! | `alerts`, `remedies` | | what the owner learns of trouble |
//!
//! Invariants:
//! - Nothing that runs changes until the whole release is on the site.
//! - An unchanged poll changes no record.
//! - A site knows nothing of waves, pins or other sites.
//! - No decision of a site needs its wall clock, except for its window.

mod alerts;
mod cards;
mod changes;
mod commands;
mod contact;
mod orders;
mod os;
mod pins;
#[cfg(test)]
mod pins_tests;
mod poller;
mod remedies;
mod roster;
mod secrets;
#[cfg(test)]
mod sequences_tests;
mod sharing;
mod standing;
mod start;
mod status;
mod tally;
mod trial;
#[cfg(test)]
mod trouble_tests;
mod values;
#[cfg(test)]
mod values_tests;
mod waves;
#[cfg(test)]
mod waves_tests;
mod withdrawal;

pub use alerts::{Alerted, Alerts, Notice};
pub use cards::{Cards, TWIN_CHECK_REPORTS};
pub use changes::Change;
pub use commands::RequestedCommand;
pub use contact::{Answer, KEEPS_OLD_SERVER};
pub use orders::SERIALS_PER_KEY;
pub use pins::{Pin, Protection, Rekeying, fingerprint};
pub use poller::{Action, DownloadError, Facts, Outcome, Poller};
pub use remedies::{command_line, remedy_at};
pub use roster::{Assignment, Member, Release, Roster, Settings, check_name};
pub use secrets::{KeptSecret, KeptSecrets, SitesBySecret};
pub use sharing::Sharing;
pub use standing::{Heard, SiteState, Standing};
pub use values::{EarlierSettings, Named, Withheld};
pub use waves::{Pace, Rollout, RolloutPlan, Tolerance, Wave, some_of};
pub use withdrawal::{Rollback, Undone};

use changes::ChangeKind;
pub use skep_model::site::Kind;
use skep_model::site::*;
use skep_units::human_duration;

/// Returns a number of seconds as words within a sentence.
fn in_words(seconds: u64) -> String {
    human_duration(i64::try_from(seconds).unwrap_or(i64::MAX)).to_lowercase()
}
