//! Chooses where each image of a project comes from: the swarm, this computer's Docker, or its
//! registry.
//!
//! Invariants:
//! - A copy that this computer once pulled never replaces a newer image of the swarm.
//! - An image that the owner may have built by hand is deployed, unless the swarm's was built after
//!   that got its name.

use crate::build::{self, BuildPolicy, ResultTags};
use crate::docker::{Docker, DockerImage};
use crate::incomplete::complete;
use crate::{Project, Selected};
use jiff::Timestamp;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_images::bundle::{ImageVariant, Source};
use skep_images::{Digest, Platform, Reference};
use skep_model::labels::UPDATE_LABEL;
use skep_types::bundle::LatestLoad;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The swarm that the images are for.
pub trait Fleet {
    /// Returns the platforms of its nodes, each once.
    fn node_platforms(&self) -> &[Platform];
    /// Returns the digest with which the project runs an image of its files.
    fn running(&self, image: &str) -> Option<Digest>;
    /// Returns true if the project runs an image of this one's repository, under any tag.
    fn runs_repository_of(&self, image: &str) -> bool;
    /// Returns what these names mean in the swarm, for those that were ever loaded.
    fn latest_loads(&self, images: &[&String]) -> CliResult<BTreeMap<String, LatestLoad>>;
    /// It may lack some of the images that the project runs.
    fn releases(&self) -> &[Release];
    /// Describes an image of the swarm, which the project need not run. Returns nothing if no node
    /// that is up has it.
    fn variants_of(&self, image: &str, digest: Digest) -> CliResult<Vec<ImageVariant>>;
}

/// The computer that the project is on.
pub trait Laptop {
    /// Returns its Docker, or why there is none.
    fn docker(&self) -> Result<&dyn Docker, &str>;
    fn registries(&self) -> CliResult<Rc<dyn Source>>;
    /// Returns true if the user wants nothing printed about pulls.
    fn is_quiet(&self) -> bool;
}

/// An image that the project runs now.
pub struct Release {
    /// With its digest.
    pub name: String,
    pub digest: Digest,
    pub variants: Vec<ImageVariant>,
}

/// The variants of one image that Docker has for the swarm, by their tags there.
type Variants = BTreeMap<String, DockerImage>;

/// When an image is pulled from its registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// If neither the swarm nor Docker has the image.
    #[default]
    Missing,
    Always,
    Never,
    /// Unless Docker has a newer image than the swarm. If the registry fails, the running image stays.
    Newer,
}

impl PullPolicy {
    /// Returns `None` for a value that is not about the registry alone.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "always" => Some(Self::Always),
            "missing" | "if_not_present" => Some(Self::Missing),
            "never" => Some(Self::Never),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct ImagePolicy {
    pub build: BuildPolicy,
    /// More options of `docker build`.
    pub build_options: Vec<String>,
    /// The keys of the services that the command is about. Where other services name the same image,
    /// the `build` of these makes it.
    pub services: BTreeSet<String>,
    /// A build for Docker's own platform gets the image's own name there.
    pub tags_own_names: bool,
    /// It overrides each service's `pull_policy`.
    pub pull: Option<PullPolicy>,
    /// For a service without `pull_policy`.
    pub default_pull: PullPolicy,
    /// The images that come from their registries under these digests, whatever their tags mean there.
    pub digests: BTreeMap<String, Digest>,
    /// Nothing is built, and no layer is read.
    pub is_dry_run: bool,
}

/// The images of a deploy, by their names in the project's files.
#[derive(Default)]
pub struct Chosen {
    /// Those that the swarm has.
    pub pins: BTreeMap<String, Digest>,
    /// Those for the bundle, each of which is in one of the sources.
    pub sent: Vec<String>,
    pub sources: Vec<Box<dyn Source>>,
    /// Why images cannot be had. Only a dry run goes on without them.
    pub failures: Vec<String>,
}

/// Under which names Docker may have an image.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    /// That of the project's files.
    Own,
    /// Those of [`ResultTags`].
    Results,
    Both,
}

