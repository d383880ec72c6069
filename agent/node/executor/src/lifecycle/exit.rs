//! Handles a container's exit: detects it, releases the run's resources, saves the state and
//! notifies waiters.

use super::Executor;
use crate::container::Container;
use crate::container::record::{Exit, Status};
use crate::fs::rootfs::{Root, open_process_root};
use crate::network::clear_addresses;
use crate::observations::exit_observation;
use crate::shim_processes;
use crate::time::now;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use skep_backend::ContainerExit;
use skep_base::disk;
use skep_model::WallTime;
use skep_shim::{ExitRecord, Shim, cgroup};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// Exit code of a container whose shim was killed. The container is then killed too.
const EXIT_KILLED: i64 = 137;
/// Exit code of a container that SIGTERM ended.
const EXIT_TERMINATED: i64 = 143;

/// The pauses before the removal of a cgroup that still has a process is tried again. They double,
/// and add up to about 11 hours.
const BUSY_RETRIES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(10))
    .without_max_delay()
    .with_max_times(12);

impl Executor {
    /// Waits in the background for the container to exit.
    pub(super) fn watch_exit(&self, container: Arc<Container>, shim: Shim) {
        let executor = self.clone();
        skep_base::threads::spawn(async move {
            let root = hold_task_root(&container).await;
            let mut has_lost_owner = AtomicBool::new(false);
            let follow_owners = async {
                // Boxed, because few containers have one.
                Box::pin(executor.stop_with_owners(&container, &has_lost_owner)).await;
                std::future::pending().await
            };
            let mut exit = match smol::future::or(shim.wait(), follow_owners).await {
                Some(record) => exit_from_record(&record),
                None => executor.handle_lost_shim(&container).await,
            };
            if *has_lost_owner.get_mut() {
                // A clean exit would count as the task's completion.
                exit.code = EXIT_TERMINATED;
                exit.error = skep_model::OWNER_EXITED_ERROR.into();
            }
            executor.handle_exit(container, exit, root).await;
        })
        .detach();
    }

    /// Kills a container whose shim died without reporting an exit.
    async fn handle_lost_shim(&self, container: &Arc<Container>) -> Exit {
        log::warn!("container {}: its shim was killed", container.id);
        self.kill_orphans(container).await;
        Exit {
            code: EXIT_KILLED,
            at: now(),
            error: "the container's shim was killed".into(),
            ..Exit::default()
        }
    }

    /// Kills any remaining processes of a container whose shim is gone.
    pub(super) async fn kill_orphans(&self, container: &Container) {
        let group = self.inner.paths.cgroup(&container.lock().record);
        let id = container.id.clone();
        let dir = self.inner.paths.shim_dir();
        skep_base::threads::unblock(move || {
            shim_processes::kill(id.as_str());
            if let Err(error) = cgroup::destroy(&group) {
                log::warn!("container {id}: failed to clean up its cgroup: {error}");
            }
            skep_shim::remove_stale_files(&dir, id.as_str());
        })
        .await;
    }

    async fn handle_exit(&self, container: Arc<Container>, exit: Exit, mut root: Option<Root>) {
        let guard = container.release_lock.lock().await;
        // What a job wrote is on the disk before the job counts as complete.
        close_root(root.take_if(|_| exit.code == 0)).await;
        self.emit_exit_events(&container, &exit);
        if ![0, EXIT_KILLED, EXIT_TERMINATED].contains(&exit.code) {
            self.inner.images.suspect(&container);
        }
        let (is_restarting, auto_remove, can_report_early) = {
            let mut inner = container.lock();
            inner.state.set_exited(&exit);
            let policy = &inner.record.create.host.restart_policy;
            let standalone = inner.record.task.is_none();
            if standalone
                && !inner.is_restarting
                && inner.state.status == Status::Exited
                && inner.state.will_restart(policy)
            {
                inner.state.status = Status::Restarting;
            }
            inner.shim = None;
            // This task holds no host ports that its replacement could need.
            let can_report_early = !standalone && inner.record.host_ports.is_empty();
            (
                inner.is_restarting,
                inner.record.create.host.auto_remove,
                can_report_early,
            )
        };
        // An exit may fail a release, and the leader must then know what has become of the data.
        Box::pin(self.review_trials()).await;
        let mut observation = exit_observation(&container, false).filter(|_| !is_restarting);
        if can_report_early && let Some(observation) = observation.take() {
            // Report the exit now, so that the replacement does not wait for the cleanup.
            self.inner.observer.observe(observation).await;
        }
        self.release_run(&container).await;
        clear_addresses(&mut container.lock().sandbox);
        if let Some(observation) = observation.take_if(|_| root.is_some()) {
            self.inner.observer.observe(observation).await;
        }
        close_root(root).await;
        container.save_state_async().await;
        drop(guard);
        container.notify_exit(&ContainerExit {
            code: exit.code,
            error: (!exit.error.is_empty()).then(|| exit.error.clone()),
        });
        if let Some(observation) = observation {
            self.inner.observer.observe(observation).await;
        }
        if auto_remove && !is_restarting {
            self.remove_later(container);
        }
    }

