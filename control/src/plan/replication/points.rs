//! Keeps each volume's policy for restore points, and orders a point before each release.
//!
//! A *release* is any change of the tasks' templates in the volume's services or their stacks. The
//! planner notices it in the state, so it does not matter which client has made it.

use super::*;
use crate::volumes::hold::Hold;
use skep_model::error::ApiError;
use skep_model::replication::{
    Handover, KEEP_OPTION, OrderStage, PointLabel, ReleaseAttempt, ReleaseStep, RunningRelease,
    parse_keep,
};
use skep_model::stack::{RevisionStatus, StackHistory};

/// Adds the changes of the group's policies, and of a new order, to the pass.
pub(super) fn review(pass: &mut PlanPass<'_>, group: &Group<'_>) -> Result<(), ApiError> {
    let input = pass.input;
    let state = input.state;
    let running = running_release(state, group);
    let written = group
        .written
        .iter()
        .filter_map(|labels| labels.get(KEEP_OPTION));
    let keep_ms = written.filter_map(|text| parse_keep(text).ok()).max();
    let mut replaced = None;
    let mut keeps_points = false;
    for (name, _) in &group.volumes {
        let mut policy: PointPolicy = state.record(name).unwrap_or_default();
        if group.declared.contains(name) {
            policy.keep_ms = keep_ms;
        }
        policy.handover = handover(input, group, name, policy.handover.take());
        policy.barred = barred(input, group, name, policy.handover.as_ref());
        keeps_points |= policy.keep_ms != Some(0);
        if group.is_served(input) {
            policy.is_on_primary = policy.keep_ms != Some(0) && is_alone(input, group);
        }
        match (running, &mut policy.release) {
            (Some(running), release) => {
                let before = release.replace(running);
                replaced = replaced.or(before.filter(|before| *before != running));
            }
            // A stack that is deployed again gets a point, and numbers its revisions from 1.
            (None, Some(release)) => {
                release.revision = 0;
                pass.plan
                    .changes
                    .extend(state.remove_record::<ReleaseLog>(name));
            }
            (None, None) => {}
        }
        if policy != PointPolicy::default() || state.record_version::<PointPolicy>(name) > 0 {
            pass.plan.changes.extend(state.put_record(name, &policy)?);
        }
    }
    match replaced.zip(running) {
        Some((from, to)) if keeps_points => begin_attempt(pass, group, from, to),
        _ => Ok(()),
    }
}

/// Returns true if the group has no replica, although its owner has not chosen that.
fn is_alone(input: PlanInput<'_>, group: &Group<'_>) -> bool {
    let has_other_nodes = input.state.nodes().nth(1).is_some();
    group.replicas().is_empty() && (group.options().copies > 1 || !has_other_nodes)
}

/// Orders a point before a release, and records which point that release has, or why it has none.
fn begin_attempt(
    pass: &mut PlanPass<'_>,
    group: &Group<'_>,
    from: RunningRelease,
    to: RunningRelease,
) -> Result<(), ApiError> {
    let input = pass.input;
    let state = input.state;
    // An open order or a restore holds the tasks back, so its point precedes this release too.
    let names = || group.volumes.iter().map(|(name, _)| *name);
    let mut holds = state.records::<Hold>().map(|(_, hold)| hold);
    let open = orders::open(state)
        .find(|order| names().any(|name| order.volumes.contains_key(name)))
        .map(|order| order.label.name)
        .or_else(|| {
            holds
                .find(|hold| names().any(|name| hold.has_volume(name)))?
                .point
        });
    let history = stacks(group)
        .first()
        .and_then(|stack| state.record::<StackHistory>(stack));
    let rolled_back =
        history.filter(|history| history.rollout.rolled_back_from == Some(from.revision));
    let follows_failure = rolled_back.as_ref().is_some_and(|history| {
        let left = history.revision(from.revision);
        left.is_some_and(|left| left.status != RevisionStatus::Deployed)
    });
    let mut attempt = ReleaseAttempt {
        from: from.revision,
        to: to.revision,
        keeps_failed_data: follows_failure,
        // A rollback to a newer revision repeats that release, and so does not undo one.
        keeps_data: rolled_back.is_some() && from.revision > to.revision,
        ..ReleaseAttempt::default()
    };
    if let Some(point) = open {
        attempt.point = point;
    } else if let Some(obstacle) = obstacle(input, group) {
        attempt.missed = Some(obstacle);
    } else {
        let order = release_order(pass, group, from, to);
        pass.plan
            .changes
            .extend(state.put_record(&order.key(), &order)?);
        attempt.point = order.label.name;
    }
    for (name, _) in &group.volumes {
        let mut log: ReleaseLog = state.record(name).unwrap_or_default();
        log.push(attempt.clone());
        // A log that lacks this attempt would offer an earlier one's point, so it must go.
        let change = state.put_record(name, &log);
        let change = change.unwrap_or_else(|_| state.remove_record::<ReleaseLog>(name));
        pass.plan.changes.extend(change);
    }
    Ok(())
}

/// Returns where the points of a drained node are to go. It keeps a choice that is still good.
fn handover(
    input: PlanInput<'_>,
    group: &Group<'_>,
    name: &str,
    known: Option<Handover>,
) -> Option<Handover> {
    let state = input.state;
    let record = group.first();
    let is_drained = |node: &NodeId| {
        state
            .node(node)
            .is_some_and(|node| node.spec.availability == Availability::Drain)
    };
    let can_give = |node: &NodeId| {
        is_drained(node)
            && input.point_count(node, name) > 0
            && record.nodes().all(|listed| listed != node)
    };
    let can_take = |node: &NodeId| {
        let may_hold = state
            .node(node)
            .is_some_and(|node| group.may_hold(state, node));
        may_hold && input.is_up(node) && input.notes(node).is_some() && !is_drained(node)
    };
    if let Some(known) = known.filter(|known| can_give(&known.from) && can_take(&known.to)) {
        return Some(known);
    }
    let mut holders = input.reaches.holders().map(|(node, _)| node);
    let from = holders.find(|node| can_give(node) && input.is_up(node))?;
    // A point on a replica's card outlasts the primary's.
    let mut takers = record.replicas.iter().chain([&record.primary]);
    Some(Handover {
        from: from.clone(),
        to: takers.find(|node| can_take(node))?.clone(),
    })
}

