//! Ranks the nodes that fit a task.
//!
//! Placement preferences form a tree. At each level, the branch with the fewest tasks of the
//! service comes first, regardless of its nodes. Within a leaf, or without preferences, the order
//! of criteria is: no repeated failures of the service, no recent outages, fewest tasks of the
//! service, fewest tasks overall. Scheduling considers reservations, not measured load. A task
//! that is being replaced does not count.
//!
//! Every level stays sorted, so scheduling costs O(tasks * log(nodes)).

use super::filter::Requirement;
use super::node_usage::{NodeLoad, NodeLoads};
use std::collections::{BTreeMap, BTreeSet};

/// Sort key of a node: penalty, `is_last_resort`, service tasks, all tasks, `is_flapping`, index.
type Rank = (u32, bool, u64, u64, bool, usize);

/// Sort key of a branch: tasks of the service, all tasks, branch index.
type BranchRank = (u64, u64, usize);

#[derive(Debug, Default)]
struct Branch {
    parent: Option<usize>,
    service_tasks: u64,
    tasks: u64,
    /// Child branches that contain a candidate node.
    open: BTreeSet<BranchRank>,
    /// Candidate nodes. Only leaves have any.
    nodes: BTreeSet<Rank>,
}

impl Branch {
    fn is_open(&self) -> bool {
        !(self.open.is_empty() && self.nodes.is_empty())
    }
}

/// The node ranking for the tasks of one revision.
#[derive(Debug)]
pub(crate) struct Ranking {
    service: usize,
    revision: u64,
    /// The first is the root.
    branches: Vec<Branch>,
    /// The leaf branch of each node.
    leaves: Vec<usize>,
    /// The number of the service's tasks that are being replaced, by node.
    leaving: BTreeMap<usize, u64>,
    /// The key under which each node was last added.
    ranks: Vec<Option<Rank>>,
}

impl Ranking {
    /// Builds the tree without candidates. Add the nodes that fit with [`Ranking::add_candidate`].
    pub(crate) fn new(
        loads: &NodeLoads<'_>,
        requirement: &Requirement,
        service: usize,
        revision: u64,
        leaving: BTreeMap<usize, u64>,
    ) -> Self {
        let mut ranking = Self {
            service,
            revision,
            branches: vec![Branch::default()],
            leaves: Vec::with_capacity(loads.nodes.len()),
            leaving,
            ranks: vec![None; loads.nodes.len()],
        };
        let mut children: BTreeMap<(usize, &str), usize> = BTreeMap::new();
        for (index, load) in loads.nodes.iter().enumerate() {
            let mut at = 0;
            ranking.add_counts(at, index, load);
            for spread in &requirement.spread {
                let next = ranking.branches.len();
                let child = *children
                    .entry((at, spread.value(load.node)))
                    .or_insert(next);
                if child == next {
                    ranking.branches.push(Branch {
                        parent: Some(at),
                        ..Branch::default()
                    });
                }
                at = child;
                ranking.add_counts(at, index, load);
            }
            ranking.leaves.push(at);
        }
        ranking
    }

    fn add_counts(&mut self, branch: usize, index: usize, load: &NodeLoad<'_>) {
        let (_, _, service_tasks, tasks, ..) = self.rank(index, load);
        self.branches[branch].service_tasks += service_tasks;
        self.branches[branch].tasks += tasks;
    }

    fn rank(&self, index: usize, load: &NodeLoad<'_>) -> Rank {
        let leaving = self.leaving.get(&index).copied().unwrap_or(0);
        (
            load.failure_penalty(self.service, self.revision),
            load.is_last_resort,
            load.service_tasks(self.service).saturating_sub(leaving),
            load.tasks.saturating_sub(leaving),
            load.is_flapping,
            index,
        )
    }

    /// Returns how good a node is, without tie-breakers: first for this service's spread, then
    /// with regard to outages and other services. Lower is better.
    pub(super) fn merit(&self, index: usize, load: &NodeLoad<'_>) -> (Vec<u64>, (bool, u64)) {
        let (penalty, is_last_resort, service_tasks, tasks, ..) = self.rank(index, load);
        let path = std::iter::successors(Some(self.leaves[index]), |at| self.branches[*at].parent);
        let mut spread = vec![service_tasks];
        spread.extend(path.map(|at| self.branches[at].service_tasks));
        spread.push(penalty.into());
        spread.reverse();
        (spread, (is_last_resort, tasks))
    }

    /// Adds a node as a candidate, or sorts it again.
    pub(crate) fn add_candidate(&mut self, index: usize, load: &NodeLoad<'_>) {
        let rank = self.rank(index, load);
        let leaf = self.leaves[index];
        let was_open = self.branches[leaf].is_open();
        if let Some(before) = self.ranks[index].replace(rank) {
            self.branches[leaf].nodes.remove(&before);
        }
        self.branches[leaf].nodes.insert(rank);
        if !was_open {
            self.propagate(leaf, 0);
        }
    }

    /// Records that a node received a task.
    pub(super) fn record_placement(&mut self, index: usize) {
        self.propagate(self.leaves[index], 1);
    }

    /// Removes and returns the best candidate.
    pub(crate) fn pop_best(&mut self) -> Option<usize> {
        let mut at = 0;
        while let Some((_, _, child)) = self.branches[at].open.first() {
            at = *child;
        }
        let (.., index) = self.branches[at].nodes.pop_first()?;
        if !self.branches[at].is_open() {
            self.propagate(at, 0);
        }
        Some(index)
    }

    /// Adds `added` tasks to a branch and its ancestors, and re-sorts each within its parent.
    fn propagate(&mut self, from: usize, added: u64) {
        let mut at = from;
        loop {
            let branch = &mut self.branches[at];
            let before = (branch.service_tasks, branch.tasks, at);
            branch.service_tasks += added;
            branch.tasks += added;
            let after = (branch.service_tasks, branch.tasks, at);
            let is_open = branch.is_open();
            let Some(parent) = branch.parent else {
                return;
            };
            let open = &mut self.branches[parent].open;
            open.remove(&before);
            if is_open {
                open.insert(after);
            }
            at = parent;
        }
    }
}
