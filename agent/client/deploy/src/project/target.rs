//! Finds out what the swarm of a deploy can run, and what it already has.

use crate::look::go_on_without;
use crate::sources::node::{NodeSource, not_found_to_none};
use crate::swarm::{explain_docker, found_swarm, nodes, services};
use skep_client::{Client, RequestError, RequestResult};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_console::slow_note::SlowNote;
use skep_images::bundle::{ImageVariant, Recipient, Source, variants};
use skep_images::{Descriptor, Digest, Error, Kind, Platform, Reference, Result};
use skep_model::origin::repository;
use skep_model::{ServiceSpec, is_one_off};
use skep_project::Project;
use skep_project::images::{Fleet, Release};
use skep_types::bundle::{LatestLoad, StackImage};
use skep_types::image::image_in_spec;
use skep_types::node::Node;
use skep_types::service::Service;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

/// The most bytes of a layer's list of chunks.
const CHUNK_LIST_BYTES_MAX: u64 = 64 << 20;

pub struct Target {
    pub client: Client,
    pub stack: String,
    /// Those of its nodes, each once.
    pub(super) platforms: Vec<Platform>,
    /// Empty in a dry run on a node that is in no swarm.
    pub(super) nodes: Vec<Node>,
    /// The stack's services.
    pub services: Vec<Service>,
    /// The images that the stack runs now. The node fetches them only once something is to be compared
    /// with them.
    gathered: OnceCell<Vec<Release>>,
    /// The node has refused a delta.
    wants_whole_layers: bool,
}

/// The documents of deployed images, which are equal to those of any other copy with the same ID.
struct DeployedImages {
    node: NodeSource,
    images: Vec<StackImage>,
}

/// Returns those of the `nodes`, each once, or that of a node that is in no swarm.
fn platforms_of(client: &Client, nodes: &[Node]) -> CliResult<Vec<Platform>> {
    let described = nodes.iter().map(|node| &node.description.platform);
    let mut names: Vec<String> = described
        .map(|platform| format!("{}/{}", platform.os, platform.architecture))
        .collect();
    if nodes.is_empty() {
        names.push(format!("linux/{}", client.info()?.architecture));
    }
    // A node that has not reported yet has none.
    let parsed = names.iter().filter_map(|name| name.parse().ok());
    let mut platforms: Vec<Platform> = parsed.map(Platform::normalised).collect();
    platforms.sort_by_key(ToString::to_string);
    platforms.dedup();
    Ok(platforms)
}

/// Returns the platforms of the nodes, each once.
pub(crate) fn node_platforms(client: &Client) -> CliResult<Vec<Platform>> {
    platforms_of(client, &nodes(client)?)
}

impl Target {
    /// Warns of the memory limits that the board which this client has reached cannot enforce.
    /// Raspberry Pi OS boots without the memory controller.
    pub(super) fn warn_of_memory_limits(&self, specs: &[&ServiceSpec]) -> CliResult {
        let has_limit = |spec: &&&ServiceSpec| {
            let resources = spec.task_template.resources.as_ref();
            let limits = resources.and_then(|resources| resources.limits.as_ref());
            limits.is_some_and(|limits| limits.memory_bytes > 0)
        };
        let limited = specs.iter().filter(has_limit);
        let names: Vec<&str> = limited.map(|spec| spec.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let board = self.client.info()?;
        if !board.memory_limit {
            notices::warn(format!(
                "the memory limit of {} has no effect on {}, whose memory controller is off: \
                 `skep doctor` says how to turn it on",
                names.join(", "),
                board.name
            ));
        }
        Ok(())
    }

    /// Fails before anything is built if the node would refuse this client's deploy. A node that is in
    /// no swarm first founds one, except for a dry run.
    pub fn survey(client: &Client, stack: &str, is_dry_run: bool) -> CliResult<Self> {
        let mut nodes = nodes(client)?;
        crate::swarm::check_operable(client)?;
        if nodes.is_empty() && is_dry_run {
            notices::note("This board is in no fleet, and would found its own.");
        } else if nodes.is_empty() {
            nodes = found_swarm(client)?;
        }
        let platforms = platforms_of(client, &nodes)?;
        // Only a skep node answers this, and only to a client that may deploy.
        let loads = client.latest_loads(&[]);
        loads.map_err(|error| explain_docker(client, error))?;
        Ok(Self {
            client: Client::new(client.host().clone()),
            stack: stack.to_owned(),
            platforms,
            nodes,
            services: services(client, stack)?,
            gathered: OnceCell::new(),
            wants_whole_layers: false,
        })
    }

    /// Refuses a project that the fleet's record shows to be mistaken for another.
    pub fn check_origin(&self, project: &Project) -> CliResult {
        if self.nodes.is_empty() {
            return Ok(());
        }
        crate::origin::check(&self.client, project)
    }

    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services
            .iter()
            .find(|service| service.spec.name == name)
    }

    /// Returns the names of the stack's services that are not among `known`, apart from one-offs.
    pub fn others(&self, known: &BTreeSet<String>) -> Vec<String> {
        let specs = self.services.iter().map(|service| &service.spec);
        let others = specs.filter(|spec| !known.contains(&spec.name) && !is_one_off(&spec.labels));
        others.map(|spec| spec.name.clone()).collect()
    }

