//! Bodies of `/skep/v1/docker`: what the Docker daemon on a node's own machine has of a project.
//!
//! Each route takes the parameter `socket`, which names Docker's socket if it is not the usual one.

use crate::container::Port;
use crate::network::Network;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `POST` with a [`DockerQuery`] returns a [`DockerSurvey`].
pub const SURVEY_PATH: &str = "/skep/v1/docker/survey";
/// `POST` makes the volume `name` from a copy of Docker's volume `source`.
pub const COPY_VOLUME_PATH: &str = "/skep/v1/docker/copy-volume";
/// `POST` with `name` loads Docker's image of that name, and streams progress as a load does.
pub const COPY_IMAGE_PATH: &str = "/skep/v1/docker/copy-image";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerQuery {
    pub project: String,
    pub volumes: Vec<String>,
    pub images: Vec<String>,
    pub networks: Vec<String>,
    /// The services that are to get the anonymous volumes of their containers.
    pub services: Vec<DockerService>,
    /// The numbers of published ports.
    pub ports: Vec<u32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerService {
    /// As the project's files have it.
    pub key: String,
    pub full_name: String,
    pub image: String,
    /// The targets of the anonymous volumes that its file has.
    pub anonymous_targets: Vec<String>,
    /// The targets of its other mounts.
    pub other_targets: Vec<String>,
}

/// What Docker has of the things in a query. It is empty on a machine without Docker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerSurvey {
    /// Those of the project, and any other that mounts one of the volumes or has one of the ports.
    pub containers: Vec<DockerContainer>,
    /// Those that have files.
    pub volumes: Vec<DockerVolume>,
    /// The volumes that the services would have without a name, and that no container of Docker's shows.
    pub unmatched_volumes: Vec<UnmatchedVolume>,
    /// If there are such: Docker's anonymous volumes that have files, and that no container uses.
    pub unused_volumes: Vec<DockerVolume>,
    pub images: Vec<String>,
    /// The digests that those of the images have in their registries, which Docker has pulled.
    pub image_digests: BTreeMap<String, String>,
    pub networks: Vec<Network>,
    /// How many bytes of new volumes the node has room for.
    pub room_bytes: Option<u64>,
    /// Docker does not run, so only its volumes are known.
    pub is_stopped: bool,
    /// Docker is rootless or remaps users, so a file has another owner on the machine than in a container.
    pub shifts_owners: bool,
    /// Why the Docker at `socket` could not be read. The survey is then of the usual one.
    pub socket_failure: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerContainer {
    pub name: String,
    /// It runs, is paused, or is about to restart.
    pub is_running: bool,
    pub is_of_project: bool,
    pub mounts: Vec<DockerMount>,
    pub ports: Vec<Port>,
}

/// A writable mount.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerMount {
    /// Empty for a bind mount.
    pub volume: String,
    /// On the machine.
    pub path: String,
    /// In the container.
    pub target: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerVolume {
    /// The name of its copy.
    pub name: String,
    /// Its name in Docker, which differs for an anonymous volume.
    pub source: String,
    /// The directory of its files.
    pub path: String,
    pub bytes: u64,
    pub copy: EarlierCopy,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnmatchedVolume {
    /// The name that skep gives it.
    pub name: String,
    pub service: String,
    pub target: String,
}

/// Whether the node has copied one of Docker's volumes before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EarlierCopy {
    #[default]
    None,
    /// Docker's files have not changed since.
    Current,
    Outdated,
}
