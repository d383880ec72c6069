//! Point-in-time copies of containers for the API, and waiting for a container's exit or removal.

use super::Executor;
use crate::container::record::MountRecord;
use crate::container::{Container, ContainerInner};
use crate::network::clear_addresses;
use skep_backend::{
    ContainerExit, ContainerSize, ContainerState, ContainerStatus, ExitFuture, HostFiles,
    NetworkState, ProjectContainer, WaitCondition,
};
use skep_base::error::{Error, Result};
use skep_model::{ContainerCreate, EndpointSettings};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Fills in the default masked and read-only paths for inspect, unless the user set them.
fn add_default_paths(create: &mut ContainerCreate) {
    let host = &mut create.host;
    if !host.privileged {
        let all = |paths: &[&str]| paths.iter().map(|path| (*path).to_owned()).collect();
        host.masked_paths
            .get_or_insert_with(|| all(&skep_oci::MASKED_PATHS));
        host.readonly_paths
            .get_or_insert_with(|| all(&skep_oci::READONLY_PATHS));
    }
}

impl Executor {
    /// Counts the containers in each of Docker's three states: running, paused and stopped.
    pub fn count_by_state(&self) -> BTreeMap<&'static str, u64> {
        self.inner.containers.count_by_state()
    }

    /// Returns the image that each container uses.
    pub fn image_uses(&self) -> Vec<skep_images::ImageUse> {
        self.inner.containers.image_uses()
    }

    /// Returns all containers, without what only inspect shows.
    pub async fn containers(&self, sizes: bool) -> Vec<skep_backend::Container> {
        let containers = self.inner.containers.all();
        let current = self.inner.containers.current_in_projects();
        let mut all = Vec::with_capacity(containers.len());
        for container in containers {
            let is_current = current.contains(&container.id);
            all.push(self.snapshot(&container, sizes, is_current).await);
        }
        all
    }

    pub async fn container(&self, name_or_id: &str, size: bool) -> Result<skep_backend::Container> {
        let container = self.inner.containers.find(name_or_id)?;
        let mut snapshot = self
            .snapshot(&container, size, self.has_its_compose_name(&container))
            .await;
        add_default_paths(&mut snapshot.create);
        snapshot.exec_ids = self.inner.execs.running_in(&container.id);
        snapshot.files = self.host_files(&container, &container.lock());
        self.inner.networks.format_links(&mut snapshot);
        Ok(snapshot)
    }

    /// Returns true for the container of a project that its Compose name means.
    pub(super) fn has_its_compose_name(&self, container: &Container) -> bool {
        let name = container.lock().record.compose_name().map(str::to_owned);
        let named = name.and_then(|name| self.inner.containers.find(&name).ok());
        named.is_some_and(|named| named.id == container.id)
    }

    async fn snapshot(
        &self,
        container: &Arc<Container>,
        size: bool,
        is_current: bool,
    ) -> skep_backend::Container {
        // Load the layers only if sizes are requested. If they are unavailable, they are omitted.
        if size {
            let _ = self.inner.images.load_layers(container).await;
        }
        let mut snapshot = Self::build_snapshot(&container.lock(), is_current);
        let status = &mut snapshot.state.status;
        if *status == ContainerStatus::Exited && self.inner.takeovers.awaits(&container.id) {
            *status = ContainerStatus::Restarting;
        }
        if size {
            snapshot.size = Some(self.measure_size(container).await);
        }
        snapshot
    }

    fn build_snapshot(inner: &ContainerInner, is_current: bool) -> skep_backend::Container {
        let record = &inner.record;
        let state = &inner.state;
        skep_backend::Container {
            id: record.id.clone(),
            name: record.name.clone(),
            created: record.created,
            create: record.create.clone(),
            image_id: record.image_id.clone(),
            path: record.path.clone(),
            args: record.args.clone(),
            platform: record.platform.clone(),
            state: ContainerState {
                status: state.snapshot_status(),
                pid: state.pid,
                exit_code: state.exit_code,
                oom_killed: state.oom_killed,
                error: state.error.clone(),
                started_at: state.started_at,
                finished_at: state.finished_at,
                health: inner.health.clone(),
            },
            restart_count: state.restart_count,
            mounts: record.mounts.iter().map(MountRecord::snapshot).collect(),
            network: network_state(inner),
            project: record.compose_name().map(|name| ProjectContainer {
                compose_name: name.to_owned(),
                is_current,
                is_lasting: record.is_lasting(),
                networks: record.networks.clone().unwrap_or_default(),
            }),
            ..Default::default()
        }
    }

    fn host_files(&self, container: &Container, inner: &ContainerInner) -> HostFiles {
        let run = self.inner.paths.container_run_dir(container.id.as_str());
        let text = |path: std::path::PathBuf| path.to_string_lossy().into_owned();
        let layers: Vec<String> = inner
            .layers
            .iter()
            .rev()
            .map(|layer| text(layer.clone()))
            .collect();
        let overlay = [
            ("LowerDir", layers.join(":")),
            ("MergedDir", text(container.dir.join("merged"))),
            ("UpperDir", text(container.upper_dir())),
            ("WorkDir", text(container.dir.join("work"))),
        ];
        HostFiles {
            resolv_conf: text(run.join("resolv.conf")),
            hostname: text(run.join("hostname")),
            hosts: text(run.join("hosts")),
            log: self
                .inner
                .paths
                .json_log_path(&inner.record)
                .map(text)
                .unwrap_or_default(),
            overlay: overlay.map(|(key, value)| (key.to_owned(), value)).into(),
        }
    }

    async fn measure_size(&self, container: &Arc<Container>) -> ContainerSize {
        let upper = container.upper_dir();
        let layers = container.lock().layers.clone();
        skep_base::threads::unblock(move || {
            let bytes = |size: u64| i64::try_from(size).unwrap_or(i64::MAX);
            let writable = bytes(crate::volumes::tree_size(&upper));
            let image: i64 = layers
                .iter()
                .map(|layer| bytes(crate::volumes::tree_size(layer)))
                .sum();
            ContainerSize {
                writable,
                root: writable.saturating_add(image),
            }
        })
        .await
    }

    /// Registers a waiter. The returned future resolves when the condition `until` is met.
    pub fn wait(&self, name_or_id: &str, until: WaitCondition) -> Result<ExitFuture> {
        let container = self.inner.containers.find(name_or_id)?;
        let exit_rx = match until {
            WaitCondition::Removed => container.removal(),
            WaitCondition::NextExit | WaitCondition::NotRunning => container.next_exit(),
        };
        if until == WaitCondition::NotRunning {
            // Check the state after registering, so that no exit is missed.
            let state = container.lock().state.clone();
            if !state.is_running() {
                let exit = ContainerExit {
                    code: state.exit_code,
                    error: None,
                };
                return Ok(Box::pin(async move { Ok(exit) }));
            }
        }
        Ok(Box::pin(async move {
            exit_rx
                .recv()
                .await
                .map_err(|_| Error::internal("the container is gone"))
        }))
    }
}

