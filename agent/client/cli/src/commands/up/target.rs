//! Finds out what the swarm of a deploy can run, and what it already has.

use crate::args::command::Invocation;
use crate::client::{Client, RequestBody, RequestError, RequestErrorKind};
use crate::commands::bundle::node::{NodeSource, not_found_to_none};
use crate::commands::stack::stack_path;
use crate::output::exit::{self, CliResult, Exit};
use hyper::{Method, StatusCode};
use skep_images::bundle::{ImageVariant, Recipient, Source, variants};
use skep_images::{Descriptor, Digest, Error, Platform, Reference, Result};
use skep_types::bundle::StackImage;
use skep_types::node::Node;
use std::collections::BTreeSet;
use std::io::Read;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

/// The delay before the client prints that the node is fetching the stack's images.
const PATIENCE: Duration = Duration::from_secs(2);
/// The most bytes of a layer's list of chunks.
const CHUNK_LIST_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Target {
    pub(super) client: Client,
    /// Those of its nodes, each once.
    pub(super) platforms: Vec<Platform>,
    /// The images that the stack runs now.
    pub(super) deployed: Rc<DeployedImages>,
    pub(super) releases: Vec<Release>,
}

/// An image that the stack runs now.
pub(super) struct Release {
    /// With its digest.
    pub(super) name: String,
    pub(super) digest: Digest,
    pub(super) variants: Vec<ImageVariant>,
}

/// Their documents, which are equal to those of any other copy with the same ID.
pub(super) struct DeployedImages {
    node: NodeSource,
    images: Vec<StackImage>,
}

/// Lists the swarm's nodes. As the first request, it also explains a wrong target.
pub(super) fn nodes(client: &Client) -> CliResult<Vec<Node>> {
    client.get_as("/nodes").map_err(|error| {
        if error.kind == RequestErrorKind::Unreachable && client.host().is_default() {
            Exit::failure(format!(
                "no fleet is selected, and no agent answers at {}: name the fleet with `skep use FLEET`, \
                 -H skep://FLEET or SKEP_HOST. DOCKER_HOST names only the Docker that builds.",
                client.host()
            ))
        } else {
            error.into()
        }
    })
}

impl Target {
    pub(super) fn survey(inv: &Invocation, stack: &str) -> CliResult<Self> {
        let mut platforms = Vec::new();
        for node in nodes(&inv.client)? {
            let described = node.description.platform;
            // A node that has not reported yet has none.
            if let Ok(platform) =
                format!("{}/{}", described.os, described.architecture).parse::<Platform>()
            {
                platforms.push(platform.normalised());
            }
        }
        platforms.sort_by_key(ToString::to_string);
        platforms.dedup();
        let host = inv.client.host();
        let deployed = DeployedImages {
            node: NodeSource::new(Client::new(host.clone())),
            images: gather_images(&inv.client, stack)?,
        };
        let mut releases = Vec::new();
        for image in &deployed.images {
            // Without it, more is sent.
            if let Ok(name) = image.name.parse()
                && let Ok(variants) = variants(&deployed, &name)
            {
                releases.push(Release {
                    name: image.name.clone(),
                    digest: image.target.digest,
                    variants,
                });
            }
        }
        Ok(Self {
            client: Client::new(host.clone()),
            platforms,
            deployed: Rc::new(deployed),
            releases,
        })
    }

    /// Forgets the layers that deltas are made from, so that the next bundle has whole layers.
    pub(super) fn forget_bases(&mut self) {
        self.releases.clear();
    }
}

/// Has the node that takes the bundle fetch the stack's images from the others, which is faster than
/// from here.
fn gather_images(client: &Client, stack: &str) -> CliResult<Vec<StackImage>> {
    let (_waiting, done) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        if done.recv_timeout(PATIENCE) == Err(mpsc::RecvTimeoutError::Timeout) {
            exit::warn(
                "The node is fetching the stack's present images from the others, so that less is sent.",
            );
        }
    });
    match client.post_as(&stack_path(stack, "/images"), &()) {
        Ok(images) => Ok(images),
        Err(error) if error.is_not_found() => Err(Exit::failure(format!(
            "{} is no skep node, or an older one than \"skep up\" needs: upgrade it with \"skep swarm \
             upgrade\", or use \"skep stack deploy --compose\"",
            client.host()
        ))),
        // The node would refuse this client's deploy too, but only after the build.
        Err(error) if error.status == Some(StatusCode::FORBIDDEN.as_u16()) => Err(error.into()),
        Err(error) => {
            exit::warn(&format!(
                "WARNING: the node did not list the stack's images, so whole layers are sent: {error}"
            ));
            Ok(Vec::new())
        }
    }
}

fn failed(error: RequestError) -> Error {
    Error::internal(error.to_string())
}

impl Recipient for Target {
    fn platforms(&self) -> Vec<Platform> {
        self.platforms.clone()
    }

    fn missing(&self, blobs: &[Digest]) -> Result<BTreeSet<Digest>> {
        // The node checks its layers by itself, and `doctor` at once. Here it would take a minute.
        let path = "/skep/v1/blobs/missing?unverified=1";
        self.client.post_as(path, &blobs).map_err(failed)
    }

    fn older_layers(&self) -> Vec<Digest> {
        let variants = self.releases.iter().flat_map(|release| &release.variants);
        let layers = variants.flat_map(|variant| variant.diff_ids.iter().copied());
        Vec::from_iter(layers.collect::<BTreeSet<_>>())
    }

    fn chunks(&self, diff_id: &Digest) -> Result<Option<Vec<u8>>> {
        let path = format!("/skep/v1/blobs/{diff_id}/chunks");
        let response = self.client.request(Method::GET, &path, RequestBody::Empty);
        let Some(response) = not_found_to_none(response)? else {
            return Ok(None);
        };
        let mut list = Vec::new();
        response.take(CHUNK_LIST_BYTES_MAX).read_to_end(&mut list)?;
        Ok(Some(list))
    }
}

impl Source for DeployedImages {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let is_named = |image: &&StackImage| {
            image
                .name
                .parse::<Reference>()
                .is_ok_and(|own| own == *name)
        };
        Ok(self
            .images
            .iter()
            .find(is_named)
            .map(|image| image.target.clone()))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        self.node.open(blob)
    }

    fn name(&self) -> String {
        self.node.name()
    }
}
