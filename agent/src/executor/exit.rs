//! Handles a container's exit: detects it, releases the run's resources, saves the state and
//! notifies waiters.

use super::Executor;
use super::container::Container;
use super::record::{Exit, Status};
use crate::backend::ContainerExit;
use crate::disk;
use crate::error::Kind;
use crate::shim::{ExitRecord, Shim, cgroup};
use skep_control::model::WallTime;
use skep_control::worker::Observation;
use std::sync::Arc;
use std::time::Duration;

/// Exit code of a container whose shim was killed. The container is then killed too.
const KILLED: i64 = 137;

/// Initial delay before retrying the removal of a cgroup that still has a process. It doubles for
/// each of the `BUSY_LOOKS` attempts, about 11 hours in total.
const BUSY_PAUSE: Duration = Duration::from_secs(10);
const BUSY_LOOKS: u32 = 12;

impl Executor {
    /// Waits in the background for the container to exit.
    pub(super) fn watch(&self, container: Arc<Container>, shim: Shim) {
        let executor = self.clone();
        crate::threads::spawn(async move {
            let exit = match shim.wait().await {
                Some(record) => seen(&record),
                None => executor.sweep(&container).await,
            };
            executor.ended(container, exit).await;
        })
        .detach();
    }

    /// Kills a container whose shim died without reporting an exit.
    async fn sweep(&self, container: &Arc<Container>) -> Exit {
        log::warn!("container {}: its shim was killed", container.id);
        self.kill_orphans(container).await;
        Exit {
            code: KILLED,
            at: super::now(),
            error: "the container's shim was killed".into(),
            ..Exit::default()
        }
    }

    /// Kills any remaining processes of a container whose shim is gone.
    pub(super) async fn kill_orphans(&self, container: &Container) {
        let group = self.cgroup(&container.life().record);
        let (id, folder) = (container.id.clone(), self.shim_folder());
        crate::threads::unblock(move || {
            super::orphans::kill(id.as_str());
            if let Err(error) = cgroup::sweep(&group) {
                log::warn!("container {id}: failed to clean up its cgroup: {error}");
            }
            crate::shim::forget(&folder, id.as_str());
        })
        .await;
    }

    async fn ended(&self, container: Arc<Container>, exit: Exit) {
        let released = container.release.lock().await;
        self.tell_end(&container, &exit);
        let (stays, auto_remove, is_free) = {
            let mut life = container.life();
            life.state.exited(&exit);
            let policy = &life.record.create.host.restart_policy;
            let standalone = life.record.task.is_none();
            if standalone
                && !life.stays
                && life.state.status == Status::Exited
                && life.state.will_restart(policy)
            {
                life.state.status = Status::Restarting;
            }
            life.shim = None;
            // This task holds no host ports that its replacement could need.
            let is_free = !standalone && life.record.host_ports.is_empty();
            (life.stays, life.record.create.host.auto_remove, is_free)
        };
        let mut observation = self.exited(&container, false).filter(|_| !stays);
        if is_free && let Some(observation) = observation.take() {
            // Report the exit now, so that the replacement does not wait for the cleanup.
            self.observe(observation).await;
        }
        self.release_run(&container).await;
        forget_addresses(&mut container.life().sandbox);
        container.keep_state().await;
        drop(released);
        container.tell_exit(&ContainerExit {
            code: exit.code,
            error: (!exit.error.is_empty()).then(|| exit.error.clone()),
        });
        if let Some(observation) = observation {
            self.observe(observation).await;
        }
        if auto_remove && !stays {
            self.remove_later(container);
        }
    }

