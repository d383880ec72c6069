//! The images of containers: finds them in the local store or on other nodes, pulls them from their
//! registries (`pull`), and evicts unused ones (`gc`). The store's calls block, so they run on the
//! blocking thread pool.

pub(crate) mod gc;
pub(crate) mod pull;

use crate::cluster_requests::{ClusterClient, FetchEvent, agent_stopping};
use crate::container::Container;
use crate::observations::Observer;
use crate::step_queues::{CANCEL_POLL_INTERVAL, StepQueues};
use skep_base::boot_loop;
use skep_base::error::{Error, Kind, Result};
use skep_control::worker::Observation;
use skep_images::{ContainerDefaults, Digest, Hold, Image, ImportOptions, Platform, Store};
use skep_model::{Argv, Config, Empty, HealthConfig, Labels, TaskId};
use skep_oci::task::SERVICE_ID_LABEL;
use skep_registry::Registries;
use smol::future::or;
use std::io::Read;
use std::path::PathBuf;

/// Resolves image names to configurations and layers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Images {
    store: Store,
    pub(crate) registries: Registries,
    pub(crate) cluster: ClusterClient,
    steps: StepQueues,
    observer: Observer,
}

impl Images {
    pub(crate) fn new(
        store: Store,
        registries: Registries,
        cluster: ClusterClient,
        steps: StepQueues,
        observer: Observer,
    ) -> Self {
        Self {
            store,
            registries,
            cluster,
            steps,
            observer,
        }
    }

    /// Resolves an image name. Also returns a hold that protects the image from removal until the
    /// container's record does. For a task, a missing image is fetched from other nodes. A user
    /// gets an error and must pull it.
    pub(crate) async fn resolve_image(
        &self,
        name: &str,
        platform: Option<&str>,
        task: Option<&TaskId>,
    ) -> Result<(Image, Hold)> {
        let platform = match platform {
            None | Some("") => None,
            Some(text) => Some(text.parse::<Platform>()?),
        };
        let found = if task.is_some() && platform.is_none() {
            self.find_task_image(name).await
        } else {
            self.find_image(name, platform.clone()).await
        };
        match (found, task) {
            (Err(error), Some(task)) if error.kind == Kind::NotFound => {
                // An image that lost a layer may have been added by a user, and must stay marked
                // so.
                let is_user_image = self.is_user_image(name).await;
                self.fetch_from_peers(name, platform.clone(), task).await?;
                let (image, hold) = self.find_image(name, platform).await?;
                if !is_user_image {
                    let images = self.store.clone();
                    let target = image.target.digest;
                    skep_base::threads::unblock(move || images.came_by_itself(&target)).await?;
                }
                Ok((image, hold))
            }
            (found, _) => found,
        }
    }

    /// Like `find_image`, but a variant that this node keeps for other platforms does not count.
    async fn find_task_image(&self, name: &str) -> Result<(Image, Hold)> {
        let found = self.find_image(name, None).await?;
        if Platform::host().rank(&found.0.platform).is_some() {
            return Ok(found);
        }
        let images = self.store.clone();
        let name = name.to_owned();
        skep_base::threads::unblock(move || {
            if images.lacks_own_variant(&found.0) {
                Err(Error::not_found(format!(
                    "No such image: {name}: this node has it only for another platform"
                )))
            } else {
                Ok(found)
            }
        })
        .await
    }

    /// Has the image of a failed task verified, because damage may be the cause.
    pub(crate) fn suspect(&self, container: &Container) {
        let record = &container.lock().record;
        if let Some(_) = &record.task
            && let Ok(image) = record.image_id.parse()
        {
            self.store.suspect(image);
        }
    }

    /// Resolves an image in the local store only. An image that lost a layer counts as missing, so
    /// that the caller fetches it again.
    pub(crate) async fn find_image(
        &self,
        name: &str,
        platform: Option<Platform>,
    ) -> Result<(Image, Hold)> {
        let images = self.store.clone();
        let name = name.to_owned();
        skep_base::threads::unblock(move || {
            let image = images.resolve(&name, platform.as_ref()).map_err(|error| {
                let is_unreadable = error.kind != skep_images::Kind::NotFound;
                let target = images.target_of(&name).filter(|_| is_unreadable);
                match target.and_then(|it| images.verify(&it, &mut Default::default())) {
                    Some(_) => Error::not_found(format!("No such image: {name}: {error}")),
                    None => error.into(),
                }
            })?;
            if !images.is_whole(&image) {
                return Err(Error::not_found(format!(
                    "No such image: {name}: this node has lost a layer of it"
                )));
            }
            let hold = images.hold(&image.id);
            Ok((image, hold))
        })
        .await
    }

    async fn is_user_image(&self, name: &str) -> bool {
        let images = self.store.clone();
        let name = name.to_owned();
        skep_base::threads::unblock(move || {
            images
                .target_of(&name)
                .is_some_and(|target| images.was_brought(&target))
        })
        .await
    }

