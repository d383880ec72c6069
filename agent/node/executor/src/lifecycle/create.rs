//! Creates containers, without starting them. A failed creation leaves nothing behind except images
//! and named volumes.

use super::{Executor, signal};
use crate::container::record::{Record, State};
use crate::container::{Container, durability};
use crate::fs::rootfs::create_upper;
use crate::id::random_id;
use crate::io::log_config;
use crate::secrets::RenderedFile;
use crate::time::now;
use crate::{image, mounts};
use skep_backend::ProjectNetworks;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::threads::BackgroundDrop;
use skep_images::{Digest, Hold, Image};
use skep_model::{AssignmentId, ContainerCreate, PortConfig, TaskId};
use skep_oci::Capabilities;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A request to create a container.
pub(super) struct CreateRequest {
    /// If empty, a name is generated.
    pub(super) name: String,
    pub(super) create: ContainerCreate,
    pub(super) platform_name: Option<String>,
    pub(super) task: Option<TaskId>,
    /// Ports that the task publishes on this node.
    pub(super) host_ports: Vec<PortConfig>,
    /// The task's secrets and configs.
    pub(super) files: Vec<RenderedFile>,
    /// Set for a task.
    pub(super) assignment: Option<AssignmentId>,
    pub(super) kept_volumes: Option<mounts::KeptVolumes>,
    /// It must not get an empty volume in place of one that the node has lost.
    pub(super) needs_its_data: bool,
    /// Set for a fenced task.
    pub(super) fence_timing: Option<skep_model::FenceTiming>,
    /// Set for a task of a Compose project.
    pub(super) networks: Option<ProjectNetworks>,
    /// See [`Record::only_networks`].
    pub(super) only_networks: Option<std::collections::BTreeSet<skep_model::NetworkId>>,
    pub(super) hooks: skep_model::Hooks,
    /// See [`Record::hooks_of`].
    pub(super) hooks_of: String,
}

/// A request whose images are on this node. Nothing of it is on the disk yet.
pub(super) struct ResolvedRequest {
    /// It lacks the mounts and the files.
    pub(super) record: Record,
    pub(super) image: Digest,
    pub(super) assignment: Option<AssignmentId>,
    pub(super) layers: Vec<PathBuf>,
    pub(super) files: Vec<RenderedFile>,
    /// They protect the images until the container's record does.
    pub(super) holds: Vec<BackgroundDrop<Hold>>,
}

impl Executor {
    /// Creates a standalone container. If `name` is empty, one is generated.
    pub async fn create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> Result<skep_model::ContainerId> {
        super::task_containers::check_is_no_copy(&create)?;
        self.inner.containers.check_is_no_compose_name(name)?;
        let request = CreateRequest {
            name: name.to_owned(),
            create,
            platform_name: platform,
            task: None,
            host_ports: Vec::new(),
            files: Vec::new(),
            assignment: None,
            kept_volumes: None,
            needs_its_data: false,
            fence_timing: None,
            networks: None,
            only_networks: None,
            hooks: Default::default(),
            hooks_of: String::new(),
        };
        self.create_container(request)
            .await
            .map(|container| container.id.clone())
    }

    pub(super) async fn create_container(&self, request: CreateRequest) -> Result<Arc<Container>> {
        let id = random_id()?;
        // Reserve the name first, so that one of two conflicting creations fails early.
        let mut seed = id.bytes().cycle();
        let random =
            move || (0..4).fold(0, |word, _| word << 8 | u32::from(seed.next().unwrap_or(0)));
        let name = self
            .inner
            .containers
            .reserve_name(&request.name, &id, random)?;
        let created = self.create_reserved(&id, &name, request).await;
        if created.is_err() {
            self.rollback_create(&id, &name).await;
        }
        created
    }

