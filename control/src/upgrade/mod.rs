//! Decides how an upgrade of the agents proceeds: `rollout` whose turn it is, and `trial` whether
//! a node keeps its new binary. `os` gives an OS update the same turns.

mod os;
mod rollout;
#[cfg(test)]
mod tests;
mod trial;

pub use os::{OsRollout, trouble};
pub use rollout::{Answer, Member, Phase, Rollout};
pub use trial::{BEAT, BEAT_INTERVAL_MS, SITE_BEAT, Trial, Verdict};
