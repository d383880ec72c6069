//! Recovers existing containers after an agent restart, an upgrade or a reboot.
//!
//! Containers with a live shim are adopted as they are. For the others, the shim's exit record
//! gives the exit status. If there is none, as after a reboot, the status is unknown.

use super::Executor;
use super::container::{Container, state_path};
use super::exit::seen;
use super::record::{State, Status};
use super::stop::{thaw, within};
use crate::disk;
use crate::error::{Kind, Result};
use crate::network::Live;
use crate::shim::{self, ExitRecord, Shim, cgroup};
use skep_control::model::WallTime;
use skep_control::worker::Observation;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// Timeout for connecting to a shim. A shim responds at once unless the host is overloaded.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Connection attempts for a shim that is alive. A busy disk can stall it for many seconds, and its
/// container is killed if all attempts fail.
const ANSWER_TRIES: usize = 6;
/// Delay between connection attempts.
const ANSWER_PAUSE: Duration = Duration::from_secs(1);

impl Executor {
    /// Adopts the existing containers and returns their observed states. Must be called once,
    /// before any other operation.
    pub(crate) async fn adopt(&self) -> Result<Vec<Observation>> {
        let executor = self.clone();
        let folders = crate::threads::unblock(move || executor.read_folders()).await?;
        // Register the volumes' users first, so that no volume in use is removed or unmounted.
        for container in &folders {
            self.table().insert(container.clone());
            self.bind_volumes(container);
        }
        let mut lives = Vec::new();
        let mut running = Vec::new();
        let mut lost = Vec::new();
        // Connect concurrently: the node stays out of its swarm until all shims have responded.
        let ask = |container: Arc<Container>| {
            let executor = self.clone();
            crate::threads::spawn(async move {
                let found = executor.reconnect(&container).await;
                (container, found)
            })
        };
        let asked: Vec<_> = folders.into_iter().map(ask).collect();
        for asked in asked {
            let (container, found) = asked.await;
            match found {
                Some((shim, live)) => {
                    lives.push(live);
                    running.push((container.clone(), shim));
                }
                None if self.settle(&container).await => lost.push(container.clone()),
                None => {}
            }
        }
        let held = running.iter().map(|(container, shim)| {
            let id = container.id.as_str().to_owned();
            (id, shim.clone())
        });
        let held: Vec<(String, Shim)> = held.collect();
        let held = crate::threads::unblock(move || {
            let held = held.into_iter();
            held.map(|(id, shim)| (id, shim.held())).collect()
        });
        if self.all().iter().all(|of| of.life().record.task.is_none()) {
            self.0.files.keep_only(&BTreeSet::new());
        }
        self.0.network.adopt(&lives, held.await).await?;
        log::info!(
            "restored {} containers, {} running",
            self.all().len(),
            running.len()
        );
        for (container, shim) in running {
            self.probe(&container, &shim);
            self.watch(container, shim);
        }
        Ok(self.found(&lost))
    }

    fn found(&self, lost: &[Arc<Container>]) -> Vec<Observation> {
        let mut found = Vec::new();
        for container in self.all() {
            let (runs, cut_off, task, is_new, auto_remove) = {
                let life = container.life();
                (
                    life.state.is_running(),
                    life.state.cut_off,
                    life.record.task.clone(),
                    life.state.status == Status::Created,
                    life.record.create.host.auto_remove,
                )
            };
            let id = container.id.clone();
            match task {
                _ if runs => found.push(self.running(&container)),
                // The engine will prepare the task again, which restores its secrets and configs.
                Some(task) if is_new && self.lacks_files(&container) => {
                    found.push(Observation::Preparing {
                        task,
                        message: String::new(),
                    });
                }
                Some(task) if is_new => found.push(Observation::Prepared {
                    task,
                    container: id,
                }),
                Some(task) if cut_off || lost.iter().any(|lost| lost.id == id) => {
                    found.push(Observation::Lost { task });
                }
                None if auto_remove => self.remove_later(container),
                _ => found.extend(self.exited(&container, true)),
            }
        }
        found
    }