    fn gathered(&self) -> &[Release] {
        self.gathered.get_or_init(|| {
            let images = gather_images(&self.client, &self.stack);
            self.describe(images.unwrap_or_else(|error| without_images(&error)))
        })
    }

    fn describe(&self, images: Vec<StackImage>) -> Vec<Release> {
        let source = DeployedImages::new(&self.client, images);
        let mut releases = Vec::new();
        for image in &source.images {
            match source.variants(&image.name) {
                Ok(variants) if variants.is_empty() => {}
                Ok(variants) => releases.push(Release {
                    name: image.name.clone(),
                    digest: image.target.digest,
                    variants,
                }),
                Err(error) => go_on_without(
                    &format!(
                        "the board did not describe image {}, so more may be sent",
                        image.name
                    ),
                    &error,
                ),
            }
        }
        releases
    }

    /// Forgets the layers that deltas are made from, so that the next bundle has whole layers.
    pub(super) fn forget_bases(&mut self) {
        self.wants_whole_layers = true;
    }
}

/// Has the node that takes the bundle fetch the stack's images from the others, which is faster than
/// from here.
fn gather_images(client: &Client, stack: &str) -> RequestResult<Vec<StackImage>> {
    let _note = SlowNote::new(
        "The board is fetching the project's present images from the others, so that less is sent.",
    );
    client.gather_stack_images(stack)
}

fn without_images(error: &RequestError) -> Vec<StackImage> {
    go_on_without(
        "the board did not list the project's images, so whole layers are sent",
        error,
    );
    Vec::new()
}

fn failed(error: RequestError) -> Error {
    Error::internal(error.to_string())
}

impl Fleet for Target {
    fn node_platforms(&self) -> &[Platform] {
        &self.platforms
    }

    fn running(&self, image: &str) -> Option<Digest> {
        let specs = self.services.iter().map(|service| &service.spec);
        let wanted = image_in_spec(image);
        let mut own = specs.filter(|spec| !is_one_off(&spec.labels));
        own.find_map(|spec| {
            let running = &spec.task_template.container_spec.image;
            let (name, digest) = running.split_once('@')?;
            (name == wanted || *running == wanted).then(|| digest.parse().ok())?
        })
    }

    fn runs_repository_of(&self, image: &str) -> bool {
        let wanted = image_in_spec(image);
        let mut images = self
            .services
            .iter()
            .map(|service| &service.spec.task_template.container_spec.image);
        images.any(|running| repository(running) == repository(&wanted))
    }

    fn latest_loads(&self, images: &[&String]) -> CliResult<BTreeMap<String, LatestLoad>> {
        let loads = self.client.latest_loads(images)?;
        Ok(loads
            .into_iter()
            .map(|load| (load.name.clone(), load))
            .collect())
    }

    fn releases(&self) -> &[Release] {
        self.gathered()
    }

    fn variants_of(&self, image: &str, digest: Digest) -> CliResult<Vec<ImageVariant>> {
        if let Some(release) = self
            .gathered()
            .iter()
            .find(|release| release.digest == digest)
        {
            return Ok(release.variants.clone());
        }
        let mut name = image.parse::<Reference>()?;
        name.digest = Some(digest);
        let name = name.to_string();
        let target = match self.client.inspect_local_distribution(&name) {
            // The node answers with 503 if only nodes that are down have the image.
            Err(error) if matches!(error.status, Some(404 | 503)) => None,
            answer => answer?.descriptor,
        };
        let images = target.map(|target| StackImage {
            name: name.clone(),
            target,
        });
        Ok(DeployedImages::new(&self.client, images.into_iter().collect()).variants(&name)?)
    }
}

impl Recipient for Target {
    fn platforms(&self) -> Vec<Platform> {
        self.platforms.clone()
    }

    fn missing(&self, blobs: &[Digest]) -> Result<BTreeSet<Digest>> {
        if blobs.is_empty() {
            return Ok(BTreeSet::new());
        }
        self.gathered();
        // The node checks its layers by itself, and `doctor` at once. Here it would take a minute.
        let missing = self.client.missing_blobs(blobs, false).map_err(failed)?;
        Ok(missing.into_iter().collect())
    }

    fn older_layers(&self) -> Vec<Digest> {
        if self.wants_whole_layers {
            return Vec::new();
        }
        let releases = self.gathered().iter();
        let variants = releases.flat_map(|release| &release.variants);
        let layers = variants.flat_map(|variant| variant.diff_ids.iter().copied());
        layers.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn chunks(&self, diff_id: &Digest) -> Result<Option<Vec<u8>>> {
        let response = self.client.blob_chunks(diff_id);
        let Some(response) = not_found_to_none(response)? else {
            return Ok(None);
        };
        let mut list = Vec::new();
        response.take(CHUNK_LIST_BYTES_MAX).read_to_end(&mut list)?;
        Ok(Some(list))
    }
}

impl DeployedImages {
    fn new(client: &Client, images: Vec<StackImage>) -> Self {
        let node = NodeSource::new(Client::new(client.host().clone()));
        Self { node, images }
    }

    /// Returns nothing if the node lacks the image's documents, and fails if a request does.
    fn variants(&self, name: &str) -> Result<Vec<ImageVariant>> {
        match variants(self, &name.parse()?) {
            Err(error) if error.kind == Kind::Invalid => Ok(Vec::new()),
            described => described,
        }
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
