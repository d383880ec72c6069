//! Implements [`Peers`] for the node.

use super::Node;
use skep_backend::{Duplex, Leadership, Peers, RemoteTask, SwarmInfo};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_control::engine::Contact;
use std::time::Duration;

impl Peers for Node {
    async fn swarm_info(&self) -> SwarmInfo {
        self.subsystems.swarm.facts().await
    }

    async fn leader(&self) -> Leadership {
        self.subsystems.swarm.leader().await
    }

    async fn leader_timeout(&self) -> Duration {
        Duration::from_millis(
            self.subsystems
                .engine
                .view(|view| view.leader_wait_ms())
                .await,
        )
    }

    async fn disk_error(&self) -> Option<String> {
        let directory = self.subsystems.facts.data_dir.clone();
        let probed = directory.clone();
        if unblock(move || skep_base::disk::is_read_only(probed.as_ref())).await {
            return Some(format!(
                "The disk of {directory} is read-only, possibly after errors on a failing SD card: no container starts and no change is stored; `dmesg` names the errors"
            ));
        }
        let error = lock(&self.subsystems.write_error).clone()?;
        Some(format!("The swarm's state cannot be stored: {error}"))
    }

    async fn dial(&self, to: &Contact) -> Result<Box<dyn Duplex>> {
        crate::api_dialer::dial(&self.subsystems.engine, &self.subsystems.endpoint, to).await
    }

    async fn read_barrier(&self) -> Result<()> {
        self.subsystems.swarm.barrier().await
    }

    async fn locate(&self, task_or_container: &str) -> Option<RemoteTask> {
        self.subsystems.swarm.locate(task_or_container).await
    }
}
