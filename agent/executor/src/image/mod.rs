//! Resolves an image name to the configuration and layers that a container needs. The store's calls
//! block, so they run on the blocking thread pool.

mod commit;
pub(crate) mod pull;
mod pull_lease;

use crate::Executor;
use crate::cluster_requests::{ClusterRequest, FetchEvent};
use skep_base::error::{Error, Kind, Result};
use skep_control::model::{Argv, Config, Empty, HealthConfig, TaskId};
use skep_control::worker::Observation;
use skep_images::{ContainerDefaults, Hold, Image, Platform};
use smol::channel::bounded;
use smol::future::or;
use std::path::PathBuf;
use std::time::Duration;

/// Interval between checks that a task is still desired while its image is downloading.
pub(super) const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Executor {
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
        match (self.find_image(name, platform.clone()).await, task) {
            (Err(error), Some(task)) if error.kind == Kind::NotFound => {
                // An image that lost a layer may have been added by a user, and must stay marked
                // so.
                let is_user_image = self.is_user_image(name, platform.clone()).await;
                self.fetch_from_peers(name, platform.clone(), task).await?;
                let (image, hold) = self.find_image(name, platform).await?;
                if !is_user_image {
                    let (images, target) = (self.0.images.clone(), image.target.digest);
                    skep_base::threads::unblock(move || images.came_by_itself(&target)).await?;
                }
                Ok((image, hold))
            }
            (found, _) => found,
        }
    }

    /// Resolves an image in the local store only. An image that lost a layer counts as missing, so
    /// that the caller fetches it again.
    pub(super) async fn find_image(
        &self,
        name: &str,
        platform: Option<Platform>,
    ) -> Result<(Image, Hold)> {
        let (images, name) = (self.0.images.clone(), name.to_owned());
        skep_base::threads::unblock(move || {
            let image = images.resolve(&name, platform.as_ref())?;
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

    async fn is_user_image(&self, name: &str, platform: Option<Platform>) -> bool {
        let (images, name) = (self.0.images.clone(), name.to_owned());
        skep_base::threads::unblock(move || {
            let image = images.resolve(&name, platform.as_ref());
            image.is_ok_and(|image| images.was_brought(&image.target.digest))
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
        let (reply, events) = bounded(1);
        let request = ClusterRequest::Image {
            name: name.to_owned(),
            platform,
            reply,
        };
        let stopping = || Error::unavailable("the agent is stopping");
        let sent = self.0.files.requests.send(request).await;
        sent.map_err(|_| stopping())?;
        loop {
            let event = async { Some(events.recv().await) };
            let tick = async {
                smol::Timer::after(CANCEL_POLL_INTERVAL).await;
                None
            };
            match or(event, tick).await {
                None | Some(Ok(FetchEvent::Progress(_))) if self.is_superseded(task) => {
                    return Err(Error::unavailable("it is not wanted any more"));
                }
                None | Some(Ok(FetchEvent::Progress(_))) => {}
                Some(Ok(FetchEvent::Status(message))) => {
                    let task = task.clone();
                    self.observe(Observation::Preparing { task, message }).await;
                }
                Some(Ok(FetchEvent::Done(result))) => return result,
                Some(Err(_)) => return Err(stopping()),
            }
        }
    }

    /// Deletes images that were force-removed while a container used them, once that container is
    /// gone. This is cheap if there are none.
    pub(crate) async fn collect_images(&self) {
        let used = self
            .image_uses()
            .into_iter()
            .map(|usage| usage.image)
            .collect();
        let images = self.0.images.clone();
        if let Err(error) = skep_base::threads::unblock(move || images.gc(&used)).await {
            log::warn!("failed to garbage-collect unused images: {error}");
        }
    }

    /// Returns the directories of an image's layers, lowest first.
    pub(crate) async fn layer_dirs(&self, image_id: &str) -> Result<Vec<PathBuf>> {
        let id = image_id
            .parse()
            .map_err(|e| Error::internal(format!("image id {image_id:?}: {e}")))?;
        let images = self.0.images.clone();
        skep_base::threads::unblock(move || Ok(images.layers(&id)?)).await
    }
}

/// Converts a container's configuration to an image's. Both use Docker's JSON field names.
pub(super) fn to_image_config(config: &Config) -> Result<ContainerDefaults> {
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
