//! Ranks the nodes that fit a task.
//!
//! Placement preferences form a tree. At each level, the branch with the fewest tasks of the
//! service comes first, regardless of its nodes. Within a leaf, or without preferences, the order
//! of criteria is: no repeated failures of the service, no recent outages, fewest tasks of the
//! service, fewest tasks overall. Scheduling considers reservations, not measured load.
//!
//! Every level stays sorted, so scheduling costs O(tasks * log(nodes)).

use super::filter::Requirement;
use super::load::{Load, Loads};
use std::collections::{BTreeMap, BTreeSet};

/// Sort key of a node: aversion, `is_last`, tasks of the service, all tasks, `is_unsteady`, node
/// index.
type Rank = (u32, bool, u64, u64, bool, usize);

/// Sort key of a branch: tasks of the service, all tasks, branch index.
type BranchRank = (u64, u64, usize);

#[derive(Debug, Default)]
struct Branch {
    parent: Option<usize>,
    of_service: u64,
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
pub(super) struct Ranking {
    service: usize,
    revision: u64,
    /// The first is the root.
    branches: Vec<Branch>,
    /// The leaf branch of each node.
    homes: Vec<usize>,
}

impl Ranking {
    /// Builds the tree without candidates. Add the nodes that fit with [`Ranking::offer`].
    pub(super) fn new(
        loads: &Loads<'_>,
        requirement: &Requirement,
        service: usize,
        revision: u64,
    ) -> Self {
        let mut ranking = Self {
            service,
            revision,
            branches: vec![Branch::default()],
            homes: Vec::with_capacity(loads.nodes.len()),
        };
        let mut below: BTreeMap<(usize, &str), usize> = BTreeMap::new();
        for load in &loads.nodes {
            let mut at = 0;
            ranking.grow(at, load);
            for spread in &requirement.spread {
                let next = ranking.branches.len();
                let child = *below.entry((at, spread.value(load.node))).or_insert(next);
                if child == next {
                    ranking.branches.push(Branch {
                        parent: Some(at),
                        ..Branch::default()
                    });
                }
                at = child;
                ranking.grow(at, load);
            }
            ranking.homes.push(at);
        }
        ranking
    }

    fn grow(&mut self, branch: usize, load: &Load<'_>) {
        self.branches[branch].of_service += load.of_service(self.service);
        self.branches[branch].tasks += load.tasks;
    }

    /// Adds a node as a candidate.
    pub(super) fn offer(&mut self, place: usize, load: &Load<'_>) {
        let rank = (
            load.aversion(self.service, self.revision),
            load.is_last,
            load.of_service(self.service),
            load.tasks,
            load.is_unsteady,
            place,
        );
        let home = self.homes[place];
        let was_open = self.branches[home].is_open();
        self.branches[home].nodes.insert(rank);
        if !was_open {
            self.climb(home, 0);
        }
    }

    /// Records that a node returned by `take` received a task.
    pub(super) fn placed(&mut self, place: usize) {
        self.climb(self.homes[place], 1);
    }

    /// Removes and returns the best candidate.
    pub(super) fn take(&mut self) -> Option<usize> {
        let mut at = 0;
        while let Some((_, _, child)) = self.branches[at].open.first() {
            at = *child;
        }
        let (.., place) = self.branches[at].nodes.pop_first()?;
        if !self.branches[at].is_open() {
            self.climb(at, 0);
        }
        Some(place)
    }

    /// Adds `more` tasks to a branch and its ancestors, and re-sorts each within its parent.
    fn climb(&mut self, from: usize, more: u64) {
        let mut at = from;
        loop {
            let branch = &mut self.branches[at];
            let before = (branch.of_service, branch.tasks, at);
            branch.of_service += more;
            branch.tasks += more;
            let after = (branch.of_service, branch.tasks, at);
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
