//! Lets a task take over its slot's lasting container, which the engine has named.
//!
//! A takeover builds the container's record anew, as a creation does, so the task gets its own
//! addresses, secrets and fencing. The ID, the writable layer and the log stay. `Prepare` fetches and
//! checks everything, perhaps while the earlier task still runs, and `Start` switches.
//!
//! Invariant: a task is on the disk as a *holder* of the container before the engine hears that it is
//! prepared. The container is removed only with its last holder, so no failed step and no power cut
//! loses its files.

use super::Executor;
use super::create::{CreateRequest, ResolvedRequest};
use super::project_files::{clear_mount_points, have_same_other_mounts, is_project_mount};
use crate::container::record::{EXIT_UNOBSERVED, MountRecord, Record, Status};
use crate::container::{Container, durability};
use crate::live_configs::Manifest;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::{BackgroundDrop, unblock};
use skep_control::worker::TaskRun;
use skep_images::{Hold, Image};
use skep_model::{ContainerId, TAKES_OVER_LABEL, TaskId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The takeovers that are prepared, by task. The next agent prepares them again.
#[derive(Default)]
pub(super) struct Takeovers {
    prepared: Mutex<BTreeMap<TaskId, Box<Takeover>>>,
}

struct Takeover {
    request: ResolvedRequest,
    manifest: Option<Manifest>,
    /// The engine has stopped the container for this task.
    is_restart: bool,
}

impl Takeovers {
    /// Returns true if a task is prepared to take the container over.
    pub(super) fn awaits(&self, container: &ContainerId) -> bool {
        let prepared = lock(&self.prepared);
        let mut takeovers = prepared.values();
        takeovers.any(|takeover| takeover.request.record.id == *container)
    }

    /// Notes that the engine stops a container, in case a task is prepared to take it over.
    pub(super) fn note_stop(&self, container: &ContainerId) {
        for takeover in lock(&self.prepared).values_mut() {
            takeover.is_restart |= takeover.request.record.id == *container;
        }
    }

    /// Returns true if the task's start completes a restart of its container.
    pub(super) fn is_restart(&self, task: &TaskId) -> bool {
        let prepared = lock(&self.prepared);
        prepared
            .get(task)
            .is_some_and(|takeover| takeover.is_restart)
    }

    pub(super) fn cancel(&self, task: &TaskId) {
        lock(&self.prepared).remove(task);
    }

    /// Makes the start of each task fail that is prepared to take the container over.
    pub(super) fn cancel_all(&self, container: &ContainerId) {
        lock(&self.prepared).retain(|_, takeover| takeover.request.record.id != *container);
    }
}

impl Executor {
    /// Returns the container that a task is to take over, unless a user has removed that.
    pub(super) fn container_to_take_over(&self, run: &mut TaskRun) -> Option<Arc<Container>> {
        let containers = &self.inner.containers;
        let named = run.service_labels.remove(TAKES_OVER_LABEL);
        // The engine may have lost what an earlier agent has prepared.
        let container = containers.by_task(&run.task);
        let container = container.or_else(|| containers.find(&named?).ok())?;
        let is_usable = container.lock().record.is_lasting() && !is_being_removed(&container);
        is_usable.then_some(container)
    }

    /// Returns the container's image, or `None` if that is gone and the request means another.
    pub(super) async fn same_image(
        &self,
        container: &Container,
        request: &CreateRequest,
    ) -> Result<Option<(Image, Hold)>> {
        let id = container.lock().record.image_id.clone();
        // As under Docker, a container keeps its image when the tag moves on.
        if let Ok(kept) = self.inner.images.find_image(&id, None).await {
            return Ok(Some(kept));
        }
        let (image, hold) = self.fetch_image(request).await?;
        if image.id.to_string() == id {
            return Ok(Some((image, hold)));
        }
        drop(BackgroundDrop::new(hold));
        log::warn!(
            "container {} is replaced, and its files stay in it: its image {id} is gone from this node",
            container.name()
        );
        Ok(None)
    }

    pub(super) async fn prepare_takeover(
        &self,
        container: &Arc<Container>,
        request: CreateRequest,
        (image, hold): (Image, Hold),
        manifest: Option<Manifest>,
    ) -> Result<()> {
        let name = request.name.clone();
        let task = request.task.clone().unwrap_or_default();
        let request = self
            .resolve_request(container.id.as_str(), &name, request, image, hold)
            .await?;
        let executor = self.clone();
        let create = request.record.create.clone();
        let checked = unblock(move || executor.inner.mounts.check_sources(&create));
        let observer = &self.inner.observer;
        observer
            .explain(Some(&task), "its volumes", checked)
            .await?;
        let added = self.add_holder(container, &task);
        observer
            .explain(Some(&task), "its container, or the node's disk", added)
            .await?;
        let takeover = Box::new(Takeover {
            request,
            manifest,
            is_restart: false,
        });
        lock(&self.inner.takeovers.prepared).insert(task, takeover);
        Ok(())
    }

    async fn add_holder(&self, container: &Arc<Container>, task: &TaskId) -> Result<()> {
        let _serial = container.op_lock.lock().await;
        check_exists(container)?;
        let mut record = container.lock().record.clone();
        if record.holders.contains(task) {
            return Ok(());
        }
        if record.holders.is_empty() {
            record.holders.extend(record.task.clone());
        }
        record.holders.push(task.clone());
        let executor = self.clone();
        let container = container.clone();
        unblock(move || executor.store_record(&container, record)).await
    }

    /// Makes the container that of `task`, unless it is already. The caller must hold `op_lock`.
    pub(super) async fn take_over(&self, container: &Arc<Container>, task: &TaskId) -> Result<()> {
        let prepared = lock(&self.inner.takeovers.prepared).remove(task);
        if container.lock().record.task.as_ref() == Some(task) {
            return Ok(());
        }
        let name = container.name();
        let Some(takeover) = prepared else {
            return Err(Error::conflict(format!(
                "container {name} was stopped before it could start"
            )));
        };
        check_exists(container)?;
        if container.lock().state.is_running() {
            return Err(Error::conflict(format!(
                "container {name} does not stop, so it cannot start again: \"skep service update \
                 --force\" makes a new one"
            )));
        }
        let Takeover {
            request, manifest, ..
        } = *takeover;
        let switched = async {
            // The end of the earlier run removes the container's secrets, and must not take the new ones.
            let _released = container.release_lock.lock().await;
            let executor = self.clone();
            let container = container.clone();
            unblock(move || executor.switch_task(&container, request)).await
        };
        let observer = &self.inner.observer;
        observer
            .explain(Some(task), "the node's disk", switched)
            .await?;
        match manifest {
            Some(manifest) => self.inner.live_configs.start(container, manifest).await,
            None => Ok(()),
        }
    }

    /// Writes the next task's volumes, secrets, configs and record. Blocks.
    fn switch_task(&self, container: &Arc<Container>, request: ResolvedRequest) -> Result<()> {
        let ResolvedRequest {
            mut record,
            image,
            assignment,
            layers,
            files,
            holds: _holds,
        } = request;
        let id = container.id.as_str();
        let earlier = container.lock().record.clone();
        let containers = &self.inner.containers;
        clear_mount_points(container, &earlier, &record);
        record.created = earlier.created;
        record.holders = earlier.holders;
        record.is_taken_over = true;
        record.turn = record.compose_name().map(|name| containers.next_turn(name));
        self.inner
            .images
            .record_image_use(&image, &record.create.config.labels);
        record.mounts = self
            .inner
            .mounts
            .create_mounts(id, &record.create, assignment.as_ref())?;
        if have_same_other_mounts(&record.create, &earlier.create) {
            keep_binds(&mut record, earlier.mounts);
        }
        self.inner.secrets.remove_files(id);
        record.files = self.inner.secrets.write_files(id, files)?;
        self.store_record(container, record)
            .inspect_err(|_| self.inner.secrets.remove_files(id))?;
        let mut inner = container.lock();
        inner.layers = layers;
        let state = &mut inner.state;
        state.error.clear();
        // Docker counts only the restarts that follow the container's own exits.
        if state.stopped_by_user {
            state.restart_count = 0;
        } else if !state.cut_off && state.exit_code != EXIT_UNOBSERVED {
            state.restart_count += 1;
        }
        Ok(())
    }

    /// Replaces the container's record, first on the disk and then in memory. Blocks.
    fn store_record(&self, container: &Arc<Container>, record: Record) -> Result<()> {
        self.inner.record_log.put(&record, durability(&record))?;
        self.inner.containers.replace_record(container, record);
        Ok(())
    }

    /// Takes a task out of its container's holders. Returns false if it is the last or the only
    /// one, so that the container is to go with it.
    pub(super) async fn release_container(&self, task: &TaskId) -> bool {
        self.inner.takeovers.cancel(task);
        let Some(container) = self.inner.containers.by_task(task) else {
            return false;
        };
        let is_shared = || {
            let holders = &container.lock().record.holders;
            holders.iter().any(|holder| holder != task)
        };
        // The removal of an ordinary task must not wait for the lock, which a slow stop may hold.
        if !container.lock().record.is_lasting() {
            return false;
        }
        let _serial = container.op_lock.lock().await;
        if !is_shared() || is_being_removed(&container) {
            // No task may take the container over between now and its removal.
            container.lock().is_released = true;
            return false;
        }
        let mut record = container.lock().record.clone();
        if record.task.as_ref() == Some(task)
            && let Err(error) = self.kill_locked(&container).await
        {
            log::error!("task {task}: {error}");
        }
        record.holders.retain(|holder| holder != task);
        // The disk gets this with the next takeover. An agent that starts before then reports the
        // task, and the engine has it removed again.
        self.inner.containers.replace_record(&container, record);
        true
    }
}

/// A container keeps the host paths that it was given, such as the socket of one daemon, although a
/// new container might get others.
fn keep_binds(record: &mut Record, earlier: Vec<MountRecord>) {
    let Record { mounts, create, .. } = record;
    let is_bind = |mount: &MountRecord| mount.kind == "bind" && !is_project_mount(create, mount);
    let others = std::mem::replace(mounts, earlier);
    for other in others.into_iter().filter(|mount| !is_bind(mount)) {
        let mut given = mounts.iter_mut();
        match given.find(|given| given.destination == other.destination) {
            Some(given) => *given = other,
            None => mounts.push(other),
        }
    }
}

pub(super) fn is_being_removed(container: &Container) -> bool {
    let inner = container.lock();
    inner.is_released || matches!(inner.state.status, Status::Removing | Status::Dead)
}

fn check_exists(container: &Container) -> Result<()> {
    if is_being_removed(container) {
        return Err(Error::conflict(format!(
            "container {} was removed before it could start again",
            container.name()
        )));
    }
    Ok(())
}
