//! Upgrades the agents of a swarm from release archives. `skep_control::upgrade` decides.
//!
//! ```text
//!   rollout     on the leader: sends nodes their orders, and stores their progress
//!   archives    on managers: keeps the archives, for the nodes to fetch like layers
//!   installer   on a node whose turn it is: fetches and verifies the binary, and restarts
//!   binaries    the node's binaries and their record, in the data directory
//!   launcher    at startup: runs the binary that the record names
//!   supervisor  in the old binary: runs the new one on trial, and keeps or drops it
//!   floor       in the new binary: refuses a trial under an old one below the version floor
//!   heartbeat   in the new binary: tells the supervisor that it works
//!   client      makes the installed `skep` command run the agent's binary
//! ```
//!
//! Invariants: the installed binary is never changed. The record names a binary as current only
//! after its trial, so a power cut at any moment leaves the node with one that has worked.

mod archives;
mod binaries;
mod client;
mod floor;
mod heartbeat;
mod installer;
mod launcher;
mod rollout;
mod supervisor;

pub(super) use archives::fetch as fetch_archive;
pub use client::run_upgraded_client;
pub(super) use installer::Installer;
pub(super) use launcher::{is_on_trial, launch, launch_with_unknown_flags, start_again};
pub(super) use rollout::{Driver, run as drive_rollouts};

use crate::engine_handle::EngineHandle;
use crate::image_sharing::ImageSharing;
use crate::peers::SwarmPeers;
use skep_base::threads::spawn;
use skep_executor::Executor;
use skep_model::{UpgradeOrder, UpgradeReport};
use std::sync::Arc;

/// This node's installer, and the subsystems that an upgrade uses.
pub(super) struct Upgrader {
    pub(super) installer: Installer,
    pub(super) engine: EngineHandle,
    pub(super) peers: SwarmPeers,
    pub(super) images: skep_images::Store,
    pub(super) image_sharing: ImageSharing,
    pub(super) executor: Executor,
}

impl Upgrader {
    /// Takes the next step that `order` allows.
    pub(super) async fn obey(self: &Arc<Self>, order: UpgradeOrder) -> UpgradeReport {
        self.installer.obey(self, order).await
    }
}

/// Starts this node's tasks. They sleep without a timer until the swarm has an upgrade.
pub(super) fn start(upgrader: &Arc<Upgrader>) {
    spawn(rollout::run(upgrader.clone(), upgrader.clone())).detach();
    spawn(archives::keep(upgrader.clone())).detach();
    if is_on_trial() {
        heartbeat::start(upgrader);
    }
}
