//! Promotes and demotes nodes to keep N managers alive. Enabled by the cluster label
//! `skep.autopilot=N`. This module only sets the desired role.
//!
//! Invariants:
//! - Only one role change is in progress at a time.
//! - A majority of managers is alive both before and after each change.
//! - The leader and nodes labelled `skep.autopilot=false` keep their role.

use super::*;

/// On the cluster: the desired number of managers. On a node, `false` exempts it.
const LABEL: &str = "skep.autopilot";

/// A manager is replaced after being down for this many milliseconds, which is longer than a
/// reboot.
const DEAD_MS: u64 = 120_000;

/// Minimum uptime for promotion, in milliseconds.
const STEADY_MS: u64 = 60_000;

/// Minimum interval between role changes, in milliseconds, so that Raft can apply the previous one.
const REST_MS: u64 = 10_000;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let world = draft.world;
    let label = world
        .state
        .cluster()
        .and_then(|of| of.spec.labels.get(LABEL));
    let wanted = label.and_then(|label| label.parse::<usize>().ok());
    let Some(wanted) = wanted.filter(|wanted| *wanted > 0) else {
        return;
    };
    if draft.roles_rest_until > world.now {
        return draft.wake_nodes(draft.roles_rest_until);
    }
    let is_changing =
        |node: &&Node| (node.spec.role == NodeRole::Manager) != node.raft_id.is_some();
    for node in world.state.nodes_managing().filter(is_changing) {
        // Wait at most `DEAD_MS` for a promoted node that went down before it joined Raft.
        let down = world.reaches.down_since(&node.id);
        let dead_at = down.filter(|_| node.raft_id.is_none());
        match dead_at.map(|since| since.plus(DEAD_MS)) {
            Some(at) if at <= world.now => {}
            Some(at) => return draft.wake_nodes(at),
            None => return,
        }
    }
    let quorum = Quorum::of(world);
    for node in &quorum.lost {
        if let Some(since) = world.reaches.down_since(&node.id) {
            draft.wake_nodes(since.plus(DEAD_MS));
        }
    }
    let change = if quorum.all - quorum.dead.len() < wanted {
        promote(draft).map(|node| (node, NodeRole::Manager))
    } else if quorum.all > wanted {
        demote(world, &quorum, wanted).map(|node| (node, NodeRole::Worker))
    } else {
        None
    };
    if let Some((node, role)) = change {
        let mut node = node.clone();
        node.spec.role = role;
        draft.plan.changes.push(Change::PutNode(Box::new(node)));
        draft.roles_rest_until = world.now.plus(REST_MS);
    }
}

/// The managers, grouped by liveness.
struct Quorum<'a> {
    all: usize,
    up: Vec<&'a Node>,
    /// Down for less than `DEAD_MS`.
    lost: Vec<&'a Node>,
    /// Down for at least `DEAD_MS`.
    dead: Vec<&'a Node>,
}

impl<'a> Quorum<'a> {
    fn of(world: World<'a>) -> Self {
        let mut quorum = Self {
            all: 0,
            up: Vec::new(),
            lost: Vec::new(),
            dead: Vec::new(),
        };
        let managers = world.state.nodes_managing();
        for node in managers.filter(|of| of.spec.role == NodeRole::Manager) {
            quorum.all += 1;
            match world.reaches.down_since(&node.id) {
                Some(since) if since.plus(DEAD_MS) <= world.now => quorum.dead.push(node),
                Some(_) => quorum.lost.push(node),
                None if world.reaches.of(&node.id) == Reach::Up => quorum.up.push(node),
                None => {}
            }
        }
        quorum
    }

    /// Returns true if a majority is still up after one manager is demoted. `is_up` is that
    /// manager's state.
    fn stands_without(&self, is_up: bool) -> bool {
        let others = self.all - 1;
        self.up.len() - usize::from(is_up) > others / 2
    }
}

fn is_free(node: &Node) -> bool {
    node.spec
        .labels
        .get(LABEL)
        .is_none_or(|value| value != "false")
}

/// Returns the most stable worker that is eligible for promotion.
fn promote<'a>(draft: &mut Draft<'a>) -> Option<&'a Node> {
    let world = draft.world;
    let workers = world.state.nodes().filter(|node| {
        let is_active = node.spec.availability == Availability::Active;
        node.spec.role == NodeRole::Worker && is_active && is_free(node)
    });
    let mut eligible = Vec::new();
    for node in workers {
        let Some(since) = world.reaches.up_since(&node.id) else {
            continue;
        };
        if since.plus(STEADY_MS) <= world.now {
            let falls = world.reaches.falls(&node.id, world.now);
            eligible.push((falls, since, node));
        } else {
            draft.wake_nodes(since.plus(STEADY_MS));
        }
    }
    let best = eligible
        .into_iter()
        .min_by_key(|(falls, since, node)| (*falls, *since, &node.id));
    best.map(|(_, _, node)| node)
}

/// Returns the manager to demote: a dead one, or the least stable one if more than `wanted` are up.
fn demote<'a>(world: World<'a>, quorum: &Quorum<'a>, wanted: usize) -> Option<&'a Node> {
    let may_go = |node: &&&Node| is_free(node) && node.id != *world.leader;
    if let Some(dead) = quorum.dead.iter().find(may_go) {
        return quorum.stands_without(false).then_some(*dead);
    }
    let is_surplus = quorum.up.len() > wanted && quorum.stands_without(true);
    let least = quorum.up.iter().filter(may_go).max_by_key(|node| {
        let since = world.reaches.up_since(&node.id);
        (world.reaches.falls(&node.id, world.now), since, &node.id)
    });
    least.copied().filter(|_| is_surplus)
}