    /// Waits for an image from other nodes, for as long as the task is still desired.
    async fn fetch_from_peers(
        &self,
        name: &str,
        platform: Option<Platform>,
        task: &TaskId,
    ) -> Result<()> {
        let job_name = format!("the download of the image {name}");
        if let Some(message) = boot_loop::pause_of(&job_name).await {
            let task = task.clone();
            self.observer
                .observe(Observation::Preparing { task, message })
                .await;
        }
        let begun = async { Ok(boot_loop::begin(&job_name).await) };
        let cancelled = async { Err(self.steps.wait_until_cancelled(task).await) };
        let _job = or(begun, cancelled).await?;
        let events = self.cluster.fetch_image(name, platform).await?;
        loop {
            let event = async { Some(events.recv().await) };
            let tick = async {
                smol::Timer::after(CANCEL_POLL_INTERVAL).await;
                None
            };
            match or(event, tick).await {
                None | Some(Ok(FetchEvent::Progress(_))) if self.steps.is_superseded(task) => {
                    return Err(Error::unavailable("it is not wanted any more"));
                }
                None | Some(Ok(FetchEvent::Progress(_))) => {}
                Some(Ok(FetchEvent::Status(message))) => {
                    let task = task.clone();
                    self.observer
                        .observe(Observation::Preparing { task, message })
                        .await;
                }
                Some(Ok(FetchEvent::Done(result))) => return result,
                Some(Err(_)) => return Err(agent_stopping()),
            }
        }
    }

    /// Records that a container uses `image`. May block on the store.
    pub(crate) fn record_image_use(&self, image: &Digest, labels: &Labels) {
        let service = labels.get(SERVICE_ID_LABEL).map_or("", String::as_str);
        self.store.note_use(image, service);
    }

    /// Stores the tar stream `layer` on top of `parent` as a new image, and returns its ID. Blocks.
    pub(crate) fn commit(
        &self,
        layer: impl Read + Send,
        parent: &Digest,
        config: ContainerDefaults,
        options: &ImportOptions,
    ) -> Result<String> {
        Ok(self
            .store
            .commit(layer, parent, config, options)?
            .to_string())
    }

    /// Loads the container's layer directories, unless they are known already.
    pub(crate) async fn load_layers(&self, container: &Container) -> Result<()> {
        let image = {
            let inner = container.lock();
            if !inner.layers.is_empty() {
                return Ok(());
            }
            inner.record.image_id.clone()
        };
        let layers = self.layer_dirs(&image).await?;
        container.lock().layers = layers;
        Ok(())
    }

    /// Returns the directories of an image's layers, lowest first.
    pub(crate) async fn layer_dirs(&self, image_id: &str) -> Result<Vec<PathBuf>> {
        let id = image_id
            .parse()
            .map_err(|e| Error::internal(format!("image id {image_id:?}: {e}")))?;
        let images = self.store.clone();
        skep_base::threads::unblock(move || Ok(images.layers(&id)?)).await
    }
}

/// Converts a container's configuration to an image's. Both use Docker's JSON field names.
pub(crate) fn to_image_config(config: &Config) -> Result<ContainerDefaults> {
    let value = serde_json::to_value(config).and_then(serde_json::from_value);
    let mut defaults: ContainerDefaults = value.map_err(|e| {
        Error::internal(format!(
            "failed to convert the container's configuration: {e}"
        ))
    })?;
    defaults.shell = defaults.shell.filter(|value| !value.is_empty());
    Ok(defaults)
}

/// Converts an image's configuration to that of a container create request.
pub(crate) fn to_container_config(image: &ContainerDefaults) -> Config {
    let keys = |map: &std::collections::BTreeMap<String, skep_images::Empty>| {
        map.keys().map(|key| (key.clone(), Empty {})).collect()
    };
    Config {
        user: image.user.clone(),
        exposed_ports: keys(&image.exposed_ports),
        env: image.env.clone(),
        cmd: image.cmd.clone().map(Argv),
        entrypoint: image.entrypoint.clone().map(Argv),
        healthcheck: image.healthcheck.as_ref().map(|check| HealthConfig {
            test: check.test.clone(),
            interval: check.interval,
            timeout: check.timeout,
            start_period: check.start_period,
            start_interval: check.start_interval,
            retries: check.retries,
        }),
        volumes: keys(&image.volumes),
        working_dir: image.working_dir.clone(),
        labels: image.labels.clone(),
        stop_signal: image.stop_signal.clone(),
        on_build: image.on_build.clone(),
        shell: image.shell.clone().unwrap_or_default(),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_config_round_trips_through_the_container_config() {
        let image = ContainerDefaults {
            user: "app".into(),
            env: vec!["A=1".into()],
            entrypoint: Some(vec!["/entry".into()]),
            exposed_ports: [("80/tcp".into(), skep_images::Empty {})].into(),
            volumes: [("/data".into(), skep_images::Empty {})].into(),
            healthcheck: Some(skep_images::Healthcheck {
                test: vec!["CMD".into(), "ok".into()],
                start_period: 5,
                ..Default::default()
            }),
            ..ContainerDefaults::default()
        };
        assert_eq!(
            to_image_config(&to_container_config(&image)).expect("is read"),
            image
        );
    }
}
