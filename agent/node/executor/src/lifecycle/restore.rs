//! Recovers existing containers after an agent restart, an upgrade or a reboot.
//!
//! Containers with a live shim are adopted as they are. For the others, the shim's exit record
//! gives the exit status. If there is none, as after a reboot, the status is unknown.

use super::Executor;
use super::exit::exit_from_record;
use super::freeze::settle_freezer;
use super::stop::thaw;
use crate::container::record::{Record, State, Status};
use crate::container::{Container, state_path};
use crate::health::read_saved_health;
use crate::observations::{exit_observation, post_start_failure, running_observation};
use crate::time::now;
use backon::{BackoffBuilder as _, ConstantBuilder};
use skep_base::clock::with_timeout;
use skep_base::damage;
use skep_base::disk::{self, Durability};
use skep_base::error::{Kind, Result};
use skep_base::mutex::lock;
use skep_control::worker::{LocalExit, Observation, RestartDecision, decide_restart};
use skep_model::WallTime;
use skep_network::LiveContainer;
use skep_shim::{ExitRecord, Shim, cgroup};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for connecting to a shim. A shim responds at once unless the host is overloaded.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between the six attempts to connect to a shim that is alive. A busy disk can stall it
/// for many seconds, and its container is killed if all attempts fail.
const CONNECT_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_secs(1))
    .with_max_times(5);

impl Executor {
    /// Adopts the existing containers and returns their observed states. Must be called once,
    /// before any other operation.
    pub async fn adopt(&self) -> Result<Vec<Observation>> {
        let executor = self.clone();
        let containers = skep_base::threads::unblock(move || executor.load_containers()).await?;
        // Register the volumes' users first, so that no volume in use is removed or unmounted.
        for container in &containers {
            self.inner.containers.insert(container.clone());
            self.inner.mounts.acquire_volumes(container);
        }
        let mut live_states = Vec::new();
        let mut running = Vec::new();
        let mut lost = Vec::new();
        // Connect concurrently: the node stays out of its swarm until all shims have responded.
        let connect = |container: Arc<Container>| {
            let executor = self.clone();
            skep_base::threads::spawn(async move {
                let connection = executor.reconnect(&container).await;
                (container, connection)
            })
        };
        let tasks: Vec<_> = containers.into_iter().map(connect).collect();
        for tasks in tasks {
            let (container, connection) = tasks.await;
            match connection {
                Some((shim, live)) => {
                    live_states.push(live);
                    running.push((container.clone(), shim));
                }
                None if self.recover_stopped(&container).await => lost.push(container.clone()),
                None => {}
            }
        }
        let held = running.iter().map(|(container, shim)| {
            let id = container.id.as_str().to_owned();
            (id, shim.clone())
        });
        let held: Vec<(String, Shim)> = held.collect();
        let held = skep_base::threads::unblock(move || {
            let held = held.into_iter();
            held.map(|(id, shim)| (id, shim.stored_sockets())).collect()
        });
        if self
            .inner
            .containers
            .all()
            .iter()
            .all(|other| other.lock().record.task.is_none())
        {
            self.inner.secrets.retain(&BTreeSet::new());
        }
        self.inner.network.adopt(&live_states, held.await).await?;
        log::info!(
            "restored {} containers, {} running",
            self.inner.containers.all().len(),
            running.len()
        );
        for (container, shim) in running {
            self.start_hooks_and_checks(&container, &shim);
            self.watch_exit(container, shim);
        }
        for container in self.inner.containers.all() {
            self.inner.live_configs.resume(container);
        }
        Ok(self.startup_observations(&lost))
    }

    fn startup_observations(&self, lost: &[Arc<Container>]) -> Vec<Observation> {
        let mut observations = Vec::new();
        for container in self.inner.containers.all() {
            let (is_running, cut_off, task, auto_remove) = {
                let inner = container.lock();
                (
                    inner.state.is_running(),
                    inner.state.cut_off,
                    inner.record.task.clone(),
                    inner.record.create.host.auto_remove,
                )
            };
            let id = container.id.clone();
            let awaits_start = container.lock().awaits_start();
            // The engine has each of these tasks removed that it no longer knows.
            for holder in &container.lock().record.holders {
                if Some(holder) != task.as_ref() {
                    observations.push(Observation::Preparing {
                        task: holder.clone(),
                        message: String::new(),
                    });
                }
            }
            match task {
                _ if is_running => {
                    observations.extend(post_start_failure(&container));
                    observations.push(running_observation(&container));
                }
                // The engine will prepare the task again, which restores its secrets and configs.
                Some(task) if awaits_start && self.inner.secrets.has_lost_files(&container) => {
                    observations.push(Observation::Preparing {
                        task,
                        message: String::new(),
                    });
                }
                Some(task) if awaits_start => observations.push(Observation::Prepared {
                    task,
                    container: id,
                }),
                Some(task) if cut_off || lost.iter().any(|lost| lost.id == id) => {
                    // The engine's record may predate the container, whose log belongs to the task.
                    observations.push(Observation::Prepared {
                        task: task.clone(),
                        container: id,
                    });
                    observations.push(Observation::Lost { task });
                }
                Some(task) if container.lock().record.is_lasting() => {
                    // The engine's record may predate the container, which the next task takes over.
                    observations.push(Observation::Prepared {
                        task,
                        container: id,
                    });
                    observations.extend(exit_observation(&container, true));
                }
                None if auto_remove => self.remove_later(container),
                None => {
                    mark_due_restart(&container);
                    observations.extend(exit_observation(&container, true));
                }
                Some(_) => observations.extend(exit_observation(&container, true)),
            }
        }
        observations
    }

