//! A container's mounts, from its creation to its removal: bind mounts, and its use of volumes.
//!
//! `parse` turns a create request into a list of mounts, `sources` resolves and checks host paths,
//! `docker_paths` maps Docker's paths to skep's, and `api_socket` is the socket that containers get
//! in place of the agent's.

pub(crate) mod api_socket;
mod docker_paths;
mod host_paths;
mod kept_volumes;
mod parse;
mod sources;

pub(crate) use kept_volumes::KeptVolumes;

use crate::container::Container;
use crate::container::index::ContainerIndex;
use crate::container::record::{MountRecord, Record};
use crate::disks::Disks;
use crate::events::Events;
use crate::fs::rootfs::{self, Root};
use crate::id::random_id;
use crate::paths::Paths;
use crate::project::project_of;
use crate::time::now;
use crate::volumes::{Volume, Volumes};
use api_socket::StableApiSocket;
use docker_paths::is_same_destination;
use parse::{MountRequest, missing_source, parse};
use skep_base::error::{Error, Kind, Result};
use skep_images::Digest;
use skep_model::AssignmentId;
use skep_model::{ContainerCreate, Labels, replication};
use skep_oci::BindMount;
use sources::BindSources;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Sets up and releases the mounts of containers. Calls block on the disk or on a file server.
pub(crate) struct ContainerMounts {
    pub(crate) volumes: Arc<Volumes>,
    sources: BindSources,
    containers: ContainerIndex,
    events: Events,
}

impl ContainerMounts {
    pub(crate) fn new(
        volumes: Arc<Volumes>,
        disks: Arc<Disks>,
        containers: ContainerIndex,
        events: Events,
        paths: Paths,
        api_socket: Option<StableApiSocket>,
    ) -> Self {
        Self {
            volumes,
            sources: BindSources::new(paths, disks, api_socket),
            containers,
            events,
        }
    }

    pub(crate) fn disks(&self) -> &Disks {
        &self.sources.disks
    }

    /// Refuses a request that would get an empty volume in place of one that the node has lost.
    pub(crate) fn check_none_is_lost(&self, create: &ContainerCreate) -> Result<()> {
        let mut requests = parse(create)?.into_iter();
        requests.try_for_each(|request| self.volumes.check_not_lost(&request.mount.name))
    }

    /// Creates the volumes of a request and registers the container as their user. Returns all its
    /// mounts.
    pub(crate) fn create_mounts(
        &self,
        container: &str,
        create: &ContainerCreate,
        assignment: Option<&AssignmentId>,
    ) -> Result<Vec<MountRecord>> {
        let mut mounts = Vec::new();
        let mut requests = parse(create)?;
        let inner_mounts = self.map_docker_paths(&mut requests, create);
        // Check all sources first, so that a failure leaves no new volume behind.
        self.check_requests(&requests)?;
        for from in &create.host.volumes_from {
            for mount in self.inherited_mounts(from)? {
                let covered = |request: &MountRequest| {
                    !request.is_overridable() && request.mount.destination == mount.destination
                };
                if !requests.iter().any(covered) {
                    if mount.kind == "volume" {
                        self.volumes.acquire(&mount.name, container)?;
                    }
                    mounts.push(mount);
                }
            }
        }
        for request in requests {
            // A `--volumes-from` mount replaces an image volume at the same target.
            let covered = |m: &MountRecord| m.destination == request.mount.destination;
            if !mounts.iter().any(covered) {
                mounts.push(self.create_mount(container, request, assignment)?);
            }
        }
        for inner in inner_mounts {
            // What the owner has mounted at that place stays there.
            let destinations = mounts.iter().map(|mount| &mount.destination);
            let mut taken = destinations.chain(create.host.tmpfs.keys());
            if !taken.any(|destination| is_same_destination(destination, &inner.destination)) {
                mounts.push(inner);
            }
        }
        Ok(mounts)
    }

