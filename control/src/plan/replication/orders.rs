//! Takes an order about restore points through its stages, and holds the tasks back meanwhile.
//!
//! Invariants: no task of a release starts before its point is made, or has been given up. The files
//! of a restore are exchanged only once no task that it concerns runs. After a rollback with data, no
//! task starts unless the services and all volumes are of one revision.

use super::*;
use skep_model::error::ApiError;
use skep_model::replication::{
    OrderProgress, OrderStage, PointLabel, RestoreOutcome, RestoreRequest,
};

/// How long a release waits for its point, in milliseconds. The primary's node may have to copy the
/// whole volume for a point of its own. The tasks of the running release go on meanwhile.
const RELEASE_WAIT_MS: u64 = 600_000;

/// The same while its tasks are stopped. After that, the running release resumes.
const FINAL_WAIT_MS: u64 = 180_000;

pub(super) fn open(state: &State) -> impl Iterator<Item = PointOrder> {
    state.records::<PointOrder>().map(|(_, order)| order)
}

fn concerns(state: &State, order: &PointOrder, task: &Assignment) -> bool {
    let service = state.service(&task.service);
    let stack = service.and_then(|service| service.spec.labels.get(STACK_LABEL));
    stack.is_some_and(|stack| order.stacks.contains(stack))
        || volumes::all_of(state, task)
            .iter()
            .any(|(_, volume)| order.volumes.contains_key(&volume.name))
}

impl PlanInput<'_> {
    pub(in crate::plan) fn is_stopped_for_restore(&self, task: &Assignment) -> bool {
        open(self.state).any(|order| order.stops_tasks() && concerns(self.state, &order, task))
    }
}

/// Returns why the task may not be placed yet.
pub(super) fn wait_reason(state: &State, task: &Assignment) -> Option<String> {
    let Some(order) = open(state).find(|order| concerns(state, order, task)) else {
        return volumes::points::release_without_point(state, state.service(&task.service)?);
    };
    Some(match (&order.failure, &order.label.release) {
        (Some(failure), Some(step)) => {
            let ways_back = state.ways_back(&step.stack);
            let points = order.sources.values().map(|source| &source.point);
            let points: BTreeSet<_> = points.collect();
            let points: Vec<_> = points.into_iter().collect();
            // The owner may have chosen another point than the revision's own.
            let command = match points.as_slice() {
                [point] => ways_back.rollback_with_point(point, step.to),
                _ => ways_back.rollback_with_data(Some(step.to)),
            };
            format!(
                "its data may not match its revision, because a rollback failed ({failure}): run \
                 `{command}`, or deploy to start on the data as it is"
            )
        }
        _ => format!("waits while skep is {}", order.describe()),
    })
}

/// Returns the ID of an order to restore, and the change that stores it.
pub(crate) fn order_restore(
    input: PlanInput<'_>,
    random: &mut Random,
    request: &RestoreRequest,
) -> Result<(u64, Vec<Change>), ApiError> {
    let state = input.state;
    let mut volumes = BTreeMap::new();
    for (name, source) in &request.sources {
        let record = state.replicated_volume(name);
        let record = record.ok_or_else(|| requests::unknown_volume(name))?;
        let mut others = open(state).filter(|order| order.failure.is_none());
        let other = others.find(|order| order.volumes.contains_key(name));
        let obstacle = match other {
            Some(other) if !other.is_restore() => {
                let work = other.describe();
                return Err(ApiError::busy(format!("skep is {work}")));
            }
            Some(other) => Some(format!(
                "skep is {}: try again after that",
                other.describe()
            )),
            None if record.moving.is_some() => Some("it is moving: try again after that".into()),
            None if !input.is_up(&source.holder) => Some(format!(
                "{} has the point, and is not reachable",
                input.node_name(&source.holder)
            )),
            None => tasks::unavailable(input, name, &record).or_else(|| {
                let has_reported = input.notes(&record.primary).is_some();
                (!has_reported).then(|| {
                    format!(
                        "{} has not reported its restore points yet",
                        record.primary_name
                    )
                })
            }),
        };
        if let Some(obstacle) = obstacle {
            return Err(ApiError::conflict(format!(
                "cannot restore volume {name}: {obstacle}"
            )));
        }
        volumes.insert(name.clone(), record.epoch);
    }
    let id = random.next_u64();
    let cause = match &request.rollback {
        Some(step) => format!(
            "before the rollback of {} to revision {}",
            step.stack, step.to
        ),
        None => "before a restore".to_owned(),
    };
    let order = PointOrder {
        id,
        label: PointLabel {
            release: request.rollback.clone(),
            ..PointLabel::new(input.wall, id, cause)
        },
        volumes,
        sources: request.sources.clone(),
        stacks: request
            .rollback
            .iter()
            .map(|step| step.stack.clone())
            .collect(),
        stage: OrderStage::Fetching,
        is_rollback_due: request.rollback.is_some(),
        keeps_files: request.keeps_files,
        ..PointOrder::default()
    };
    Ok((
        id,
        state
            .put_record(&order.key(), &order)?
            .into_iter()
            .collect(),
    ))
}