    /// Loads every container that has a record. Directories without a record are deleted: they are
    /// left from an incomplete creation or removal.
    fn read_folders(&self) -> Result<Vec<Arc<Container>>> {
        let inherited = &self.0.inherited;
        let records =
            std::mem::take(&mut *inherited.lock().unwrap_or_else(PoisonError::into_inner));
        let root = self.0.settings.data_dir.join("tasks");
        let entries = std::fs::read_dir(&root).map_err(|e| disk::failure("read", &root, &e))?;
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.strip_suffix(shim::rootfs::APART_SUFFIX);
            if !records.contains_key(id.unwrap_or(&name)) {
                log::info!("container {name} has no record; removing its directory");
                if let Err(error) = disk::remove_tree(&entry.path()) {
                    log::warn!("{}", disk::failure("remove", &entry.path(), &error));
                }
                self.0.files.drop_of(&name);
            }
        }
        let mut containers = Vec::new();
        for (id, record) in records {
            let folder = self.folder(&id);
            let record = match record {
                Ok(record) => record,
                Err(error) => {
                    log::error!("container {id} is left alone: its record: {error}");
                    continue;
                }
            };
            // The directory may have been lost in a power failure.
            if let Err(error) = std::fs::create_dir_all(&folder) {
                log::warn!("{}", disk::failure("mkdir", &folder, &error));
            }
            let state = read_state(&folder);
            containers.push(Arc::new(Container::new(folder, record, state)));
        }
        Ok(containers)
    }

    /// Reconnects to a container's shim, if it is alive, and updates the container's state.
    async fn reconnect(&self, container: &Arc<Container>) -> Option<(Shim, Live)> {
        let id = container.id.as_str();
        let folder = self.shim_folder();
        let mut tries = 0;
        let shim = loop {
            let connected = shim::connect(id, &folder, &container.folder);
            match within(ANSWER_TIMEOUT, connected).await {
                Some(Ok(shim)) => break shim,
                // The socket may be held open by a process that a killed shim left behind.
                None => log::warn!("container {id}: its shim does not answer"),
                Some(Err(error)) if error.kind == Kind::NotFound => {}
                Some(Err(error)) => log::warn!("container {id}: {error}"),
            }
            tries += 1;
            if tries == ANSWER_TRIES || !shim::lives(&folder, id) {
                return None;
            }
            smol::Timer::after(ANSWER_PAUSE).await;
        };
        let path = self.run_folder(id).join("live");
        let live = disk::read_record::<Live>(&path).unwrap_or_else(|error| {
            log::error!("failed to restore the addresses of container {id}: {error}");
            None
        });
        let group = self.cgroup(&container.life().record);
        let (mark, of) = (self.held_mark(container), container.id.clone());
        let frozen = crate::threads::unblock(move || {
            // The previous agent froze the container temporarily, and nothing else would thaw it.
            if mark.exists()
                && let Err(error) = thaw(&group, &mark)
            {
                log::warn!("container {of}: {error}");
            }
            cgroup::is_frozen(&group)
        })
        .await;
        let live = live.unwrap_or_default();
        let verdict = super::health::last_verdict(&self.run_folder(id));
        let mut life = container.life();
        let pid = u32::try_from(shim.pid()).unwrap_or(0);
        if !life.state.is_running() || life.state.pid != pid {
            life.state.started(pid, WallTime(shim.started()));
        }
        // The previous agent died before it could stop the container.
        life.state.cut_off = false;
        life.state.status = match frozen {
            true => Status::Paused,
            false => Status::Running,
        };
        life.shim = Some(shim.clone());
        life.sandbox = live.sandbox.clone();
        life.health = verdict;
        drop(life);
        Some((shim, live))
    }

    /// Updates the state of a container that has no shim. Returns true if it was running and its
    /// exit was not recorded.
    async fn settle(&self, container: &Arc<Container>) -> bool {
        let socket = self.shim_folder().join(format!("{}.sock", container.id));
        if let Err(error) = shim::rootfs::Own::of(&container.folder).join() {
            log::error!(
                "container {}: failed to move its upper directory back: {error}",
                container.id
            );
        }
        // A leftover socket means that a run needs cleaning up, regardless of the state.
        let unsettled = socket.exists();
        let folder = container.folder.clone();
        let record = crate::threads::unblock(move || ExitRecord::read(&folder)).await;
        let mut lost = false;
        let ran = {
            let mut life = container.life();
            let ran = life.state.is_running();
            match record {
                Some(record) if WallTime(record.finished) != life.state.finished_at => {
                    life.state.started_at = WallTime(record.started);
                    life.state.exited(&seen(&record));
                    true
                }
                _ if ran => {
                    life.state.lost(super::now());
                    lost = true;
                    true
                }
                _ => {
                    // A restart that was pending in the previous agent is reported as an exit
                    // again.
                    if life.state.status == Status::Restarting {
                        life.state.status = Status::Exited;
                    }
                    unsettled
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

    fn bind_volumes(&self, container: &Container) {
        let mounts = container.life().record.mounts.clone();
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            if let Err(error) = self.0.volumes.acquire(&mount.name, container.id.as_str()) {
                log::warn!("container {}: {error}", container.id);
            }
        }
    }
}

/// Reads a container's state from its directory.
fn read_state(folder: &Path) -> State {
    let read = disk::read_record::<State>(&state_path(folder)).unwrap_or_else(|error| {
        // Treat an unreadable state as an exit with unknown status.
        log::warn!("{error}");
        let mut state = State {
            status: Status::Exited,
            ..State::default()
        };
        state.lost(super::now());
        Some(state)
    });
    let first_run = || {
        let mounted = shim::rootfs::ever_mounted(folder)?;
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
    fn reads_the_state_of_new_running_and_corrupt_containers() {
        let folder = std::env::temp_dir().join(format!("skep-adopt-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder).expect("makes");
        assert_eq!(read_state(&folder), State::default());

        std::fs::create_dir(folder.join(shim::rootfs::WORK)).expect("makes");
        let state = read_state(&folder);
        assert!(state.is_running() && !state.started_at.is_never());

        std::fs::write(state_path(&folder), "torn").expect("tears");
        let state = read_state(&folder);
        assert_eq!(state.exit_code, super::super::record::UNSEEN_EXIT);
        let _ = std::fs::remove_dir_all(&folder);
    }
}
