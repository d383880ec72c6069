//! Promotes and demotes nodes to keep N managers alive. Enabled by the cluster label
//! `skep.autopilot=N`. This module only sets the desired role.
//!
//! Invariants:
//! - Only one role change is in progress at a time.
//! - A majority of managers is alive both before and after each change.
//! - The leader and nodes labelled `skep.autopilot=false` keep their role.
//! - No fleet gets a second manager that could have no third, and a site does not stay with two.

use super::*;
use skep_model::labels::AUTOPILOT_LABEL;
use skep_model::site::Site;

/// A manager is replaced after being down for this many milliseconds, which is longer than a
/// reboot.
const DEAD_MS: u64 = 120_000;

/// Minimum uptime for promotion, in milliseconds.
const UPTIME_MS_MIN: u64 = 60_000;

/// Minimum interval between role changes, in milliseconds, so that Raft can apply the previous one.
const COOLDOWN_MS: u64 = 10_000;

pub(super) fn plan(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let label = input
        .state
        .cluster()
        .and_then(|cluster| cluster.spec.labels.get(AUTOPILOT_LABEL));
    let desired = label.and_then(|label| label.parse::<usize>().ok());
    let Some(desired) = desired.filter(|desired| *desired > 0) else {
        return;
    };
    if pass.role_cooldown_until > input.now {
        return pass.wake_nodes(pass.role_cooldown_until);
    }
    let is_changing =
        |node: &&Node| (node.spec.role == NodeRole::Manager) != node.raft_id.is_some();
    for node in input.state.nodes_managing().filter(is_changing) {
        // Wait at most `DEAD_MS` for a promoted node that went down before it joined Raft.
        let down = input.reaches.down_since(&node.id);
        let dead_at = down.filter(|_| node.raft_id.is_none());
        match dead_at.map(|since| since.plus(DEAD_MS)) {
            Some(at) if at <= input.now => {}
            Some(at) => return pass.wake_nodes(at),
            None => return,
        }
    }
    let quorum = Managers::collect(input);
    for node in &quorum.down {
        if let Some(since) = input.reaches.down_since(&node.id) {
            pass.wake_nodes(since.plus(DEAD_MS));
        }
    }
    // Two managers lose their quorum with either board. Only an owner can then take over, so that is
    // the owner's choice, and a site has no owner present.
    let is_site = input.state.record_version::<Site>("") > 0;
    let stays_alone =
        desired > 2 && lacks_third_manager(input, &quorum) && (is_site || quorum.total == 1);
    let desired = if stays_alone { 1 } else { desired };
    let change = if quorum.total - quorum.dead.len() < desired {
        pick_promotion(pass).map(|node| (node, NodeRole::Manager))
    } else if quorum.total > desired {
        pick_demotion(input, &quorum, desired).map(|node| (node, NodeRole::Worker))
    } else {
        None
    };
    if let Some((node, role)) = change {
        let mut node = node.clone();
        node.spec.role = role;
        pass.plan.changes.push(Change::PutNode(Box::new(node)));
        pass.role_cooldown_until = input.now.plus(COOLDOWN_MS);
    }
}

fn lacks_third_manager(input: PlanInput<'_>, quorum: &Managers<'_>) -> bool {
    let is_candidate =
        |node: &&Node| may_promote(node) && input.reaches.up_since(&node.id).is_some();
    quorum.total + input.state.nodes().filter(is_candidate).count() <= 2
}

/// The managers, grouped by liveness.
struct Managers<'a> {
    total: usize,
    up: Vec<&'a Node>,
    /// Down for less than `DEAD_MS`.
    down: Vec<&'a Node>,
    /// Down for at least `DEAD_MS`.
    dead: Vec<&'a Node>,
}

impl<'a> Managers<'a> {
    fn collect(input: PlanInput<'a>) -> Self {
        let mut quorum = Self {
            total: 0,
            up: Vec::new(),
            down: Vec::new(),
            dead: Vec::new(),
        };
        let managers = input.state.nodes_managing();
        for node in managers.filter(|it| it.spec.role == NodeRole::Manager) {
            quorum.total += 1;
            match input.reaches.down_since(&node.id) {
                Some(since) if since.plus(DEAD_MS) <= input.now => quorum.dead.push(node),
                Some(_) => quorum.down.push(node),
                None if input.reaches.of(&node.id) == NodeLiveness::Up => quorum.up.push(node),
                None => {}
            }
        }
        quorum
    }

    /// Returns true if a majority is still up after one manager is demoted. `is_up` is that
    /// manager's state.
    fn has_quorum_without(&self, is_up: bool) -> bool {
        let others = self.total - 1;
        self.up.len() - usize::from(is_up) > others / 2
    }
}

fn is_managed(node: &Node) -> bool {
    label_bool(&node.spec.labels, AUTOPILOT_LABEL) != Some(false)
}

fn may_promote(node: &Node) -> bool {
    let is_active = node.spec.availability == Availability::Active;
    node.spec.role == NodeRole::Worker && is_active && is_managed(node)
}

/// Returns the most stable worker that is eligible for promotion.
fn pick_promotion<'a>(pass: &mut PlanPass<'a>) -> Option<&'a Node> {
    let input = pass.input;
    let workers = input.state.nodes().filter(|node| may_promote(node));
    let mut eligible = Vec::new();
    for node in workers {
        let Some(since) = input.reaches.up_since(&node.id) else {
            continue;
        };
        if since.plus(UPTIME_MS_MIN) <= input.now {
            let outages = input.reaches.falls(&node.id, input.now);
            eligible.push((outages, since, node));
        } else {
            pass.wake_nodes(since.plus(UPTIME_MS_MIN));
        }
    }
    let best = eligible
        .into_iter()
        .min_by_key(|(outages, since, node)| (*outages, *since, &node.id));
    best.map(|(_, _, node)| node)
}

/// Returns the manager to demote: a dead one, or the least stable one if more than `desired` are
/// up.
fn pick_demotion<'a>(
    input: PlanInput<'a>,
    quorum: &Managers<'a>,
    desired: usize,
) -> Option<&'a Node> {
    let is_demotable = |node: &&&Node| is_managed(node) && node.id != *input.leader;
    if let Some(dead) = quorum.dead.iter().find(is_demotable) {
        return quorum.has_quorum_without(false).then_some(*dead);
    }
    let is_surplus = quorum.up.len() > desired && quorum.has_quorum_without(true);
    let least_stable = quorum.up.iter().filter(is_demotable).max_by_key(|node| {
        let since = input.reaches.up_since(&node.id);
        (input.reaches.falls(&node.id, input.now), since, &node.id)
    });
    least_stable.copied().filter(|_| is_surplus)
}
