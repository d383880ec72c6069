//! What a user's `start`, `stop` and `restart` do to the container of a task, whose life is the
//! engine's, and the restart of a task whose device has come back as another.
//!
//! Invariant: two containers of one slot never run on one directory. So only the engine starts a
//! task's container that has data, and nobody renames or copies that of a project.

use super::Executor;
use super::stop::StopOptions;
use crate::cluster_requests::TaskOrder;
use crate::container::Container;
use crate::container::record::Status;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_model::{
    CONTAINER_NAME_LABEL, ContainerCreate, PROJECT_LABEL, PROJECT_SERVICE_LABEL, TaskId,
};
use skep_oci::task::SERVICE_NAME_LABEL;
use smol::channel::Receiver;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Only the containers that Docker's Compose makes have this label.
const CONFIG_HASH_LABEL: &str = "com.docker.compose.config-hash";
/// Interval between two looks at a slot whose task is being replaced.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `start` and `restart` wait for the next task.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a start by the user could run the container beside its successor, on its data.
pub(super) fn is_engines(container: &Container) -> bool {
    let record = &container.lock().record;
    let mut mounts = record.mounts.iter();
    let has_data = mounts.any(|mount| mount.kind != "tmpfs" && !mount.anonymous && mount.writable);
    record.compose_name().is_some() || record.task.is_some() && has_data
}

fn service_of(container: &Container) -> String {
    let record = &container.lock().record;
    let name = record.create.config.labels.get(SERVICE_NAME_LABEL);
    name.cloned().unwrap_or_default()
}

/// Returns the container's task that the engine has begun last.
fn latest_task(container: &Container) -> TaskId {
    let record = &container.lock().record;
    let latest = record.holders.last().or(record.task.as_ref());
    latest.cloned().unwrap_or_default()
}

fn start_refusal(container: &Container) -> Error {
    if container.lock().record.is_lasting() {
        return Error::conflict(format!(
            "container {} has been replaced, or is about to be, and is kept only for a rollback: \
             \"skep compose up -d\" starts its service",
            container.name()
        ));
    }
    Error::conflict(format!(
        "container {} belongs to a task that does not run, and would share its data with the next \
         one: use \"skep service scale {1}=1\" or \"skep service update --force {1}\"",
        container.name(),
        service_of(container)
    ))
}

/// An updater renames a container in order to start a copy under its name.
pub(super) fn check_rename(container: &Container) -> Result<()> {
    match container.lock().record.compose_name() {
        Some(name) => Err(Error::conflict(format!(
            "container {name} belongs to a project, which names it: set container_name in its \
             Compose file, and run \"skep compose up -d\""
        ))),
        None => Ok(()),
    }
}

/// Refuses a request that has the labels of a project's container, as an updater sends them.
pub(super) fn check_is_no_copy(create: &ContainerCreate) -> Result<()> {
    let labels = &create.config.labels;
    match (
        labels.get(CONTAINER_NAME_LABEL),
        labels.get(SERVICE_NAME_LABEL),
    ) {
        (Some(name), Some(service)) => Err(Error::conflict(format!(
            "a copy of container {name} would run beside service {service}, on its data: to replace \
             the container, run \"skep compose up -d\""
        ))),
        _ => Ok(()),
    }
}

impl Executor {
    /// Refuses a project's task if Docker's Compose has made a container of its service on this node.
    /// Even a stopped one may start again, and would be a second writer.
    pub(super) fn check_has_no_twin(&self, create: &ContainerCreate) -> Result<()> {
        let service_in = |create: &ContainerCreate| {
            let labels = &create.config.labels;
            [PROJECT_LABEL, PROJECT_SERVICE_LABEL].map(|name| labels.get(name).cloned())
        };
        let own = service_in(create);
        if own.contains(&None) {
            return Ok(());
        }
        let twin = self.inner.containers.all().into_iter().find(|container| {
            let record = &container.lock().record;
            let labels = &record.create.config.labels;
            // A container has its image's labels too, and those name the project that has built it.
            record.task.is_none()
                && labels.contains_key(CONFIG_HASH_LABEL)
                && service_in(&record.create) == own
        });
        match twin {
            Some(twin) => Err(Error::conflict(format!(
                "Docker's Compose has made the container {} for this service: run \"docker compose \
                 down\" on its board, which keeps the data",
                twin.name()
            ))),
            None => Ok(()),
        }
    }

