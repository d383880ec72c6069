//! Checks a request to return data to restore points, and ends the holds of restores.

use super::*;
use crate::volumes::hold::Hold;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::{DataRestore, NightSource, RestorePart, RestoreStage};
use skep_model::error::ApiError;
use skep_model::replication::{
    LocalPoint, OrderStage, PointLabel, PointSource, RestoreRequest, session_name,
};
use skep_model::stack::StackHistory;

/// Returns the restore for a request.
pub(crate) fn restore_of_points(
    input: PlanInput<'_>,
    random: &mut Random,
    request: &RestoreRequest,
) -> Result<DataRestore, ApiError> {
    let id = random.next_u64();
    let mut fetched: BTreeMap<NodeId, RestorePart> = BTreeMap::new();
    let mut local = BTreeMap::new();
    let mut night = None;
    for (title, source) in &request.sources {
        let refused = |obstacle| ApiError::conflict(format!("cannot restore {title}: {obstacle}"));
        if !input.is_up(&source.holder) {
            let host = input.node_name(&source.holder);
            return Err(refused(format!(
                "{host} has the point, and is not reachable"
            )));
        }
        if let Some(point) = local_point(input.state, title, source) {
            if let Some(name) = point.night {
                night = Some(NightSource {
                    point: name,
                    places: point.places,
                    displaced: None,
                });
                continue;
            }
            for (node, volumes) in point.places {
                let hostname = input.node_name(&node);
                let session = session_name(point.id);
                local.insert(
                    node.clone(),
                    RestorePart {
                        node,
                        hostname,
                        session,
                        volumes,
                        ..RestorePart::default()
                    },
                );
            }
            continue;
        }
        let record = input.state.replicated_volume(title);
        let record = record.ok_or_else(|| requests::unknown_volume(title))?;
        if let Some(order) =
            orders::open(input.state).find(|order| order.volumes.contains_key(title))
        {
            return Err(ApiError::busy(format!("skep is {}", order.describe())));
        }
        if record.moving.is_some() {
            return Err(refused("it is moving: try again after that".to_owned()));
        }
        if let Some(reason) = tasks::unavailable(input, title, &record) {
            return Err(refused(reason));
        }
        let part = fetched
            .entry(record.primary.clone())
            .or_insert_with(|| RestorePart {
                node: record.primary.clone(),
                hostname: record.primary_name.clone(),
                session: session_name(id),
                ..RestorePart::default()
            });
        part.volumes.push(SavedVolume::named(title));
        part.points.insert(title.clone(), source.clone());
    }
    let cause = match &request.rollback {
        Some(step) => format!(
            "before the rollback of {} to revision {}",
            step.stack, step.to
        ),
        None => "before a restore".to_owned(),
    };
    let present = PointLabel {
        release: request.rollback.clone(),
        ..PointLabel::new(input.wall, id, cause)
    };
    Ok(DataRestore {
        id,
        stage: RestoreStage::Staging,
        point: (!fetched.is_empty()).then_some(present),
        parts: fetched.into_values().chain(local.into_values()).collect(),
        rollback: request.rollback.clone(),
        night,
        keeps_files: request.keeps_files,
        ..DataRestore::default()
    })
}

/// Returns the local point that `source` names. Its data belongs together, so all of it returns.
fn local_point(state: &State, title: &str, source: &PointSource) -> Option<LocalPoint> {
    let mut points = state.records::<LocalPoint>().map(|(_, point)| point);
    points.find(|point| {
        let mut places = point.places.values().flatten();
        point.label.name == source.point
            && point.missed.is_none()
            && places.any(|saved| saved.title() == title)
    })
}

/// Returns the changes that go on with a restore which 0.5.0 has begun as an order, from its first step.
pub(super) fn take_over_older(input: PlanInput<'_>, random: &mut Random) -> Vec<Change> {
    let state = input.state;
    let mut changes = Vec::new();
    let is_free = || {
        state
            .record::<DataRestore>("")
            .is_none_or(|restore| !restore.is_open())
    };
    for (key, mut order) in state
        .records::<PointOrder>()
        .filter(|(_, order)| order.is_older_restore())
    {
        let older = &mut order.older_restore;
        let is_undecided = |stack: &String| {
            let history = state.record::<StackHistory>(stack);
            history.is_some_and(|history| {
                history.rollout.since < state.record_version::<PointOrder>(key)
            })
        };
        let is_finished =
            older.failure.is_none() && !older.exchanged.is_empty() && !older.is_rollback_due;
        if is_finished || !order.stacks.iter().all(is_undecided) {
            changes.extend(state.remove_record::<PointOrder>(key));
            continue;
        }
        let request = RestoreRequest {
            sources: older.sources.clone(),
            rollback: order
                .label
                .release
                .clone()
                .filter(|_| older.is_rollback_due),
            keeps_files: older.keeps_files,
        };
        // The nodes of its points may have yet to report to this leader.
        if older.failure.is_none()
            && is_free()
            && let Ok(restore) = restore_of_points(input, random, &request)
        {
            changes.extend(state.put_record("", &restore).ok().flatten());
            // Some files may be exchanged, so the order holds the tasks back until the stack has its next rollout.
            older.failure = Some("an upgrade has interrupted it".to_owned());
            let may_have_exchanged =
                order.stage == OrderStage::Applying && !order.stacks.is_empty();
            let kept = state
                .put_record(key, &order)
                .ok()
                .flatten()
                .filter(|_| may_have_exchanged);
            changes.extend(kept.or_else(|| state.remove_record::<PointOrder>(key)));
            break;
        }
    }
    changes
}

/// Returns true while a restore is replacing the volume's files, or is about to.
pub(super) fn is_replacing(state: &State, volume: &str) -> bool {
    let restore = state.record::<DataRestore>("").filter(DataRestore::is_open);
    let parts = restore.iter().flat_map(|restore| &restore.parts);
    parts
        .flat_map(|part| &part.volumes)
        .any(|saved| saved.name == volume)
}

/// Returns the changes that let the tasks of ended restores start.
pub(super) fn end_holds(state: &State) -> Vec<Change> {
    let mut changes = Vec::new();
    for (key, hold) in state.records::<Hold>().filter(|(_, hold)| hold.has_ended) {
        changes.extend(state.remove_record::<Hold>(key));
        for saved in hold.volumes.iter().filter(|_| hold.has_exchanged) {
            let Some(mut log) = state.record::<ReleaseLog>(&saved.name) else {
                continue;
            };
            // The owner has chosen the data, so no later rollback reaches back beyond this.
            for attempt in &mut log.attempts {
                attempt.keeps_failed_data = false;
                attempt.keeps_data = false;
            }
            changes.extend(state.put_record(&saved.name, &log).ok().flatten());
        }
    }
    changes
}