    async fn create_reserved(
        &self,
        id: &str,
        name: &str,
        request: CreateRequest,
    ) -> Result<Arc<Container>> {
        let task = request.task.clone();
        let (image, hold) = self.fetch_image(&request).await?;
        let resolved = self.resolve_request(id, name, request, image, hold).await?;
        let executor = self.clone();
        let written = skep_base::threads::unblock(move || executor.write_container(resolved));
        let observer = &self.inner.observer;
        let container = observer
            .explain(task.as_ref(), "its volumes, or the node's disk", written)
            .await?;
        self.inner.events.emit(&container, "create", &[]);
        Ok(container)
    }

    pub(super) async fn fetch_image(&self, request: &CreateRequest) -> Result<(Image, Hold)> {
        let create = &request.create;
        let platform = request.platform_name.as_deref();
        let task = request.task.as_ref();
        let what = format!("image {}", create.config.image);
        let image = self.inner.puller.resolve_or_pull(create, platform, task);
        self.inner.observer.explain(task, &what, image).await
    }

    /// Builds the record of the container `id`, and fetches the project's files that it mounts.
    pub(super) async fn resolve_request(
        &self,
        id: &str,
        name: &str,
        request: CreateRequest,
        image: Image,
        hold: Hold,
    ) -> Result<ResolvedRequest> {
        let mut holds = vec![BackgroundDrop::new(hold)];
        let mut create = request.create;
        let task = request.task.as_ref();
        skep_oci::merge(
            &mut create.config,
            &image::to_container_config(&image.config.config),
        );
        validate(&create)?;
        holds.extend(self.fetch_project_files(&mut create, task).await?);
        if let Some(kept) = &request.kept_volumes {
            kept.name_volumes(&mut create, &self.inner.mounts.volumes)?;
        }
        if request.needs_its_data {
            self.inner.mounts.check_none_is_lost(&create)?;
        }
        self.fill_defaults(id, &mut create)?;
        let (path, args) = split_command(&create)?;
        let layers = self.inner.images.layer_dirs(&image.id.to_string()).await?;
        let record = Record {
            id: id.into(),
            name: name.to_owned(),
            created: now(),
            image_id: image.id.to_string(),
            image_manifest: Some(image.manifest.to_string()),
            path,
            args,
            platform: platform_name(&image.platform),
            create,
            mounts: Vec::new(),
            task: task.cloned(),
            host_ports: request.host_ports,
            files: Vec::new(),
            is_fenced: request.fence_timing.is_some(),
            fence_timing: request.fence_timing,
            networks: request.networks,
            only_networks: request.only_networks,
            hooks: request.hooks,
            hooks_of: request.hooks_of,
            ..Record::default()
        };
        Ok(ResolvedRequest {
            record,
            image: image.id,
            assignment: request.assignment,
            layers,
            files: request.files,
            holds,
        })
    }

    /// Creates the container's volumes, secrets, configs, directory and record, and enters it into
    /// the index. Blocks.
    fn write_container(&self, resolved: ResolvedRequest) -> Result<Arc<Container>> {
        let ResolvedRequest {
            mut record,
            image,
            assignment,
            layers,
            files,
            holds: _holds,
        } = resolved;
        let containers = &self.inner.containers;
        let dir = self.inner.paths.container_dir(record.id.as_str());
        record.turn = record.compose_name().map(|name| containers.next_turn(name));
        self.inner
            .images
            .record_image_use(&image, &record.create.config.labels);
        record.mounts = self.inner.mounts.create_mounts(
            record.id.as_str(),
            &record.create,
            assignment.as_ref(),
        )?;
        let writes = &self.inner.fs.writes;
        let writing = writes.begin(&record.mounts, "a container is being created with it");
        let _writing = smol::future::block_on(writing);
        self.inner.mounts.apply_volume_options(&record)?;
        record.files = self.inner.secrets.write_files(record.id.as_str(), files)?;
        self.inner
            .mounts
            .populate_volumes(&record.mounts, &layers)?;
        self.persist(&dir, &record, &layers)?;
        let container = Arc::new(Container::new(dir, record, State::default()));
        container.lock().layers = layers;
        containers.insert(container.clone());
        let record = container.lock().record.clone();
        self.note_creation(&record);
        Ok(container)
    }

