//! Simulated swarm-wide settings: autopilot, autolock and its key, and the snapshot interval.

use super::Cluster;
use super::operators::About;
use skep_control::engine::Request;
use skep_control::model::ClusterSpec;

/// The label of `swarm update --autopilot N`.
pub(super) const AUTOPILOT: &str = "skep.autopilot";
/// Largest manager count requested from autopilot.
const MANAGERS_MAX: u64 = 5;

impl Cluster {
    /// Applies the initial swarm settings of this run.
    pub(super) fn begin_administration(&mut self) {
        let Some(leader) = self.leader() else { return };
        if self.shape.pilots > 0 {
            self.pilot_to(leader, self.shape.pilots);
        }
        if self.shape.locks {
            self.lock(leader, true, false);
        }
        if self.shape.snapshots > 0 {
            let entries = self.shape.snapshots;
            self.change_swarm(leader, false, |spec| spec.raft.snapshot_interval = entries);
        }
    }

    /// Makes a random change to the autopilot or autolock settings.
    pub(super) fn update_swarm(&mut self, leader: usize) {
        if self.chance.percent(30) {
            let wanted = self.chance.below(MANAGERS_MAX + 1);
            self.pilot_to(leader, wanted);
        } else {
            let (locks, rotates) = (self.chance.percent(60), self.chance.percent(40));
            self.lock(leader, locks, rotates);
        }
    }

    /// Simulates `swarm update --autopilot N`. Zero turns autopilot off.
    fn pilot_to(&mut self, leader: usize, wanted: u64) {
        self.change_swarm(leader, false, |spec| {
            spec.labels.remove(AUTOPILOT);
            if wanted > 0 {
                spec.labels.insert(AUTOPILOT.into(), wanted.to_string());
            }
        });
    }

    /// Simulates `swarm update --autolock=…` and `swarm unlock-key --rotate`.
    fn lock(&mut self, leader: usize, locks: bool, rotates: bool) {
        self.change_swarm(leader, rotates, |spec| {
            spec.encryption_config.auto_lock_managers = locks;
        });
    }

    fn change_swarm(
        &mut self,
        leader: usize,
        rotates: bool,
        change: impl FnOnce(&mut ClusterSpec),
    ) {
        let view = self.view_of(leader);
        let Some(cluster) = view.and_then(|view| view.cluster()) else {
            return;
        };
        let mut spec = cluster.spec.clone();
        let version = cluster.meta.version.index;
        change(&mut spec);
        let request = Request::SwarmUpdate {
            version,
            spec: Box::new(spec.clone()),
            rotate_worker_token: false,
            rotate_manager_token: false,
            rotate_manager_unlock_key: rotates,
        };
        self.ask(leader, request, About::Swarm(Box::new(spec)));
    }
}
