//! Implements the API's traits by delegating each call to the responsible subsystem.
//!
//! Invariant: no subsystem imports [`Node`]. Each is given the others that it uses.

mod alerts;
mod backups;
mod container_files;
mod containers;
mod events;
mod execs;
mod images;
mod local_docker;
mod machine;
mod networks;
mod os;
mod peers;
mod replicas;
mod site;
mod stacks;
mod stdio;
mod swarm;
mod system;
mod upgrades;
mod volumes;

use crate::endpoint::Endpoint;
use crate::engine_handle::EngineHandle;
use crate::events::EventPublisher;
use crate::health::Health;
use crate::image_sharing::ImageSharing;
use crate::metrics::Metrics;
use crate::os::System;
use crate::peers::SwarmPeers;
use crate::site::SiteLeadership;
use crate::stacks::StackDeployer;
use crate::swarm::Swarm;
use crate::upgrade::{Installer, Upgrader};
use skep_backend::{Backend, NodeInfo};
use skep_executor::Executor;
use skep_provision::flags::Flags;
use std::sync::Arc;

/// A shared handle to the node's subsystems.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) subsystems: Arc<Subsystems>,
    pub(super) workflows: Arc<Workflows>,
}

pub(super) struct Subsystems {
    pub(super) floating: crate::floating::Floating,
    pub(super) condition: crate::load_monitor::ConditionReporter,
    pub(super) executor: Executor,
    pub(super) images: skep_images::Store,
    pub(super) events: EventPublisher,
    pub(super) history: crate::history::History,
    pub(super) engine: EngineHandle,
    pub(super) facts: NodeInfo,
    pub(super) swarm: Swarm,
    pub(super) endpoint: Endpoint,
    pub(super) image_sharing: ImageSharing,
    pub(super) metrics: Metrics,
    pub(super) write_error: crate::engine_loop::log_writer::WriteError,
    pub(super) provision: Option<crate::provision::Provision>,
    /// The agent lacks `--no-worker-requests`.
    pub(super) takes_worker_bundles: bool,
    pub(super) replication: crate::replication::Replication,
    pub(super) led: crate::host::led::Led,
    pub(super) run_dir: std::path::PathBuf,
}

/// The parts that are built on several subsystems, once the engine runs.
pub(super) struct Workflows {
    pub(super) peers: SwarmPeers,
    pub(super) stacks: StackDeployer,
    pub(super) health: Arc<Health>,
    pub(super) site: Arc<SiteLeadership>,
    pub(super) upgrader: Arc<Upgrader>,
    pub(super) os: Arc<System>,
}

impl Workflows {
    fn new(flags: &Flags, subsystems: &Subsystems, installer: Installer) -> Self {
        let Subsystems { engine, swarm, .. } = subsystems;
        let peers = SwarmPeers {
            engine: engine.clone(),
            endpoint: subsystems.endpoint.clone(),
            swarm: swarm.clone(),
            write_error: subsystems.write_error.clone(),
            data_dir: subsystems.facts.data_dir.clone(),
        };
        let stacks = StackDeployer {
            engine: engine.clone(),
            condition: subsystems.condition.clone(),
            network: subsystems.executor.network().clone(),
            swarm: swarm.clone(),
        };
        let health = Arc::new(Health::new(
            engine.clone(),
            peers.clone(),
            subsystems.image_sharing.clone(),
            subsystems.history.clone(),
            subsystems.replication.clone(),
            subsystems.write_error.clone(),
            subsystems.facts.data_dir.clone(),
        ));
        let site = Arc::new(SiteLeadership::new(
            flags,
            engine.clone(),
            swarm.clone(),
            stacks.clone(),
            health.clone(),
        ));
        let upgrader = Arc::new(Upgrader {
            installer,
            engine: engine.clone(),
            peers: peers.clone(),
            images: subsystems.images.clone(),
            image_sharing: subsystems.image_sharing.clone(),
            executor: subsystems.executor.clone(),
        });
        Self {
            peers,
            stacks,
            health,
            site,
            os: System::open(&flags.data_dir, upgrader.clone()),
            upgrader,
        }
    }
}

impl Node {
    pub(super) fn new(flags: &Flags, subsystems: Subsystems, installer: Installer) -> Self {
        Self {
            workflows: Arc::new(Workflows::new(flags, &subsystems, installer)),
            subsystems: Arc::new(subsystems),
        }
    }

    fn executor(&self) -> &Executor {
        &self.subsystems.executor
    }
}

impl Backend for Node {}
