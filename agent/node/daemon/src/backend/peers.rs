//! Implements [`Peers`] with `peers`.

use super::Node;
use skep_backend::{Duplex, Leadership, Peers, RemoteTask, SwarmInfo};
use skep_base::error::Result;
use skep_control::engine::Contact;
use std::time::Duration;

impl Peers for Node {
    async fn swarm_info(&self) -> SwarmInfo {
        self.workflows.peers.swarm_info().await
    }

    async fn leader(&self) -> Leadership {
        self.workflows.peers.leader().await
    }

    async fn leader_timeout(&self) -> Duration {
        self.workflows.peers.leader_timeout().await
    }

    async fn disk_error(&self) -> Option<String> {
        self.workflows.peers.disk_error().await
    }

    async fn dial(&self, to: &Contact) -> Result<Box<dyn Duplex>> {
        self.workflows.peers.dial(to).await
    }

    async fn read_barrier(&self) -> Result<()> {
        self.workflows.peers.read_barrier().await
    }

    async fn locate(&self, task_or_container: &str) -> Option<RemoteTask> {
        self.workflows.peers.locate(task_or_container).await
    }
}