/// How Docker has come by an image.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provenance {
    Pulled,
    /// The owner has built, loaded or tagged it.
    ByHand,
    /// Only its registry could tell, which does not answer.
    Unknown,
}

enum Origin {
    Swarm(Digest),
    Build,
    Docker(Variants),
    Registry(Selected),
}

pub fn choose(
    laptop: &dyn Laptop,
    project: &Project,
    fleet: &dyn Fleet,
    images: &BTreeSet<String>,
    policy: &ImagePolicy,
) -> CliResult<Chosen> {
    let chooser = Chooser {
        laptop,
        project,
        fleet,
        policy,
        loads: fleet.latest_loads(&images.iter().collect::<Vec<_>>())?,
    };
    let mut chosen = Chosen::default();
    let mut origins = BTreeMap::new();
    for image in images {
        match chooser.origin(image) {
            Err(failure) if policy.is_dry_run => {
                chosen.failures.push(failure.message);
                chosen
                    .pins
                    .extend(fleet.running(image).map(|digest| (image.clone(), digest)));
            }
            origin => drop(origins.insert(image, origin?)),
        }
    }
    let built = origins
        .iter()
        .filter(|(_, origin)| matches!(origin, Origin::Build));
    let built: BTreeSet<&String> = built.map(|(image, _)| *image).collect();
    if policy.is_dry_run {
        for image in &built {
            notices::note(format!(
                "Would build {image}, and recreate its services if it changes"
            ));
        }
    } else if !built.is_empty() {
        build::run(
            project,
            laptop.docker(),
            &built,
            fleet.node_platforms(),
            policy,
        )?;
    }
    let mut to_save: BTreeMap<&String, Variants> = BTreeMap::new();
    for (image, mut origin) in origins {
        if matches!(origin, Origin::Build) && !policy.is_dry_run {
            origin = chooser.built(image, Names::Results)?;
        }
        match origin {
            Origin::Swarm(digest) => {
                chosen.pins.insert(image.clone(), digest);
            }
            Origin::Build => chosen
                .pins
                .extend(fleet.running(image).map(|digest| (image.clone(), digest))),
            Origin::Docker(variants) => drop(to_save.insert(image, variants)),
            Origin::Registry(source) => {
                chosen.sent.push(image.clone());
                chosen.sources.push(Box::new(source));
            }
        }
    }
    if !to_save.is_empty()
        && let Ok(docker) = laptop.docker()
    {
        chosen
            .sent
            .extend(to_save.keys().map(|image| (*image).clone()));
        chosen
            .sources
            .extend(save(laptop, docker, &to_save, fleet.node_platforms())?);
    }
    Ok(chosen)
}

struct Chooser<'a> {
    laptop: &'a dyn Laptop,
    project: &'a Project,
    fleet: &'a dyn Fleet,
    policy: &'a ImagePolicy,
    loads: BTreeMap<String, LatestLoad>,
}