    /// Replaces Docker's paths in the binds with skep's. Returns the mounts that belong inside the
    /// binds of their parent directories.
    fn map_docker_paths(
        &self,
        requests: &mut [MountRequest],
        create: &ContainerCreate,
    ) -> Vec<MountRecord> {
        let docker = &self.sources.docker;
        let is_of_project = project_of(create).is_some();
        let mut inner_mounts = Vec::new();
        let mounts = requests.iter_mut().map(|request| &mut request.mount);
        for bind in mounts.filter(|mount| mount.kind == "bind") {
            let requested = std::mem::take(&mut bind.source);
            bind.source = docker.resolve(&requested, is_of_project);
            inner_mounts.extend(docker.inner_mount(&requested, bind, is_of_project));
        }
        inner_mounts
    }

    /// Fails unless this node has the source of each of a request's mounts, or can create it. Blocks.
    pub(crate) fn check_sources(&self, create: &ContainerCreate) -> Result<()> {
        let mut requests = parse(create)?;
        self.map_docker_paths(&mut requests, create);
        self.check_requests(&requests)
    }

    fn check_requests(&self, requests: &[MountRequest]) -> Result<()> {
        requests.iter().try_for_each(|request| {
            self.volumes.wait_until_prepared(&request.mount.name);
            self.check_source(request)
        })
    }

    fn inherited_mounts(&self, from: &str) -> Result<Vec<MountRecord>> {
        let (name, mode) = from.split_once(':').unwrap_or((from, ""));
        let writable = match mode {
            "" | "rw" | "z" | "Z" => None,
            "ro" => Some(false),
            _ => return Err(Error::invalid(format!("invalid mode: {mode}"))),
        };
        let other = self.containers.find_referenced(name)?;
        let mut mounts = other.lock().record.mounts.clone();
        mounts.retain(|mount| mount.kind != "tmpfs");
        for mount in &mut mounts {
            mount.writable = writable.unwrap_or(mount.writable);
            // Anonymous volumes still belong to the original container and are removed with it.
            mount.anonymous = false;
            mount.copy_up = false;
        }
        Ok(mounts)
    }

    /// Rejects a mount whose source or volume driver does not exist on this node.
    fn check_source(&self, request: &MountRequest) -> Result<()> {
        let source = Path::new(&request.mount.source);
        if request.must_exist && !source.exists() {
            self.sources.disks.check_mounted(source)?;
            return Err(missing_source(source));
        }
        if request.mount.kind != "volume" {
            return Ok(());
        }
        match request.volume_driver.as_str() {
            driver @ ("" | "local" | replication::DRIVER) => self
                .volumes
                .check_open(&request.mount.name, driver == replication::DRIVER),
            other => Err(Error::not_found(format!(
                "error looking up volume plugin {other}: plugin \"{other}\" not found"
            ))),
        }
    }

    fn create_mount(
        &self,
        container: &str,
        request: MountRequest,
        assignment: Option<&AssignmentId>,
    ) -> Result<MountRecord> {
        let mut mounted = request.mount;
        if mounted.kind != "volume" {
            return Ok(mounted);
        }
        if mounted.anonymous {
            mounted.name = match assignment {
                // All attempts at a task get the same volume, so it outlasts a crash and a reboot. It goes with
                // the last of their containers.
                Some(assignment) => {
                    Digest::of(format!("{assignment}{}", mounted.destination).as_bytes())
                        .hex()
                        .to_string()
                }
                None => random_id()?,
            };
        }
        let is_new = self.volumes.get(&mounted.name).is_err();
        let volume = Volume {
            name: mounted.name.clone(),
            created: now(),
            labels: if mounted.anonymous {
                Labels::from([("com.docker.volume.anonymous".to_owned(), String::new())])
            } else {
                request.volume_labels
            },
            options: request.volume_options,
            anonymous: mounted.anonymous,
            primary: None,
        };
        if request.volume_driver != replication::DRIVER {
            self.volumes.create(volume)?;
        }
        if is_new {
            self.events.emit_volume_event(&mounted.name, "create");
        }
        self.volumes.acquire(&mounted.name, container)?;
        let path = self.volumes.path(&mounted.name);
        mounted.source = path.to_string_lossy().into_owned();
        Ok(mounted)
    }

