//! Starts a container from its record.
//!
//! This path is kept fast. The only fsync is for a user's start that must be remembered across a
//! reboot. State that a reboot ends is written to the run directory.

use super::container::{By, Container, WaitingClient};
use super::record::{Record, Status};
use super::{Executor, logging, rootfs, signal, stdio};
use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use crate::logs;
use crate::network::{Attach, Live, Sandbox};
use crate::oci::{BindMount, Inputs, Namespace};
use crate::shim::{self, ExitRecord, Failure, Launch, Lease, cgroup};
use skep_control::model::{Address, ContainerCreate, Health, WallTime};
use skep_control::worker::Observation;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// Exit code of a container that could not be started because of a problem with the node.
const NODE_FAILURE: i32 = 128;
/// Maximum size of a seccomp profile, in bytes. Docker's default profile is 12 kB.
const PROFILE_BYTES_MAX: u64 = 1 << 20;

impl Executor {
    /// Starts a container at a user's request.
    pub(crate) async fn start(&self, wanted: &str) -> Result<()> {
        let container = self.find(wanted)?;
        let _serial = container.serial.lock().await;
        self.start_locked(&container, By::User).await
    }

    /// Starts a container whose `serial` lock the caller holds.
    pub(super) async fn start_locked(&self, container: &Arc<Container>, by: By) -> Result<()> {
        container.life().state.check_start()?;
        // Do this before taking a start permit: an unreachable log server blocks for seconds, and a
        // file server for minutes.
        container.life().starts = true;
        let (executor, of) = (self.clone(), container.life().record.clone());
        let is_new = by == By::User && container.life().state.status == Status::Created;
        let log = crate::threads::unblock(move || {
            executor.apply_volume_options(&of)?;
            executor.check_volume_devices(&of, is_new)?;
            executor.prepare_sources(&of, is_new)?;
            let volumes = of.mounts.iter().filter(|mount| mount.kind == "volume");
            for mount in volumes {
                executor.0.volumes.mount(&mount.name)?;
            }
            logging::open(&of, executor.json_log(&of))
        })
        .await;
        // Wait until the previous run's resources are released. The lock also makes this run's
        // exit, which may be immediate, be reported after its start. Otherwise the start would
        // cancel the pending restart.
        let _told = container.release.lock().await;
        let _place = self.0.starts.acquire().await;
        let launched = self.launch(container, log).await;
        container.life().starts = false;
        match launched {
            Ok(()) => {
                self.started(container, by).await;
                Ok(())
            }
            Err(failure) => {
                self.not_started(container, &failure, by).await;
                Err(failure.into())
            }
        }
    }

    async fn launch(
        &self,
        container: &Arc<Container>,
        log: Result<logs::Options>,
    ) -> Result<(), Failure> {
        let begun = Instant::now();
        crate::threads::unblock(cgroup::warm_up).detach();
        self.know_layers(container).await?;
        let record = container.life().record.clone();
        let log = log?;
        let (executor, of) = (self.clone(), container.clone());
        crate::threads::unblock(move || executor.prepare_files(&of)).await?;
        let files_at = begun.elapsed();
        let wish = wish(&record);
        self.reserve_addresses().await;
        let sandbox = self.0.network.attach(wish.clone()).await?;
        let network_at = begun.elapsed();
        let (executor, of) = (self.clone(), container.clone());
        let (about, place) = (record.clone(), sandbox.clone());
        let described = crate::threads::unblock(move || {
            let files = executor.write_run_files(&about, wish, &place)?;
            executor.describe(&of, &about, &place, files, log)
        });
        let mut launch = described.await?;
        let waiting = std::mem::take(&mut container.life().waiting);
        launch.waiting = waiting
            .iter()
            .map(|client| stdio::wanted(client.options))
            .collect();
        let mut held = self.0.network.resolver_sockets(container.id.as_str()).await;
        let door = self.0.door.as_ref();
        held.extend(door.and_then(|door| door.held_for(&launch.inputs.mounts)));
        let (shim, streams) = shim::launch(launch, held).await?;
        for (client, stream) in waiting.into_iter().zip(streams) {
            // If the client has disconnected, its stream is dropped here.
            let _ = client.to.try_send(Ok(stdio::attached(stream)));
        }
        for warning in shim.warnings() {
            log::warn!("container {}: {warning}", record.name);
        }
        log::debug!(
            "container {}: files ready after {files_at:?}, network {network_at:?}, process {:?}",
            record.name,
            begun.elapsed()
        );
        let late = {
            let mut life = container.life();
            let pid = u32::try_from(shim.pid()).unwrap_or(0);
            life.state.started(pid, WallTime(shim.started()));
            life.shim = Some(shim.clone());
            life.sandbox = sandbox;
            std::mem::take(&mut life.waiting)
        };
        self.serve_late(&shim, late).await;
        container.life().health = None;
        self.probe(container, &shim);
        self.watch(container.clone(), shim);
        Ok(())
    }