    /// Releases what only a running container needs: network endpoints, run directory, secrets,
    /// volume mounts and cgroup.
    pub(super) async fn release_run(&self, container: &Arc<Container>) {
        let id = container.id.as_str();
        if let Err(error) = self.0.network.detach(id).await {
            log::warn!(
                "failed to detach container {id} from its networks after it exited: {error}"
            );
        }
        let folder = self.run_folder(id);
        let group = self.cgroup(&container.life().record);
        let (executor, of) = (self.clone(), container.clone());
        let is_clear = crate::threads::unblock(move || {
            if let Err(error) = std::fs::remove_dir_all(&folder)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                log::warn!("{}", disk::failure("remove", &folder, &error));
            }
            executor.0.files.drop_of(of.id.as_str());
            executor.unmount_volumes(&of);
            cgroup::clear(&group)
        })
        .await;
        if !is_clear {
            self.clear_later(container.clone());
        }
    }

    /// Retries the cgroup's removal in the background. A killed process that is blocked on an
    /// unresponsive disk or server stays in its cgroup until that responds.
    fn clear_later(&self, container: Arc<Container>) {
        let group = self.cgroup(&container.life().record);
        crate::threads::spawn(async move {
            for look in 0..BUSY_LOOKS {
                smol::Timer::after(BUSY_PAUSE * 2_u32.pow(look)).await;
                // The lock keeps the container from starting during this attempt.
                let _quiet = container.release.lock().await;
                let (runs, group) = (container.life().state.is_running(), group.clone());
                if runs || crate::threads::unblock(move || cgroup::clear(&group)).await {
                    return;
                }
            }
        })
        .detach();
    }

    /// Unmounts the container's mounted volumes, except those that another running or starting
    /// container uses.
    pub(super) fn unmount_volumes(&self, container: &Container) {
        let mounts = container.life().record.mounts.clone();
        let volumes = &self.0.volumes;
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            let is_used = || {
                volumes.users(&mount.name).into_iter().any(|user| {
                    user != container.id.as_str()
                        && self.find(&user).is_ok_and(|other| {
                            let life = other.life();
                            life.starts || life.state.is_running()
                        })
                })
            };
            match volumes.unmount_unless(&mount.name, is_used) {
                Err(error) if error.kind != Kind::NotFound => {
                    log::warn!("volume {}: {error}", mount.name);
                }
                _ => {}
            }
        }
    }

    fn tell_end(&self, container: &Container, exit: &Exit) {
        let started_at = container.life().state.started_at;
        let seconds = exit.at.0.saturating_sub(started_at.0).max(0) / 1_000_000_000;
        if exit.oom_killed {
            self.tell(container, "oom", &[]);
        }
        let more = [
            ("exitCode", exit.code.to_string()),
            ("execDuration", seconds.to_string()),
        ];
        self.tell(container, "die", &more);
        self.tell_networks(container, "disconnect");
        self.tell_volumes(container, "unmount");
    }

    /// Returns the observation that reports a container's exit to the engine.
    pub(super) fn exited(&self, container: &Container, at_boot: bool) -> Option<Observation> {
        let life = container.life();
        let state = &life.state;
        match &life.record.task {
            Some(task) => Some(Observation::Exited {
                task: task.clone(),
                code: state.exit_code,
                oom: state.oom_killed,
                message: match state.started_at.is_never() {
                    true => state.error.clone(),
                    false => String::new(),
                },
            }),
            // It never ran, so its restart policy does not apply.
            None if state.status == Status::Created => None,
            None => Some(Observation::LocalExited {
                container: container.id.clone(),
                policy: life.record.create.host.restart_policy.clone(),
                code: state.exit_code,
                by_user: state.stopped_by_user,
                at_boot,
            }),
        }
    }
}

/// Converts the shim's exit record to an `Exit`.
pub(super) fn seen(record: &ExitRecord) -> Exit {
    Exit {
        code: i64::from(record.code),
        oom_killed: record.oom_killed,
        at: WallTime(record.finished),
        error: record.error.clone(),
    }
}

/// Clears the addresses and ports of a stopped container. It stays a member of its networks.
pub(super) fn forget_addresses(sandbox: &mut crate::network::Sandbox) {
    for endpoint in sandbox.endpoints.values_mut() {
        endpoint.endpoint_id.clear();
        endpoint.gateway.clear();
        endpoint.ip_address.clear();
        endpoint.ip_prefix_len = 0;
        endpoint.ipv6_gateway.clear();
        endpoint.global_ipv6_address.clear();
        endpoint.global_ipv6_prefix_len = 0;
        endpoint.mac_address.clear();
    }
    sandbox.ports.clear();
    sandbox.netns = None;
    sandbox.id.clear();
}
