//! Moves a project from Docker: before a service is created, the swarm gets the volumes, images and
//! external networks that the Docker daemon of one of its boards has for it.
//!
//! A deploy and its dry run find the same [`Move`], which changes nothing until it is carried out.
//!
//! Invariants:
//! - Docker's own copies stay as they are.
//! - No service starts on data that a container of Docker's still writes to.

mod containers;
mod networks;
mod survey;
mod volumes;

use super::obstacles::Obstacles;
use super::target::Target;
use super::{Options, specs};
use crate::look::go_on_without;
use crate::names::full_name;
use crate::swarm;
use networks::NetworkCopy;
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::progress;
use skep_images::Digest;
use skep_model::labels::IMAGE_LABEL;
use skep_model::{ComposeNames, Mount, PortConfig, STACK_LABEL, ServiceSpec, is_one_off};
use skep_project::Project;
use skep_project::build::BuildPolicy;
use skep_project::images::{Fleet as _, PullPolicy};
use skep_types::bundle::BundleOrigin;
use skep_types::local_docker::{DockerQuery, DockerService};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use survey::{Source, survey};
use volumes::VolumeCopy;

/// What the swarm is to get from Docker.
#[derive(Default)]
pub(super) struct Move {
    volumes: Vec<VolumeCopy>,
    /// By their names.
    images: BTreeMap<String, Rc<Source>>,
    networks: Vec<NetworkCopy>,
    /// The external networks that the swarm lacks, also those that Docker cannot supply.
    missing_networks: Vec<String>,
    /// The published ports that containers of Docker's have.
    taken_ports: BTreeSet<u32>,
}

impl Move {
    /// Finds what Docker has for those of the `services` that the swarm lacks, or that are stopped,
    /// and for the external networks of all.
    pub(super) fn find(
        project: &Project,
        target: &Target,
        services: &BTreeSet<String>,
        options: &Options,
        obstacles: &mut Obstacles,
    ) -> CliResult<Self> {
        let client = &target.client;
        let missing_networks = networks::missing(project, target, services)?;
        let mut idle = specs(project, &target.stack)?;
        // Docker may have taken the data over while a service was stopped.
        idle.retain(|spec| {
            let deployed = target.service(&spec.name);
            services.contains(&spec.name)
                && deployed.is_none_or(|service| service.spec.is_stopped())
        });
        if idle.is_empty() && missing_networks.is_empty() {
            return Ok(Self::default());
        }
        let mounts: Vec<&Mount> = idle
            .iter()
            .flat_map(|spec| &spec.task_template.container_spec.mounts)
            .collect();
        let ports: Vec<PortConfig> = idle.iter().flat_map(published_ports).collect();
        let new = idle
            .iter()
            .filter(|spec| target.service(&spec.name).is_none());
        let query = DockerQuery {
            project: target.stack.clone(),
            volumes: named_volumes(&mounts),
            services: new.clone().filter_map(anonymous_mounts).collect(),
            images: wanted_images(new, target, options)?,
            networks: missing_networks.clone(),
            ports: ports.iter().map(|port| port.published_port).collect(),
        };
        let context = options.computer.docker_context.as_deref();
        let sources = survey(client, context, &target.nodes, &query, obstacles)?;
        let volumes = volumes::choose(client, &sources, obstacles)?;
        let needs = containers::Needs {
            mounts: &mounts,
            copies: &volumes,
            ports: &ports,
            is_only_board: target.nodes.len() <= 1,
        };
        let mut taken_ports = BTreeSet::new();
        for source in &sources {
            taken_ports.extend(containers::check(source, &needs, obstacles));
            containers::warn_of_leftovers(source, obstacles);
        }
        Ok(Self {
            images: choose_images(&sources, &query.images, &volumes),
            networks: networks::choose(&sources, &missing_networks, obstacles),
            volumes,
            missing_networks,
            taken_ports,
        })
    }

