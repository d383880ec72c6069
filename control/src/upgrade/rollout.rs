//! Decides whose turn it is to upgrade: one worker of each architecture, then the managers singly
//! with the leader last, then the other workers in batches.
//!
//! Every decision follows from the stored [`Upgrade`], the members and the progress that they last
//! reported, so a new leader carries on. A trial is a node's first run of the new binary, from which
//! it can still fall back.
//!
//! Invariants: a node restarts only while the stored upgrade lists it as `Trying`. A manager
//! restarts only while all other managers are healthy. No trial begins after a failure is known.

use crate::view::{Reachability, View};
use skep_model::UpgradeProgress as Progress;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// A batch is one in this many of the nodes, within the two bounds below.
const NODES_PER_BATCH_SLOT: usize = 10;
const BATCH_MIN: usize = 2;
/// The leader has a request open to each node of a batch.
const BATCH_MAX: usize = 64;
/// How long a node may be silent beyond its trial's limits, in ms. It covers a reboot.
const SILENCE_GRACE_MS: u64 = 180_000;
/// Maximum length of a node's reason in the cluster state, in characters.
const REASON_CHARS_MAX: usize = 400;

/// What the rollout needs to know about a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub hostname: String,
    pub architecture: String,
    pub state: NodeState,
    /// It is a manager, or is being promoted or demoted.
    pub is_manager: bool,
    /// It is reachable and votes in Raft.
    pub is_voting: bool,
    pub is_leader: bool,
}

/// The result of sending a node its order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Report(UpgradeReport),
    /// The node has not responded for this many ms.
    Silent(u64),
}

/// The state of an upgrade as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// No node may go now, for this reason.
    Blocked(String),
    /// Only nodes that are down remain. They follow when they return.
    AwaitingReturns,
    Halted,
    Cancelled,
    Complete,
}

/// An upgrade and the swarm that it runs in.
#[derive(Clone, Debug, Default)]
pub struct Rollout {
    pub upgrade: Upgrade,
    pub members: BTreeMap<NodeId, Member>,
    pub has_autolock: bool,
}

impl Rollout {
    /// Reads a manager's view. Returns `None` if the swarm has no upgrade.
    pub fn read(view: View<'_>) -> Option<Self> {
        Self::of(view, view.state().upgrade()?)
    }

    pub(super) fn of(view: View<'_>, upgrade: Upgrade) -> Option<Self> {
        let members = view.state().nodes().map(|node| {
            let status = view.manager_status(node);
            let member = Member {
                hostname: node.description.hostname.clone(),
                architecture: node.description.platform.architecture.clone(),
                state: view.node_status(node).state,
                is_manager: node.raft_id.is_some() || node.spec.role == NodeRole::Manager,
                is_leader: status.as_ref().is_some_and(|it| it.is_leader),
                is_voting: status.is_some_and(|it| it.reachability == Reachability::Reachable),
            };
            (node.id.clone(), member)
        });
        Some(Self {
            upgrade,
            members: members.collect(),
            has_autolock: view.cluster()?.spec.encryption_config.auto_lock_managers,
        })
    }

    /// Returns the order for each node whose turn it is.
    pub fn orders(&self) -> Vec<(NodeId, UpgradeOrder)> {
        let active = self.nodes().filter(|(_, progress, _)| progress.is_active());
        let orders = active.map(|(node, progress, _)| {
            let order = UpgradeOrder {
                id: self.upgrade.id.clone(),
                spec: self.upgrade.spec.clone(),
                may_restart: *progress == Progress::Trying && self.may_restart(node),
            };
            (node.clone(), order)
        });
        orders.collect()
    }

