//! Sets the machine's clock to a client's time, for a fleet without NTP.
//!
//! Invariant: only the machine's own agent does so. Namespaces do not separate wall clocks.

use super::sharing::Sharing;
use skep_base::clock;
use skep_base::error::{Error, Result};
use skep_model::WallTime;
use skep_types::machine::ClockChange;
use std::path::Path;

/// Blocks.
pub(crate) fn set(run_dir: &Path, time: WallTime) -> Result<ClockChange> {
    if time.seconds() < clock::TIME_MIN {
        return Err(Error::invalid(format!(
            "{time} is before skep existed: set the clock of the client's computer first"
        )));
    }
    if !Sharing::read().is_the_machine() {
        return Err(Error::conflict(
            "the node runs in namespaces of its own, and does not set the clock of a machine that \
             it shares: set that machine's clock",
        ));
    }
    let change = ClockChange {
        behind_seconds: time.seconds() - skep_executor::now().seconds(),
        is_synchronized: clock::is_synchronized(),
    };
    if !change.is_synchronized {
        clock::set(run_dir, time).map_err(|error| error.context("failed to set the clock"))?;
        log::info!(
            "set the clock, which was {} s behind",
            change.behind_seconds
        );
    }
    Ok(change)
}
