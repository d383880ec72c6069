//! Finds a restore that is stuck, or that has failed after its client had gone.

use super::*;
use skep_model::data_restore::{DataRestore, RestoreStage};

/// Time for a restore's services to stop, in ms.
const OBSTACLE_MS: u64 = 60_000;
/// Time for its client to report a failure itself, in ms.
const CLIENT_MS: u64 = 5_000;
/// How long a failure is listed. An owner who has given the restore up needs no command to end it.
const FAILURE_SECONDS: i64 = 24 * 3_600;

pub(super) fn find(view: View<'_>, wall: Option<WallTime>) -> Option<Finding> {
    let restore: DataRestore = view.state().record("")?;
    let object = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm");
    let (summary, remedy) = if restore.is_open() {
        let obstacle = Some(&restore.obstacle).filter(|obstacle| !obstacle.is_empty())?;
        (
            format!("a restore cannot go on: {obstacle}"),
            "it continues by itself after that. If a board is lost, remove it, and restore again with --force",
        )
    } else {
        let age = wall.map_or(0, |wall| wall.seconds() - restore.ended_at.seconds());
        let mut failure = restore.failure().filter(|_| age < FAILURE_SECONDS)?;
        // The refusal of a service may quote its environment.
        if restore.stage == RestoreStage::Done {
            failure = "the data is restored, but not all services are".to_owned();
        }
        (
            format!("a restore has failed: {failure}"),
            "run the command that has begun it again",
        )
    };
    let finding = object.critical(Kind::RestoreUnfinished, summary, remedy.to_owned());
    let is_critical = restore.stage != RestoreStage::Undone;
    let delay_ms = if restore.is_open() {
        OBSTACLE_MS
    } else {
        CLIENT_MS
    };
    Some(finding.critical_if(is_critical).after(delay_ms))
}
