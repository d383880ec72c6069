//! Takes an order for a restore point through its stages, and holds the tasks back meanwhile.
//!
//! Invariants: no task of a release starts before its point is made, or has been given up. No task stops
//! for a point before all of its project's points are prepared.

use super::*;
use skep_model::backup::BackedUpData;
use skep_model::data_restore::{DataRestore, RestoreStage};
use skep_model::nightly::NightlyBackup;
use skep_model::replication::{LocalPoint, OrderProgress, OrderStage};
use skep_model::stack::StackHistory;

/// How long a release waits for the point of a replicated volume, in milliseconds. The primary's node may have to
/// copy the whole volume for a point of its own. The tasks of the running release go on meanwhile.
const RUNNING_WAIT_MS: u64 = 600_000;
/// The same while tasks are stopped for the point. After that, the running release resumes.
const STOPPED_WAIT_MS: u64 = 180_000;

pub(super) fn open(state: &State) -> impl Iterator<Item = PointOrder> {
    let orders = state.records::<PointOrder>().map(|(_, order)| order);
    orders.filter(|order| !order.is_older_restore())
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
    /// Returns true if the task must not run while its data is saved or replaced.
    pub(in crate::plan) fn is_stopped_for_data(&self, task: &Assignment) -> bool {
        let Some(Service { spec, .. }) = self.state.service(&task.service) else {
            return false;
        };
        let mut stopping = open(self.state).filter(|order| order.stage != OrderStage::Preparing);
        self.state.is_held_for_restore(spec)
            || stopping.any(|order| order.stopped.contains(&spec.name))
    }
}

/// Returns why the task may not be placed yet.
pub(in crate::plan) fn wait_reason(state: &State, task: &Assignment) -> Option<String> {
    let service = state.service(&task.service)?;
    if state.is_held_for_restore(&service.spec) {
        return Some("waits while skep is restoring its data".to_owned());
    }
    let mut orders = state.records::<PointOrder>().map(|(_, order)| order);
    let Some(order) = orders.find(|order| concerns(state, order, task)) else {
        return volumes::points::release_without_point(state, service);
    };
    Some(match &order.label.release {
        Some(step) if order.is_older_restore() => format!(
            "its data may not match its revision, because a rollback has not finished: run `{}`",
            state
                .ways_back(&step.stack)
                .rollback_with_data(Some(step.to))
        ),
        _ => format!("waits while skep is {}", order.describe()),
    })
}

/// How far the nodes have come in the present stage of an order.
struct Progress {
    is_complete: bool,
    /// By the name of the replicated volume, or of the node with the other data.
    failures: BTreeMap<String, String>,
    /// The backup that this stage has got.
    night: Option<String>,
}

/// Returns the changes of the orders that reach another stage, or end.
pub(super) fn advance(input: PlanInput<'_>, timers: &mut Timers) -> Vec<Change> {
    let state = input.state;
    let all: Vec<_> = open(state).collect();
    timers
        .orders
        .retain(|id, _| all.iter().any(|order| order.id == *id));
    let mut changes = Vec::new();
    for order in &all {
        let since = *timers.orders.entry(order.id).or_insert(input.now);
        let progress = progress(input, order);
        if let Some(asking) = ask_for_night(state, order, &progress) {
            changes.extend(asking);
            continue;
        }
        let is_preparing = order.stage == OrderStage::Preparing;
        let wait_ms = if order.takes_night && order.precedes_restore {
            // The restore cannot do without that night.
            None
        } else if is_preparing {
            // A local point is a whole copy, and nothing waits for it but the release.
            (order.places.is_empty() && !progress.is_complete).then_some(RUNNING_WAIT_MS)
        } else if order.stopped.is_empty() && !order.precedes_restore {
            Some(RUNNING_WAIT_MS)
        } else {
            Some(STOPPED_WAIT_MS)
        };
        let is_late =
            wait_ms.is_some_and(|wait_ms| timers.has_passed(input.now, since.plus(wait_ms)));
        let is_prepared = |other: &PointOrder| {
            other.stacks.is_disjoint(&order.stacks)
                || other.stage != OrderStage::Preparing
                || self::progress(input, other).is_done()
        };
        let next = match order.stage {
            OrderStage::Applying if !progress.is_complete && !is_late => continue,
            OrderStage::Applying => None,
            _ if !progress.failures.is_empty() || is_late || has_lost_its_release(state, order) => {
                None
            }
            OrderStage::Preparing if progress.is_done() && all.iter().all(is_prepared) => {
                Some(OrderStage::Stopping)
            }
            OrderStage::Stopping if have_tasks_stopped(input, order) => Some(OrderStage::Applying),
            _ => continue,
        };
        let Some(stage) = next else {
            changes.extend(conclude(input, order, &progress));
            continue;
        };
        if is_preparing {
            timers.orders.remove(&order.id);
        }
        let order = PointOrder {
            stage,
            is_night_asked: false,
            ..order.clone()
        };
        changes.extend(state.put_record(&order.key(), &order).ok().flatten());
    }
    changes
}