fn stacks<'a>(group: &Group<'a>) -> BTreeSet<&'a String> {
    let users = group.users.iter();
    users
        .filter_map(|user| user.service.spec.labels.get(STACK_LABEL))
        .collect()
}

/// Covers the whole stacks, because a service without volumes may migrate another's database.
fn running_release(state: &State, group: &Group<'_>) -> Option<RunningRelease> {
    let stacks = stacks(group);
    let of_stacks = stacks.iter().flat_map(|stack| state.stack_services(stack));
    let services = group.users.iter().map(|user| user.service).chain(of_stacks);
    let services: BTreeMap<_, _> = services.map(|service| (&service.id, service)).collect();
    let mut checksum = 0;
    for (id, service) in &services {
        // Each scheduled run of a job is a revision.
        let version = match service.job {
            Some(_) => serde_json::to_vec(&service.spec.task_template).unwrap_or_default(),
            None => service.revision.to_le_bytes().to_vec(),
        };
        checksum = crc32c::crc32c_append(checksum, &[id.as_str().as_bytes(), &version].concat());
    }
    let history = stacks
        .first()
        .and_then(|stack| state.record::<StackHistory>(stack));
    (!services.is_empty()).then(|| RunningRelease {
        checksum,
        revision: history.map_or(0, |history| history.rollout.revision),
    })
}

/// Returns the nodes whose points must go: for the reason for which their replica has, or because
/// another node has taken them over.
fn barred(
    input: PlanInput<'_>,
    group: &Group<'_>,
    name: &str,
    handover: Option<&Handover>,
) -> BTreeSet<NodeId> {
    let holders = input.reaches.holders().filter(|(node, _)| {
        let notes = input.volume_notes(node, name);
        notes.is_some_and(|notes| notes.points > 0) && **node != group.first().primary
    });
    let nodes = holders.filter_map(|(node, _)| input.state.node(node));
    // Without its primary, a point may be the only copy.
    let barred = nodes.filter(|node| {
        group.is_served(input)
            && (group.options().copies == 1 || !group.may_hold(input.state, node))
    });
    let handed_over = handover.filter(|handover| {
        let notes = input.volume_notes(&handover.to, name);
        notes.is_some_and(|notes| notes.took_points_of.as_ref() == Some(&handover.from))
    });
    let barred = barred.map(|node| node.id.clone());
    barred
        .chain(handed_over.map(|handover| handover.from.clone()))
        .collect()
}

/// Returns why no point of the group can be ordered now.
pub(super) fn obstacle(input: PlanInput<'_>, group: &Group<'_>) -> Option<String> {
    let record = group.first();
    let host = &record.primary_name;
    if !group.is_served(input) {
        Some(format!("its primary on {host} is not available"))
    } else if group.read_only_since(input).is_some() {
        Some(format!("the disk of {host} is read-only"))
    } else if input.notes(&record.primary).is_none() {
        Some(format!("{host} has not reported its restore points yet"))
    } else if group.options().copies == 1
        && !is_alone(input, group)
        && !input.has_replica_for_point(group.name(), record)
    {
        Some("with copies=1 it has no replica".to_owned())
    } else {
        None
    }
}

fn release_order(
    pass: &mut PlanPass<'_>,
    group: &Group<'_>,
    from: RunningRelease,
    to: RunningRelease,
) -> PointOrder {
    let state = pass.input.state;
    let stacks = stacks(group);
    let mut services = stacks.iter().flat_map(|stack| state.stack_services(stack));
    let starts_one_off = services.any(|service| service.spec.labels.contains_key(HELD_LABEL));
    let release = stacks.first().map(|stack| ReleaseStep {
        stack: (*stack).clone(),
        from: from.revision,
        to: to.revision,
    });
    let cause = match &release {
        Some(step) if step.from != step.to => step.cause(),
        _ if starts_one_off => "before compose run".to_owned(),
        _ => "before an update of its services".to_owned(),
    };
    // The groups of a stack on several nodes give their points of one release the same name.
    let suffix = crc32c::crc32c_append(to.checksum, &state.version().to_le_bytes());
    let id = pass.random.next_u64();
    let volumes = group.volumes.iter();
    let stopped = if from.revision == to.revision {
        BTreeSet::new()
    } else {
        let writers = group.users.iter().map(|user| user.service);
        volumes::points::stopped_for_point(state, stacks.iter().copied(), writers)
    };
    // The release's local point is the same instant.
    let local = orders::open(state)
        .find(|order| !order.places.is_empty() && order.label.release == release);
    let label = local.map_or_else(
        || PointLabel {
            release,
            ..PointLabel::new(pass.input.wall, suffix.into(), cause)
        },
        |order| order.label,
    );
    PointOrder {
        id,
        stage: if stopped.is_empty() {
            OrderStage::Applying
        } else {
            OrderStage::Preparing
        },
        stopped,
        label,
        volumes: volumes
            .map(|(name, record)| ((*name).to_owned(), record.epoch))
            .collect(),
        stacks: stacks.into_iter().cloned().collect(),
        ..PointOrder::default()
    }
}
