//! Chooses the nodes of a group's replicas.
//!
//! Invariant: a replica is released only while the primary and enough other replicas are up and
//! current, or if its node may not hold it. It is never released if it may be newer than the primary.

use super::*;

/// The failed rounds in a row after which a replica is replaced.
const FAILURES_MAX: u32 = 5;
/// How long a round may take beyond two intervals before its replica counts as lagging, in ms.
const ROUND_MS: u64 = 30_000;

/// The number of copies on each node.
pub(super) struct Counts {
    by_node: BTreeMap<NodeId, usize>,
}

impl Counts {
    pub(super) fn of<'a>(records: impl Iterator<Item = &'a ReplicatedVolume>) -> Self {
        let mut counts = BTreeMap::new();
        for node in records.flat_map(ReplicatedVolume::nodes) {
            *counts.entry(node.clone()).or_default() += 1;
        }
        Self { by_node: counts }
    }
}

fn link<'a>(input: PlanInput<'a>, group: &Group<'_>, node: &NodeId) -> Option<&'a LinkReport> {
    input.link(group.name(), group.first(), node)
}

pub(super) fn is_current(input: PlanInput<'_>, group: &Group<'_>, node: &NodeId) -> bool {
    let lag_max = 2 * group.options().interval_ms + ROUND_MS;
    input.is_up(node)
        && link(input, group, node).is_none_or(|it| it.fault.is_none())
        && group
            .synced(input, node)
            .is_some_and(|it| it.lag_at(input.now) <= lag_max)
}

fn keeps_failing(input: PlanInput<'_>, group: &Group<'_>, node: &NodeId) -> bool {
    link(input, group, node).is_some_and(|it| {
        it.failures >= FAILURES_MAX && matches!(it.fault, Some((Fault::Other, _)))
    })
}

pub(super) fn review(
    input: PlanInput<'_>,
    group: &mut Group<'_>,
    counts: &mut Counts,
    timers: &mut Timers,
) {
    let state = input.state;
    let mut replicas: Vec<_> = group
        .replicas()
        .iter()
        .filter_map(|it| state.node(it))
        .collect();
    let mut released: BTreeSet<_> = group
        .volumes
        .iter()
        .flat_map(|it| it.1.released.clone())
        .collect();
    let mut is_complete = false;
    if group.is_served(input) && group.first().moving.is_none() {
        // A new epoch forgets which nodes were released, and one of them may not have deleted its
        // copy yet. It is released again, and so is listed again while the others are in doubt.
        released.extend(left_over(input, group).cloned());
        let wanted = group.options().copies.saturating_sub(1);
        let is_forbidden =
            |node: &mut &Node| !group.may_hold(state, node) && may_release(input, group, &node.id);
        released.extend(
            replicas
                .extract_if(.., is_forbidden)
                .map(|node| node.id.clone()),
        );
        let mut sound = replicas.clone();
        sound.retain(|it| is_sound(input, group, it, timers));
        // Of two that are as good, the one with more restore points stays.
        sound.sort_by_cached_key(|node| {
            let points = input
                .volume_notes(&node.id, group.name())
                .map(|notes| notes.points);
            let is_current = is_current(input, group, &node.id);
            (
                !group.suits(state, node),
                !is_current,
                std::cmp::Reverse(points),
            )
        });
        sound.truncate(wanted);
        is_complete =
            sound.len() == wanted && sound.iter().all(|it| is_current(input, group, &it.id));
        let could_be_better = sound.iter().any(|it| !group.suits(state, it));
        if is_complete {
            // One that keeps failing stays listed if it would be chosen again at once.
            let is_preferred =
                |node: &Node| could_be_better && keeps_failing(input, group, &node.id);
            let is_surplus = |node: &mut &Node| {
                sound.iter().all(|it| it.id != node.id)
                    && !is_preferred(node)
                    && may_release(input, group, &node.id)
            };
            released.extend(replicas.extract_if(.., is_surplus).map(|it| it.id.clone()));
        }
        // If the fault is the primary's, every further replica would fail too.
        let failing = replicas
            .iter()
            .filter(|it| keeps_failing(input, group, &it.id))
            .count();
        if (sound.len() < wanted || could_be_better)
            && failing <= wanted
            && let Some(node) = candidate(input, group, counts)
            && (sound.len() < wanted || group.suits(state, node))
        {
            *counts.by_node.entry(node.id.clone()).or_default() += group.volumes.len();
            replicas.push(node);
        }
    }
    let mut replicas: BTreeSet<_> = replicas.into_iter().map(|it| it.id.clone()).collect();
    released.retain(|it| state.node(it).is_some() && !replicas.contains(it));
    // While the others are in doubt, a replica that has not been deleted yet is kept.
    let is_kept = |node: &NodeId| {
        // Without its primary, any copy may be the only one.
        let is_forbidden = group.is_served(input)
            && state
                .node(node)
                .is_some_and(|node| !group.may_hold(state, node));
        !is_complete
            && !is_forbidden
            && group
                .volumes
                .iter()
                .any(|it| input.copy(node, it.0).is_some())
    };
    replicas.extend(released.extract_if(.., is_kept));
    for record in group.records() {
        record.replicas.clone_from(&replicas);
        record.released.clone_from(&released);
    }
}

