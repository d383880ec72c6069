//! Reacts to nodes that go down and come back: sets how long their tasks wait,
//! and logs each change of state on the leader.

use super::*;
use crate::gossip::OVERLOAD_MEMBERS_MIN;
use crate::outages::OutageEnd;

/// How long a request waits for a leader or for the outcome of its proposal, in ms. Covers a first
/// stall of 4 s and an election.
const LEADER_WAIT_MS: u64 = 6_000;
/// The wait after recent stalls, in ms. Stalls of several managers may overlap.
const STALLING_LEADER_WAIT_MS: u64 = 25_000;
/// How much longer a silent node keeps its tasks for each step by which an overload has slowed
/// gossip, in ms. Starting them elsewhere would add to the overload.
const OVERLOAD_WAIT_MS: u64 = 5_000;
/// Interval at which a postponed deadline is examined again, in ms.
const POSTPONE_MS: u64 = 50;
/// How long the nodes may boot later than a quorum of managers and keep their tasks, in ms. Covers
/// a file system check, or an access point that boots too.
const BOOT_GRACE_MS: u64 = 60_000;
/// What each step of an overload adds to that, in ms. It is more than [`OVERLOAD_WAIT_MS`], because
/// after a blackout every node needs all its handshakes at once.
const OVERLOAD_BOOT_GRACE_MS: u64 = 30_000;
/// Interval at which a leader examines whether an overload still lengthens the boot grace, in ms.
const BOOT_POSTPONE_MS: u64 = 1_000;
/// The overload that a manager of a large swarm presumes during the boot grace, as gossip's factor.
const BOOT_SLOWDOWN: u64 = 4;

/// The time after this node's boot in which others may still be booting, because the whole site
/// lost power.
#[derive(Clone, Copy, Debug)]
pub(super) enum BootGrace {
    /// Only the agent has restarted.
    NoBoot,
    /// It begins when there is a leader.
    Pending,
    Until(Millis),
}

impl BootGrace {
    pub(super) fn new(has_booted: bool) -> Self {
        if has_booted {
            Self::Pending
        } else {
            Self::NoBoot
        }
    }

    /// Begins the time unless it has begun.
    pub(super) fn begin(&mut self, now: Millis) {
        if matches!(self, Self::Pending) {
            *self = Self::Until(now.plus(BOOT_GRACE_MS));
        }
    }

    /// Returns whether the time has yet to end, without what an overload adds.
    fn is_running(self, now: Millis) -> bool {
        match self {
            Self::NoBoot => false,
            Self::Pending => true,
            Self::Until(until) => now < until,
        }
    }

    /// Returns until when late nodes certainly keep their tasks, or `None` if the time is over.
    /// An overload adds to it in short steps, so that the wait ends when the overload does.
    fn deadline(self, now: Millis, slowdown: u64) -> Option<Millis> {
        let Self::Until(until) = self else {
            return None;
        };
        if now < until {
            return Some(until);
        }
        let lengthened = until.plus((slowdown - 1) * OVERLOAD_BOOT_GRACE_MS);
        (now < lengthened).then(|| now.plus(BOOT_POSTPONE_MS))
    }
}

impl Engine {
    /// Returns the factor by which an overload has slowed gossip.
    pub fn slowdown(&self) -> u64 {
        self.gossip.as_ref().map_or(1, |it| it.slowdown())
    }

    /// Returns the overload that a manager allows for before it replaces a node or its leader.
    ///
    /// Gossip needs some seconds to notice an overload, and the handshakes after a blackout silence
    /// live nodes sooner. So a manager that has just booted into a large swarm presumes one.
    pub(super) fn presumed_slowdown(&self, now: Millis) -> u64 {
        let is_large = || self.state.nodes().nth(OVERLOAD_MEMBERS_MIN - 1).is_some();
        if self.boot_grace.is_running(now) && is_large() {
            self.slowdown().max(BOOT_SLOWDOWN)
        } else {
            self.slowdown()
        }
    }

    /// Returns how much longer a silent node keeps its tasks because of an overload, in ms.
    fn overload_ms(&self, now: Millis) -> u64 {
        (self.presumed_slowdown(now) - 1) * OVERLOAD_WAIT_MS
    }

    /// Makes a new leader that has just booted wait for the nodes that have tasks, and that it has
    /// not heard since.
    pub(super) fn wait_for_late_nodes(&mut self, now: Millis) {
        self.boot_grace.begin(now);
        let Some(until) = self.boot_grace.deadline(now, self.slowdown()) else {
            return;
        };
        let is_late = |id: &&NodeId| {
            !self.liveness.is_up(id)
                && !self.liveness.is_gone(id)
                && self.state.assignments_on(id).any(Assignment::is_live)
        };
        let late = self.state.nodes().map(|node| &node.id).filter(is_late);
        self.liveness.wait_for(late.cloned().collect(), until);
    }

    /// Returns how long a request should wait for a leader, in ms.
    pub(super) fn leader_wait_ms(&self, now: Millis) -> u64 {
        if self.outages.has_stalls(now) {
            STALLING_LEADER_WAIT_MS
        } else {
            LEADER_WAIT_MS
        }
    }

