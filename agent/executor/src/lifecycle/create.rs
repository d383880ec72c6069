//! Creates containers, without starting them. A failed creation leaves nothing behind except images
//! and named volumes.

use super::signal;
use crate::container::record::{Record, State};
use crate::container::{Container, durability};
use crate::fs::rootfs::create_upper;
use crate::io::log_config;
use crate::mounts::secrets::RenderedFile;
use crate::{Executor, image, now, random_id};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::BackgroundDrop;
use skep_control::model::{ContainerCreate, PortConfig, TaskId};
use skep_oci::Capabilities;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A request to create a container.
pub(crate) struct CreateRequest {
    /// If empty, a name is generated.
    pub(crate) name: String,
    pub(crate) create: ContainerCreate,
    pub(crate) platform_name: Option<String>,
    pub(crate) task: Option<TaskId>,
    /// Ports that the task publishes on this node.
    pub(crate) host_ports: Vec<PortConfig>,
    /// The task's secrets and configs.
    pub(crate) files: Vec<RenderedFile>,
    /// Whether the task's service is fenced.
    pub(crate) is_fenced: bool,
}

impl Executor {
    /// Creates a standalone container. If `name` is empty, one is generated.
    pub async fn create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> Result<skep_control::model::ContainerId> {
        let request = CreateRequest {
            name: name.to_owned(),
            create,
            platform_name: platform,
            task: None,
            host_ports: Vec::new(),
            files: Vec::new(),
            is_fenced: false,
        };
        self.create_container(request)
            .await
            .map(|container| container.id.clone())
    }

    pub(crate) async fn create_container(&self, request: CreateRequest) -> Result<Arc<Container>> {
        let id = random_id()?;
        // Reserve the name first, so that one of two conflicting creations fails early.
        let mut seed = id.bytes().cycle();
        let random =
            move || (0..4).fold(0, |word, _| word << 8 | u32::from(seed.next().unwrap_or(0)));
        let name = self.table().reserve(&request.name, &id, random)?;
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
        let mut create = request.create;
        let (image_name, requested_platform) =
            (&create.config.image, request.platform_name.as_deref());
        let found = self
            .resolve_image(image_name, requested_platform, request.task.as_ref())
            .await;
        let (image, hold) = match (found, &request.task) {
            // No node has the image, or none is reachable.
            (Err(absent), Some(task))
                if matches!(absent.kind, Kind::NotFound | Kind::Unavailable)
                    && !self.is_superseded(task) =>
            {
                self.pull_image(task, &create, absent).await?
            }
            (found, _) => found?,
        };
        let _hold = BackgroundDrop::new(hold);
        skep_oci::merge(
            &mut create.config,
            &image::to_container_config(&image.config.config),
        );
        validate(&create)?;
        self.fill_defaults(id, &mut create)?;
        let command: Vec<String> = [&create.config.entrypoint, &create.config.cmd]
            .into_iter()
            .flatten()
            .flat_map(|argv| argv.0.iter().cloned())
            .collect();
        let (path, args) = command
            .split_first()
            .filter(|(path, _)| !path.is_empty())
            .ok_or_else(|| Error::invalid("no command specified"))?;
        let (executor, layers) = (self.clone(), self.layer_dirs(&image.id.to_string()).await?);
        let mut record = Record {
            id: id.into(),
            name: name.to_owned(),
            created: now(),
            image_id: image.id.to_string(),
            image_manifest: Some(image.manifest.to_string()),
            path: path.clone(),
            args: args.to_vec(),
            platform: platform_name(&image.platform),
            create,
            mounts: Vec::new(),
            task: request.task,
            host_ports: request.host_ports,
            files: Vec::new(),
            is_fenced: request.is_fenced,
        };
        let files = request.files;
        let dir = self.container_dir(id);
        let container = skep_base::threads::unblock(move || {
            executor.record_image_use(&image.id, &record.create.config.labels);
            record.mounts = executor.create_mounts(record.id.as_str(), &record.create)?;
            executor.apply_volume_options(&record)?;
            record.files = executor.0.files.write_files(record.id.as_str(), files)?;
            executor.populate_volumes(&record.mounts, &layers)?;
            executor.persist(&dir, &record, &layers)?;
            let container = Container::new(dir, record, State::default());
            container.lock().layers = layers;
            Ok::<_, Error>(Arc::new(container))
        })
        .await?;
        self.table().insert(container.clone());
        self.emit(&container, "create", &[]);
        Ok(container)
    }

    /// Cleans up after a failed creation.
    async fn rollback_create(&self, id: &str, name: &str) {
        self.table().release(name, id);
        let (executor, id) = (self.clone(), id.to_owned());
        skep_base::threads::unblock(move || {
            let volumes = &executor.0.volumes;
            let anonymous: Vec<String> = volumes
                .list()
                .into_iter()
                .filter(|volume| volume.anonymous && volumes.users(&volume.name) == [id.clone()])
                .map(|volume| volume.name)
                .collect();
            volumes.release(&id);
            for name in anonymous {
                if let Err(error) = volumes.remove(&name) {
                    log::warn!(
                        "failed to remove volume {name} after container creation failed: \
                         {error}"
                    );
                }
            }
            if let Err(error) = executor.0.record_log.remove(&id, Durability::Cached) {
                log::warn!(
                    "failed to remove the record of container {id} after its creation failed: \
                     {error}"
                );
            }
            let _ = std::fs::remove_dir_all(executor.container_dir(&id));
            executor.0.files.remove_files(&id);
        })
        .await;
    }

    /// Writes the container to disk.
    fn persist(&self, dir: &Path, record: &Record, layers: &[PathBuf]) -> Result<()> {
        std::fs::create_dir(dir).map_err(|e| disk::io_error("mkdir", dir, &e))?;
        create_upper(dir, layers)?;
        // Only the record must be durable: directories lost in a power failure are recreated.
        self.0.record_log.put(record, durability(record))
    }

    /// Fills in the settings that depend on this node and the container's ID.
    fn fill_defaults(&self, id: &str, create: &mut ContainerCreate) -> Result<()> {
        for mode in [
            &mut create.host.network_mode,
            &mut create.host.ipc_mode,
            &mut create.host.pid_mode,
        ] {
            if let Some(other) = mode.strip_prefix("container:") {
                *mode = format!("container:{}", self.find_referenced(other)?.id);
            }
        }
        self.resolve_links(&mut create.host)?;
        let shares_names = create.host.network_mode == "host" || create.host.uts_mode == "host";
        let owner = create.host.network_mode.strip_prefix("container:");
        if let (Some(owner), false) = (owner, shares_names) {
            // The container also shares the other one's hosts file, which has only that host name.
            let owner = self.find_referenced(owner)?;
            let inner = owner.lock();
            let config = &inner.record.create.config;
            create.config.hostname.clone_from(&config.hostname);
            create.config.domainname.clone_from(&config.domainname);
        }
        if create.config.hostname.is_empty() {
            create.config.hostname = match shares_names {
                true => rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned(),
                false => id.chars().take(12).collect(),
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
    crate::mounts::parse(create).map(drop)
}

/// Returns `linux`, or the full platform if the image's architecture is not this node's.
fn platform_name(image: &skep_images::Platform) -> String {
    match image.architecture == skep_images::Platform::host().architecture {
        true => "linux".into(),
        false => image.to_string(),
    }
}