    pub(super) fn volumes(&self) -> BTreeSet<String> {
        let copies = self.volumes.iter();
        copies.map(|copy| copy.volume.name.clone()).collect()
    }

    /// Prints what the move would do, and returns the images that it would copy.
    pub(super) fn describe(&self) -> BTreeSet<String> {
        for copy in &self.volumes {
            notices::note(format!("Would copy {copy}"));
        }
        for (image, source) in &self.images {
            notices::note(format!("Would copy {}", describe_image(image, source)));
        }
        for copy in &self.networks {
            notices::note(format!("Would create {copy}"));
        }
        self.images.keys().cloned().collect()
    }

    /// Takes from a dry run's project what the leader would refuse before the move, and would thus
    /// hide its other findings: the ports that Docker has, and the need for a network.
    pub(super) fn assume_done(&self, project: &mut Project, target: &Target) {
        let stack = &mut project.loaded.stack;
        for network in stack.networks.values_mut() {
            if self.missing_networks.contains(&network.name) {
                network.external.is_external = false;
            }
        }
        for (key, service) in &mut stack.services {
            let deployed = target.service(&full_name(&target.stack, key));
            if deployed.is_none_or(|service| service.spec.is_stopped()) {
                let is_taken = |port: u64| {
                    self.taken_ports
                        .iter()
                        .any(|taken| u64::from(*taken) == port)
                };
                service.ports.0.retain(|port| !is_taken(port.published));
            }
        }
    }

    /// Returns the images that Docker could not hand over, with their digests in their registries.
    pub(super) fn carry_out(&self, client: &Client) -> CliResult<BTreeMap<String, Digest>> {
        for copy in &self.volumes {
            notices::progress(format!("Copying {copy}"));
            copy.carry_out(client)?;
        }
        let mut left = BTreeMap::new();
        for (image, source) in &self.images {
            notices::progress(format!("Copying {}", describe_image(image, source)));
            left.extend(copy_image(source, image)?.map(|digest| (image.clone(), digest)));
        }
        for copy in &self.networks {
            notices::note(format!("Creating {copy}"));
            copy.carry_out(client)?;
        }
        Ok(left)
    }
}

/// Refuses to start a stopped service whose data Docker has taken over meanwhile.
pub fn check_before_start(
    client: &Client,
    docker_context: Option<&str>,
    spec: &ServiceSpec,
) -> CliResult {
    let all = spec.task_template.container_spec.mounts.iter();
    let mounts: Vec<&Mount> = all.filter(|mount| !mount.read_only).collect();
    let Some(stack) = spec.labels.get(STACK_LABEL).filter(|_| !mounts.is_empty()) else {
        return Ok(());
    };
    let query = DockerQuery {
        project: stack.clone(),
        volumes: named_volumes(&mounts),
        ..DockerQuery::default()
    };
    let mut obstacles = Obstacles::default();
    let nodes = swarm::nodes(client)?;
    let needs = containers::Needs {
        mounts: &mounts,
        ..containers::Needs::default()
    };
    for source in survey(client, docker_context, &nodes, &query, &mut obstacles)? {
        containers::check(&source, &needs, &mut obstacles);
        for volume in &source.survey.volumes {
            volumes::check_unchanged(&source, volume, &mut obstacles);
        }
    }
    obstacles.refuse()
}

fn named_volumes(mounts: &[&Mount]) -> Vec<String> {
    let named = mounts.iter().filter(|mount| {
        mount.kind == "volume" && !mount.source.is_empty() && !mount.source.contains("{{")
    });
    let names: BTreeSet<String> = named.map(|mount| mount.source.clone()).collect();
    names.into_iter().collect()
}