    /// Stops a project's container, and has the engine keep it stopped.
    pub(super) async fn stop_project_container(
        &self,
        container: &Arc<Container>,
        options: StopOptions<'_>,
    ) -> Result<()> {
        // The lock lets this stop, with the user's signal and timeout, come before the engine's.
        let _serial = container.op_lock.lock().await;
        let is_running = container.lock().state.is_running();
        let is_restarting = self.inner.takeovers.awaits(&container.id);
        // The engine may be about to restart a current container that has just exited. As under
        // Docker, a stop does nothing to one that has never run.
        let has_exited = container.lock().state.status == Status::Exited;
        if is_running || is_restarting || has_exited && self.has_its_compose_name(container) {
            let cluster = &self.inner.images.cluster;
            cluster
                .order(latest_task(container), TaskOrder::Stop)
                .await?;
            self.inner.takeovers.cancel_all(&container.id);
        }
        if !is_running && !is_restarting {
            return Err(Error::not_modified("container is already stopped"));
        }
        self.stop_for_user(container, options).await
    }

    /// The caller must hold `op_lock`, and have told the engine why the container stops.
    async fn stop_for_user(
        &self,
        container: &Arc<Container>,
        options: StopOptions<'_>,
    ) -> Result<()> {
        container.lock().state.stopped_by_user = true;
        self.stop_with_hooks(container, options).await?;
        self.inner.events.emit(container, "stop", &[]);
        Ok(())
    }

    /// Has the engine start a project's current container, and waits until it has.
    pub(super) async fn start_task_container(&self, container: &Container) -> Result<()> {
        let start = container.next_start();
        container.lock().state.check_start()?;
        let cluster = &self.inner.images.cluster;
        let is_lasting = container.lock().record.is_lasting();
        if !(is_lasting && self.has_its_compose_name(container)) {
            return Err(start_refusal(container));
        }
        if !cluster
            .order(latest_task(container), TaskOrder::Start)
            .await?
        {
            return Err(start_refusal(container));
        }
        self.wait_for_next_task(container, &start).await
    }

    /// Has the engine replace a task, and waits until the next one runs.
    pub(super) async fn restart_task_container(
        &self,
        container: &Arc<Container>,
        options: StopOptions<'_>,
    ) -> Result<()> {
        let serial = container.op_lock.lock().await;
        if container.lock().state.is_running() {
            let start = container.next_start();
            let task = container.lock().record.task.clone().unwrap_or_default();
            let reason = "restarted on request".to_owned();
            let cluster = &self.inner.images.cluster;
            cluster.order(task, TaskOrder::Restart { reason }).await?;
            if container.lock().record.compose_name().is_some() {
                self.stop_for_user(container, options).await?;
                drop(serial);
            } else {
                // The engine first takes a Swarm task out of the catalogue's files, and then stops it.
                let exit = container.next_exit();
                drop(serial);
                if container.lock().state.is_running() {
                    let _ = exit.recv().await;
                }
            }
            self.wait_for_next_task(container, &start).await?;
        } else {
            drop(serial);
            self.start_task_container(container).await?;
        }
        self.inner.events.emit(container, "restart", &[]);
        Ok(())
    }

    /// Waits until the slot's next task has started, in this container or in a new one.
    async fn wait_for_next_task(
        &self,
        container: &Container,
        start: &Receiver<Result<()>>,
    ) -> Result<()> {
        let name = container.name();
        let slot = name.rsplit_once('.').map_or("", |(slot, _)| slot);
        let began = Instant::now();
        while began.elapsed() < START_TIMEOUT {
            if let Some(Ok(result)) = with_timeout(POLL_INTERVAL, start.recv()).await {
                return result;
            }
            let next = self.inner.containers.find(slot);
            if next.is_ok_and(|next| next.id != container.id && next.lock().state.is_running()) {
                return Ok(());
            }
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
            let _ = cluster.order(task, TaskOrder::Restart { reason }).await;
        }
    }
}

/// Returns `None` for a file that is missing, or is no device.
fn device_number(metadata: std::io::Result<std::fs::Metadata>) -> Option<u64> {
    Some(metadata.ok()?.rdev()).filter(|number| *number != 0)
}
