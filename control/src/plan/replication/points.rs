//! Keeps each volume's policy for restore points, and orders a point before each release.
//!
//! A *release* is any change of the tasks' templates in the volume's services or their stacks. The
//! planner notices it in the state, so it does not matter which client has made it.

use super::*;
use crate::error::ApiError;
use crate::model::replication::{KEEP_OPTION, PointLabel, ReleaseStep, RunningRelease, parse_keep};
use crate::model::stack::StackHistory;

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
        policy.barred = barred(input, group, name);
        keeps_points |= policy.keep_ms != Some(0);
        // Without services it stays, so that a stack which is deployed again gets a point.
        if let Some(running) = running {
            let before = policy.release.replace(running);
            replaced = replaced.or(before.filter(|before| *before != running));
        }
        if policy != PointPolicy::default() || state.record_version::<PointPolicy>(name) > 0 {
            pass.plan.changes.extend(state.put_record(name, &policy)?);
        }
    }
    if let Some((from, to)) = replaced.zip(running)
        && keeps_points
        && can_make_point(input, group)
    {
        let order = release_order(pass, group, from, to);
        pass.plan
            .changes
            .extend(state.put_record(&order.key(), &order)?);
    }
    Ok(())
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

/// Returns the nodes whose points must go, for the reason for which their replica has.
fn barred(input: PlanInput<'_>, group: &Group<'_>, name: &str) -> BTreeSet<NodeId> {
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
    barred.map(|node| node.id.clone()).collect()
}

fn can_make_point(input: PlanInput<'_>, group: &Group<'_>) -> bool {
    let record = group.first();
    // An open order holds the tasks back, so its point precedes this release too.
    let is_ordered = orders::open(input.state).any(|order| {
        group
            .volumes
            .iter()
            .any(|(name, _)| order.volumes.contains_key(*name))
    });
    let has_replica = record.replicas.iter().any(|node| {
        let copy = input.copy(node, group.name());
        input.is_up(node)
            && input.notes(node).is_some()
            && copy.is_some_and(|copy| copy.held.replica.is_some())
    });
    !is_ordered
        && has_replica
        && group.is_served(input)
        && group.read_only_since(input).is_none()
        && input.notes(&record.primary).is_some()
}

fn release_order(
    pass: &mut PlanPass<'_>,
    group: &Group<'_>,
    from: RunningRelease,
    to: RunningRelease,
) -> PointOrder {
    let stacks = stacks(group);
    let cause = match stacks.first() {
        Some(stack) if from.revision != to.revision => {
            format!("before revision {} of {stack}", to.revision)
        }
        _ => "before an update of its services".to_owned(),
    };
    let id = pass.random.next_u64();
    let release = stacks.first().map(|stack| ReleaseStep {
        stack: (*stack).clone(),
        from: from.revision,
        to: to.revision,
    });
    let volumes = group.volumes.iter();
    PointOrder {
        id,
        label: PointLabel {
            release,
            ..PointLabel::new(pass.input.wall, id, cause)
        },
        volumes: volumes
            .map(|(name, record)| ((*name).to_owned(), record.epoch))
            .collect(),
        stacks: stacks.into_iter().cloned().collect(),
        ..PointOrder::default()
    }
}
