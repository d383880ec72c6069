//! Lets the survivor of two managers lead alone, and makes its replicas the primaries.
//!
//! Invariant: nothing changes before the owner has confirmed, and a second run finishes what the first
//! has left.

use crate::copies;
use skep_client::wait::Wait;
use skep_client::{Answer, Client};
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::slow_note::SlowNote;
use skep_model::replication::{CopyStatus, VolumeRequest};
use skep_model::takeover::Takeover;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);
/// How long the new leader may take to receive its own node's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// `confirm` gets the plan before anything changes.
pub fn run(client: &Client, confirm: impl FnOnce(&Takeover) -> CliResult) -> CliResult<Takeover> {
    let takeover = client.plan_takeover()?;
    confirm(&takeover)?;
    if takeover.ends_quorum {
        client.lead_alone()?;
        notices::note(format!("{} is the only manager now.", takeover.hostname));
    }
    let _note = SlowNote::new("Waiting for the replicas to become the primaries.");
    let mut failures = Vec::new();
    for name in &takeover.volumes {
        if let Err(error) = promote(client, &takeover, name) {
            failures.push(format!("{}: run this command again", error.message));
        }
    }
    Exit::from_failures(failures).map(|()| takeover)
}

fn promote(client: &Client, takeover: &Takeover, name: &str) -> CliResult {
    let survivor = takeover.survivor.as_str();
    let rehearsal = VolumeRequest::Promote {
        name: name.to_owned(),
        node: survivor.to_owned(),
        is_dry_run: true,
    };
    let is_primary =
        |copy: &CopyStatus| copy.role == "primary" && copy.node_id == takeover.survivor;
    let is_promoted = Wait::every(POLL).timeout(REPORT_TIMEOUT).until(|_| {
        // The promotion of one volume takes those of its project along.
        let volumes = client.replicated_volumes(name)?;
        let is_promoted = volumes
            .iter()
            .flat_map(|volume| &volume.copies)
            .any(is_primary);
        let is_ready = is_promoted
            || client
                .change_replicated_volume(&rehearsal)
                .if_answered()
                .is_some();
        Ok::<_, Exit>(is_ready.then_some(is_promoted))
    })?;
    // If the time is up, the promotion itself gives the reason.
    if is_promoted.or_fail(String::new).unwrap_or(false) {
        return Ok(());
    }
    copies::promote(client, name, Some(survivor), true, |_| Ok(()))
}
