//! The operations on containers.

use crate::{Container, ContainerUpdate, ExitFuture, Handle, RemoveOptions, Stats, WaitCondition};
use skep_base::error::Result;
use skep_model::{ContainerCreate, ContainerId};

/// Lists and inspects containers.
pub trait Containers: Handle {
    /// Returns all containers, unordered. Sizes are computed only if `sizes` is set. What only
    /// inspect shows is left out: host files, execs, default paths and the names of links.
    fn containers(&self, sizes: bool) -> later!(Vec<Container>);
    /// Returns one container.
    fn container(&self, container: &str, size: bool) -> later!(Result<Container>);
    /// Returns the container's PIDs in the node's PID namespace.
    fn container_pids(&self, container: &str) -> later!(Result<Vec<u32>>);
    fn container_stats(&self, container: &str) -> later!(Result<Stats>);
}

/// Creates, changes and removes containers.
pub trait ContainerLifecycle: Containers {
    /// Creates a container from a validated request with defaults applied. Generates a name if
    /// `name` is empty. Fails with 404 `No such image: X` for an unknown image, or 409 if the name
    /// is taken.
    fn container_create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> later!(Result<ContainerId>);
    /// Starts a container. Returns `Kind::NotModified` if it is already running.
    fn container_start(&self, container: &str) -> later!(Result<()>);
    /// Sends `signal`, waits for the grace period and then sends SIGKILL. Resolves when the
    /// container has exited, or returns `NotModified` if it is not running. An empty signal or a
    /// grace period of `None` uses the container's setting. A negative grace period waits forever.
    fn container_stop(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> later!(Result<()>);
    fn container_restart(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> later!(Result<()>);
    /// Sends `signal`: a name with or without `SIG`, or a number. Empty means KILL.
    fn container_kill(&self, container: &str, signal: &str) -> later!(Result<()>);
    fn container_pause(&self, container: &str) -> later!(Result<()>);
    fn container_unpause(&self, container: &str) -> later!(Result<()>);
    fn container_rename(&self, container: &str, name: &str) -> later!(Result<()>);
    /// Removes a link on the default bridge, but not the linked container.
    fn container_unlink(&self, container: &str, alias: &str) -> later!(Result<()>);
    /// Updates limits and the restart policy. Zero fields are left unchanged.
    fn container_update(&self, container: &str, update: ContainerUpdate) -> later!(Result<()>);
    fn container_remove(&self, container: &str, options: RemoveOptions) -> later!(Result<()>);
    /// Registers a wait and returns a future that resolves on exit. An exit after registration is
    /// never missed.
    fn container_wait(&self, container: &str, until: WaitCondition) -> later!(Result<ExitFuture>);
}