    /// Handles a node that gossip declared down without a leave message.
    pub(super) fn begin_outage(&mut self, now: Millis, node: &NodeId) {
        let managers: Vec<NodeId> = self.listed_managers().cloned().collect();
        let Some(gossip) = &mut self.gossip else {
            return;
        };
        self.outages
            .begin(now, node, gossip.boot_id(node), gossip.detection_ms());
        gossip.watch_for_return(now, node, &managers);
        // Wait only for nodes in the cluster state, because a member could invent others.
        let cluster = self.state.node(node).and(self.state.cluster());
        let wait_ms = cluster.map_or(0, |it| it.patience_ms().max(self.overload_ms(now)));
        if wait_ms > 0 {
            self.liveness.mark_stalled(node, now.plus(wait_ms));
        }
    }

    /// Handles a node that gossip declared up.
    pub(super) fn end_outage(&mut self, now: Millis, node: &NodeId) {
        let Some(gossip) = &self.gossip else { return };
        let incarnation = gossip.boot_id(node);
        let is_pair = gossip.members().count() == 1;
        let Some(recovery) = self.outages.end(now, node, incarnation) else {
            return;
        };
        if recovery.is_remote_stall {
            self.floating.on_stall(now, node, recovery.silence_ms);
        }
        let is_member = self.state.node(node).is_some();
        let is_pair = is_pair && self.state.nodes().nth(2).is_none();
        if let Some(leader) = self.leader_state_mut().filter(|_| is_member) {
            // Of two nodes, the leader cannot tell whose link stalled.
            if recovery.is_remote_stall || is_pair && !recovery.has_restarted {
                leader.liveness.record_stall(now, node);
            }
            leader.recoveries.insert(node.clone(), recovery);
        }
    }

    /// Updates how long the tasks of silent nodes wait.
    pub(super) fn update_deadlines(&mut self, now: Millis) {
        let Some(gossip) = self.gossip.as_ref().filter(|_| self.manager.is_some()) else {
            return;
        };
        let mut has_changed = false;
        for (node, until) in self
            .outages
            .deadlines(now, |node| gossip.last_received(node))
        {
            has_changed |=
                self.state.node(&node).is_some() && self.liveness.mark_stalled(&node, until);
        }
        if has_changed {
            self.on_liveness_changed();
        }
    }

    /// Ends the waits for silent nodes that are over. A manager whose own link has stalled cannot
    /// tell whether a node is back, so it waits on.
    pub(super) fn expire_deadlines(&mut self, now: Millis) {
        let is_hidden = |node: &NodeId| self.outages.may_hide_return(now, node);
        self.liveness
            .postpone(now, now.plus(POSTPONE_MS), is_hidden);
        if let Some(until) = self.boot_grace.deadline(now, self.slowdown()) {
            // A node that is in an outage has been up since the boot, so it is not booting.
            let is_late = |node: &NodeId| self.outages.silence_ms(now, node).is_none();
            self.liveness.postpone(now, until, is_late);
            // The handshakes after a blackout also silence nodes that have been up, so in an
            // overload those wait as long as the late ones.
            if self.presumed_slowdown(now) > 1 {
                let next_check = now.plus(BOOT_POSTPONE_MS);
                self.liveness.postpone(now, next_check, |_| true);
            }
        }
        if self.liveness.expire(now, self.overload_ms(now)) {
            self.on_liveness_changed();
        }
    }

    /// Logs, on the leader, which of these nodes changed their state and why.
    pub(super) fn log_state_changes(&mut self, now: Millis, dirty: &DirtyNodes) {
        let Some(leader) = self
            .manager
            .as_mut()
            .and_then(|manager| manager.leader_state.as_mut())
        else {
            return;
        };
        let ids = dirty.iter_among(self.state.nodes().map(|node| &node.id));
        for node in ids.filter_map(|id| self.state.node(id)) {
            let id = &node.id;
            let state = self.liveness.state(&node.id);
            let before = leader.logged_states.insert(id.clone(), state);
            let recovery = leader.recoveries.remove(id);
            // A new leader does not log nodes that are healthy or have not reported yet.
            if before == Some(state) || before.is_none() && state != NodeState::Down {
                continue;
            }
            let name = format!("node {} ({id})", node.description.hostname.escape_debug());
            match (state, self.outages.silence_ms(now, id)) {
                (NodeState::Ready, _) => log::info!("{name} is Ready: {}", ready_reason(recovery)),
                (NodeState::Unknown, _) => {
                    log::info!("{name} is Unknown: {}", self.liveness.message(id));
                }
                (_, Some(ms)) => log::warn!("{name} is Down: no answer for {}", format_seconds(ms)),
                (_, None) if self.liveness.is_gone(id) => {
                    log::info!("{name} is Down: it shut down or left the swarm");
                }
                (_, None) => log::warn!("{name} is Down: no answer since the last election"),
            }
        }
    }
}

fn ready_reason(recovery: Option<OutageEnd>) -> String {
    match recovery {
        None => "it answers the leader".to_owned(),
        Some(recovery) if recovery.has_restarted => {
            format!(
                "its agent started again after {}",
                format_seconds(recovery.silence_ms)
            )
        }
        Some(recovery) => format!(
            "its link is back after {}",
            format_seconds(recovery.silence_ms)
        ),
    }
}

fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
