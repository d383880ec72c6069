//! Several dockerd instances on one LAN, joined into a Docker swarm as a baseline for skep
//! clusters.

use crate::dockerd::Dockerd;
use crate::lan::Lan;
use crate::wait::within;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for forming the swarm, enough for five dockerds on two cores.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Nodes of one Docker swarm; the first ones are its managers.
pub struct DockerSwarm {
    nodes: Vec<Dockerd>,
}

impl DockerSwarm {
    /// Starts a swarm and waits until all its managers and workers are ready.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start(managers: usize, workers: usize) -> Self {
        Self::form(managers, workers, None)
    }

    /// Starts a swarm of managers, each on a disk of `megabytes` MiB.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start_on_disks(managers: usize, megabytes: u64) -> Self {
        Self::form(managers, 0, Some(megabytes))
    }

    fn form(managers: usize, workers: usize, disk: Option<u64>) -> Self {
        let lan = Arc::new(Lan::new());
        let count = managers + workers;
        let nodes: Vec<Dockerd> = (0..count)
            .map(|_| Dockerd::start_with_disk(&lan, disk))
            .collect();
        let address = nodes[0].address().to_string();
        let init = ["swarm", "init", "--advertise-addr", &address];
        nodes[0].docker(&init).ok();
        for (number, node) in nodes.iter().enumerate().skip(1) {
            let role = ["worker", "manager"][usize::from(number < managers)];
            let token = nodes[0].docker(&["swarm", "join-token", "-q", role]);
            let own = node.address().to_string();
            let remote = format!("{address}:2377");
            let token = token.ok().trim().to_owned();
            let args = ["swarm", "join", "--token", &token, "--advertise-addr"];
            node.docker(&[&args[..], &[&own, &remote]].concat()).ok();
        }
        within(FORMATION_TIMEOUT, "every node is ready", || {
            let format = ["node", "ls", "--format", "{{.Status}}"];
            let statuses = nodes[0].docker(&format);
            let ready = statuses
                .lines()
                .into_iter()
                .filter(|status| *status == "Ready");
            (ready.count() == count).then_some(())
        });
        Self { nodes }
    }

    /// Loads a sample image on every node.
    ///
    /// # Panics
    /// If a load fails.
    pub fn load(&self, image: &str) {
        for node in &self.nodes {
            node.load(image);
        }
    }
}

impl Index<usize> for DockerSwarm {
    type Output = Dockerd;
    fn index(&self, number: usize) -> &Dockerd {
        &self.nodes[number]
    }
}

impl IndexMut<usize> for DockerSwarm {
    fn index_mut(&mut self, number: usize) -> &mut Dockerd {
        &mut self.nodes[number]
    }
}