    /// Loads every container that has a record. Directories without a record are deleted: they are
    /// left from an incomplete creation or removal.
    fn load_containers(&self) -> Result<Vec<Arc<Container>>> {
        let startup = &self.inner.startup_records;
        let records = std::mem::take(&mut *lock(startup));
        let root = self.inner.paths.data_dir().join("tasks");
        let entries = std::fs::read_dir(&root).map_err(|e| disk::io_error("read", &root, &e))?;
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.strip_suffix(skep_shim::create::rootfs::STAGING_SUFFIX);
            if !records.contains_key(id.unwrap_or(&name)) {
                log::info!("container {name} has no record; removing its directory");
                self.kill_unrecorded(&name);
                if let Err(error) = disk::remove_tree(&entry.path()) {
                    log::warn!("{}", disk::io_error("remove", &entry.path(), &error));
                }
                self.inner.secrets.remove_files(&name);
            }
        }
        let mut containers = Vec::new();
        for (id, record) in records {
            let dir = self.inner.paths.container_dir(&id);
            let record = match record {
                Ok(record) => record,
                Err(error) => {
                    log::error!("container {id} is left alone: its record: {error}");
                    continue;
                }
            };
            // The directory may have been lost in a power failure.
            if let Err(error) = std::fs::create_dir_all(&dir) {
                log::warn!("{}", disk::io_error("mkdir", &dir, &error));
            }
            let state = read_state(&dir);
            containers.push(Arc::new(Container::new(dir, record, state)));
        }
        Ok(containers)
    }

    /// Kills a container that has outlived its record. Its task is started again, and must not run
    /// twice on the same volumes.
    fn kill_unrecorded(&self, id: &str) {
        let shim_dir = self.inner.paths.shim_dir();
        if !skep_shim::is_alive(&shim_dir, id) {
            return;
        }
        let record = Record {
            id: id.into(),
            ..Record::default()
        };
        crate::shim_processes::kill(id);
        if let Err(error) = cgroup::destroy(&self.inner.paths.cgroup(&record)) {
            log::error!("container {id} has no record, and may still run: {error}");
        }
        skep_shim::remove_stale_files(&shim_dir, id);
        let _ = std::fs::remove_dir_all(self.inner.paths.container_run_dir(id));
    }

    /// Reconnects to a container's shim, if it is alive, and updates the container's state.
    async fn reconnect(&self, container: &Arc<Container>) -> Option<(Shim, LiveContainer)> {
        let id = container.id.as_str();
        let dir = self.inner.paths.shim_dir();
        let mut pauses = CONNECT_RETRIES.build();
        let shim = loop {
            let connected = skep_shim::connect(id, &dir, &container.dir);
            match with_timeout(CONNECT_TIMEOUT, connected).await {
                Some(Ok(shim)) => break shim,
                // The socket may be held open by a process that a killed shim left behind.
                None => log::warn!("container {id}: its shim does not answer"),
                Some(Err(error)) if error.kind == Kind::NotFound => {}
                Some(Err(error)) => log::warn!("container {id}: {error}"),
            }
            let pause = pauses.next().filter(|_| skep_shim::is_alive(&dir, id))?;
            smol::Timer::after(pause).await;
        };
        let path = self.inner.paths.container_run_dir(id).join("live");
        let live = disk::read_record::<LiveContainer>(&path).unwrap_or_else(|error| {
            log::error!("failed to restore the addresses of container {id}: {error}");
            None
        });
        let group = self.inner.paths.cgroup(&container.lock().record);
        // The previous agent's freeze of a volume must not be taken for a user's pause.
        if let Err(error) = settle_freezer(&shim).await {
            log::warn!("container {id}: {error}");
        }
        let marker = self.pause_marker(container);
        let container_id = container.id.clone();
        let frozen = skep_base::threads::unblock(move || {
            // The previous agent froze the container temporarily, and nothing else would thaw it.
            if marker.exists()
                && let Err(error) = thaw(&group, &marker)
            {
                log::warn!("container {container_id}: {error}");
            }
            cgroup::is_frozen(&group)
        })
        .await;
        let live = live.unwrap_or_default();
        let health = read_saved_health(&self.inner.paths.container_run_dir(id));
        let mut inner = container.lock();
        let pid = u32::try_from(shim.pid()).unwrap_or(0);
        if !inner.state.is_running() || inner.state.pid != pid {
            inner.set_running(pid, WallTime(shim.started_at()));
        }
        // The previous agent died before it could stop the container.
        inner.state.cut_off = false;
        inner.state.status = if frozen {
            Status::Paused
        } else {
            Status::Running
        };
        inner.shim = Some(shim.clone());
        inner.sandbox = live.sandbox.clone();
        inner.health = health;
        drop(inner);
        Some((shim, live))
    }

    /// Updates the state of a container that has no shim. Returns true if it was running and its
    /// exit was not recorded.
    async fn recover_stopped(&self, container: &Arc<Container>) -> bool {
        let socket = self
            .inner
            .paths
            .shim_dir()
            .join(format!("{}.sock", container.id));
        if let Err(error) =
            skep_shim::create::rootfs::OverlayDirs::new(&container.dir).restore_upper()
        {
            log::error!(
                "container {}: failed to move its upper directory back: {error}",
                container.id
            );
        }
        // A leftover socket means that a run needs cleaning up, regardless of the state.
        let needs_cleanup = socket.exists();
        let dir = container.dir.clone();
        let record = skep_base::threads::unblock(move || ExitRecord::read(&dir)).await;
        let mut lost = false;
        let ran = {
            let mut inner = container.lock();
            let ran = inner.state.is_running();
            match record {
                Some(record) if WallTime(record.finished) != inner.state.finished_at => {
                    inner.state.started_at = WallTime(record.started);
                    inner.state.set_exited(&exit_from_record(&record));
                    true
                }
                _ if ran => {
                    inner.state.set_lost(now());
                    lost = true;
                    true
                }
                _ => {
                    // A restart that was pending in the previous agent is reported as an exit
                    // again.
                    if inner.state.status == Status::Restarting {
                        inner.state.status = Status::Exited;
                    }
                    needs_cleanup
                }
            }
        };
        if !ran {
            return false;
        }
        container.save_state_or_log();
        self.release_run(container).await;
        self.kill_orphans(container).await;
        lost
    }
}