/// Returns the changes that ask for a night, if the order needs one now. It does if a node has failed to copy its data.
/// The first night runs beside the tasks, so that the second has only their last changes to store.
fn ask_for_night(state: &State, order: &PointOrder, progress: &Progress) -> Option<Vec<Change>> {
    let has_failed_to_copy = order.stage == OrderStage::Preparing
        && !order.places.is_empty()
        && !progress.failures.is_empty();
    if order.is_night_asked
        || order.stage == OrderStage::Stopping
        || !order.takes_night && !has_failed_to_copy
    {
        return None;
    }
    let record = state.record("").filter(NightlyBackup::is_active)?;
    let order = PointOrder {
        takes_night: true,
        is_night_asked: true,
        ..order.clone()
    };
    let changes = [
        state
            .put_record("", &record.ask(state.version() + 1))
            .ok()?,
        state.put_record(&order.key(), &order).ok()?,
    ];
    Some(changes.into_iter().flatten().collect())
}

/// Returns the backup that the present stage of an order has got, or why it is of no use. `None` until it has ended.
fn night_result(state: &State, order: &PointOrder) -> Option<Result<String, String>> {
    let record: NightlyBackup = state.record("").unwrap_or_default();
    if record.is_active() && !order.is_night_asked {
        return None;
    }
    let name = match record.asked_backup()? {
        Ok(name) => name,
        Err(reason) => {
            return Some(Err(format!(
                "it has no room for a copy, and the nightly backup has failed: {reason}"
            )));
        }
    };
    // Data that a backup has as a part of a larger directory cannot return alone.
    let saved: BackedUpData = state.record("").unwrap_or_default();
    for (node, places) in &order.places {
        for title in places.iter().map(|place| place.title()) {
            let mut all = saved.data.iter();
            if !all
                .any(|data| data.title == title && data.node.as_ref().is_none_or(|own| own == node))
            {
                return Some(Err(format!(
                    "it has no room for a copy, and the nightly backup does not have {title} by itself"
                )));
            }
        }
    }
    Some(Ok(name))
}

/// Returns true if the release for which the order would stop tasks will not start.
fn has_lost_its_release(state: &State, order: &PointOrder) -> bool {
    order.label.release.as_ref().is_some_and(|step| {
        let history: StackHistory = state.record(&step.stack).unwrap_or_default();
        history.rollout.revision != step.to
            || volumes::points::missed_point(state, &step.stack).is_some()
    })
}

impl Progress {
    fn is_done(&self) -> bool {
        self.is_complete && self.failures.is_empty()
    }
}

