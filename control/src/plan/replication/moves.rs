//! Planned moves: copy the bulk, stop the tasks, send the last round, begin a new epoch.
//!
//! Invariant: the new epoch begins only with the round that the primary has sealed. Until the new
//! primary exists, any failure leaves the volume on its old node.

use super::*;

/// The pause before a drain tries a move to the same node again, in milliseconds.
const RETRY_MS: u64 = 30_000;

pub(super) fn review(pass: &mut PlanPass<'_>, group: &mut Group<'_>, timers: &mut Timers) {
    let input = pass.input;
    let failure = match group.volumes.iter().find_map(|it| it.1.moving.clone()) {
        Some(moving) => advance(pass, group, &moving)
            .err()
            .map(|error| (moving.to, error)),
        None => take_back(pass, group),
    };
    if let Some((to, mut error)) = failure {
        /// Keeps the record small.
        const ERROR_BYTES_MAX: usize = 500;
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
        log::warn!(
            "volume {} did not move to {}: {error}",
            group.name(),
            input.node_name(&to)
        );
        // A user's move is not retried, and must not delay a drain that follows it.
        if is_unfit(input, group) {
            timers.retries.insert(
                (group.name().to_owned(), to.clone()),
                input.now.plus(RETRY_MS),
            );
        }
        for record in group.records() {
            record.moving = None;
            record.failed_move = Some((to.clone(), error.clone()));
        }
    }
    if !must_leave(input, group) {
        return;
    }
    // The next move begins in this very pass, because a drain stops the tasks that have none.
    let mut paused = BTreeSet::new();
    for ((name, node), time) in timers.retries.clone() {
        if name == group.name() && !timers.has_passed(input.now, time) {
            paused.insert(node);
        }
    }
    if let Ok(node) = target(pass, group, &paused) {
        begin(pass, group, node);
    }
}

/// Returns true if the primary's node is drained or excluded.
fn is_unfit(input: PlanInput<'_>, group: &Group<'_>) -> bool {
    let node = input.state.node(&group.first().primary);
    node.is_some_and(|node| match node.spec.availability {
        Availability::Drain => true,
        Availability::Pause => false,
        Availability::Active => !group.allows(input.state, node),
    })
}

/// Returns true if the primary's node is unfit, and no move is under way.
pub(super) fn must_leave(input: PlanInput<'_>, group: &Group<'_>) -> bool {
    group.first().moving.is_none() && group.is_served(input) && is_unfit(input, group)
}

/// Returns the best node to move to that is not among `except`, or why none fits.
pub(super) fn target<'a>(
    pass: &mut PlanPass<'a>,
    group: &Group<'_>,
    except: &BTreeSet<NodeId>,
) -> Result<&'a Node, String> {
    let input = pass.input;
    let record = group.first();
    let mut nodes: Vec<_> = input
        .state
        .nodes()
        .filter(|node| node.id != record.primary)
        .collect();
    nodes.retain(|node| !except.contains(&node.id));
    nodes.sort_by_cached_key(|node| {
        let has_failed = record
            .failed_move
            .as_ref()
            .is_some_and(|it| it.0 == node.id);
        let lacks_good_bytes = !replicas::has_good_bytes(input, group, &node.id);
        (
            has_failed,
            lacks_good_bytes,
            std::cmp::Reverse(group.synced(input, &node.id)),
        )
    });
    let mut first = None;
    for node in nodes {
        let Some(obstacle) = group.obstacle(pass, node) else {
            return Ok(node);
        };
        first.get_or_insert(obstacle);
    }
    Err(first.unwrap_or_else(|| "the swarm has no other node".into()))
}

pub(super) fn begin(pass: &mut PlanPass<'_>, group: &mut Group<'_>, to: &Node) {
    set(
        group,
        &Move {
            id: pass.random.next_u64(),
            to: to.id.clone(),
            is_stopping: false,
        },
    );
}

fn set(group: &mut Group<'_>, moving: &Move) {
    for record in group.records() {
        record.replicas.insert(moving.to.clone());
        record.released.remove(&moving.to);
        record.moving = Some(moving.clone());
        record.failed_move = None;
    }
}

/// Returns the node, unless it is down or removed.
fn living<'a>(input: PlanInput<'a>, id: &NodeId) -> Result<&'a Node, String> {
    let node = input
        .state
        .node(id)
        .filter(|_| input.reaches.of(id) != NodeLiveness::Down);
    node.ok_or_else(|| format!("{} went down", input.node_name(id)))
}

fn advance(pass: &mut PlanPass<'_>, group: &mut Group<'_>, moving: &Move) -> Result<(), String> {
    let input = pass.input;
    let from = living(input, &group.first().primary)?;
    let to = living(input, &moving.to)?;
    // A volume may have joined the group since.
    set(group, moving);
    if !input.is_up(&from.id) || !input.is_up(&to.id) {
        return Ok(());
    } else if !group.is_served(input) {
        return Err(format!("{} does not have the volume", from.display_name()));
    }
    let mut is_prepared = true;
    let mut rounds = Vec::new();
    for (name, record) in &group.volumes {
        let prepared = input
            .link(name, record, &to.id)
            .and_then(|it| it.prepared.clone());
        is_prepared &= prepared
            .filter(|it| it.0 == moving.id)
            .map(|it| it.1)
            .transpose()?
            .is_some();
        let seal = input
            .primary_copy(name, record)
            .and_then(|it| it.held.primary?.seal);
        rounds.extend(seal.filter(|it| it.move_id == moving.id).map(|it| it.round));
    }
    // A restore or a point that is under way has the tasks to itself.
    let is_ordered = group.volumes.iter().any(|(name, _)| {
        restores::is_replacing(input.state, name)
            || orders::open(input.state).any(|order| order.volumes.contains_key(*name))
    });
    if !moving.is_stopping && is_prepared && !is_ordered {
        group.obstacle(pass, to).map_or(Ok(()), Err)?;
        set(
            group,
            &Move {
                is_stopping: true,
                ..moving.clone()
            },
        );
    } else if moving.is_stopping && rounds.len() == group.volumes.len() {
        for ((name, record), round) in group.volumes.iter_mut().zip(rounds) {
            let origin = Origin::Replica(Position {
                epoch: record.epoch,
                round,
            });
            begin_epoch(pass, name, record, to, origin);
            record.moved_by = Some(moving.id);
        }
    }
    Ok(())
}

/// Returns the group to its sealed primaries if the target has failed before it had its own.
fn take_back(pass: &mut PlanPass<'_>, group: &mut Group<'_>) -> Option<(NodeId, String)> {
    let input = pass.input;
    let first = group.first();
    let id = first.origin.and(first.moved_by)?;
    let to = first.primary.clone();
    let mut errors = group
        .volumes
        .iter()
        .filter_map(|(name, record)| input.step_error(name, record, &to));
    let error = living(input, &to)
        .err()
        .or_else(|| errors.next().map(str::to_owned))?;
    let is_sealed = |node: &NodeId, name: &str| {
        input
            .copy(node, name)
            .and_then(|it| it.held.primary?.seal)
            .is_some_and(|it| it.move_id == id)
    };
    let from = first
        .replicas
        .iter()
        .find(|node| input.is_up(node) && group.volumes.iter().all(|it| is_sealed(node, it.0)));
    let from = input.state.node(from?)?;
    for (name, record) in &mut group.volumes {
        begin_epoch(pass, name, record, from, Origin::Directory);
    }
    Some((to, error))
}
