//! What a user's `start`, `stop` and `restart` do to the container of a task, whose life is the
//! engine's, and the restart of a task whose device has come back as another.
//!
//! Invariant: two containers of one slot never run on one directory. So only the engine starts a
//! task's container that has data.

use super::Executor;
use crate::container::Container;
use crate::container::record::Record;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::model::CONTAINER_NAME_LABEL;
use skep_oci::task::SERVICE_NAME_LABEL;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

/// Interval between two looks at a slot whose task is being replaced.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `restart` waits for the next task's container.
const START_TIMEOUT: Duration = Duration::from_secs(60);

fn is_compose_task(record: &Record) -> bool {
    record.task.is_some()
        && record
            .create
            .config
            .labels
            .contains_key(CONTAINER_NAME_LABEL)
}

/// Returns whether a start by the user could run the container beside its successor, on its data.
pub(super) fn is_engines(container: &Container) -> bool {
    let record = &container.lock().record;
    let mut mounts = record.mounts.iter();
    let has_data = mounts.any(|mount| mount.kind != "tmpfs" && !mount.anonymous && mount.writable);
    is_compose_task(record) || record.task.is_some() && has_data
}

fn service_of(container: &Container) -> String {
    let record = &container.lock().record;
    let name = record.create.config.labels.get(SERVICE_NAME_LABEL);
    name.cloned().unwrap_or_default()
}

pub(super) fn check_start(container: &Container) -> Result<()> {
    if !is_engines(container) || container.lock().state.is_running() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "container {} belongs to a task that does not run, and would share its data with the next \
         one: use \"skep service scale {1}=1\" or \"skep service update --force {1}\"",
        container.name(),
        service_of(container)
    )))
}

/// A script that stops a container expects its files to rest, and here the next task would start.
pub(super) fn check_stop(container: &Container) -> Result<()> {
    let is_running_task = {
        let inner = container.lock();
        is_compose_task(&inner.record) && inner.state.is_running()
    };
    if is_running_task {
        Err(Error::conflict(format!(
            "container {} is a task, which the swarm would start again: stop it with \"skep \
             service scale {1}=0\", and start it with \"skep service scale {1}=1\"",
            container.name(),
            service_of(container)
        )))
    } else {
        Ok(())
    }
}

impl Executor {
    /// Has the engine replace a task, and waits until the next one's container runs.
    pub(super) async fn restart_task(&self, container: &Container) -> Result<()> {
        check_start(container)?;
        let Some(task) = container.lock().record.task.clone() else {
            return Ok(());
        };
        let name = container.name();
        let slot = name.rsplit_once('.').map_or("", |(slot, _)| slot);
        let exit = container.next_exit();
        let cluster = &self.inner.images.cluster;
        let reason = "restarted on request".to_owned();
        cluster.restart_task(task, reason).await?;
        // The engine kills a task at the end of its grace period.
        if container.lock().state.is_running() {
            let _ = exit.recv().await;
        }
        let started = std::time::Instant::now();
        while started.elapsed() < START_TIMEOUT {
            let next = self.inner.containers.find(slot);
            if next.is_ok_and(|next| next.id != container.id && next.lock().state.is_running()) {
                return Ok(());
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
        Err(Error::unavailable(format!(
            "container {name} has stopped, but its next task has not started on this node: see \
             \"skep service ps {}\"",
            service_of(container)
        )))
    }

    /// Restarts each task that has a device whose path now leads to another device, as when a USB
    /// stick resets.
    pub async fn follow_devices(&self) {
        let mut mapped = Vec::new();
        for container in self.inner.containers.all() {
            let inner = container.lock();
            let task = inner
                .record
                .task
                .as_ref()
                .filter(|_| inner.state.is_running());
            for device in &inner.record.create.host.devices {
                mapped.extend(task.map(|task| (task.clone(), inner.state.pid, device.clone())));
            }
        }
        if mapped.is_empty() {
            return;
        }
        let changed = unblock(move || {
            mapped.retain(|(_, pid, device)| {
                let inside = format!("/proc/{pid}/root{}", device.path_in_container);
                let now = device_number(std::fs::metadata(Path::new(&device.path_on_host)));
                let then = device_number(std::fs::symlink_metadata(inside));
                now.zip(then).is_some_and(|(now, then)| now != then)
            });
            mapped
        });
        for (task, _, device) in changed.await {
            let reason = format!("{} has become another device", device.path_on_host);
            let cluster = &self.inner.images.cluster;
            // An agent that is stopping finds the change again at its next start.
            let _ = cluster.restart_task(task, reason).await;
        }
    }
}

/// Returns `None` for a file that is missing, or is no device.
fn device_number(metadata: std::io::Result<std::fs::Metadata>) -> Option<u64> {
    Some(metadata.ok()?.rdev()).filter(|number| *number != 0)
}
