//! Starts a container from its record.
//!
//! This path is kept fast. The only fsync is for a user's start that must be remembered across a
//! reboot. State that a reboot ends is written to the run directory.

use super::{Executor, signal};
use crate::container::record::{Record, Status};
use crate::container::{Container, Initiator, WaitingClient};
use crate::fs::rootfs;
use crate::io::stdio;
use crate::network::attach_request;
use crate::observations::running_observation;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_control::worker::Observation;
use skep_model::{ContainerCreate, WallTime};
use skep_network::{AttachRequest, LiveContainer, Sandbox};
use skep_oci::{BindMount, Namespace, SpecInputs};
use skep_shim::{ExitRecord, LaunchSpec, Lease, StartFailure, cgroup, logs};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// Exit code of a container that could not be started because of a problem with the node.
const EXIT_NODE_FAILURE: i32 = 128;
/// Maximum size of a seccomp profile, in bytes. Docker's default profile is 12 kB.
const PROFILE_BYTES_MAX: u64 = 1 << 20;

impl Executor {
    /// Starts a container at a user's request.
    pub async fn start(&self, name_or_id: &str) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        if super::task_containers::is_engines(&container) {
            return self.start_task_container(&container).await;
        }
        let _guard = container.op_lock.lock().await;
        self.start_locked(&container, Initiator::User).await
    }

    /// Starts a container whose `op_lock` the caller holds.
    pub(super) async fn start_locked(
        &self,
        container: &Arc<Container>,
        initiator: Initiator,
    ) -> Result<()> {
        container.lock().state.check_start()?;
        let writes = &self.inner.fs.writes;
        let what = "a container is starting with it";
        let writing = writes.begin_in(container, what);
        let _writing = writing.await;
        // Do this before taking a start permit: an unreachable log server blocks for seconds, and a
        // file server for minutes.
        container.lock().is_starting = true;
        let is_new =
            initiator == Initiator::User && container.lock().state.status == Status::Created;
        let log = self.reach_servers(container, is_new).await;
        // Wait until the previous run's resources are released. The lock also makes this run's
        // exit, which may be immediate, be reported after its start. Otherwise the start would
        // cancel the pending restart.
        let _release_guard = container.release_lock.lock().await;
        let _permit = self
            .explain(
                container,
                "other containers to start",
                self.inner.starts.acquire(),
            )
            .await;
        let launched = self.launch(container, log).await;
        container.lock().is_starting = false;
        match launched {
            Ok(()) => {
                self.finish_start(container, initiator).await;
                Ok(())
            }
            Err(failure) => {
                self.inner.images.suspect(container);
                self.handle_start_failure(container, &failure, initiator)
                    .await;
                Err(failure.into())
            }
        }
    }

    /// Runs `work`, and shows `what` the container waits for if it is a task and that takes long.
    async fn explain<T>(&self, of: &Container, what: &str, work: impl Future<Output = T>) -> T {
        let task = of.lock().record.task.clone();
        self.inner.observer.explain(task.as_ref(), what, work).await
    }

    /// Mounts a container's volumes, and opens its log.
    async fn reach_servers(&self, container: &Container, is_new: bool) -> Result<logs::Options> {
        let task = container.lock().record.task.clone();
        let order = task.and_then(|task| lock(&self.inner.start_orders).remove(&task));
        let order = order.unwrap_or_default();
        if order.terms.needs_unchanged_data {
            Box::pin(self.check_data_is_unchanged(container, &order)).await?;
        }
        let updated = self.update_project_volumes(container);
        self.explain(container, "the project's files", updated)
            .await?;
        let executor = self.clone();
        let record = container.lock().record.clone();
        let mounted = skep_base::threads::unblock(move || {
            executor.inner.mounts.prepare_start(&record, is_new)?;
            executor.note_data(&record);
            executor.check_identities(&record, &order)?;
            executor.begin_trial(&record);
            Ok::<_, Error>(record)
        });
        let record = self.explain(container, "its mounts", mounted).await?;
        let log = self.inner.stdio.log_servers.open(record);
        self.explain(container, "its log server", log).await
    }

    async fn launch(
        &self,
        container: &Arc<Container>,
        log: Result<logs::Options>,
    ) -> Result<(), StartFailure> {
        let started = Instant::now();
        skep_base::threads::unblock(cgroup::warm_up).detach();
        let layers = self.inner.images.load_layers(container);
        self.explain(container, "its image", layers).await?;
        let record = container.lock().record.clone();
        let log = log?;
        let executor = self.clone();
        let container_ref = container.clone();
        let files = skep_base::threads::unblock(move || executor.prepare_files(&container_ref));
        self.explain(container, "its volumes", files).await?;
        let files_at = started.elapsed();
        let attach = attach_request(&record);
        let attached = async {
            self.inner.networks.reserve_addresses().await;
            self.inner.network.attach(attach.clone()).await
        };
        let sandbox = self.explain(container, "its networks", attached).await?;
        let network_at = started.elapsed();
        let executor = self.clone();
        let container_ref = container.clone();
        let record_copy = record.clone();
        let sandbox_copy = sandbox.clone();
        let prepared = skep_base::threads::unblock(move || {
            let files = executor.write_run_files(&record_copy, attach, &sandbox_copy)?;
            executor.build_launch(&container_ref, &record_copy, &sandbox_copy, files, log)
        });
        let mut launch = self.explain(container, "its mounts", prepared).await?;
        let waiting = std::mem::take(&mut container.lock().waiting);
        launch.early_clients = waiting
            .iter()
            .map(|client| stdio::requested_streams(client.options))
            .collect();
        let mut held_fds = self
            .inner
            .network
            .resolver_sockets(container.id.as_str())
            .await;
        held_fds.extend(self.inner.mounts.api_listener(&launch.inputs.mounts));
        let launched = skep_shim::launch(launch, held_fds);
        let (shim, streams) = self.explain(container, "its process", launched).await?;
        for (client, stream) in waiting.into_iter().zip(streams) {
            // If the client has disconnected, its stream is dropped here.
            let _ = client.reply.try_send(Ok(stdio::to_attached(stream)));
        }
        for warning in shim.warnings() {
            log::warn!("container {}: {warning}", record.name);
        }
        log::debug!(
            "container {}: files ready after {files_at:?}, network {network_at:?}, process {:?}",
            record.name,
            started.elapsed()
        );
        let late = {
            let mut inner = container.lock();
            let pid = u32::try_from(shim.pid()).unwrap_or(0);
            inner.set_running(pid, WallTime(shim.started_at()));
            inner.shim = Some(shim.clone());
            inner.sandbox = sandbox;
            std::mem::take(&mut inner.waiting)
        };
        self.attach_late_clients(&shim, late).await;
        container.lock().health = None;
        self.start_hooks_and_checks(container, &shim);
        self.watch_exit(container.clone(), shim);
        Ok(())
    }

    /// Attaches the clients that arrived while the start was in progress.
    async fn attach_late_clients(&self, shim: &skep_shim::Shim, late: Vec<WaitingClient>) {
        for client in late {
            let stream = shim.attach(stdio::requested_streams(client.options)).await;
            let _ = client.reply.try_send(stream.map(stdio::to_attached));
        }
    }

    /// Removes the previous run's exit record, and prepares the upper directory and the volumes.
    fn prepare_files(&self, container: &Container) -> Result<()> {
        let (mounts, layers) = {
            let inner = container.lock();
            (inner.record.mounts.clone(), inner.layers.clone())
        };
        ExitRecord::remove(&container.dir)?;
        self.take_restored_files(container)?;
        rootfs::create_upper(&container.dir, &layers)?;
        self.inner.mounts.populate_volumes(&mounts, &layers)
    }

    /// Writes the generated `/etc` files, and the network state that a restarted agent needs.
    /// Returns the bind mounts for those files and for secrets and configs.
    fn write_run_files(
        &self,
        record: &Record,
        attach: AttachRequest,
        sandbox: &Sandbox,
    ) -> Result<Vec<BindMount>> {
        let dir = self.inner.paths.container_run_dir(record.id.as_str());
        std::fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
        let config = &record.create.config;
        let hostname = format!("{}\n", config.hostname);
        let mut files = self
            .inner
            .secrets
            .mounts(record.id.as_str(), &record.files)?;
        for (name, target, text) in [
            ("hosts", "/etc/hosts", sandbox.hosts.as_str()),
            ("hostname", "/etc/hostname", hostname.as_str()),
            (
                "resolv.conf",
                "/etc/resolv.conf",
                sandbox.resolv_conf.as_str(),
            ),
        ] {
            let source = dir.join(name);
            if name == "hostname" || !self.share_network_file(record, name) {
                std::fs::write(&source, text).map_err(|e| disk::io_error("write", &source, &e))?;
            }
            if !record
                .mounts
                .iter()
                .any(|mount| mount.destination == target)
            {
                files.push(BindMount {
                    source,
                    target: target.into(),
                    read_only: record.create.host.readonly_rootfs,
                    ..BindMount::default()
                });
            }
        }
        let live = LiveContainer {
            attach,
            sandbox: sandbox.clone(),
        };
        disk::write_record(&dir.join("live"), &live, Durability::Cached)?;
        Ok(files)
    }

    /// Hard-links an `/etc` file between containers that share a network namespace. For example, a
    /// VPN client's `resolv.conf` must apply to the containers that use its network. Returns true
    /// if another container owns the file.
    fn share_network_file(&self, record: &Record, name: &str) -> bool {
        let own = self
            .inner
            .paths
            .container_run_dir(record.id.as_str())
            .join(name);
        let link = |other: &str| {
            std::fs::hard_link(self.inner.paths.container_run_dir(other).join(name), &own).is_ok()
        };
        if let Some(owner) = record.create.host.network_mode.strip_prefix("container:") {
            return link(owner);
        }
        // After a restart, the owner relinks its file from a container that kept running.
        let mode = format!("container:{}", record.id);
        let mut others = self.inner.containers.all().into_iter();
        let borrower = others.find(|other| {
            let inner = other.lock();
            inner.state.is_running() && inner.record.create.host.network_mode == mode
        });
        if let Some(borrower) = borrower {
            link(borrower.id.as_str());
        }
        false
    }

    /// Builds the shim's launch request. Blocks, because it reads volumes and a seccomp profile
    /// that may be any file.
    fn build_launch(
        &self,
        container: &Container,
        record: &Record,
        sandbox: &Sandbox,
        files: Vec<BindMount>,
        log: logs::Options,
    ) -> Result<LaunchSpec> {
        let host = &record.create.host;
        let mut mounts = files;
        mounts.extend(self.inner.mounts.bind_mounts(record)?);
        let inputs = SpecInputs {
            id: record.id.0.clone(),
            create: record.create.clone(),
            mounts,
            network: match &sandbox.netns {
                Some(path) => Namespace::Path(path.clone()),
                None => Namespace::Host,
            },
            pid: self.namespace_of(&host.pid_mode, "pid")?,
            ipc: self.shared_ipc(&host.ipc_mode)?,
            cgroup_path: self.inner.paths.cgroup(record),
            seccomp_profile: seccomp_profile(&record.create)?,
        };
        Ok(LaunchSpec {
            id: record.id.0.clone(),
            task_dir: container.dir.clone(),
            run_dir: self.inner.paths.shim_dir(),
            layers: rootfs::with_mount_points(
                self.inner.paths.mount_points_dir(),
                &container.lock().layers,
            ),
            inputs,
            log,
            early_clients: Vec::new(),
            lease: record.is_fenced.then(|| Lease {
                file: self.inner.paths.lease_file(),
                timing: record.fence_timing.unwrap_or_default(),
                stop_signal: signal::parse(&record.create.config.stop_signal)
                    .unwrap_or(signal::TERM),
            }),
        })
    }

    /// Like `namespace_of`, for IPC. The other container's IPC mode must allow sharing.
    fn shared_ipc(&self, mode: &str) -> Result<Option<PathBuf>> {
        if let Some(id) = mode.strip_prefix("container:") {
            let donor = self.inner.containers.find(id)?;
            let donor = donor.lock().record.create.host.ipc_mode.clone();
            if matches!(donor.as_str(), "" | "private" | "none") {
                return Err(Error::invalid(format!(
                    "can't join IPC of container {id}: non-shareable IPC \
                     (hint: use IpcMode:shareable for the donor container)"
                )));
            }
        }
        self.namespace_of(mode, "ipc")
    }

    /// Returns the path of the `kind` namespace of the container that a `container:ID` mode names.
    fn namespace_of(&self, mode: &str, kind: &str) -> Result<Option<PathBuf>> {
        let Some(id) = mode.strip_prefix("container:") else {
            return Ok(None);
        };
        let pid = self.inner.containers.find(id)?.lock().state.pid;
        if pid == 0 {
            return Err(Error::conflict(format!(
                "cannot join {} namespace of a non running container: {id}",
                kind.to_ascii_uppercase()
            )));
        }
        Ok(Some(PathBuf::from(format!("/proc/{pid}/ns/{kind}"))))
    }

    async fn finish_start(&self, container: &Arc<Container>, initiator: Initiator) {
        let durability = {
            let mut inner = container.lock();
            match initiator {
                Initiator::User => inner.state.restart_count = 0,
                Initiator::Policy => inner.state.restart_count += 1,
                Initiator::Engine => {}
            }
            // Sync the state if the restart policy must restart the container after a reboot.
            let policy = inner.record.create.host.restart_policy.name.as_str();
            if initiator == Initiator::User && !matches!(policy, "" | "no") {
                inner.durability()
            } else {
                Durability::Cached
            }
        };
        let container_ref = container.clone();
        skep_base::threads::unblock(move || {
            if let Err(error) = container_ref.save_started(durability) {
                log::error!(
                    "container {}: failed to save its state: {error}",
                    container_ref.id
                );
            }
        })
        .await;
        self.inner.networks.update_linked(container);
        self.inner.events.emit_network_events(container, "connect");
        self.inner.events.emit_mount_events(container, "mount");
        self.inner.events.emit(container, "start", &[]);
        if initiator == Initiator::User && container.lock().record.task.is_none() {
            // Reset the engine's restart count.
            let container = container.id.clone();
            self.inner
                .observer
                .observe(Observation::LocalForgotten { container })
                .await;
        }
        let observation = running_observation(container);
        self.inner.observer.observe(observation).await;
    }

    /// Cleans up after a failed start.
    async fn handle_start_failure(
        &self,
        container: &Arc<Container>,
        failure: &StartFailure,
        initiator: Initiator,
    ) {
        let id = container.id.as_str();
        if let Err(error) = self.inner.network.detach(id).await {
            log::warn!(
                "container {id}: failed to detach from the network after a failed start: \
                 {error}"
            );
        }
        let dir = self.inner.paths.container_run_dir(id);
        let code = match failure.exit_code {
            0 => EXIT_NODE_FAILURE,
            code => code,
        };
        {
            let mut inner = container.lock();
            inner
                .state
                .set_start_failed(i64::from(code), &failure.message);
            inner.state.restart_count += u64::from(initiator == Initiator::Policy);
            let policy = &inner.record.create.host.restart_policy;
            // Only the policy's own attempt uses up a due restart, so only it decides on the next.
            if initiator == Initiator::Policy && inner.state.status != Status::Created {
                inner.state.status = if inner.state.will_restart(policy) {
                    Status::Restarting
                } else {
                    Status::Exited
                };
            }
        }
        // Attached clients get the error from the response to the start request.
        container.lock().waiting.clear();
        // A shim that was killed during the start may have launched the process already.
        self.kill_orphans(container).await;
        let executor = self.clone();
        let container_ref = container.clone();
        skep_base::threads::unblock(move || {
            let _ = std::fs::remove_dir_all(dir);
            executor
                .inner
                .secrets
                .remove_files(container_ref.id.as_str());
            executor.inner.mounts.unmount_volumes(&container_ref);
            container_ref.save_state_or_log();
        })
        .await;
        let auto_remove = container.lock().record.create.host.auto_remove;
        // A user gets the error from the start response. Notifying exit waiters as well would make
        // clients print it twice.
        if initiator != Initiator::User {
            container.notify_exit(&skep_backend::ContainerExit {
                code: i64::from(code),
                error: Some(failure.message.clone()),
            });
        }
        if auto_remove {
            self.remove_later(container.clone());
        }
    }
}