/// Returns the nodes that the records do not name, and that have a replica of an earlier epoch.
fn left_over<'a>(input: PlanInput<'a>, group: &Group<'_>) -> impl Iterator<Item = &'a NodeId> {
    let holders = group.volumes.iter().flat_map(move |(name, record)| {
        input.copies(name).filter(|(node, copy)| {
            let is_earlier = |held: Position| record.epoch.is_after(held.epoch);
            copy.held.replica.is_some_and(is_earlier)
                && record.nodes().all(|listed| *listed != node.id)
        })
    });
    // A restricted worker's word must not get it listed, because it would then receive the data.
    let holders = holders.filter(move |(node, _)| group.may_hold(input.state, node));
    let holders = holders.map(|(node, _)| &node.id);
    holders.filter(move |node| may_release(input, group, node))
}

/// Returns true if the replica on `node` needs no replacement.
fn is_sound(input: PlanInput<'_>, group: &Group<'_>, node: &Node, timers: &mut Timers) -> bool {
    let id = &node.id;
    if node.spec.availability == Availability::Drain || !group.may_hold(input.state, node) {
        return false;
    }
    let Some(since) = input.reaches.down_since(id) else {
        return !input.reaches.has_disk_error(id) && !keeps_failing(input, group, id);
    };
    let had_copy = group.synced(input, id).is_some()
        || link(input, group, id).is_some_and(|it| it.committed.is_some());
    had_copy && !timers.has_passed(input.now, since.plus(group.reschedule_ms(input.state)))
}

/// Returns true if the replica on `node` has the good bytes of a file that the primary has damaged.
pub(super) fn has_good_bytes(input: PlanInput<'_>, group: &Group<'_>, node: &NodeId) -> bool {
    group.volumes.iter().any(|(name, record)| {
        let notes = input.volume_notes(&record.primary, name);
        let mut damage = notes.iter().flat_map(|notes| &notes.damage);
        damage.any(|file| file.intact_on.as_ref() == Some(node))
    })
}

fn may_release(input: PlanInput<'_>, group: &Group<'_>, node: &NodeId) -> bool {
    let is_covered = |(name, record): &(&str, ReplicatedVolume)| {
        let held = input.copy(node, name).and_then(|it| it.held.replica);
        let sent = input.link(name, record, node).and_then(|it| it.committed);
        held.is_none_or(|held| {
            record.epoch.is_after(held.epoch) || sent.is_some_and(|it| it.0.includes(held))
        })
    };
    input.is_up(node) && group.volumes.iter().all(is_covered) && !has_good_bytes(input, group, node)
}

/// Returns the best node for another replica.
fn candidate<'a>(input: PlanInput<'a>, group: &Group<'_>, counts: &Counts) -> Option<&'a Node> {
    let state = input.state;
    let taken = group.replicas();
    let free = state
        .nodes()
        .filter(|it| it.id != group.first().primary && !taken.contains(&it.id));
    let able = free.filter(|it| {
        input.is_up(&it.id) && it.takes_tasks() && !input.reaches.has_disk_error(&it.id)
    });
    let trusted = able.filter(|node| group.may_hold(state, node));
    trusted.min_by_key(|it| {
        (
            !group.suits(state, it),
            input.reaches.held_until(&it.id, input.now).is_some(),
            group.first().released.contains(&it.id),
            input.copy(&it.id, group.name()).is_none(),
            counts.by_node.get(&it.id),
        )
    })
}