    /// Returns the progress to store, given the answers to [`Self::orders`], or `None` if nothing
    /// needs to be written.
    pub fn advance(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<UpgradeNodes> {
        self.advance_in_batches(answers, BATCH_MAX)
    }

    /// Like [`Self::advance`], with at most `batch_max` workers in one turn.
    pub(super) fn advance_in_batches(
        &self,
        answers: &BTreeMap<NodeId, Answer>,
        batch_max: usize,
    ) -> Option<UpgradeNodes> {
        let mut next = self.clone();
        let nodes = self.nodes().map(|(node, progress, member)| {
            let answer = answers.get(node).filter(|_| progress.is_active());
            let answered = answer.and_then(|answer| self.after(progress, member, answer));
            (node.clone(), answered.unwrap_or_else(|| progress.clone()))
        });
        // Nodes that were removed are dropped, but removing one that failed resumes nothing.
        let all = &mut next.upgrade.nodes;
        all.retain(|_, progress| matches!(progress, Progress::Failed(_)));
        all.extend(nodes);
        let has_new_failure = next.upgrade.is_halted() && !self.upgrade.is_halted();
        let has_withdrawn = next.withdraw(answers);
        if !next.upgrade.is_active() {
            let turn = next.next_turn().unwrap_or_default().into_iter();
            let turn = turn.take(batch_max).map(|node| (node, Progress::Fetching));
            next.upgrade.nodes.extend(turn);
        } else if !(next.begin_trials(answers) || has_new_failure || has_withdrawn) {
            // Each write holds all nodes, so the successes of a batch are written together.
            return None;
        }
        Some(next.upgrade.nodes).filter(|nodes| *nodes != self.upgrade.nodes)
    }

    pub fn phase(&self) -> Phase {
        let upgrade = &self.upgrade;
        if upgrade.is_active() {
            return Phase::Running;
        } else if upgrade.is_cancelled {
            return Phase::Cancelled;
        } else if upgrade.is_halted() {
            return Phase::Halted;
        }
        match self.next_turn() {
            Err(reason) => Phase::Blocked(reason),
            Ok(turn) if !turn.is_empty() => Phase::Running,
            Ok(_) => match self
                .waiting()
                .find(|(_, it)| it.state == NodeState::Unknown)
            {
                Some((_, member)) => Phase::Blocked(format!("{} is not ready", member.hostname)),
                None if self.waiting().next().is_some() => Phase::AwaitingReturns,
                None => Phase::Complete,
            },
        }
    }

    /// Returns the upgrade's nodes that are still members.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &Progress, &Member)> {
        let all = self.upgrade.nodes.iter();
        all.filter_map(|(node, progress)| Some((node, progress, self.members.get(node)?)))
    }

    fn waiting(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        let waiting = self.nodes().filter(|(_, it, _)| **it == Progress::Waiting);
        waiting.map(|(node, _, member)| (node, member))
    }

    /// Returns the progress with which `answer` ends a node's turn, if it does.
    fn after(&self, progress: &Progress, member: &Member, answer: &Answer) -> Option<Progress> {
        let spec = &self.upgrade.spec;
        let trial_ms = (u64::from(spec.timeout_seconds) + u64::from(spec.monitor_seconds)) * 1000;
        let printable = |reason: &str| {
            let characters = reason.chars().filter(|it| !it.is_control());
            characters.take(REASON_CHARS_MAX).collect()
        };
        match answer {
            Answer::Report(UpgradeReport::Upgraded) => Some(Progress::Upgraded),
            Answer::Report(UpgradeReport::Unsupported(it)) => {
                Some(Progress::Skipped(printable(it)))
            }
            Answer::Report(UpgradeReport::Failed(it)) => Some(Progress::Failed(printable(it))),
            Answer::Report(_) => None,
            // It went off before it touched its binary, which says nothing about the release.
            Answer::Silent(_)
                if *progress == Progress::Fetching && member.state != NodeState::Ready =>
            {
                Some(Progress::Waiting)
            }
            Answer::Silent(ms) => (*ms > trial_ms + SILENCE_GRACE_MS).then(|| {
                Progress::Failed(format!("it has not responded for {} seconds", ms / 1000))
            }),
        }
    }

    /// Ends the turns of nodes that have not restarted yet and may no longer do so. Returns true if
    /// there were any.
    fn withdraw(&mut self, answers: &BTreeMap<NodeId, Answer>) -> bool {
        let withdrawn = self.nodes().filter(|(node, progress, _)| {
            let is_unstarted = match progress {
                Progress::Fetching => true,
                Progress::Trying => matches!(
                    answers.get(*node),
                    Some(Answer::Report(
                        UpgradeReport::Fetching | UpgradeReport::Ready
                    ))
                ),
                _ => false,
            };
            is_unstarted && !self.may_restart(node)
        });
        let withdrawn = withdrawn.map(|(node, ..)| (node.clone(), Progress::Waiting));
        let withdrawn: Vec<_> = withdrawn.collect();
        let has_withdrawn = !withdrawn.is_empty();
        self.upgrade.nodes.extend(withdrawn);
        has_withdrawn
    }