    /// Mounts the volumes that are backed by a mount, and fills empty volumes from the image.
    /// Blocks.
    pub(crate) fn populate_volumes(
        &self,
        mounts: &[MountRecord],
        layers: &[PathBuf],
    ) -> Result<()> {
        let mut view = None;
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            self.volumes.mount(&mount.name)?;
            if !mount.copy_up {
                continue;
            }
            self.volumes.fill_if_empty(&mount.name, || {
                let view = match &view {
                    Some(view) => view,
                    None => view.insert(rootfs::open_image(layers)?),
                };
                let from = view.open_dir(Path::new(&mount.destination));
                from.map_or(Ok(()), |from| {
                    self.volumes.copy_from_image(&mount.name, &from.path())
                })
            })?;
        }
        Ok(())
    }

    /// Releases the volumes of a container whose creation failed, and removes the anonymous volumes
    /// that only it used.
    pub(crate) fn rollback_create(&self, id: &str) {
        let volumes = &self.volumes;
        let anonymous: Vec<String> = volumes
            .list()
            .into_iter()
            .filter(|volume| volume.anonymous && volumes.users(&volume.name) == [id])
            .map(|volume| volume.name)
            .collect();
        volumes.release(id);
        for name in anonymous {
            if let Err(error) = volumes.remove(&name) {
                log::warn!(
                    "failed to remove volume {name} after container creation failed: {error}"
                );
            }
        }
    }

    /// Applies the driver options in a task's spec to its volumes. Running containers keep the
    /// mount that they started with. Blocks.
    pub(crate) fn apply_volume_options(&self, record: &Record) -> Result<()> {
        let volumes = &self.volumes;
        for (name, options) in requested_options(record).filter(|_| record.task.is_some()) {
            let is_starting = |user: &String| {
                *user != record.id.as_str()
                    && self
                        .containers
                        .find(user)
                        .is_ok_and(|other| other.lock().is_starting)
            };
            volumes.set_options(name, options, || {
                volumes.users(name).iter().any(is_starting)
            })?;
        }
        Ok(())
    }

    /// Checks the sources of a container's mounts, and mounts its volumes. `is_new` is set for a
    /// user's first start of the container, which accepts the host paths in their current state.
    pub(crate) fn prepare_start(&self, record: &Record, is_new: bool) -> Result<()> {
        if record.mounts.iter().any(|mount| mount.kind == "volume") {
            self.volumes.check_disk()?;
            self.disks().check_volumes()?;
        }
        self.apply_volume_options(record)?;
        self.check_volume_devices(record, is_new)?;
        self.sources.prepare_sources(record, is_new)?;
        let volumes = record.mounts.iter().filter(|mount| mount.kind == "volume");
        for mount in volumes {
            let mut requested = record.create.host.mounts.iter();
            let is_replicated = requested
                .any(|it| it.source == mount.name && replication::Options::of(it).is_some());
            self.volumes.check_open(&mount.name, is_replicated)?;
            // Only the check of the devices makes it safe to bind the volume's directory anew.
            self.volumes.unmount_if_stale(&mount.name)?;
            self.volumes.mount(&mount.name)?;
        }
        Ok(())
    }

    /// Checks the directories that the container's volumes bind (`o=bind`).
    fn check_volume_devices(&self, record: &Record, is_new: bool) -> Result<()> {
        let volumes = record.mounts.iter().filter(|mount| mount.kind == "volume");
        let devices = volumes.filter_map(|mount| self.volumes.bound_directory(&mount.name));
        self.sources.disks.check(devices.collect(), is_new)
    }

    /// Returns the host path that has a mount's files. For a volume with `o=bind`, that is its device.
    pub(crate) fn origin(&self, mount: &MountRecord) -> PathBuf {
        if mount.kind == "volume"
            && let Some(directory) = self.volumes.bound_directory(&mount.name)
        {
            return directory;
        }
        PathBuf::from(&mount.source)
    }

    /// Opens the files that a stopped container will find in one of its mounts when it starts.
    pub(crate) fn open_source(&self, mount: &MountRecord) -> Result<Root> {
        self.disks().check_mounted(&self.origin(mount))?;
        let open = || rootfs::open_subpath(Path::new(&mount.source), Path::new(&mount.subpath));
        if mount.kind != "volume" {
            return open();
        }
        self.volumes.check_disk()?;
        self.volumes.unmount_if_stale(&mount.name)?;
        self.volumes.open_mounted(&mount.name, open)
    }

    /// Returns the bind mounts for a container's host paths and volumes.
    pub(crate) fn bind_mounts(&self, record: &Record) -> Result<Vec<BindMount>> {
        let mut mounts = Vec::new();
        for mount in record.mounts.iter().filter(|mount| mount.kind != "tmpfs") {
            mounts.push(BindMount {
                source: self.mount_source(record, mount)?,
                subpath: PathBuf::from(&mount.subpath),
                target: PathBuf::from(&mount.destination),
                read_only: !mount.writable,
                propagation: mount.propagation.clone(),
                non_recursive: mount.non_recursive,
            });
        }
        Ok(mounts)
    }

    fn mount_source(&self, record: &Record, mount: &MountRecord) -> Result<PathBuf> {
        if mount.kind == "bind" {
            return self.sources.bind_source(record, mount);
        }
        let source = PathBuf::from(&mount.source);
        if !mount.subpath.is_empty() {
            // Check here, because the shim's error would not name the subpath.
            rootfs::open_subpath(&source, Path::new(&mount.subpath))?;
        }
        Ok(source)
    }

    /// Returns the listener that the container's shim must keep open, if `mounts` include the API
    /// socket. Does not block.
    pub(crate) fn api_listener(&self, mounts: &[BindMount]) -> Option<OwnedFd> {
        self.sources.api_listener(mounts)
    }

    /// Unmounts the container's mounted volumes, except those that another running or starting
    /// container uses.
    pub(crate) fn unmount_volumes(&self, container: &Container) {
        let mounts = container.lock().record.mounts.clone();
        let volumes = &self.volumes;
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            let is_used = || {
                volumes.users(&mount.name).into_iter().any(|user| {
                    user != container.id.as_str()
                        && self.containers.find(&user).is_ok_and(|other| {
                            let inner = other.lock();
                            inner.is_starting || inner.state.is_running()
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

    /// Registers a restored container as a user of its volumes.
    pub(crate) fn acquire_volumes(&self, container: &Container) {
        let mounts = container.lock().record.mounts.clone();
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            if let Err(error) = self.volumes.acquire(&mount.name, container.id.as_str()) {
                log::warn!("container {}: {error}", container.id);
                if !mount.anonymous {
                    self.volumes.report_lost(&mount.name);
                }
            }
        }
    }

    /// Releases a container's volumes, and removes its anonymous ones if `with_anonymous` is set.
    pub(crate) fn release_volumes(&self, container: &Container, with_anonymous: bool) {
        let mounts = container.lock().record.mounts.clone();
        self.volumes.release(container.id.as_str());
        for mount in mounts
            .iter()
            .filter(|mount| mount.anonymous && with_anonymous)
        {
            match self.volumes.remove(&mount.name) {
                Ok(()) => self.events.emit_volume_event(&mount.name, "destroy"),
                // Another container uses it through `--volumes-from`.
                Err(error) if error.kind == Kind::Conflict => {}
                Err(error) if error.kind == Kind::NotFound => {}
                Err(error) => log::warn!("volume {}: {error}", mount.name),
            }
        }
    }
}

/// Checks the syntax of a request's mounts. Does no I/O.
pub(crate) fn validate(create: &ContainerCreate) -> Result<()> {
    parse(create).map(drop)
}

/// Returns the driver options that a container's mounts specify, by volume name.
fn requested_options(record: &Record) -> impl Iterator<Item = (&String, &Labels)> {
    record.create.host.mounts.iter().filter_map(|mount| {
        let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
        let has_options = !mount.source.is_empty()
            && !driver.options.is_empty()
            && driver.name != replication::DRIVER;
        (has_options && mount.project().is_none()).then_some((&mount.source, &driver.options))
    })
}
