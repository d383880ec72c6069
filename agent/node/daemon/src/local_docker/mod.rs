//! Reads the Docker daemon of this node's machine, so that a project can move from it. Calls block.
//!
//! Invariants:
//! - Nothing of Docker's is changed, so the owner can go back.
//! - A dockerd in another network namespace counts only if the client names it, as a rootless one.
//!   Any other belongs to another node, or to the developer whose machine the nodes share.
//! - What cannot be read is reported, and never counts as absent.

mod anonymous;

use crate::host::sharing::Sharing;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use skep_client::{Client, Response};
use skep_executor::Executor;
use skep_images::Reference;
use skep_model::{Labels, PROJECT_LABEL};
use skep_types::container::Port;
use skep_types::local_docker::{DockerContainer, DockerMount, DockerQuery, DockerSurvey};
use skep_types::network::Network;
use skep_types::system::Version;
use skep_units::percent_encode;
use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

const DEFAULT_SOCKET: &str = "/var/run/docker.sock";
const DEFAULT_DATA_ROOT: &str = "/var/lib/docker";
const SETTINGS_FILE: &str = "/etc/docker/daemon.json";

pub(crate) struct LocalDocker {
    daemon: Daemon,
    /// Why the Docker that the client has named could not be read.
    socket_failure: Option<String>,
}