impl Chooser<'_> {
    fn origin(&self, image: &String) -> CliResult<Origin> {
        if self.policy.digests.contains_key(image) {
            return self.pull(image);
        }
        let services = &self.project.loaded.stack.services;
        let users = services
            .iter()
            .filter(|(_, service)| service.image == *image);
        let users: Vec<&String> = users.map(|(key, _)| key).collect();
        let is_built = users
            .iter()
            .any(|key| self.project.loaded.builds().contains_key(*key));
        let keys = users
            .iter()
            .filter_map(|key| self.project.loaded.client_keys().get(*key));
        let stated = keys
            .map(|keys| keys.pull_policy())
            .find(|text| !text.is_empty());
        let pull = self.pull_policy(image, stated);
        let held = self.held(image);
        // A registry would have a stranger's image under a name that skep has made up.
        let has_registry = !self.project.unnamed_images.contains(image);
        if !is_built {
            return self.without_build(image, pull, held);
        }
        let wants_build = stated == Some("build") && self.policy.pull.is_none();
        match self.policy.build {
            BuildPolicy::Always => return Ok(Origin::Build),
            BuildPolicy::Missing if wants_build => return Ok(Origin::Build),
            BuildPolicy::AsInDocker => match self.in_docker(image, Names::Both)? {
                variants if !variants.is_empty() => return self.of_docker(image, variants),
                _ if has_registry => return self.pull(image),
                _ => return Err(not_built(image, self.fleet.node_platforms())),
            },
            BuildPolicy::Missing | BuildPolicy::Never => {}
        }
        let may_build = self.policy.build == BuildPolicy::Missing;
        let wants_pull = pull == PullPolicy::Always || held.is_none() && pull != PullPolicy::Never;
        if has_registry && wants_pull {
            match self.pull(image) {
                Err(error) if may_build => {
                    notices::note(format!("{}: it is built instead", error.message))
                }
                pulled => return pulled,
            }
        } else if let Some(digest) = held {
            return Ok(Origin::Swarm(digest));
        }
        if may_build {
            Ok(Origin::Build)
        } else {
            self.built(image, Names::Both)
        }
    }

    fn pull_policy(&self, image: &str, stated: Option<&str>) -> PullPolicy {
        let of_file = stated.and_then(|text| match PullPolicy::parse(text) {
            // `compose pull` does not wait for the end of an interval.
            None if text != "build" && self.policy.default_pull == PullPolicy::Always => None,
            None => {
                if text != "build" && !self.is_watched(image) {
                    notices::warn(format!(
                        "pull_policy {text} counts as missing without x-skep-update, so \
                         {image} changes only with \"skep compose pull\""
                    ));
                }
                Some(PullPolicy::Missing)
            }
            parsed => parsed,
        });
        self.policy
            .pull
            .or(of_file)
            .unwrap_or(self.policy.default_pull)
    }

    /// Returns true if the leader is to ask the image's registry for newer ones.
    fn is_watched(&self, image: &str) -> bool {
        let mut services = self.project.loaded.stack.services.values();
        services.any(|service| {
            service.image == image && service.deploy.labels.0.contains_key(UPDATE_LABEL)
        })
    }

    /// Returns the image that a name means in the swarm, if a node has it.
    fn held(&self, image: &str) -> Option<Digest> {
        let running = self.fleet.running(image);
        match self.loads.get(image) {
            // That update may be another project's, or the owner may have rolled it back.
            Some(load) if load.is_update && running.is_some() => running,
            Some(load) if load.is_available || running == Some(load.digest) => Some(load.digest),
            // The project's image is an older one, so the name must come from its source again.
            Some(_) => None,
            None => running,
        }
    }

    fn without_build(
        &self,
        image: &String,
        pull: PullPolicy,
        held: Option<Digest>,
    ) -> CliResult<Origin> {
        if pull == PullPolicy::Always {
            return self.pull(image);
        }
        let variants = self.in_docker(image, Names::Own)?;
        if pull == PullPolicy::Newer {
            return self.newest(image, variants);
        }
        let is_updated = self.loads.get(image).is_some_and(|load| load.is_update);
        // The owner returns from a pinned version to a tag that the fleet follows. Its last image may be older.
        let is_unpinned = self.is_watched(image)
            && self.fleet.running(image).is_none()
            && self.fleet.runs_repository_of(image);
        match held {
            _ if is_unpinned && pull != PullPolicy::Never => self.pull(image),
            // Docker's image may be from before the update, and must not meet the data from after it.
            None if is_updated && pull != PullPolicy::Never => self.pull(image),
            Some(digest) => self.held_or_built_by_hand(image, variants, digest, pull),
            None if !variants.is_empty() => self.of_docker(image, variants),
            // A registry may have a stranger's image under the name of one that the owner has loaded.
            None if self.loads.contains_key(image) && self.fleet.running(image).is_some() => {
                Err(Exit::failure(format!(
                    "image {image}: no board that is up has what was last loaded under that name: \
                     switch that board on, load the image again, or give --pull always"
                )))
            }
            None if pull == PullPolicy::Never => Err(Exit::failure(format!(
                "neither the fleet nor Docker has the image {image}, and its pull policy is never: \
                 load it with \"skep load\""
            ))),
            None => self.pull(image),
        }
    }

    /// Chooses for [`PullPolicy::Newer`].
    fn newest(&self, image: &String, variants: Variants) -> CliResult<Origin> {
        let running = self.fleet.running(image);
        let has_digest = variants
            .values()
            .any(|variant| !variant.repo_digests.is_empty());
        let is_stale = match running {
            Some(digest)
                if has_digest
                    && !self.is_newer(image, &variants, digest)?
                    && self.same_release(image, &variants)?.is_none() =>
            {
                !self.differs(image, &variants, digest)?
                    || self.provenance(image, &variants) != Provenance::ByHand
            }
            _ => false,
        };
        if !variants.is_empty() && !is_stale {
            return self.of_docker(image, variants);
        }
        self.pull(image).or_else(|error| {
            let digest = running.ok_or(Exit::failure(&error.message))?;
            notices::warn(format!("the running image stays: {}", error.message));
            Ok(Origin::Swarm(digest))
        })
    }

    /// Chooses between the swarm's image with this `digest` and Docker's of the same name.
    fn held_or_built_by_hand(
        &self,
        image: &str,
        variants: Variants,
        digest: Digest,
        pull: PullPolicy,
    ) -> CliResult<Origin> {
        // This much is known without a request to the swarm or the registry.
        let is_download = || {
            !self.has_containerd_store() && self.provenance(image, &variants) == Provenance::Pulled
        };
        if variants.is_empty() || is_download() || !self.differs(image, &variants, digest)? {
            return Ok(Origin::Swarm(digest));
        }
        let provenance = match pull {
            // No registry may be asked, so Docker is the only source of the image.
            PullPolicy::Never => Provenance::ByHand,
            _ => self.provenance(image, &variants),
        };
        // Reproducible builds all have the same date, and an owner returns to an earlier build by
        // giving it the name again. What got the name before the swarm's image was built has been
        // replaced by someone else.
        let own = variants.values().filter_map(|variant| match provenance {
            Provenance::ByHand => variant.tagged_at(),
            Provenance::Unknown => variant.created.parse().ok(),
            Provenance::Pulled => None,
        });
        match own.max().zip(self.built_at(image, digest)?) {
            Some((own, theirs)) if own >= theirs => self.of_docker(image, variants),
            _ => Ok(Origin::Swarm(digest)),
        }
    }

    /// Returns true unless Docker's image is known to be the swarm's with this `digest`.
    fn differs(&self, image: &str, variants: &Variants, digest: Digest) -> CliResult<bool> {
        let held = self.fleet.variants_of(image, digest)?;
        let has_containerd_store = self.has_containerd_store();
        let is_held = |own: &DockerImage| {
            own.id == digest.to_string()
                || held.iter().any(|variant| {
                    own.id == variant.id.to_string()
                        || has_containerd_store && own.looks_like(variant)
                })
        };
        Ok(!variants.values().all(is_held))
    }

    fn has_containerd_store(&self) -> bool {
        self.laptop.docker().is_ok_and(Docker::has_containerd_store)
    }

    fn built(&self, image: &str, names: Names) -> CliResult<Origin> {
        match self.in_docker(image, names)? {
            variants if variants.is_empty() => Err(not_built(image, self.fleet.node_platforms())),
            variants => self.of_docker(image, variants),
        }
    }

    /// Returns nothing if Docker lacks the image, or if its registry would serve more of the nodes.
    fn in_docker(&self, image: &str, names: Names) -> CliResult<Variants> {
        let mut variants = Variants::new();
        let Ok(docker) = self.laptop.docker() else {
            return Ok(variants);
        };
        // The classic store finds an image by its digest, but saves it under another.
        if image.contains('@') && !docker.keeps_digests() {
            return Ok(variants);
        }
        let mut lacking = Vec::new();
        for platform in self.fleet.node_platforms() {
            let own = (names != Names::Results).then(|| image.to_owned());
            let result = (names != Names::Own)
                .then(|| ResultTags::new(docker, self.policy).of(image, platform));
            match find_variant(docker, own.into_iter().chain(result), platform)? {
                Some((tag, variant)) => drop(variants.insert(tag, variant)),
                None => lacking.push(platform.to_string()),
            }
        }
        if lacking.is_empty() || variants.is_empty() {
            return Ok(variants);
        }
        if names == Names::Own && self.provenance(image, &variants) != Provenance::ByHand {
            return Ok(Variants::new());
        }
        notices::warn(format!(
            "Docker has no image {image} for {}, so those boards cannot run it",
            lacking.join(" or ")
        ));
        Ok(variants)
    }

    /// containerd's store gives a digest also to an image that it has built, so there the registry says
    /// whether it knows that digest.
    fn provenance(&self, image: &str, variants: &Variants) -> Provenance {
        let repository = image
            .parse::<Reference>()
            .ok()
            .map(|name| name.repository());
        let names = variants.values().flat_map(|variant| &variant.repo_digests);
        let mut names = names.filter_map(|name| name.parse::<Reference>().ok());
        // A download that has got another repository's name is the owner's own choice.
        let Some(name) = names.find(|name| Some(name.repository()) == repository) else {
            return Provenance::ByHand;
        };
        if !self.has_containerd_store() {
            return Provenance::Pulled;
        }
        let find = || -> CliResult<_> { Ok(self.laptop.registries()?.find(&name)?) };
        match find() {
            Ok(Some(_)) => Provenance::Pulled,
            Ok(None) => Provenance::ByHand,
            Err(_) => Provenance::Unknown,
        }
    }

    /// Returns the digest under which the project runs Docker's image, if it does.
    fn same_release(&self, image: &str, variants: &Variants) -> CliResult<Option<Digest>> {
        let mut releases = self.fleet.releases().iter();
        if let Some(same) =
            releases.find(|release| is_same(release.digest, &release.variants, variants))
        {
            return Ok(Some(same.digest));
        }
        // The releases may be incomplete. Docker's copy of the running image may have another digest,
        // under which it would replace the containers.
        let Some(running) = self.fleet.running(image) else {
            return Ok(None);
        };
        let deployed = self.fleet.variants_of(image, running)?;
        Ok((!deployed.is_empty() && is_same(running, &deployed, variants)).then_some(running))
    }

    /// Docker would write out all layers of an image that the stack runs, only for them to be skipped.
    fn of_docker(&self, image: &str, variants: Variants) -> CliResult<Origin> {
        let is_tagged = |digest: &Digest| {
            let tagged = self.loads.get(image).map(|load| load.digest);
            // Otherwise the tag would go on meaning another image.
            tagged == Some(*digest)
        };
        let same = self.same_release(image, &variants)?.filter(is_tagged);
        Ok(same.map_or(Origin::Docker(variants), Origin::Swarm))
    }

    /// Returns when the swarm's image was built, if that is known.
    fn built_at(&self, image: &str, digest: Digest) -> CliResult<Option<Timestamp>> {
        let variants = self.fleet.variants_of(image, digest)?.into_iter();
        Ok(variants
            .filter_map(|variant| variant.created?.parse().ok())
            .max())
    }

    /// Returns true if Docker's image is known to have been built later than the swarm's.
    fn is_newer(&self, image: &str, variants: &Variants, digest: Digest) -> CliResult<bool> {
        let theirs = self.built_at(image, digest)?;
        let own = variants
            .values()
            .filter_map(|variant| variant.created.parse().ok());
        Ok(theirs.is_some() && own.max() > theirs)
    }

    /// Returns true if the name means this image in the swarm, which has it for all its nodes.
    fn has_whole(&self, image: &str, digest: Digest) -> CliResult<bool> {
        let load = self.loads.get(image);
        if !load.is_some_and(|load| load.digest == digest && load.is_available && !load.is_update) {
            return Ok(false);
        }
        let variants = self.fleet.variants_of(image, digest)?;
        let is_served = |platform: &Platform| {
            let mut own = variants.iter();
            own.any(|variant| platform.rank(&variant.platform).is_some())
        };
        Ok(self.fleet.node_platforms().iter().all(is_served))
    }

    fn pull(&self, image: &String) -> CliResult<Origin> {
        let mut source = Selected::empty(self.laptop.registries()?);
        let mut name = image.parse::<Reference>()?;
        name.digest = self.policy.digests.get(image).copied().or(name.digest);
        source.offer(image, &name.to_string())?;
        match source.find(&image.parse::<Reference>()?.tagged()) {
            Ok(Some(found)) if self.has_whole(image, found.digest)? => {
                Ok(Origin::Swarm(found.digest))
            }
            Ok(Some(_)) => {
                if !self.laptop.is_quiet() {
                    notices::note(format!("Taking from the registry: {image}"));
                }
                Ok(Origin::Registry(source))
            }
            Ok(None) => Err(Exit::failure(format!(
                "image {image}: its registry does not have it, or denies access: check the name, \
                 or run \"docker login\""
            ))),
            Err(error) => Err(Exit::failure(format!("image {image}: {error}"))),
        }
    }
}

