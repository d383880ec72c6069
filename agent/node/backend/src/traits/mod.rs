//! The node operations that the API uses, with a trait for each resource.
//!
//! `container: &str` is always the user's input: a full ID, a name with or without its slash, or a
//! unique ID prefix, tried in that order. An unknown container yields
//! [`Kind::NotFound`](skep_base::error::Kind) with Docker's message `No such container: X`. An
//! ambiguous prefix yields `Kind::Invalid`.

/// Expands to `impl Future + Send`, so the API can poll the result on any thread.
macro_rules! later {
    ($t:ty) => { impl Future<Output = $t> + Send };
}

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

pub use alerts::Alerts;
pub use backups::Backups;
pub use container_files::ContainerFiles;
pub use containers::{ContainerLifecycle, Containers};
pub use events::Events;
pub use execs::Execs;
pub use images::{Images, SwarmImages};
pub use local_docker::LocalDocker;
pub use machine::Machine;
pub use networks::Networks;
pub use os::OperatingSystem;
pub use peers::Peers;
pub use replicas::Replicas;
pub use site::SiteLeader;
pub use stacks::Stacks;
pub use stdio::ContainerStdio;
pub use swarm::{Membership, SwarmRequests, SwarmView};
pub use system::System;
pub use upgrades::Upgrades;
pub use volumes::Volumes;

/// A value that each request can clone and take to any thread.
pub trait Handle: Clone + Send + Sync + 'static {}

impl<T: Clone + Send + Sync + 'static> Handle for T {}

/// A whole node. It is the bound of code that collects the routes of many modules, or that may call
/// any route.
pub trait Backend:
    Alerts
    + Backups
    + ContainerFiles
    + ContainerLifecycle
    + ContainerStdio
    + Events
    + Execs
    + LocalDocker
    + Machine
    + Membership
    + Networks
    + OperatingSystem
    + Peers
    + Replicas
    + SiteLeader
    + Stacks
    + SwarmImages
    + SwarmRequests
    + System
    + Upgrades
    + Volumes
{
}