/// Returns a container's network state: the actual endpoints while it runs, and otherwise the
/// requested ones.
fn network_state(inner: &ContainerInner) -> NetworkState {
    let sandbox = &inner.sandbox;
    let mut endpoints = sandbox.endpoints.clone();
    if endpoints.is_empty() {
        endpoints = requested_endpoints(inner);
    }
    if !inner.state.is_running() {
        let mut blank = skep_network::Sandbox {
            endpoints,
            ..Default::default()
        };
        clear_addresses(&mut blank);
        // Keep any MAC address that the user requested.
        let requested = &inner.record.create.networking.endpoints_config;
        for (name, endpoint) in &mut blank.endpoints {
            if let Some(settings) = requested.get(name) {
                endpoint.mac_address.clone_from(&settings.mac_address);
            }
        }
        return NetworkState {
            endpoints: blank.endpoints,
            ..NetworkState::default()
        };
    }
    NetworkState {
        endpoints,
        ports: sandbox.ports.clone(),
        sandbox_id: sandbox.id.clone(),
        sandbox_key: sandbox
            .netns
            .as_ref()
            .map(|path| path.to_string_lossy().into_owned())
            .unwrap_or_default(),
    }
}

fn requested_endpoints(inner: &ContainerInner) -> BTreeMap<String, EndpointSettings> {
    let create = &inner.record.create;
    let mut endpoints = create.networking.endpoints_config.clone();
    let mode = match create.host.network_mode.as_str() {
        "" | "default" => "bridge",
        mode => mode,
    };
    if !mode.starts_with("container:") {
        // `default` and `bridge` are the same network.
        let default = endpoints.remove("default");
        endpoints
            .entry(mode.to_owned())
            .or_insert_with(|| default.unwrap_or_default());
    }
    endpoints
}