    /// Cleans up after a failed creation.
    async fn rollback_create(&self, id: &str, name: &str) {
        self.inner.containers.release_name(name, id);
        let executor = self.clone();
        let id = id.to_owned();
        skep_base::threads::unblock(move || {
            executor.inner.mounts.rollback_create(&id);
            if let Err(error) = executor.inner.record_log.remove(&id, Durability::Cached) {
                log::warn!(
                    "failed to remove the record of container {id} after its creation failed: \
                     {error}"
                );
            }
            let _ = std::fs::remove_dir_all(executor.inner.paths.container_dir(&id));
            executor.inner.secrets.remove_files(&id);
        })
        .await;
    }

    /// Writes the container to disk.
    fn persist(&self, dir: &Path, record: &Record, layers: &[PathBuf]) -> Result<()> {
        std::fs::create_dir(dir).map_err(|e| disk::io_error("mkdir", dir, &e))?;
        create_upper(dir, layers)?;
        // Only the record must be durable: directories lost in a power failure are recreated.
        self.inner.record_log.put(record, durability(record))
    }

    /// Fills in the settings that depend on this node and the container's ID.
    fn fill_defaults(&self, id: &str, create: &mut ContainerCreate) -> Result<()> {
        for mode in [
            &mut create.host.network_mode,
            &mut create.host.ipc_mode,
            &mut create.host.pid_mode,
        ] {
            if let Some(other) = mode.strip_prefix("container:") {
                *mode = format!(
                    "container:{}",
                    self.inner.containers.find_referenced(other)?.id
                );
            }
        }
        self.inner.networks.resolve_links(&mut create.host)?;
        let shares_names = create.host.network_mode == "host" || create.host.uts_mode == "host";
        let owner = create.host.network_mode.strip_prefix("container:");
        if let Some(owner) = owner
            && !shares_names
        {
            // The container also shares the other one's hosts file, which has only that host name.
            let owner = self.inner.containers.find_referenced(owner)?;
            let inner = owner.lock();
            let config = &inner.record.create.config;
            create.config.hostname.clone_from(&config.hostname);
            create.config.domainname.clone_from(&config.domainname);
        }
        if create.config.hostname.is_empty() {
            create.config.hostname = if shares_names {
                rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned()
            } else {
                id.chars().take(12).collect()
            };
        }
        Ok(())
    }
}

/// Validates the request before anything is written to disk.
fn validate(create: &ContainerCreate) -> Result<()> {
    if !create.config.stop_signal.is_empty() {
        signal::parse(&create.config.stop_signal)?;
    }
    let policy = &create.host.restart_policy;
    if create.host.auto_remove && !matches!(policy.name.as_str(), "" | "no") {
        return Err(Error::invalid(
            "can't create 'AutoRemove' container with restart policy",
        ));
    }
    Capabilities::check(&create.host.cap_add, &create.host.cap_drop)?;
    skep_network::check_names(&create.config, &create.host)?;
    log_config::ring_options(&create.host.log_config)?;
    mounts::validate(create)
}

/// Joins the entrypoint and the command, and returns the program and its arguments.
fn split_command(create: &ContainerCreate) -> Result<(String, Vec<String>)> {
    let command: Vec<String> = [&create.config.entrypoint, &create.config.cmd]
        .into_iter()
        .flatten()
        .flat_map(|argv| argv.0.iter().cloned())
        .collect();
    let (path, args) = command
        .split_first()
        .filter(|(path, _)| !path.is_empty())
        .ok_or_else(|| Error::invalid("no command specified"))?;
    Ok((path.clone(), args.to_vec()))
}

/// Returns `linux`, or the full platform if the image's architecture is not this node's.
fn platform_name(image: &skep_images::Platform) -> String {
    if image.architecture == skep_images::Platform::host().architecture {
        "linux".into()
    } else {
        image.to_string()
    }
}
