//! Implements the API's traits by delegating each call to the responsible subsystem.

mod alerts;
mod backups;
mod container_files;
mod containers;
mod events;
mod execs;
mod images;
mod machine;
mod networks;
mod peers;
mod replicas;
mod stacks;
mod stdio;
mod swarm;
mod system;
mod upgrades;
mod volumes;

use crate::endpoint::Endpoint;
use crate::engine_handle::EngineHandle;
use crate::image_sharing::ImageSharing;
use crate::metrics::Metrics;
use crate::swarm::Swarm;
use skep_backend::{Backend, EventLog, NodeInfo};
use skep_executor::Executor;
use std::sync::Arc;

/// A shared handle to the node's subsystems.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) subsystems: Arc<Subsystems>,
}

pub(super) struct Subsystems {
    pub(super) floating: crate::floating::Floating,
    pub(super) site: crate::site::SiteLeadership,
    pub(super) condition: crate::load_monitor::ConditionReporter,
    pub(super) executor: Executor,
    pub(super) images: skep_images::Store,
    pub(super) events: EventLog,
    pub(super) history: crate::history::History,
    pub(super) engine: EngineHandle,
    pub(super) facts: NodeInfo,
    pub(super) swarm: Swarm,
    pub(super) endpoint: Endpoint,
    pub(super) image_sharing: ImageSharing,
    pub(super) metrics: Metrics,
    pub(super) health: crate::health::Health,
    pub(super) write_error: crate::engine_loop::log_writer::WriteError,
    pub(super) provision: Option<crate::Provision>,
    /// The agent lacks `--no-worker-requests`.
    pub(super) takes_worker_bundles: bool,
    pub(super) replication: crate::Replication,
    pub(super) installer: crate::upgrade::Installer,
    pub(super) led: crate::host::led::Led,
    pub(super) run_dir: std::path::PathBuf,
}

impl Node {
    fn executor(&self) -> &Executor {
        &self.subsystems.executor
    }
}

impl Backend for Node {}
