//! The parameters of a simulation run: the number of nodes and the kinds of faults.

use crate::rng::Rng;
use skep_model::NodeRole;

/// Parameters that are derived once from the seed.
#[derive(Clone, Debug)]
pub(crate) struct Params {
    pub(super) managers: usize,
    /// Number of initial members, managers first.
    pub(crate) initial_members: usize,
    /// Number of nodes that may join later.
    pub(super) spare: usize,
    /// Number of random actions in the fault phase.
    pub(crate) fault_actions: u64,
    /// Whether each node imitates a future version.
    pub(crate) is_newer: Vec<bool>,
    /// Nodes may freeze or lag for seconds. This excludes fenced services, because a frozen node
    /// cannot honor a lease.
    pub(crate) has_stalls: bool,
    /// Disks may be restored from old copies or suffer bit flips.
    pub(crate) has_disk_faults: bool,
    /// All managers but one may be lost.
    pub(crate) has_disasters: bool,
    /// Initial autopilot target. Zero disables autopilot.
    pub(crate) autopilot: u64,
    /// Autolock is enabled from the start.
    pub(crate) autolock: bool,
    /// Snapshot interval in log entries. A small value makes lagging or restarted managers receive
    /// a snapshot. Zero keeps Docker's default of 10,000, which no run reaches.
    pub(crate) snapshot_interval: u64,
    /// Maximum datagram delay, in ms. Random delays reorder datagrams.
    pub(crate) jitter_ms: u64,
    /// Share of duplicated datagrams, in percent.
    pub(crate) duplicate_percent: u64,
}

impl Params {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let managers = [1, 2, 3, 3, 3, 3, 4, 5, 5, 7][rng.below(10) as usize];
        let workers = 1 + rng.below(if managers > 4 { 2 } else { 3 }) as usize;
        let spare = rng.below(3) as usize;
        let nodes = managers + workers + spare;
        let is_mixed = rng.percent(40);
        Self {
            managers,
            initial_members: managers + workers,
            spare,
            fault_actions: 15 + rng.below(20),
            is_newer: (0..nodes).map(|_| rng.percent(50) && is_mixed).collect(),
            has_stalls: rng.percent(50),
            has_disk_faults: rng.percent(50),
            has_disasters: rng.percent(40),
            autopilot: [0, 0, 0, 1, 3, 5][rng.below(6) as usize],
            autolock: rng.percent(30),
            snapshot_interval: [0, 0, 40, 3][rng.below(4) as usize],
            jitter_ms: [5, 5, 60, 400][rng.below(4) as usize],
            duplicate_percent: rng.below(4) * 5,
        }
    }

    /// Returns fixed parameters with no faults except small datagram delays.
    pub(crate) fn plain(managers: usize, workers: usize) -> Self {
        Self {
            managers,
            initial_members: managers + workers,
            spare: 0,
            fault_actions: 0,
            is_newer: vec![false; managers + workers],
            has_stalls: false,
            has_disk_faults: false,
            has_disasters: false,
            autopilot: 0,
            autolock: false,
            snapshot_interval: 0,
            jitter_ms: 5,
            duplicate_percent: 0,
        }
    }

    pub(crate) fn node_count(&self) -> usize {
        self.initial_members + self.spare
    }

    /// Returns the initial role of node `n`.
    pub(crate) fn role(&self, n: usize) -> NodeRole {
        if n < self.managers {
            NodeRole::Manager
        } else {
            NodeRole::Worker
        }
    }
}
