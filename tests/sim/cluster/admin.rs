//! Simulated swarm-wide settings: autopilot, autolock and its key, and the snapshot interval.

use super::Cluster;
use super::operators::Subject;
use skep_control::engine::Request;
use skep_model::ClusterSpec;

/// The label of `swarm update --autopilot N`.
pub(crate) const AUTOPILOT: &str = "skep.autopilot";
/// Largest manager count requested from autopilot.
const MANAGERS_MAX: u64 = 5;

impl Cluster {
    /// Applies the initial swarm settings of this run.
    pub(crate) fn apply_initial_settings(&mut self) {
        let Some(leader) = self.leader() else { return };
        if self.params.autopilot > 0 {
            self.set_autopilot(leader, self.params.autopilot);
        }
        if self.params.autolock {
            self.set_autolock(leader, true, false);
        }
        if self.params.snapshot_interval > 0 {
            let entries = self.params.snapshot_interval;
            self.change_swarm(leader, false, |spec| spec.raft.snapshot_interval = entries);
        }
    }

    /// Makes a random change to the autopilot or autolock settings.
    pub(crate) fn update_swarm(&mut self, leader: usize) {
        if self.rng.percent(30) {
            let managers = self.rng.below(MANAGERS_MAX + 1);
            self.set_autopilot(leader, managers);
        } else {
            let autolock = self.rng.percent(60);
            let rotate_key = self.rng.percent(40);
            self.set_autolock(leader, autolock, rotate_key);
        }
    }

    /// Simulates `swarm update --autopilot N`. Zero turns autopilot off.
    fn set_autopilot(&mut self, leader: usize, managers: u64) {
        self.change_swarm(leader, false, |spec| {
            spec.labels.remove(AUTOPILOT);
            if managers > 0 {
                spec.labels.insert(AUTOPILOT.into(), managers.to_string());
            }
        });
    }

    /// Simulates `swarm update --autolock=…` and `swarm unlock-key --rotate`.
    fn set_autolock(&mut self, leader: usize, autolock: bool, rotate_key: bool) {
        self.change_swarm(leader, rotate_key, |spec| {
            spec.encryption_config.auto_lock_managers = autolock;
        });
    }

    pub(crate) fn change_swarm(
        &mut self,
        leader: usize,
        rotate_key: bool,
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
            rotate_manager_unlock_key: rotate_key,
        };
        self.request(leader, request, Subject::Swarm(Box::new(spec)));
    }
}