/// Returns `None` for a service whose containers keep no anonymous volumes.
fn anonymous_mounts(spec: &ServiceSpec) -> Option<DockerService> {
    let names = ComposeNames::of(&spec.name, &spec.labels).filter(|_| !is_one_off(&spec.labels))?;
    let container = &spec.task_template.container_spec;
    let targets = |is_anonymous: bool| {
        let mounts = container.mounts.iter();
        let chosen = mounts
            .filter(|mount| (mount.kind == "volume" && mount.source.is_empty()) == is_anonymous);
        chosen.map(|mount| mount.target.clone()).collect()
    };
    Some(DockerService {
        key: names.service.to_owned(),
        full_name: spec.name.clone(),
        image: spec
            .labels
            .get(IMAGE_LABEL)
            .unwrap_or(&container.image)
            .clone(),
        anonymous_targets: targets(true),
        other_targets: targets(false),
    })
}

fn published_ports(spec: &ServiceSpec) -> impl Iterator<Item = PortConfig> {
    let ports = spec
        .endpoint_spec
        .iter()
        .flat_map(|endpoint| &endpoint.ports);
    ports.map(|port| port.clone().filled_in(&spec.labels))
}

/// Returns the images that the swarm lacks, unless the owner wants new ones.
fn wanted_images<'a>(
    new: impl Iterator<Item = &'a ServiceSpec>,
    target: &Target,
    options: &Options,
) -> CliResult<Vec<String>> {
    let policy = &options.images;
    // `skep up` has its own rule for images.
    if options.origin != BundleOrigin::Compose
        || policy.pull == Some(PullPolicy::Always)
        || policy.build == BuildPolicy::Always
    {
        return Ok(Vec::new());
    }
    let names = new.filter_map(|spec| spec.labels.get(IMAGE_LABEL));
    // An archive of Docker's does not keep the digest that such a name demands.
    let names: BTreeSet<&String> = names.filter(|name| !name.contains('@')).collect();
    let names: Vec<&String> = names.into_iter().collect();
    let loads = target.latest_loads(&names)?;
    let missing = names.into_iter().filter(|name| !loads.contains_key(*name));
    Ok(missing.cloned().collect())
}

fn choose_images(
    sources: &[Rc<Source>],
    wanted: &[String],
    volumes: &[VolumeCopy],
) -> BTreeMap<String, Rc<Source>> {
    let mut chosen = BTreeMap::new();
    let stopped = volumes.iter().find(|copy| copy.source.survey.is_stopped);
    for image in wanted {
        let holders = sources
            .iter()
            .filter(|source| source.survey.images.contains(image));
        // The image that has run on the data is the one that can open it.
        match holders.max_by_key(|source| (source.survey.volumes.len(), source.is_reached)) {
            Some(source) => drop(chosen.insert(image.clone(), source.clone())),
            None => {
                if let Some(copy) = stopped {
                    go_on_without(
                        &format!(
                            "image {image} may be another version than the one that has run on the data"
                        ),
                        &format!(
                            "Docker on {} does not run, so its images are not copied",
                            copy.source.hostname
                        ),
                    );
                }
            }
        }
    }
    chosen
}

fn describe_image(image: &str, source: &Source) -> String {
    format!("image {image} from Docker on {}", source.hostname)
}

/// With containerd's store, Docker runs images that it cannot save whole. If a copy fails, this
/// returns the digest under which the registry has the same image. Without one the deploy ends,
/// because another version of the image may migrate the data.
fn copy_image(source: &Source, image: &str) -> CliResult<Option<Digest>> {
    let response = source.client.copy_docker_image(&source.socket, image);
    let loaded = response
        .map_err(Exit::from)
        .and_then(|lines| progress::show_on_stderr(lines, true));
    let Err(error) = loaded else {
        return Ok(None);
    };
    let failure = format!("failed to copy {}", describe_image(image, source));
    let digest = source.survey.image_digests.get(image);
    let Some(digest) = digest.and_then(|digest| digest.parse().ok()) else {
        return Err(Exit::failure(format!(
            "{failure}, so nothing was deployed: {}: deploy again, or take a new image with --pull \
             always or --build",
            error.message
        )));
    };
    go_on_without(
        &format!("{failure}, so the same version is taken from its registry"),
        &error.message,
    );
    Ok(Some(digest))
}