/// Returns Docker's image for a platform, with its tag. Of two, it is the one that was tagged last.
fn find_variant(
    docker: &dyn Docker,
    tags: impl Iterator<Item = String>,
    platform: &Platform,
) -> CliResult<Option<(String, DockerImage)>> {
    let mut found = Vec::new();
    for tag in tags {
        let variant = docker.inspect(&tag, Some(platform))?;
        let variant = variant.filter(|variant| platform.rank(&variant.platform()).is_some());
        found.extend(variant.map(|variant| (tag, variant)));
    }
    Ok(found
        .into_iter()
        .max_by_key(|(_, variant)| variant.tagged_at()))
}

fn is_same(digest: Digest, deployed: &[ImageVariant], variants: &Variants) -> bool {
    let wanted: BTreeSet<_> = variants
        .values()
        .map(|variant| variant.id.clone())
        .collect();
    let deployed = deployed.iter().map(|variant| variant.id.to_string());
    wanted == deployed.collect() || wanted == BTreeSet::from([digest.to_string()])
}

fn not_built(image: &str, platforms: &[Platform]) -> Exit {
    let platforms: Vec<String> = platforms.iter().map(ToString::to_string).collect();
    Exit::failure(format!(
        "no Docker of this computer has the image {image} for {}: run this without --no-build, on a \
         Docker that can build for that platform",
        platforms.join(" or ")
    ))
}

/// Has Docker write the images to temporary files.
fn save(
    laptop: &dyn Laptop,
    docker: &dyn Docker,
    images: &BTreeMap<&String, Variants>,
    platforms: &[Platform],
) -> CliResult<Vec<Box<dyn Source>>> {
    let tags: Vec<_> = images
        .values()
        .flat_map(|variants| variants.keys().cloned())
        .collect();
    notices::note(format!("Taking from Docker: {}", tags.join(", ")));
    let mut sources: Vec<Box<dyn Source>> = Vec::new();
    for archive in docker.sources(&tags, platforms)? {
        let archive: Rc<dyn Source> = archive.into();
        for (image, variants) in images {
            for tag in variants.keys() {
                let mut selected = Selected::empty(complete(archive.clone(), tag, image, laptop)?);
                selected.offer(image, tag)?;
                sources.push(Box::new(selected));
            }
        }
    }
    Ok(sources)
}
