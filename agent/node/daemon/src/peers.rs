//! Lets any subsystem send a request to the leader's API, or to another node's.

use crate::endpoint::Endpoint;
use crate::engine_handle::EngineHandle;
use crate::engine_loop::log_writer::WriteError;
use crate::swarm::Swarm;
use skep_backend::{Duplex, Leadership, Peers, RemoteTask, SwarmInfo, SwarmView};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_control::engine::{Contact, View};
use std::time::Duration;

/// The part of a node that `skep_api` needs for a request to another node.
#[derive(Clone)]
pub(super) struct SwarmPeers {
    pub(super) engine: EngineHandle,
    pub(super) endpoint: Endpoint,
    pub(super) swarm: Swarm,
    pub(super) write_error: WriteError,
    pub(super) data_dir: String,
}

impl SwarmView for SwarmPeers {
    async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        self.engine.view(read).await
    }
}

impl Peers for SwarmPeers {
    async fn swarm_info(&self) -> SwarmInfo {
        self.swarm.facts().await
    }

    async fn leader(&self) -> Leadership {
        self.swarm.leader().await
    }

    async fn leader_timeout(&self) -> Duration {
        Duration::from_millis(self.engine.view(|view| view.leader_wait_ms()).await)
    }

    async fn disk_error(&self) -> Option<String> {
        let directory = self.data_dir.clone();
        let probed = directory.clone();
        if unblock(move || skep_base::disk::is_read_only(probed.as_ref())).await {
            return Some(format!(
                "The disk of {directory} is read-only, possibly after errors on a failing SD card: no container starts and no change is stored; `dmesg` names the errors"
            ));
        }
        let error = lock(&self.write_error).clone()?;
        Some(format!("The swarm's state cannot be stored: {error}"))
    }

    async fn dial(&self, to: &Contact) -> Result<Box<dyn Duplex>> {
        crate::api_dialer::dial(&self.engine, &self.endpoint, to).await
    }

    async fn read_barrier(&self) -> Result<()> {
        self.swarm.barrier().await
    }

    async fn locate(&self, task_or_container: &str) -> Option<RemoteTask> {
        self.swarm.locate(task_or_container).await
    }
}