    /// Lets a batch restart once all of it has the binary. Returns true if it does so now.
    fn begin_trials(&mut self, answers: &BTreeMap<NodeId, Answer>) -> bool {
        let fetching = self.nodes().filter(|(_, it, _)| **it == Progress::Fetching);
        let fetching: Vec<NodeId> = fetching.map(|(node, ..)| node.clone()).collect();
        let ready = Answer::Report(UpgradeReport::Ready);
        if fetching.is_empty() || fetching.iter().any(|it| answers.get(it) != Some(&ready)) {
            return false;
        }
        for node in fetching {
            // Two workers of a batch may have been promoted meanwhile.
            let progress = if self.may_restart(&node) {
                Progress::Trying
            } else {
                Progress::Waiting
            };
            self.upgrade.nodes.insert(node, progress);
        }
        true
    }

    fn may_restart(&self, node: &NodeId) -> bool {
        !self.upgrade.is_cancelled && !self.upgrade.is_halted() && self.obstacle(node).is_none()
    }

    /// Returns why `node` must not restart now, if it is a manager.
    fn obstacle(&self, node: &NodeId) -> Option<String> {
        self.members.get(node).filter(|it| it.is_manager)?;
        if self.has_autolock {
            return Some("managers cannot restart while autolock is on".to_owned());
        }
        let mut others = self.members.iter();
        let (_, other) = others.find(|(other, member)| {
            let is_trying = self.upgrade.nodes.get(*other) == Some(&Progress::Trying);
            *other != node && member.is_manager && (!member.is_voting || is_trying)
        })?;
        Some(format!(
            "the manager {} is not reachable yet: if it stays away, bring it back or demote it",
            other.hostname
        ))
    }

    /// Returns a waiting worker that is neither ready nor down, as during a stall of its Wi-Fi. Such
    /// a moment must not make a manager the first to try a release.
    fn stalled_worker(&self, architecture: &str) -> Option<&Member> {
        self.waiting().map(|(_, member)| member).find(|member| {
            !member.is_manager
                && member.state == NodeState::Unknown
                && member.architecture == architecture
        })
    }

    /// Returns the nodes that go next, when it is no node's turn.
    ///
    /// # Errors
    /// Why the managers, whose turn it is, cannot go.
    fn next_turn(&self) -> Result<Vec<NodeId>, String> {
        if self.upgrade.is_cancelled || self.upgrade.is_halted() {
            return Ok(Vec::new());
        }
        let ready = self
            .waiting()
            .filter(|(_, it)| it.state == NodeState::Ready);
        let (managers, workers): (Vec<_>, Vec<_>) = ready.partition(|(_, it)| it.is_manager);
        let upgraded = self.nodes().filter(|(_, it, _)| **it == Progress::Upgraded);
        let proven: BTreeSet<&String> = upgraded.map(|(.., it)| &it.architecture).collect();
        let mut untried = workers.iter();
        if let Some((node, _)) = untried.find(|(_, it)| !proven.contains(&it.architecture)) {
            return Ok(vec![(*node).clone()]);
        }
        // One that is up but cannot vote may need the new binary, and is the only one that can go.
        if let Some((node, manager)) = managers
            .iter()
            .min_by_key(|(_, it)| (it.is_voting, it.is_leader))
        {
            if !proven.contains(&manager.architecture)
                && let Some(worker) = self.stalled_worker(&manager.architecture)
            {
                return Err(format!(
                    "{} is not ready, and goes before the managers unless it is down",
                    worker.hostname
                ));
            }
            return self.obstacle(node).map_or(Ok(vec![(*node).clone()]), Err);
        }
        let size = (self.members.len() / NODES_PER_BATCH_SLOT).clamp(BATCH_MIN, BATCH_MAX);
        let batch = workers.into_iter().take(size);
        Ok(batch.map(|(node, _)| node.clone()).collect())
    }
}
