//! Stops, kills, restarts and pauses containers.

use super::Executor;
use super::freeze::settle_freezer;
use super::signal::{self, KILL, TERM};
use crate::container::record::Status;
use crate::container::{Container, Initiator};
use skep_base::clock::with_timeout;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Kind, Result};
use skep_control::worker::Observation;
use skep_model::{PROJECT_LABEL, PROJECT_SERVICE_LABEL};
use skep_oci::task::DEPENDS_ON_LABEL;
use skep_shim::cgroup;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Default time between the stop signal and SIGKILL.
const GRACE_SECONDS: i64 = 10;
/// Timeout for a process to exit after SIGKILL. A process that is stuck in the kernel, for example
/// on a dead NFS server, is then reported as an error.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a container waits at a shutdown for those that depend on it. It covers two default
/// grace periods.
const DEPENDANTS_TIMEOUT: Duration = Duration::from_secs(25);

/// Options for stopping a container.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StopOptions<'a> {
    /// If empty, the container's stop signal is used.
    pub(super) signal: &'a str,
    /// `None` uses the container's stop timeout. A negative value waits forever.
    pub(super) grace_ms: Option<i64>,
}

impl<'a> StopOptions<'a> {
    /// Validates the signal, so that a bad request stops nothing.
    fn from_request(signal: &'a str, grace_seconds: Option<i64>) -> Result<Self> {
        if !signal.is_empty() {
            signal::parse(signal)?;
        }
        let grace_ms = grace_seconds.map(|seconds| seconds.saturating_mul(1000));
        Ok(Self { signal, grace_ms })
    }
}

impl Executor {
    /// Stops a container at a user's request. Returns when its process has exited.
    pub async fn stop(
        &self,
        name_or_id: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        let options = StopOptions::from_request(signal, grace_seconds)?;
        if container.lock().record.compose_name().is_some() {
            return self.stop_project_container(&container, options).await;
        }
        let _guard = container.op_lock.lock().await;
        if container.lock().state.status == Status::Restarting {
            return self.cancel_restart(&container).await;
        }
        if !container.lock().state.is_running() {
            return Err(Error::not_modified("container is already stopped"));
        }
        self.mark_stopped_by_user(&container).await;
        self.stop_locked(&container, options).await?;
        self.inner.events.emit(&container, "stop", &[]);
        Ok(())
    }

    /// Stops a container whose replicated volume leaves this node. A project's container is left to
    /// the engine, because a user's stop would keep it from starting on the next node.
    pub async fn stop_writer(&self, name: &str) -> Result<()> {
        let container = self.inner.containers.find(name)?;
        if container.lock().record.compose_name().is_some() {
            return Ok(());
        }
        self.stop(name, "", None).await
    }

    /// Stops a container that is waiting to restart, by cancelling the restart.
    async fn cancel_restart(&self, container: &Arc<Container>) -> Result<()> {
        container.lock().state.status = Status::Exited;
        self.mark_stopped_by_user(container).await;
        self.inner
            .observer
            .observe(Observation::LocalForgotten {
                container: container.id.clone(),
            })
            .await;
        self.inner.events.emit(container, "stop", &[]);
        Ok(())
    }

    /// Records that a user stopped the container, so that its restart policy does not apply. A
    /// write error does not prevent the stop, because this container may be what fills the disk.
    async fn mark_stopped_by_user(&self, container: &Arc<Container>) {
        let durability = {
            let mut inner = container.lock();
            inner.state.stopped_by_user = true;
            match inner.record.create.host.restart_policy.name.as_str() {
                "" | "no" => return,
                _ => inner.durability(),
            }
        };
        let container = container.clone();
        skep_base::threads::unblock(move || {
            if let Err(error) = container.save_state(durability) {
                let id = &container.id;
                log::error!(
                    "container {id}: it may be restarted when the agent next starts: {error}"
                );
            }
        })
        .await;
    }

    /// Sends the stop signal, waits for the grace period, then kills. The caller must hold
    /// `op_lock`.
    pub(super) async fn stop_locked(
        &self,
        container: &Arc<Container>,
        options: StopOptions<'_>,
    ) -> Result<()> {
        let (own_signal, own_grace) = {
            let inner = container.lock();
            let config = &inner.record.create.config;
            (config.stop_signal.clone(), config.stop_timeout)
        };
        let signal = match (options.signal, own_signal.as_str()) {
            ("", "") => TERM,
            ("", own) => signal::parse(own).unwrap_or(TERM),
            (requested, _) => signal::parse(requested)?,
        };
        let own_ms = own_grace.unwrap_or(GRACE_SECONDS).saturating_mul(1000);
        let grace_ms = options.grace_ms.unwrap_or(own_ms);
        // Register before signalling, because the exit may be immediate.
        let exit = container.next_exit();
        if !container.lock().state.is_running() {
            return Ok(());
        }
        match self.signal(container, signal).await {
            Ok(()) => {}
            // The process has already exited.
            Err(error) if error.kind == Kind::NotFound => {}
            Err(error) => return Err(error),
        }
        let Ok(grace_ms) = u64::try_from(grace_ms) else {
            let _ = exit.recv().await;
            return Ok(());
        };
        if with_timeout(Duration::from_millis(grace_ms), exit.recv())
            .await
            .is_some()
        {
            return Ok(());
        }
        self.kill_locked(container).await
    }