    /// Attaches the clients that arrived while the start was in progress.
    async fn serve_late(&self, shim: &shim::Shim, late: Vec<WaitingClient>) {
        for client in late {
            let stream = shim.attach(stdio::wanted(client.options)).await;
            let _ = client.to.try_send(stream.map(stdio::attached));
        }
    }

    /// Removes the previous run's exit record, and prepares the upper directory and the volumes.
    fn prepare_files(&self, container: &Container) -> Result<()> {
        let (mounts, layers) = {
            let life = container.life();
            (life.record.mounts.clone(), life.layers.clone())
        };
        ExitRecord::remove(&container.folder)?;
        rootfs::make_upper(&container.folder, &layers)?;
        self.populate(&mounts, &layers)
    }

    /// Writes the generated `/etc` files, and the network state that a restarted agent needs.
    /// Returns the bind mounts for those files and for secrets and configs.
    fn write_run_files(
        &self,
        record: &Record,
        attach: Attach,
        sandbox: &Sandbox,
    ) -> Result<Vec<BindMount>> {
        let folder = self.run_folder(record.id.as_str());
        std::fs::create_dir_all(&folder).map_err(|e| disk::failure("mkdir", &folder, &e))?;
        let config = &record.create.config;
        let hostname = format!("{}\n", config.hostname);
        let mut files = self.0.files.mounts(record.id.as_str(), &record.files)?;
        for (name, target, text) in [
            ("hosts", "/etc/hosts", sandbox.hosts.as_str()),
            ("hostname", "/etc/hostname", hostname.as_str()),
            (
                "resolv.conf",
                "/etc/resolv.conf",
                sandbox.resolv_conf.as_str(),
            ),
        ] {
            let source = folder.join(name);
            if name == "hostname" || !self.share_network_file(record, name) {
                std::fs::write(&source, text).map_err(|e| disk::failure("write", &source, &e))?;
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
        let live = Live {
            attach,
            sandbox: sandbox.clone(),
        };
        disk::write_record(&folder.join("live"), &live, Durability::Cached)?;
        Ok(files)
    }

    /// Hard-links an `/etc` file between containers that share a network namespace. For example, a
    /// VPN client's `resolv.conf` must apply to the containers that use its network. Returns true
    /// if another container owns the file.
    fn share_network_file(&self, record: &Record, name: &str) -> bool {
        let own = self.run_folder(record.id.as_str()).join(name);
        let link =
            |other: &str| std::fs::hard_link(self.run_folder(other).join(name), &own).is_ok();
        if let Some(owner) = record.create.host.network_mode.strip_prefix("container:") {
            return link(owner);
        }
        // After a restart, the owner relinks its file from a container that kept running.
        let mode = format!("container:{}", record.id);
        let mut others = self.all().into_iter();
        let borrower = others.find(|other| {
            let life = other.life();
            life.state.is_running() && life.record.create.host.network_mode == mode
        });
        if let Some(borrower) = borrower {
            link(borrower.id.as_str());
        }
        false
    }

    /// Builds the shim's launch request. Blocks, because it reads volumes and a seccomp profile
    /// that may be any file.
    fn describe(
        &self,
        container: &Container,
        record: &Record,
        sandbox: &Sandbox,
        files: Vec<BindMount>,
        log: logs::Options,
    ) -> Result<Launch> {
        let host = &record.create.host;
        let mut mounts = files;
        for mount in record.mounts.iter().filter(|mount| mount.kind != "tmpfs") {
            mounts.push(BindMount {
                source: self.mount_source(mount)?,
                subpath: PathBuf::from(&mount.subpath),
                target: PathBuf::from(&mount.destination),
                read_only: !mount.writable,
                propagation: mount.propagation.clone(),
                non_recursive: mount.non_recursive,
            });
        }
        let inputs = Inputs {
            id: record.id.0.clone(),
            create: record.create.clone(),
            mounts,
            network: match &sandbox.netns {
                Some(path) => Namespace::Path(path.clone()),
                None => Namespace::Host,
            },
            pid: self.namespace_of(&host.pid_mode, "pid")?,
            ipc: self.shared_ipc(&host.ipc_mode)?,
            cgroup_path: self.cgroup(record),
            seccomp_profile: seccomp_profile(&record.create)?,
        };
        Ok(Launch {
            id: record.id.0.clone(),
            task_dir: container.folder.clone(),
            run_dir: self.shim_folder(),
            layers: rootfs::with_places(self.places(), &container.life().layers),
            inputs,
            log,
            waiting: Vec::new(),
            lease: record.is_fenced.then(|| Lease {
                file: self.lease_file(),
                stop_signal: signal::parse(&record.create.config.stop_signal)
                    .unwrap_or(signal::TERM),
            }),
        })
    }

    fn mount_source(&self, mount: &super::record::Mounted) -> Result<PathBuf> {
        if mount.kind == "bind" {
            return Ok(self.bind_source(&mount.source));
        }
        let source = PathBuf::from(&mount.source);
        if !mount.subpath.is_empty() {
            // Check here, because the shim's error would not name the subpath.
            rootfs::inside(&source, Path::new(&mount.subpath))?;
        }
        Ok(source)
    }

    /// Returns the host path to mount for the requested bind source.
    pub(super) fn bind_source(&self, asked: &str) -> PathBuf {
        let source = PathBuf::from(self.place_of(asked));
        match &self.0.door {
            Some(door) => door.instead_of(source),
            None => source,
        }
    }

    /// Like `namespace_of`, for IPC. The other container's IPC mode must allow sharing.
    fn shared_ipc(&self, mode: &str) -> Result<Option<PathBuf>> {
        if let Some(id) = mode.strip_prefix("container:") {
            let donor = self.find(id)?;
            let donor = donor.life().record.create.host.ipc_mode.clone();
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
        let pid = self.find(id)?.life().state.pid;
        if pid == 0 {
            return Err(Error::conflict(format!(
                "cannot join {} namespace of a non running container: {id}",
                kind.to_ascii_uppercase()
            )));
        }
        Ok(Some(PathBuf::from(format!("/proc/{pid}/ns/{kind}"))))
    }

    /// Returns a container's cgroup path, which is the same in every hierarchy.
    pub(super) fn cgroup(&self, record: &Record) -> PathBuf {
        let parent = match record.create.host.cgroup_parent.trim_matches('/') {
            "" => self.0.settings.cgroup_parent.trim_matches('/'),
            parent => parent,
        };
        Path::new("/").join(parent).join(record.id.as_str())
    }

    async fn started(&self, container: &Arc<Container>, by: By) {
        let durability = {
            let mut life = container.life();
            match by {
                By::User => life.state.restart_count = 0,
                By::Policy => life.state.restart_count += 1,
                By::Engine => {}
            }
            // Sync the state if the restart policy must restart the container after a reboot.
            let policy = life.record.create.host.restart_policy.name.as_str();
            match by == By::User && !matches!(policy, "" | "no") {
                true => life.durability(),
                false => Durability::Cached,
            }
        };
        let of = container.clone();
        crate::threads::unblock(move || {
            if let Err(error) = of.save_started(durability) {
                log::error!("container {}: failed to save its state: {error}", of.id);
            }
        })
        .await;
        self.tell_linked(container);
        self.tell_networks(container, "connect");
        self.tell_volumes(container, "mount");
        self.tell(container, "start", &[]);
        if by == By::User && container.life().record.task.is_none() {
            // Reset the engine's restart count.
            let container = container.id.clone();
            self.observe(Observation::LocalForgotten { container })
                .await;
        }
        let observation = self.running(container);
        self.observe(observation).await;
    }

    /// Returns the observation that reports a running container to the engine.
    pub(super) fn running(&self, container: &Container) -> Observation {
        let life = container.life();
        let Some(task) = life.record.task.clone() else {
            return Observation::LocalStarted {
                container: container.id.clone(),
            };
        };
        Observation::Started {
            task,
            container: container.id.clone(),
            pid: life.state.pid,
            since: life.state.started_at,
            addresses: addresses(&life.sandbox),
            ports: bound(&life.record, &life.sandbox),
            health: life.health.as_ref().map_or(Health::None, |health| {
                super::health::engine_word(health.status)
            }),
        }
    }

    /// Cleans up after a failed start.
    async fn not_started(&self, container: &Arc<Container>, failure: &Failure, by: By) {
        let id = container.id.as_str();
        if let Err(error) = self.0.network.detach(id).await {
            log::warn!(
                "container {id}: failed to detach from the network after a failed start: \
                 {error}"
            );
        }
        let folder = self.run_folder(id);
        let code = match failure.exit_code {
            0 => NODE_FAILURE,
            code => code,
        };
        {
            let mut life = container.life();
            life.state.failed(i64::from(code), &failure.message);
            life.state.restart_count += u64::from(by == By::Policy);
            let policy = &life.record.create.host.restart_policy;
            if by == By::Policy
                && life.state.status == Status::Exited
                && life.state.will_restart(policy)
            {
                life.state.status = Status::Restarting;
            }
        }
        // Attached clients get the error from the response to the start request.
        container.life().waiting.clear();
        // A shim that was killed during the start may have launched the process already.
        self.kill_orphans(container).await;
        let (executor, of) = (self.clone(), container.clone());
        crate::threads::unblock(move || {
            let _ = std::fs::remove_dir_all(folder);
            executor.0.files.drop_of(of.id.as_str());
            executor.unmount_volumes(&of);
            of.save_state_or_log();
        })
        .await;
        let auto_remove = container.life().record.create.host.auto_remove;
        // A user gets the error from the start response. Notifying exit waiters as well would make
        // clients print it twice.
        if by != By::User {
            container.tell_exit(&crate::backend::ContainerExit {
                code: i64::from(code),
                error: Some(failure.message.clone()),
            });
        }
        if auto_remove {
            self.remove_later(container.clone());
        }
    }
}

/// Builds a container's network attachment request.
pub(super) fn wish(record: &Record) -> Attach {
    let (config, host) = (&record.create.config, &record.create.host);
    Attach {
        container: record.id.0.clone(),
        name: record.name.clone(),
        hostname: config.hostname.clone(),
        domainname: config.domainname.clone(),
        mode: match config.network_disabled {
            true => "none".into(),
            false => host.network_mode.clone(),
        },
        endpoints: record.create.networking.endpoints_config.clone(),
        ports: host.port_bindings.clone(),
        exposed: config.exposed_ports.keys().cloned().collect(),
        publish_all: host.publish_all_ports,
        dns: host.dns.clone(),
        dns_options: host.dns_options.clone(),
        dns_search: host.dns_search.clone(),
        is_task: record.task.is_some(),
        extra_hosts: host.extra_hosts.clone(),
        links: host.links.clone(),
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
            let failed = |why: String| {
                let path = path.display();
                Error::invalid(format!("opening seccomp profile ({path}) failed: {why}"))
            };
            let mut text = String::new();
            let read = File::open(path)
                .and_then(|file| file.take(PROFILE_BYTES_MAX + 1).read_to_string(&mut text));
            match read.map_err(|e| failed(e.to_string()))? as u64 > PROFILE_BYTES_MAX {
                true => Err(failed(format!("larger than {PROFILE_BYTES_MAX} bytes"))),
                false => Ok(Some(text)),
            }
        }
    }
}

fn addresses(sandbox: &Sandbox) -> Vec<Address> {
    let mut addresses = Vec::new();
    for endpoint in sandbox.endpoints.values() {
        for (ip, prefix_len) in [
            (&endpoint.ip_address, endpoint.ip_prefix_len),
            (
                &endpoint.global_ipv6_address,
                endpoint.global_ipv6_prefix_len,
            ),
        ] {
            if let Ok(ip) = ip.parse() {
                let network = endpoint.network_id.as_str().into();
                addresses.push(Address {
                    network,
                    ip,
                    prefix_len,
                });
            }
        }
    }
    addresses
}

/// Returns the task's host ports with the port numbers that were actually bound.
fn bound(record: &Record, sandbox: &Sandbox) -> Vec<skep_control::model::PortConfig> {
    let mut ports = record.host_ports.clone();
    for port in &mut ports {
        let protocol = match port.protocol.as_str() {
            "" => "tcp",
            protocol => protocol,
        };
        let key = format!("{}/{protocol}", port.target_port);
        let chosen = sandbox.ports.get(&key).into_iter().flatten();
        if let Some(number) = chosen
            .filter_map(|binding| binding.host_port.parse().ok())
            .next()
        {
            port.published_port = number;
        }
    }
    ports
}

impl Status {
    /// Returns whether the container is waiting to be restarted by its restart policy.
    pub(super) fn is_restarting(self) -> bool {
        self == Self::Restarting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_an_endless_seccomp_profile_stops_at_the_size_limit() {
        let mut create = ContainerCreate::default();
        create.host.security_opt = vec!["seccomp=/dev/zero".into()];
        let refused = seccomp_profile(&create).expect_err("is no profile");
        assert!(refused.message.contains("larger than"), "{refused}");
    }
}