    /// Releases what only a running container needs: network endpoints, run directory, secrets,
    /// volume mounts and cgroup.
    pub(super) async fn release_run(&self, container: &Arc<Container>) {
        let id = container.id.as_str();
        if let Err(error) = self.inner.network.detach(id).await {
            log::warn!(
                "failed to detach container {id} from its networks after it exited: {error}"
            );
        }
        let dir = self.inner.paths.container_run_dir(id);
        let group = self.inner.paths.cgroup(&container.lock().record);
        let executor = self.clone();
        let container_ref = container.clone();
        let is_clear = skep_base::threads::unblock(move || {
            if let Err(error) = std::fs::remove_dir_all(&dir)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                log::warn!("{}", disk::io_error("remove", &dir, &error));
            }
            executor
                .inner
                .secrets
                .remove_files(container_ref.id.as_str());
            executor.inner.mounts.unmount_volumes(&container_ref);
            cgroup::try_remove(&group)
        })
        .await;
        if !is_clear {
            self.retry_cgroup_removal(container.clone());
        }
    }

    /// Retries the cgroup's removal in the background. A killed process that is blocked on an
    /// unresponsive disk or server stays in its cgroup until that responds.
    fn retry_cgroup_removal(&self, container: Arc<Container>) {
        let group = self.inner.paths.cgroup(&container.lock().record);
        skep_base::threads::spawn(async move {
            for pause in BUSY_RETRIES.build() {
                smol::Timer::after(pause).await;
                // The lock keeps the container from starting during this attempt.
                let _guard = container.release_lock.lock().await;
                let is_running = container.lock().state.is_running();
                let group = group.clone();
                if is_running
                    || skep_base::threads::unblock(move || cgroup::try_remove(&group)).await
                {
                    return;
                }
            }
        })
        .detach();
    }

    fn emit_exit_events(&self, container: &Container, exit: &Exit) {
        let started_at = container.lock().state.started_at;
        let seconds = exit.at.0.saturating_sub(started_at.0).max(0) / 1_000_000_000;
        if exit.oom_killed {
            self.inner.events.emit(container, "oom", &[]);
        }
        let extra = [
            ("exitCode", exit.code.to_string()),
            ("execDuration", seconds.to_string()),
        ];
        self.inner.events.emit(container, "die", &extra);
        self.inner
            .events
            .emit_network_events(container, "disconnect");
        self.inner.events.emit_mount_events(container, "unmount");
    }
}

/// Keeps a task's root mounted beyond its exit. The last unmount of an overlay syncs the whole
/// disk, and the shim would report the exit only after that.
async fn hold_task_root(container: &Container) -> Option<Root> {
    let (id, pid) = {
        let inner = container.lock();
        inner.record.task.as_ref()?;
        (container.id.clone(), inner.state.pid)
    };
    skep_base::threads::unblock(move || open_process_root(pid, id.as_str()).ok()).await
}

async fn close_root(root: Option<Root>) {
    if let Some(root) = root {
        skep_base::threads::unblock(move || drop(root)).await;
    }
}

/// Converts the shim's exit record to an `Exit`.
pub(super) fn exit_from_record(record: &ExitRecord) -> Exit {
    Exit {
        code: i64::from(record.code),
        oom_killed: record.oom_killed,
        at: WallTime(record.finished),
        error: record.error.clone(),
    }
}