    /// Sends SIGKILL and waits for the exit. The caller must hold `op_lock`.
    pub(super) async fn kill_locked(&self, container: &Arc<Container>) -> Result<()> {
        let exit = container.next_exit();
        if !container.lock().state.is_running() {
            return Ok(());
        }
        match self.signal(container, KILL).await {
            Err(error) if error.kind != Kind::NotFound => return Err(error),
            _ => {}
        }
        match with_timeout(KILL_TIMEOUT, exit.recv()).await {
            Some(_) => Ok(()),
            None => Err(Error::internal(format!(
                "cannot kill container {}: its process did not end within {} s of SIGKILL; it is stuck in the kernel",
                container.id,
                KILL_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Sends a signal. A paused container is unpaused so that it can receive it.
    async fn signal(&self, container: &Arc<Container>, signal: i32) -> Result<()> {
        let (shim, paused) = {
            let inner = container.lock();
            (inner.shim.clone(), inner.state.status == Status::Paused)
        };
        let shim = shim.ok_or_else(|| Error::not_found("its process is gone"))?;
        shim.signal(signal, false).await?;
        self.inner
            .events
            .emit(container, "kill", &[("signal", signal.to_string())]);
        if paused {
            self.resume(container).await?;
        }
        Ok(())
    }

    /// Handles `docker kill`. Takes no lock, so that it works on a container that is being stopped.
    pub async fn kill(&self, name_or_id: &str, signal: &str) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        let number = match signal {
            "" => KILL,
            text => signal::parse(text)?,
        };
        {
            let inner = container.lock();
            inner.state.check_kill(container.id.as_str())?;
        }
        self.mark_stopped_by_user(&container).await;
        if number != KILL {
            return self.signal(&container, number).await;
        }
        let exit = container.next_exit();
        match self.signal(&container, KILL).await {
            Err(error) if error.kind != Kind::NotFound => return Err(error),
            _ => {}
        }
        // Like Docker, wait for the exit, but only for a limited time.
        let _ = with_timeout(KILL_TIMEOUT, exit.recv()).await;
        Ok(())
    }

    /// Stops the container if it is running, and starts it again.
    pub async fn restart(
        &self,
        name_or_id: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        let options = StopOptions::from_request(signal, grace_seconds)?;
        if super::task_containers::is_engines(&container) {
            return self.restart_task_container(&container, options).await;
        }
        let _guard = container.op_lock.lock().await;
        let ran = container.lock().state.is_running();
        container.lock().is_restarting = true;
        let stopped = self.stop_locked(&container, options).await;
        container.lock().is_restarting = false;
        stopped?;
        if ran {
            self.inner.events.emit(&container, "stop", &[]);
        }
        self.start_locked(&container, Initiator::User).await?;
        self.inner.events.emit(&container, "restart", &[]);
        Ok(())
    }

    pub async fn pause(&self, name_or_id: &str) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        self.pause_container(&container, false).await
    }

    /// Pauses a container temporarily, until [`Self::end_temporary_pause`]. If this agent exits
    /// first, the next one resumes the container.
    pub(super) async fn pause_temporarily(&self, container: &Arc<Container>) -> Result<()> {
        self.pause_container(container, true).await
    }

    /// Ends a temporary pause. Does nothing if a user has unpaused the container since, even if
    /// they paused it again.
    pub(super) async fn end_temporary_pause(&self, container: &Arc<Container>) -> Result<()> {
        let _guard = container.op_lock.lock().await;
        if self.pause_marker(container).exists() {
            self.resume(container).await
        } else {
            Ok(())
        }
    }

    /// Returns the path of the marker file that exists during a temporary pause. It is deleted with
    /// the run directory.
    pub(super) fn pause_marker(&self, container: &Container) -> PathBuf {
        self.inner
            .paths
            .container_run_dir(container.id.as_str())
            .join("held")
    }

    async fn pause_container(&self, container: &Arc<Container>, is_temporary: bool) -> Result<()> {
        let _guard = container.op_lock.lock().await;
        // The end of a volume's freeze would undo the pause.
        let _thawed = container.keep_thawed().await;
        let shim = container.lock().shim.clone();
        if let Some(shim) = shim {
            settle_freezer(&shim).await?;
        }
        container.lock().state.pause(container.id.as_str())?;
        let group = self.inner.paths.cgroup(&container.lock().record);
        let marker = self.pause_marker(container);
        let paused = skep_base::threads::unblock(move || {
            // Write the marker first: the agent could be killed right after the freeze.
            if is_temporary {
                disk::write(&marker, b"", Durability::Cached)?;
            }
            cgroup::freeze(&group, true)
        });
        if let Err(error) = paused.await {
            // Undo the freeze, or processes blocked on a slow disk would freeze once it responds.
            let _ = self.thaw(container).await;
            let mut inner = container.lock();
            // Do not mark it as running if it has exited in the meantime.
            inner.state.check_kill(container.id.as_str())?;
            inner.state.status = Status::Running;
            return Err(error);
        }
        container.save_state_async().await;
        self.inner.events.emit(container, "pause", &[]);
        Ok(())
    }

    pub async fn unpause(&self, name_or_id: &str) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        let _guard = container.op_lock.lock().await;
        self.resume(&container).await?;
        Ok(())
    }

    async fn resume(&self, container: &Arc<Container>) -> Result<()> {
        container
            .lock()
            .state
            .clone()
            .unpause(container.id.as_str())?;
        let writes = &self.inner.fs.writes;
        let what = "its container is being unpaused";
        let writing = writes.begin_in(container, what);
        let _writing = writing.await;
        self.thaw(container).await?;
        // If the container was killed and has exited in the meantime, there is nothing to save.
        if container
            .lock()
            .state
            .unpause(container.id.as_str())
            .is_ok()
        {
            container.save_state_async().await;
        }
        self.inner.events.emit(container, "unpause", &[]);
        Ok(())
    }

    async fn thaw(&self, container: &Container) -> Result<()> {
        let group = self.inner.paths.cgroup(&container.lock().record);
        let marker = self.pause_marker(container);
        skep_base::threads::unblock(move || thaw(&group, &marker)).await
    }

    /// Stops all containers, for `--drain-on-exit` or a host shutdown. This does not count as a
    /// user's stop, so restart policies apply when the next agent starts. Tasks are marked as
    /// `cut_off`.
    pub async fn stop_all(&self) {
        self.stop_for_shutdown(self.inner.containers.all()).await;
    }

    /// Does the same for the containers that mount these volumes, while the engine still runs. It
    /// does not hear of that, so it neither counts a failure nor starts them again.
    pub async fn stop_writers_for_shutdown(&self, volumes: &[String]) {
        self.inner.observer.mute();
        let primaries = self.primaries();
        let writers = volumes.iter().flat_map(|volume| primaries.writers(volume));
        let names: std::collections::BTreeSet<_> = writers.map(|writer| writer.name).collect();
        let mut containers = self.inner.containers.all();
        containers.retain(|container| names.contains(&container.name()));
        self.stop_for_shutdown(containers).await;
    }

    async fn stop_for_shutdown(&self, mut running: Vec<std::sync::Arc<Container>>) {
        running.retain(|container| container.lock().state.is_running());
        // Mark all of them first, because stopping one container may make another exit.
        let marks: Vec<_> = running
            .iter()
            .cloned()
            .map(|container| skep_base::threads::unblock(move || mark_cut_off(&container)))
            .collect();
        for marker in marks {
            marker.await;
        }
        let tasks: Vec<_> = running
            .iter()
            .cloned()
            .map(|container| {
                let executor = self.clone();
                let dependants = dependants_of(&container, &running);
                skep_base::threads::spawn(async move {
                    with_timeout(DEPENDANTS_TIMEOUT, wait_for_exits(dependants)).await;
                    let _guard = container.op_lock.lock().await;
                    container.lock().is_restarting = true;
                    if let Err(error) = executor
                        .stop_locked(&container, StopOptions::default())
                        .await
                    {
                        log::error!("container {}: {error}", container.id);
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await;
        }
    }
}

/// Returns those of `others` that depend on the container's service, by Compose's labels.
fn dependants_of(container: &Container, others: &[Arc<Container>]) -> Vec<Arc<Container>> {
    let label = |container: &Container, key: &str| {
        let labels = &container.lock().record.create.config.labels;
        labels.get(key).cloned().unwrap_or_default()
    };
    let project = label(container, PROJECT_LABEL);
    let entry = format!("{}:", label(container, PROJECT_SERVICE_LABEL));
    let depends = |other: &&Arc<Container>| {
        let entries = label(other, DEPENDS_ON_LABEL);
        label(other, PROJECT_LABEL) == project
            && entries.split(',').any(|own| own.starts_with(&entry))
    };
    others.iter().filter(depends).cloned().collect()
}

async fn wait_for_exits(containers: Vec<Arc<Container>>) {
    for container in containers {
        let exit = container.next_exit();
        if container.lock().state.is_running() {
            let _ = exit.recv().await;
        }
    }
}

/// Thaws a container's cgroup and removes its temporary pause marker.
pub(super) fn thaw(group: &Path, marker: &Path) -> Result<()> {
    cgroup::freeze(group, false)?;
    let _ = std::fs::remove_file(marker);
    Ok(())
}

/// Marks a task's run as interrupted by the agent. Otherwise a task that exits with 0 on its stop
/// signal would count as completed.
fn mark_cut_off(container: &Container) {
    {
        let mut inner = container.lock();
        if inner.record.task.is_none() || !inner.state.is_running() {
            return;
        }
        inner.state.cut_off = true;
    }
    if let Err(error) = container.save_state(Durability::Synced) {
        log::error!(
            "container {}: failed to save its state: {error}",
            container.id
        );
    }
}