fn progress(input: PlanInput<'_>, order: &PointOrder) -> Progress {
    let state = input.state;
    let is_own =
        |progress: &&OrderProgress| progress.order == order.id && progress.stage == order.stage;
    let result = |node: &NodeId, progress: Option<&OrderProgress>| match progress {
        Some(progress) if progress.has_failed => Some(Err(progress.message.clone())),
        Some(_) => Some(Ok(())),
        None => {
            let has_failed = input.reaches.of(node) == NodeLiveness::Down
                || input.state.node(node).is_none()
                || input.notes(node).is_some_and(|notes| notes.is_disk_hung);
            has_failed.then(|| Err(format!("{} has failed meanwhile", input.node_name(node))))
        }
    };
    let of_volumes = order.volumes.iter().map(|(name, epoch)| {
        let record = input.state.replicated_volume(name);
        let Some(record) = record.filter(|record| record.epoch == *epoch) else {
            return (
                name.clone(),
                Some(Err(format!(
                    "volume {name} has got another primary meanwhile"
                ))),
            );
        };
        let notes = input.volume_notes(&record.primary, name);
        let progress = notes.and_then(|notes| notes.order.as_ref()).filter(is_own);
        (name.clone(), result(&record.primary, progress))
    });
    let copying = order.places.keys().filter(|_| !order.takes_night);
    let of_nodes = copying.map(|node| {
        let mut all = input
            .notes(node)
            .into_iter()
            .flat_map(|notes| &notes.local_points);
        (input.node_name(node), result(node, all.find(is_own)))
    });
    let mut progress = Progress {
        is_complete: true,
        failures: BTreeMap::new(),
        night: None,
    };
    let of_night = order.takes_night.then(|| {
        let result = night_result(state, order);
        progress.night = result.clone().and_then(Result::ok);
        let hosts: Vec<String> = order
            .places
            .keys()
            .map(|node| input.node_name(node))
            .collect();
        (hosts.join(" or "), result.map(|result| result.map(drop)))
    });
    for (name, result) in of_volumes.chain(of_nodes).chain(of_night) {
        progress.is_complete &= result.is_some();
        progress
            .failures
            .extend(result.and_then(Result::err).map(|failure| (name, failure)));
    }
    progress
}

fn have_tasks_stopped(input: PlanInput<'_>, order: &PointOrder) -> bool {
    let services = order
        .stopped
        .iter()
        .filter_map(|name| input.state.service_named(name));
    let mut tasks = services.flat_map(|service| input.state.assignments_of(&service.id));
    // A task on a node that is down reaches no service, and must not hold the release up for good.
    !tasks.any(|task| task.node.is_some() && !input.is_on_down_node(task) && input.is_alive(task))
}

/// Returns the changes that end an order, and record whether its point was made.
fn conclude(input: PlanInput<'_>, order: &PointOrder, progress: &Progress) -> Vec<Change> {
    let state = input.state;
    let is_made = order.stage == OrderStage::Applying && progress.is_done();
    // The data of one point belongs together, so one failure costs all of it its point.
    let missed = (!is_made).then(|| match progress.failures.first_key_value() {
        Some((host, failure)) if order.volumes.is_empty() => format!("on {host}: {failure}"),
        Some((_, failure)) => failure.clone(),
        None => "it was not saved in time".to_owned(),
    });
    let night = progress.night.clone().filter(|_| is_made);
    let mut changes = Vec::new();
    changes.extend(state.remove_record::<PointOrder>(&order.key()));
    if let Some(missed) = &missed {
        log::warn!("there is no restore point {}: {missed}", order.label.cause);
    }
    for name in order.volumes.keys().filter(|_| !is_made) {
        if let Some(mut log) = state.record::<ReleaseLog>(name) {
            for attempt in log
                .attempts
                .iter_mut()
                .filter(|attempt| attempt.point == order.label.name)
            {
                attempt.missed.clone_from(&missed);
            }
            changes.extend(state.put_record(name, &log).ok().flatten());
        }
    }
    if let Some(stack) = order.stacks.first().filter(|_| !order.places.is_empty()) {
        let point = LocalPoint {
            id: order.id,
            label: order.label.clone(),
            time: input.wall,
            places: order.places.clone(),
            missed,
            night: night.clone(),
        };
        changes.extend(state.put_record(stack, &point).ok().flatten());
    }
    if order.precedes_restore
        && let Some(mut restore) = state.record::<DataRestore>("")
        && restore.id == order.id
        && restore.stage == RestoreStage::Saving
    {
        restore.end_saving(is_made, night);
        changes.extend(state.put_record("", &restore).ok().flatten());
    }
    changes
}