/// Returns the changes of the orders that reach another stage, or end.
pub(super) fn advance(input: PlanInput<'_>, timers: &mut Timers) -> Vec<Change> {
    let state = input.state;
    let all: Vec<_> = open(state).collect();
    timers
        .orders
        .retain(|id, _| all.iter().any(|order| order.id == *id));
    let mut changes = Vec::new();
    for order in all {
        if order.failure.is_some() {
            // A removed stack has no task to hold back.
            if order
                .stacks
                .iter()
                .all(|stack| state.stack_services(stack).next().is_none())
            {
                changes.extend(state.remove_record::<PointOrder>(&order.key()));
            }
            continue;
        }
        if !order.exchanged.is_empty() {
            // The stack's supervisor makes the rollback that is due.
            if !order.is_rollback_due {
                changes.extend(finish_rollback(state, &order));
            }
            continue;
        }
        let since = *timers.orders.entry(order.id).or_insert(input.now);
        let wait_ms = if order.is_final {
            FINAL_WAIT_MS
        } else {
            RELEASE_WAIT_MS
        };
        let is_late = !order.is_restore() && timers.has_passed(input.now, since.plus(wait_ms));
        let results = order
            .volumes
            .keys()
            .map(|name| (name, result(input, &order, name)));
        let results: BTreeMap<_, _> = results.collect();
        let failure = results.values().flatten().find(|result| result.has_failed);
        let is_complete = results.values().all(Option::is_some);
        let next = match order.stage {
            OrderStage::Applying if is_complete && order.is_rollback_due => {
                changes.extend(judge_exchange(state, &order, &results));
                continue;
            }
            // Some files may be exchanged already, so each volume needs its own outcome.
            OrderStage::Applying if is_complete || is_late => None,
            OrderStage::Applying => continue,
            _ if failure.is_some() || is_late => None,
            OrderStage::Fetching if is_complete => Some(OrderStage::Stopping),
            OrderStage::Stopping if have_tasks_stopped(input, &order) => Some(OrderStage::Applying),
            _ => continue,
        };
        if let Some(stage) = next {
            let order = PointOrder {
                stage,
                ..order.clone()
            };
            changes.extend(state.put_record(&order.key(), &order).ok().flatten());
            continue;
        }
        changes.extend(state.remove_record::<PointOrder>(&order.key()));
        for (name, own) in &results {
            let own = own.as_ref().filter(|_| order.stage == OrderStage::Applying);
            changes.extend(conclude(state, &order, name, own.or(failure)));
        }
    }
    changes
}

/// Returns the changes that follow the last stage of a rollback with data.
fn judge_exchange(
    state: &State,
    order: &PointOrder,
    results: &BTreeMap<&String, Option<OrderProgress>>,
) -> Vec<Change> {
    let all = || results.values().flatten();
    let mut next = order.clone();
    let Some(failure) = all().find(|result| result.has_failed) else {
        let messages = results
            .iter()
            .filter_map(|(name, result)| Some(((*name).clone(), result.as_ref()?.message.clone())));
        next.exchanged = messages.collect();
        return state
            .put_record(&next.key(), &next)
            .ok()
            .flatten()
            .into_iter()
            .collect();
    };
    // A node that reports a failure has put its files back. The state of any other volume is unknown.
    let is_unchanged =
        all().all(|result| result.has_failed && result.order == order.id && !result.has_exchanged);
    let mut outcome = failure.clone();
    let mut changes = Vec::new();
    if is_unchanged {
        changes.extend(state.remove_record::<PointOrder>(&order.key()));
    } else {
        next.failure = Some(failure.message.clone());
        outcome.message += "; some files may have been exchanged, so the tasks stay stopped";
        changes.extend(state.put_record(&next.key(), &next).ok().flatten());
    }
    for name in results.keys() {
        changes.extend(conclude(state, order, name, Some(&outcome)));
    }
    changes
}

