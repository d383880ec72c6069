//! Finding again what was there: after the agent's end, its upgrade, or the
//! machine's. Containers whose shims live are taken over as they are; of the
//! others the shim's exit record tells the end, or nobody does (a reboot).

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

/// A shim answers at once, unless the machine is out of breath.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// So often is one asked that lives: a card that is being written to may hold
/// it up for many seconds, and who is given up on is killed.
const ANSWER_TRIES: usize = 6;
/// Before it is asked again, where it could not be asked at all.
const ANSWER_PAUSE: Duration = Duration::from_secs(1);

impl Executor {
    /// Takes over what is there, and says what it found. Called once, before
    /// anything else.
    pub(crate) async fn adopt(&self) -> Result<Vec<Observation>> {
        let executor = self.clone();
        let folders = crate::threads::unblock(move || executor.read_folders()).await?;
        // Volumes count their users before anybody may remove one, or take off
        // one that is a mount.
        for container in &folders {
            self.table().insert(container.clone());
            self.bind_volumes(container);
        }
        let mut lives = Vec::new();
        let mut running = Vec::new();
        let mut lost = Vec::new();
        // All at once: the node is away from its swarm until the last is heard.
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
            "{} containers, {} of them run",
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
                // The engine has it prepared again, and this is given its files.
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

    /// Every container that has a record. Folders of none are erased: their
    /// containers were never finished, or not to their end removed.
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
                log::info!("container {name} has no record; erased");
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
            // A power cut may have taken it.
            if let Err(error) = std::fs::create_dir_all(&folder) {
                log::warn!("{}", disk::failure("mkdir", &folder, &error));
            }
            let state = read_state(&folder);
            containers.push(Arc::new(Container::new(folder, record, state)));
        }
        Ok(containers)
    }

    /// The live shim of a container, if there is one.
    async fn reconnect(&self, container: &Arc<Container>) -> Option<(Shim, Live)> {
        let id = container.id.as_str();
        let folder = self.shim_folder();
        let mut tries = 0;
        let shim = loop {
            let connected = shim::connect(id, &folder, &container.folder);
            match within(ANSWER_TIMEOUT, connected).await {
                Some(Ok(shim)) => break shim,
                // A process that a killed shim left may hold its socket.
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
            log::error!("container {id}: its addresses are lost: {error}");
            None
        });
        let group = self.cgroup(&container.life().record);
        let (mark, of) = (self.held_mark(container), container.id.clone());
        let frozen = crate::threads::unblock(move || {
            // The last agent held it, and nobody else would let it go on.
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
        // The last agent died before it came to that.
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

    /// Brings the state of a container up to date that has no shim. Says
    /// whether it ran and nobody saw its end.
    async fn settle(&self, container: &Arc<Container>) -> bool {
        let socket = self.shim_folder().join(format!("{}.sock", container.id));
        if let Err(error) = shim::rootfs::Own::of(&container.folder).join() {
            log::error!("container {}: its changes are apart: {error}", container.id);
        }
        // Something of a run is left, whatever the state says.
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
                    // A restart that the last agent still owed is told anew.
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

/// What became of a container, as far as its folder tells.
fn read_state(folder: &Path) -> State {
    let read = disk::read_record::<State>(&state_path(folder)).unwrap_or_else(|error| {
        // A lost state is an end that nobody saw.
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
    fn what_a_folder_tells_of_a_container() {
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
