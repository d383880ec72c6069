//! Finds the anonymous volumes of a project's containers. Only a container links such a volume to its
//! service, so `docker compose down` leaves it among all other unused ones. Calls block.

use super::{Daemon, InspectedImage, ListedContainer, LocalDocker, data_root, get};
use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_base::disk::io_error;
use skep_base::error::Result;
use skep_executor::Executor;
use skep_model::{PROJECT_LABEL, PROJECT_SERVICE_LABEL, kept_volume_name};
use skep_types::local_docker::{DockerQuery, DockerService, DockerSurvey, UnmatchedVolume};
use skep_units::percent_encode;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

const NUMBER_LABEL: &str = "com.docker.compose.container-number";
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// Each is measured, and listed for the owner.
const UNUSED_VOLUMES_MAX: usize = 20;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ImageConfig {
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct VolumeList {
    volumes: Option<Vec<ListedVolume>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedVolume {
    name: String,
}

fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns true if the service's file now gives this place another mount than an anonymous volume.
fn has_other_mount(service: &DockerService, target: &str) -> bool {
    let mut others = service.other_targets.iter();
    others.any(|other| Path::new(other) == Path::new(target))
}

impl ListedContainer {
    /// Returns its number, if it is one of the service's lasting containers.
    fn number_in(&self, project: &str, service: &DockerService) -> Option<u64> {
        let label = |name: &str| self.labels.get(name).map(String::as_str);
        let is_own = label(PROJECT_LABEL) == Some(project)
            && label(PROJECT_SERVICE_LABEL) == Some(&service.key)
            && label(ONE_OFF_LABEL) != Some("True");
        is_own.then(|| {
            label(NUMBER_LABEL)
                .and_then(|number| number.parse().ok())
                .unwrap_or(1)
        })
    }
}

impl LocalDocker {
    pub(super) fn add_anonymous_volumes(
        &self,
        executor: &Executor,
        query: &DockerQuery,
        survey: &mut DockerSurvey,
    ) -> Result<()> {
        if query.services.is_empty() || matches!(self.daemon, Daemon::Absent) {
            return Ok(());
        }
        let containers = self.list_containers()?;
        let describe = |name: &str, source: &str| match self.volume_dir(source)? {
            Some(dir) => executor.describe_docker_volume(name, source, &dir),
            None => Ok(None),
        };
        for service in &query.services {
            let mut has_container = false;
            for container in &containers {
                let Some(number) = container.number_in(&query.project, service) else {
                    continue;
                };
                has_container = true;
                for mount in &container.mounts {
                    if is_anonymous(&mount.name) && !has_other_mount(service, &mount.destination) {
                        let name = kept_volume_name(&service.full_name, number, &mount.destination);
                        survey.volumes.extend(describe(&name, &mount.name)?);
                    }
                }
            }
            if !has_container {
                let unmatched =
                    self.anonymous_targets(service)?
                        .into_iter()
                        .map(|target| UnmatchedVolume {
                            name: kept_volume_name(&service.full_name, 1, &target),
                            service: service.key.clone(),
                            target,
                        });
                survey.unmatched_volumes.extend(unmatched);
            }
        }
        if survey.unmatched_volumes.is_empty() {
            return Ok(());
        }
        let mounts = containers.iter().flat_map(|container| &container.mounts);
        let used: BTreeSet<&String> = mounts.map(|mount| &mount.name).collect();
        for name in self.volume_names()? {
            if is_anonymous(&name)
                && !used.contains(&name)
                && survey.unused_volumes.len() < UNUSED_VOLUMES_MAX
            {
                survey.unused_volumes.extend(describe(&name, &name)?);
            }
        }
        Ok(())
    }

    /// Returns where a container of Docker's would have had anonymous volumes, by the file and the image.
    fn anonymous_targets(&self, service: &DockerService) -> Result<BTreeSet<String>> {
        let mut targets = service.anonymous_targets.clone();
        if let Daemon::Running(api) = &self.daemon {
            let path = format!("/images/{}/json", percent_encode(&service.image));
            let image: InspectedImage = get(api, &path)?.unwrap_or_default();
            targets.extend(image.config.volumes.unwrap_or_default().into_keys());
        }
        targets.retain(|target| !has_other_mount(service, target));
        Ok(targets
            .iter()
            .map(|target| target.trim_end_matches('/').to_owned())
            .collect())
    }

    fn volume_names(&self) -> Result<Vec<String>> {
        if let Daemon::Running(api) = &self.daemon {
            let list: VolumeList = get(api, "/volumes")?.unwrap_or_default();
            let volumes = list.volumes.into_iter().flatten();
            return Ok(volumes.map(|volume| volume.name).collect());
        }
        let dir = data_root()?.join("volumes");
        let entries = match std::fs::read_dir(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| io_error("read", &dir, &error))?,
        };
        let names = entries.map(|entry| {
            let entry = entry.map_err(|error| io_error("read", &dir, &error))?;
            Ok(entry.file_name().to_string_lossy().into_owned())
        });
        names.collect()
    }
}