/// Ends a rollback whose files are exchanged, and whose services have their revision.
fn finish_rollback(state: &State, order: &PointOrder) -> Vec<Change> {
    // This rollback has done what an earlier one failed to do.
    let ended = open(state).filter(|other| {
        other.id == order.id || other.failure.is_some() && other.stacks == order.stacks
    });
    let mut changes: Vec<Change> = ended
        .filter_map(|ended| state.remove_record::<PointOrder>(&ended.key()))
        .collect();
    for (name, message) in &order.exchanged {
        let result = OrderProgress {
            message: message.clone(),
            ..OrderProgress::default()
        };
        changes.extend(conclude(state, order, name, Some(&result)));
    }
    changes
}

/// Returns how the volume's part of the current stage has ended, if it has.
fn result(input: PlanInput<'_>, order: &PointOrder, name: &str) -> Option<OrderProgress> {
    let failed = |message: String| OrderProgress {
        has_failed: true,
        message,
        ..OrderProgress::default()
    };
    let record = input.state.replicated_volume(name);
    let Some(record) = record.filter(|record| order.volumes.get(name) == Some(&record.epoch))
    else {
        return Some(failed(format!(
            "volume {name} has got another primary meanwhile"
        )));
    };
    let notes = input.volume_notes(&record.primary, name);
    let progress = notes.and_then(|notes| notes.order.clone());
    let progress =
        progress.filter(|progress| progress.order == order.id && progress.stage == order.stage);
    // The node finishes an exchange when it is back, and no task could run without it.
    let is_awaited = order.is_rollback_due && order.stage == OrderStage::Applying;
    let is_gone = input.reaches.of(&record.primary) == NodeLiveness::Down && !is_awaited
        || input.state.node(&record.primary).is_none();
    let is_hung = input
        .notes(&record.primary)
        .is_some_and(|notes| notes.is_disk_hung);
    progress.or_else(|| {
        let host = &record.primary_name;
        (is_gone || is_hung).then(|| {
            failed(format!(
                "{host} has failed meanwhile: check the volume's files when it is back"
            ))
        })
    })
}

fn have_tasks_stopped(input: PlanInput<'_>, order: &PointOrder) -> bool {
    // A task on a node that is down reaches no service, and must not hold the restore up for good.
    let mut reachable = input
        .state
        .assignments()
        .filter(|task| task.node.is_some() && !input.is_on_down_node(task) && input.is_alive(task));
    !reachable.any(|task| concerns(input.state, order, task))
}

/// Returns the changes that record how a volume's part of an order has ended.
fn conclude(
    state: &State,
    order: &PointOrder,
    name: &str,
    result: Option<&OrderProgress>,
) -> Vec<Change> {
    let is_done = result.is_some_and(|result| !result.has_failed);
    let message = result.map_or("its primary's node did not answer in time", |result| {
        &result.message
    });
    let mut changes = Vec::new();
    if !order.is_restore() && !is_done {
        log::warn!(
            "volume {name} has no restore point {}: {message}",
            order.label.cause
        );
    }
    if let Some(mut log) = state.record::<ReleaseLog>(name) {
        for attempt in &mut log.attempts {
            if order.is_restore() {
                // The owner has chosen the data, so no later rollback reaches back beyond this.
                attempt.keeps_failed_data &= !is_done;
                attempt.keeps_data &= !is_done;
            } else if attempt.point == order.label.name && !is_done {
                attempt.missed = Some(message.to_owned());
            }
        }
        changes.extend(state.put_record(name, &log).ok().flatten());
    }
    if order.is_restore() {
        let policy = PointPolicy {
            last_restore: Some(RestoreOutcome {
                order: order.id,
                is_restored: is_done,
                message: message.to_owned(),
            }),
            ..state.record(name).unwrap_or_default()
        };
        changes.extend(state.put_record(name, &policy).ok().flatten());
    }
    changes
}
