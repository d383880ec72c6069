//! The parameters of a simulation run: the number of nodes and the kinds of faults.

use crate::chance::Chance;
use skep_control::model::NodeRole;

/// Parameters that are derived once from the seed.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub(super) managers: usize,
    /// Number of initial members, managers first.
    pub(super) first: usize,
    /// Number of nodes that may join later.
    pub(super) spare: usize,
    /// Number of random actions in the fault phase.
    pub(super) troubles: u64,
    /// Whether each node imitates a future version.
    pub(super) newer: Vec<bool>,
    /// Nodes may freeze or lag for seconds. This excludes fenced services, because a frozen node
    /// cannot honor a lease.
    pub(super) has_stalls: bool,
    /// Disks may be restored from old copies or suffer bit flips.
    pub(super) has_old_cards: bool,
    /// All managers but one may be lost.
    pub(super) has_disasters: bool,
    /// Initial autopilot target. Zero disables autopilot.
    pub(super) pilots: u64,
    /// Autolock is enabled from the start.
    pub(super) locks: bool,
    /// Snapshot interval in log entries. A small value makes lagging or restarted managers receive
    /// a snapshot. Zero keeps Docker's default of 10,000, which no run reaches.
    pub(super) snapshots: u64,
    /// Maximum datagram delay, in ms. Random delays reorder datagrams.
    pub(super) spread_ms: u64,
    /// Share of duplicated datagrams, in percent.
    pub(super) doubled: u64,
}

impl Shape {
    pub(super) fn draw(chance: &mut Chance) -> Self {
        let managers = [1, 2, 3, 3, 3, 3, 4, 5, 5, 7][chance.below(10) as usize];
        let workers = 1 + chance.below(if managers > 4 { 2 } else { 3 }) as usize;
        let spare = chance.below(3) as usize;
        let boards = managers + workers + spare;
        let is_mixed = chance.percent(40);
        Self {
            managers,
            first: managers + workers,
            spare,
            troubles: 15 + chance.below(20),
            newer: (0..boards)
                .map(|_| chance.percent(50) && is_mixed)
                .collect(),
            has_stalls: chance.percent(50),
            has_old_cards: chance.percent(50),
            has_disasters: chance.percent(40),
            pilots: [0, 0, 0, 1, 3, 5][chance.below(6) as usize],
            locks: chance.percent(30),
            snapshots: [0, 0, 40, 3][chance.below(4) as usize],
            spread_ms: [5, 5, 60, 400][chance.below(4) as usize],
            doubled: chance.below(4) * 5,
        }
    }

    /// Returns fixed parameters with no faults except small datagram delays.
    pub(super) fn plain(managers: usize, workers: usize) -> Self {
        Self {
            managers,
            first: managers + workers,
            spare: 0,
            troubles: 0,
            newer: vec![false; managers + workers],
            has_stalls: false,
            has_old_cards: false,
            has_disasters: false,
            pilots: 0,
            locks: false,
            snapshots: 0,
            spread_ms: 5,
            doubled: 0,
        }
    }

    pub(super) fn boards(&self) -> usize {
        self.first + self.spare
    }

    /// Returns the initial role of node `n`.
    pub(super) fn role(&self, n: usize) -> NodeRole {
        if n < self.managers {
            NodeRole::Manager
        } else {
            NodeRole::Worker
        }
    }
}