/// Marks a standalone container that the engine is about to start. The API answers before that start,
/// and a prune would otherwise take the container for a stopped one, and delete its volumes.
fn mark_due_restart(container: &Container) {
    let mut inner = container.lock();
    let decision = decide_restart(LocalExit {
        policy: &inner.record.create.host.restart_policy,
        code: inner.state.exit_code,
        by_user: inner.state.stopped_by_user,
        at_boot: true,
        restarts: 0,
        pause_ms: 0,
        up_ms: 0,
    });
    if inner.state.status == Status::Exited && decision != RestartDecision::Leave {
        inner.state.status = Status::Restarting;
    }
}

/// Reads a container's state from its directory.
fn read_state(dir: &Path) -> State {
    let read = disk::read_record::<State>(&state_path(dir)).unwrap_or_else(|error| {
        // Treat an unreadable state as an exit with unknown status.
        log::warn!("{error}");
        let mut state = State {
            status: Status::Exited,
            ..State::default()
        };
        state.set_lost(now());
        let path = state_path(dir);
        match disk::write_record(&path, &state, Durability::Cached) {
            Ok(()) => damage::repaired(&path, "the container counts as exited, unless it runs"),
            Err(error) => damage::report(&path, error),
        }
        Some(state)
    });
    let first_run = || {
        let mounted = skep_shim::create::rootfs::last_mounted(dir)?;
        let since = mounted.duration_since(std::time::UNIX_EPOCH).ok()?;
        Some(State {
            status: Status::Running,
            started_at: WallTime(i64::try_from(since.as_nanos()).unwrap_or(0)),
            ..State::default()
        })
    };
    read.or_else(first_run).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_starts_at_boot_is_restarting_from_its_adoption_on() {
        for (policy, status, stopped_by_user, expected) in [
            ("always", Status::Exited, false, Status::Restarting),
            ("always", Status::Exited, true, Status::Restarting),
            ("always", Status::Created, false, Status::Created),
            ("unless-stopped", Status::Exited, false, Status::Restarting),
            ("unless-stopped", Status::Exited, true, Status::Exited),
            ("on-failure", Status::Exited, false, Status::Restarting),
            ("no", Status::Exited, false, Status::Exited),
        ] {
            let mut record = Record::default();
            record.create.host.restart_policy.name = policy.into();
            let state = State {
                status,
                stopped_by_user,
                exit_code: crate::container::record::EXIT_UNOBSERVED,
                ..State::default()
            };
            let container = Container::new("/nonexistent".into(), record, state);
            mark_due_restart(&container);
            assert_eq!(container.lock().state.status, expected, "{policy}");
        }
    }

    #[test]
    fn reads_the_state_of_new_running_and_corrupt_containers() {
        let dir = std::env::temp_dir().join(format!("skep-adopt-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).expect("makes");
        assert_eq!(read_state(&dir), State::default());

        std::fs::create_dir(dir.join(skep_shim::create::rootfs::WORK)).expect("makes");
        let state = read_state(&dir);
        assert!(state.is_running() && !state.started_at.is_never());

        std::fs::write(state_path(&dir), "torn").expect("tears");
        let state = read_state(&dir);
        assert_eq!(state.exit_code, crate::container::record::EXIT_UNOBSERVED);
        let _ = std::fs::remove_dir_all(&dir);
    }
}
