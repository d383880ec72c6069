//! Restarts the containers that still hold a disk which has dropped out and has been mounted again.
//!
//! A bind mount keeps the file system that it was made from. A USB disk returns as another device, and
//! a FUSE server as another connection, so every access of such a container fails until it restarts.

use super::Executor;
use crate::container::Container;
use crate::container::record::{MountRecord, Record, Status};
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::{MountInfo, Mounts};
use skep_oci::task::ONE_OFF_CONTAINER_LABEL;
use std::path::Path;
use std::sync::Arc;

/// Returns whether the container is meant to keep running. A second start would repeat the command
/// of any other.
fn is_long_running(record: &Record) -> bool {
    if record.task.is_none() {
        return !matches!(record.create.host.restart_policy.name.as_str(), "" | "no");
    }
    let one_off = record.create.config.labels.get(ONE_OFF_CONTAINER_LABEL);
    one_off.is_none_or(|value| value != "True")
}

impl Executor {
    /// Runs until each such container has started again, or has failed to.
    pub async fn restart_on_returned_disks(&self) {
        let executor = self.clone();
        let stranded = skep_base::threads::unblock(move || {
            let containers = executor.inner.containers.all().into_iter();
            let host = MountInfo::of_process("self");
            let sources = containers.filter_map(|container| {
                Some((executor.returned_source(&container, &host)?, container))
            });
            sources.collect::<Vec<(String, Arc<Container>)>>()
        });
        for (source, container) in stranded.await {
            let name = container.name();
            log::warn!("container {name} restarts, because the disk of {source} was mounted again");
            if let Err(error) = self.restart(container.id.as_str(), "", None).await {
                log::warn!("cannot restart container {name}: {error}");
            }
        }
    }

    /// Returns the source of a mount whose file system the host has given up for another.
    fn returned_source(&self, container: &Container, host: &MountInfo) -> Option<String> {
        let inner = container.lock();
        if inner.state.status != Status::Running || !is_long_running(&inner.record) {
            return None;
        }
        let pid = inner.state.pid;
        let from_host = inner.record.mounts.iter();
        let from_host = from_host.filter(|mount| mount.kind != "tmpfs");
        let mounts: Vec<MountRecord> = from_host.cloned().collect();
        drop(inner);
        if mounts.is_empty() {
            return None;
        }
        let own = MountInfo::of_process(&pid.to_string());
        // Only the second check looks at a path, which may wake a disk.
        let returned = mounts.into_iter().find(|mount| {
            own.is_stale(Path::new(&mount.destination), host) && self.has_disk(&mount.source, host)
        });
        returned.map(|mount| mount.source)
    }

    /// Returns whether a start would find a disk at `source`, and not the card below its mount point.
    fn has_disk(&self, source: &str, host: &MountInfo) -> bool {
        let source = resolve_symlinks(Path::new(source));
        let mounts = Mounts::read();
        let is_missing = self
            .inner
            .mounts
            .disks()
            .missing(&mounts, &source)
            .is_some();
        let mount_point = mounts.mount_point_of(&source);
        // An automounter unmounts an idle disk, which goes on working for the container.
        !is_missing && mount_point.is_some_and(|point| !host.is_automount(point))
    }
}
