//! Finds a nightly backup that has failed, is overdue, is at risk, or waits for the owner.

use super::*;
use crate::nightly::{overdue_seconds, time};
use skep_model::nightly::NightlyBackup;

/// Time for a fleet that was off to catch up, in ms.
const CATCH_UP_MS: u64 = 900_000;

pub(super) fn find(view: View<'_>, wall: Option<WallTime>) -> impl Iterator<Item = Finding> {
    let record: NightlyBackup = view.state().record("").unwrap_or_default();
    failure(view, &record, wall)
        .into_iter()
        .chain(risks(view, &record))
}

fn risks(view: View<'_>, record: &NightlyBackup) -> Option<Finding> {
    let location = record.schedule.as_ref()?.location();
    let (latest, others) = record.risks.split_last()?;
    let more = match others.len() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    let object = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm");
    Some(
        object.warning(
            Kind::NightlyBackupAtRisk,
            format!("in the backups at {location}, {}{more}", latest.summary),
            "deal with what `skep backup schedule` shows, and run `skep backup schedule --accept`"
                .into(),
        ),
    )
}

fn failure(view: View<'_>, record: &NightlyBackup, wall: Option<WallTime>) -> Option<Finding> {
    let location = record.schedule.as_ref()?.location();
    let object = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm");
    if record.is_waiting {
        return Some(
            object.warning(
                Kind::NightlyBackupPaused,
                format!(
                    "the nightly backup to {location} is paused, because it came out of a backup"
                ),
                "run `skep backup schedule --now`, or after a drill `skep backup schedule --off`"
                    .into(),
            ),
        );
    }
    let failed = |summary| {
        let remedy = "mend the cause that `skep backup schedule` shows, and run `skep backup schedule --now`";
        object.warning(Kind::NightlyBackupFailed, summary, remedy.into())
    };
    if let Some(failure) = record
        .last
        .as_ref()
        .and_then(|night| night.failure.as_ref())
    {
        return Some(failed(format!(
            "the nightly backup to {location} has failed: {failure}"
        )));
    }
    let hours = overdue_seconds(record, time(view, wall?)?)? / 3_600;
    let summary = format!("the nightly backup to {location} has not succeeded for {hours} hours");
    Some(failed(summary).after(CATCH_UP_MS))
}
