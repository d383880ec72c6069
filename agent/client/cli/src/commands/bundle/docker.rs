//! Finds the Docker of this computer, which builds images and has those that the user means.

use super::dockerd;
use super::node::{NodeSource, not_found_to_none};
use crate::args::command::Invocation;
use crate::client::host::Host;
use crate::client::{Client, Query, RequestErrorKind};
use crate::output::exit::CliResult;
use crate::sys;
use serde::Deserialize;
use skep_images::bundle::Source;
use skep_images::{Platform, Reference};
use skep_types::node::Node;
use skep_types::system::{Info, Version};

pub(crate) struct Docker {
    client: Client,
    /// It was found where `docker` does not look by itself.
    is_guessed: bool,
    /// A skep node of another swarm stands in for it, and cannot build.
    is_skep: bool,
}

/// Why no Docker can be used.
pub(crate) struct NoDocker {
    pub(crate) reason: String,
    /// The user has one, and may expect its images.
    pub(crate) is_surprising: bool,
}

/// The part of an image's description that every version of Docker has.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DockerImage {
    /// The digest of its config, or with containerd's store that of its index.
    pub(crate) id: String,
    os: String,
    architecture: String,
    variant: String,
    /// Empty unless it has been in a registry.
    pub(crate) repo_digests: Vec<String>,
}

impl DockerImage {
    pub(crate) fn platform(&self) -> Platform {
        let mut platform = Platform::default();
        platform.os.clone_from(&self.os);
        platform.architecture.clone_from(&self.architecture);
        platform.variant.clone_from(&self.variant);
        platform.normalised()
    }
}

impl Docker {
    /// Never returns a node of the swarm that `inv` talks to.
    pub(crate) fn find(inv: &Invocation) -> Result<Self, NoDocker> {
        let surprise = |reason: String| NoDocker {
            reason,
            is_surprising: true,
        };
        let named = Host::of_docker(inv.docker_context.as_deref())
            .map_err(|exit| surprise(exit.message))?;
        let is_named = named.is_some();
        let defaults = || sys::docker_sockets().into_iter().map(Host::Unix).collect();
        let hosts: Vec<Host> = named.map_or_else(defaults, |host| vec![host]);
        let mut reason = "no Docker runs on this computer".to_owned();
        for (index, host) in hosts.into_iter().enumerate() {
            let client = Client::new(host);
            let is_skep = match client.get_as::<Version>("/version") {
                Ok(version) => version.platform.name == "skep",
                Err(error) if error.kind == RequestErrorKind::Unreachable && !is_named => continue,
                Err(error) => return Err(surprise(error.to_string())),
            };
            if client.host() == inv.client.host() || is_skep && is_in_swarm_of(&client, &inv.client)
            {
                reason = format!(
                    "{} is the swarm itself, and not a Docker that builds",
                    client.host()
                );
                continue;
            }
            return Ok(Self {
                client,
                is_guessed: index > 0,
                is_skep,
            });
        }
        Err(NoDocker {
            reason,
            is_surprising: false,
        })
    }

    pub(crate) fn host(&self) -> &Host {
        self.client.host()
    }

    /// Returns the flags that make `docker` use this daemon.
    pub(crate) fn global_flags(&self, inv: &Invocation) -> Vec<String> {
        match &inv.docker_context {
            Some(context) => vec![format!("--context={context}")],
            None => Vec::from_iter(self.is_guessed.then(|| format!("--host={}", self.host()))),
        }
    }

    pub(crate) fn can_build(&self) -> bool {
        !self.is_skep
    }

    /// With a `platform`, a daemon that has several variants describes that one.
    pub(crate) fn inspect(
        &self,
        image: &str,
        platform: Option<&Platform>,
    ) -> CliResult<Option<DockerImage>> {
        let path = format!(
            "/images/{}/json",
            image.parse::<Reference>()?.tagged().familiar()
        );
        let platform = platform.map(|platform| serde_json::json!(platform).to_string());
        let query = Query::new().with_nonempty("platform", &platform.unwrap_or_default());
        let exact = not_found_to_none(self.client.get_as(&query.append_to(&path)))?;
        // Docker wants an exact match, but an older variant may run on the platform too.
        match exact {
            Some(image) => Ok(Some(image)),
            None => Ok(not_found_to_none(self.client.get_as(&path))?),
        }
    }

    /// Returns those of `images` that it has. Temporary files go next to `output`.
    pub(crate) fn sources(
        &self,
        images: &[String],
        platforms: &[Platform],
        output: &str,
    ) -> CliResult<Vec<Box<dyn Source>>> {
        if self.is_skep {
            Ok(vec![Box::new(NodeSource::new(Client::new(
                self.host().clone(),
            )))])
        } else {
            dockerd::sources(&self.client, images, platforms, output)
        }
    }
}

fn is_in_swarm_of(node: &Client, target: &Client) -> bool {
    let id = node
        .get_as::<Info>("/info")
        .unwrap_or_default()
        .swarm
        .node_id;
    let members = target.get_as::<Vec<Node>>("/nodes").unwrap_or_default();
    members
        .iter()
        .any(|member| member.id.as_str() == id.as_str())
}