enum Daemon {
    Running(Box<Client>),
    /// It is stopped or uninstalled, and may have left volumes in its directory.
    Stopped,
    Absent,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedContainer {
    names: Vec<String>,
    state: String,
    labels: Labels,
    mounts: Vec<ListedMount>,
    ports: Vec<Port>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedMount {
    name: String,
    source: String,
    destination: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedVolume {
    driver: String,
    mountpoint: PathBuf,
    options: Labels,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedImage {
    repo_digests: Vec<String>,
    config: anonymous::ImageConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DaemonInfo {
    security_options: Vec<String>,
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("a request to Docker failed: {error}"))
}

fn get<T: DeserializeOwned + Default>(api: &Client, path: &str) -> Result<Option<T>> {
    let response = api.find(path).map_err(failed)?;
    response.map(Response::decode).transpose().map_err(failed)
}

/// Returns true if the process that listens on the socket is in this one's network namespace.
fn is_on_this_node(stream: &UnixStream) -> bool {
    let Ok(peer) = rustix::net::sockopt::socket_peercred(stream) else {
        return false;
    };
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let theirs = namespace(&peer.pid.as_raw_nonzero().to_string());
    theirs.is_some() && theirs == namespace("self")
}

fn data_root() -> Result<PathBuf> {
    let text = match fs::read(SETTINGS_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|error| io_error("read", Path::new(SETTINGS_FILE), &error))?,
    };
    if text.trim_ascii().is_empty() {
        return Ok(DEFAULT_DATA_ROOT.into());
    }
    let settings: serde_json::Value = serde_json::from_slice(&text).map_err(|error| {
        Error::internal(format!(
            "{SETTINGS_FILE} is invalid, so Docker's directory is unknown: {error}: correct or remove that file"
        ))
    })?;
    Ok(settings["data-root"]
        .as_str()
        .unwrap_or(DEFAULT_DATA_ROOT)
        .into())
}

/// Returns `None` if the socket is skep's own.
fn docker_at(socket: &str) -> Result<Option<Box<Client>>> {
    let api = Client::in_agent(socket);
    let version: Version = get(&api, "/version")?.ok_or_else(|| failed("it has no version"))?;
    Ok((version.platform.name != "skep").then(|| Box::new(api)))
}

impl InspectedImage {
    fn digest_in_registry(&self, name: &str) -> Option<String> {
        let repository = name.parse::<Reference>().ok()?.repository();
        let mut known = self
            .repo_digests
            .iter()
            .filter_map(|known| known.parse::<Reference>().ok());
        let own = known.find(|known| known.repository() == repository)?;
        Some(own.digest?.to_string())
    }
}

impl Daemon {
    /// Tries the agent's `DOCKER_HOST`, and the usual socket.
    fn find() -> Self {
        let variable = std::env::var("DOCKER_HOST").unwrap_or_default();
        let named = variable.strip_prefix("unix://");
        for socket in named.into_iter().chain([DEFAULT_SOCKET]) {
            // systemd keeps the socket of a dockerd that cannot start, whose directory is then read.
            if UnixStream::connect(socket).is_ok_and(|stream| is_on_this_node(&stream))
                && let Ok(Some(api)) = docker_at(socket)
            {
                return Self::Running(api);
            }
        }
        if Sharing::read().is_the_machine() {
            return Self::Stopped;
        }
        Self::Absent
    }
}

impl LocalDocker {
    /// Prefers the Docker at `socket`, unless that is empty.
    pub(crate) fn find(socket: &str) -> Self {
        let is_usual = ["", DEFAULT_SOCKET, "/run/docker.sock"].contains(&socket);
        let named = if is_usual {
            Ok(None)
        } else {
            docker_at(socket)
        };
        let socket_failure = named.as_ref().err().map(ToString::to_string);
        Self {
            daemon: named
                .ok()
                .flatten()
                .map_or_else(Daemon::find, Daemon::Running),
            socket_failure,
        }
    }

    /// Returns the directory of a volume that keeps its files itself. One with options mounts
    /// something else, which skep mounts too.
    fn volume_dir(&self, name: &str) -> Result<Option<PathBuf>> {
        match &self.daemon {
            Daemon::Running(api) => {
                let volume: Option<InspectedVolume> =
                    get(api, &format!("/volumes/{}", percent_encode(name)))?;
                let plain =
                    volume.filter(|volume| volume.driver == "local" && volume.options.is_empty());
                Ok(plain.map(|volume| volume.mountpoint))
            }
            Daemon::Stopped if Path::new(name).file_name() == Some(name.as_ref()) => {
                let dir = data_root()?.join("volumes").join(name);
                let has = |file: &str| {
                    fs::exists(dir.join(file)).map_err(|error| io_error("read", &dir, &error))
                };
                let is_plain = has("_data")? && !has("opts.json")?;
                Ok(is_plain.then(|| dir.join("_data")))
            }
            Daemon::Stopped | Daemon::Absent => Ok(None),
        }
    }

    fn list_containers(&self) -> Result<Vec<ListedContainer>> {
        let Daemon::Running(api) = &self.daemon else {
            return Ok(Vec::new());
        };
        Ok(get(api, "/containers/json?all=1")?.unwrap_or_default())
    }

    /// Returns the project's containers, and those that write to one of its volumes or have one of its ports.
    fn containers(&self, query: &DockerQuery) -> Result<Vec<DockerContainer>> {
        let containers = self.list_containers()?.into_iter().map(|listed| {
            let writable = listed.mounts.into_iter().filter(|mount| mount.is_writable);
            let mounts = writable.map(|mount| DockerMount {
                volume: mount.name,
                path: mount.source,
                target: mount.destination,
            });
            let name = listed.names.first().map_or("", String::as_str);
            DockerContainer {
                name: name.trim_start_matches('/').to_owned(),
                is_running: matches!(&*listed.state, "running" | "paused" | "restarting"),
                is_of_project: listed
                    .labels
                    .get(PROJECT_LABEL)
                    .is_some_and(|label| *label == query.project),
                mounts: mounts.collect(),
                ports: listed.ports,
            }
        });
        let is_wanted = |container: &DockerContainer| {
            let mut mounts = container.mounts.iter();
            let mut ports = container.ports.iter().filter_map(|port| port.public_port);
            container.is_of_project
                || mounts.any(|mount| query.volumes.contains(&mount.volume))
                || ports.any(|port| query.ports.contains(&port.into()))
        };
        Ok(containers.filter(is_wanted).collect())
    }

    pub(crate) fn survey(&self, executor: &Executor, query: &DockerQuery) -> Result<DockerSurvey> {
        let mut survey = DockerSurvey {
            containers: self.containers(query)?,
            room_bytes: executor.room_for_docker_volumes(),
            is_stopped: matches!(self.daemon, Daemon::Stopped),
            socket_failure: self.socket_failure.clone(),
            ..DockerSurvey::default()
        };
        for name in &query.volumes {
            if let Some(dir) = self.volume_dir(name)? {
                survey
                    .volumes
                    .extend(executor.describe_docker_volume(name, name, &dir)?);
            }
        }
        self.add_anonymous_volumes(executor, query, &mut survey)?;
        let Daemon::Running(api) = &self.daemon else {
            return Ok(survey);
        };
        survey.shifts_owners = self.shifts_owners()?;
        for name in &query.images {
            let path = format!("/images/{}/json", percent_encode(name));
            if let Some(image) = get::<InspectedImage>(api, &path)? {
                survey.images.push(name.clone());
                let digest = image.digest_in_registry(name);
                survey
                    .image_digests
                    .extend(digest.map(|digest| (name.clone(), digest)));
            }
        }
        for name in &query.networks {
            let network: Option<Network> =
                get(api, &format!("/networks/{}", percent_encode(name)))?;
            // Docker also finds a network by the start of its ID.
            survey
                .networks
                .extend(network.filter(|network| network.name == *name));
        }
        Ok(survey)
    }

    fn shifts_owners(&self) -> Result<bool> {
        let Daemon::Running(api) = &self.daemon else {
            return Ok(false);
        };
        let info: DaemonInfo = get(api, "/info")?.unwrap_or_default();
        let mut options = info.security_options.iter();
        Ok(options.any(|option| matches!(option.as_str(), "name=rootless" | "name=userns")))
    }

    /// Makes the volume `copy` from Docker's volume `name`.
    pub(crate) fn copy_volume(&self, executor: &Executor, name: &str, copy: &str) -> Result<()> {
        let missing =
            || Error::not_found(format!("Docker has no volume {name} with files of its own"));
        let dir = self.volume_dir(name)?.ok_or_else(missing)?;
        if self.shifts_owners()? {
            return Err(Error::conflict(
                "Docker is rootless or remaps users, so the copied files would have the wrong owners",
            ));
        }
        let writers = self.containers(&DockerQuery {
            volumes: vec![name.to_owned()],
            ..DockerQuery::default()
        })?;
        if let Some(writer) = writers.iter().find(|container| container.is_running) {
            return Err(Error::conflict(format!(
                "Docker's container {} uses the volume {name}: stop it first",
                writer.name
            )));
        }
        executor.copy_docker_volume(copy, &dir)
    }

    pub(crate) fn save_image(&self, name: &str) -> Result<Box<dyn Read + Send>> {
        let Daemon::Running(api) = &self.daemon else {
            return Err(Error::not_found("no Docker runs on this node's machine"));
        };
        // Without a tag, Docker would save every tag of the repository.
        let reference: Reference = name.parse()?;
        let path = format!(
            "/images/get?names={}",
            percent_encode(&reference.tagged().familiar())
        );
        match api.find(&path).map_err(failed)? {
            Some(archive) => Ok(Box::new(archive)),
            None => Err(Error::not_found(format!("Docker has no image {name}"))),
        }
    }
}