/// Returns the custom seccomp profile, if any. The option holds either its JSON text, as the API
/// sends it, or a file path.
fn seccomp_profile(create: &ContainerCreate) -> Result<Option<String>> {
    let chosen = create.host.security_opt.iter().find_map(|option| {
        option
            .strip_prefix("seccomp=")
            .or(option.strip_prefix("seccomp:"))
    });
    match chosen {
        None | Some("unconfined" | "builtin" | "default" | "") => Ok(None),
        Some(text) if text.trim_start().starts_with('{') => Ok(Some(text.to_owned())),
        Some(path) => {
            let path = Path::new(path);
            let failed = |reason: String| {
                let path = path.display();
                Error::invalid(format!("opening seccomp profile ({path}) failed: {reason}"))
            };
            let mut bytes = Vec::new();
            let read = File::open(path)
                .and_then(|file| file.take(PROFILE_BYTES_MAX + 1).read_to_end(&mut bytes));
            if read.map_err(|e| failed(e.to_string()))? as u64 > PROFILE_BYTES_MAX {
                Err(failed(format!("larger than {PROFILE_BYTES_MAX} bytes")))
            } else {
                let text = skep_units::text::decode(&bytes);
                text.map(Some).map_err(|error| failed(error.to_string()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_an_endless_seccomp_profile_stops_at_the_size_limit() {
        let mut create = ContainerCreate::default();
        create.host.security_opt = vec!["seccomp=/dev/zero".into()];
        let error = seccomp_profile(&create).expect_err("is no profile");
        assert!(error.message.contains("larger than"), "{error}");
    }
}
