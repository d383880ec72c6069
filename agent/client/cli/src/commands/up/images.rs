//! Chooses where each image of a project comes from: this computer's Docker, or else its registry.

use super::build::BuiltTags;
use super::target::{Release, Target};
use crate::commands::bundle::create::registry_login;
use crate::commands::bundle::docker::{Docker, DockerImage, NoDocker};
use crate::commands::bundle::selected::Selected;
use crate::output::exit::{self, CliResult, Exit};
use crate::sys;
use skep_http::Proxies;
use skep_images::Platform;
use skep_images::bundle::Source;
use skep_images::registry::{Registries, Remote};
use skep_types::system::Info;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The variants of one image that Docker has for the swarm, by their tags there.
type Variants = BTreeMap<String, DockerImage>;

/// Returns sources in which each of `images` is found where it should be. `unnamed` are built images
/// whose names skep has made up, so that a registry would have a stranger's under them.
pub(super) fn choose(
    images: &[String],
    built: &BuiltTags,
    unnamed: &[String],
    docker: &Result<Docker, NoDocker>,
    target: &Target,
) -> CliResult<Vec<Box<dyn Source>>> {
    if let Err(NoDocker {
        reason,
        is_surprising: true,
    }) = docker
    {
        exit::warn(&format!(
            "WARNING: images are taken from their registries alone: {reason}"
        ));
    }
    let mut unchanged = Selected::empty(target.deployed.clone());
    let mut to_save: BTreeMap<&String, Variants> = BTreeMap::new();
    let mut to_pull = Vec::new();
    for image in images {
        let variants = match docker {
            Ok(docker) => find_variants(docker, image, built, &target.platforms)?,
            Err(_) => Variants::new(),
        };
        if variants.is_empty() {
            to_pull.push(image);
        } else if let Some(release) = target
            .releases
            .iter()
            .find(|release| is_same(release, &variants))
        {
            // Docker would write out all its layers, only for them to be skipped.
            unchanged.offer(image, &release.name)?;
        } else {
            to_save.insert(image, variants);
        }
    }
    check_built(&to_pull, unnamed, &target.platforms)?;
    let mut sources: Vec<Box<dyn Source>> = vec![Box::new(unchanged)];
    if let Ok(docker) = docker {
        sources.extend(save(docker, &to_save, &target.platforms)?);
    }
    if !to_pull.is_empty() {
        let names: Vec<_> = to_pull.iter().map(|image| image.as_str()).collect();
        exit::warn(&format!("Taking from the registry: {}", names.join(", ")));
        let registry = Remote::new(registries(target)?, &registry_login);
        sources.push(Box::new(Selected::new(Box::new(registry), to_pull)?));
    }
    Ok(sources)
}

/// Returns nothing if Docker lacks the image, or if its registry would serve more of the nodes.
fn find_variants(
    docker: &Docker,
    image: &str,
    built: &BuiltTags,
    platforms: &[Platform],
) -> CliResult<Variants> {
    let mut variants = Variants::new();
    let mut lacking = Vec::new();
    for platform in platforms {
        let tag = built.tag_of(image, platform);
        let found = docker.inspect(&tag, Some(platform))?;
        match found.filter(|found| platform.rank(&found.platform()).is_some()) {
            Some(found) => drop(variants.insert(tag, found)),
            None => lacking.push(platform.to_string()),
        }
    }
    if lacking.is_empty() || variants.is_empty() {
        return Ok(variants);
    }
    if variants
        .values()
        .any(|found| !found.repo_digests.is_empty())
        && !built.has(image)
    {
        return Ok(Variants::new());
    }
    exit::warn(&format!(
        "WARNING: Docker has no image {image} for {}, so those nodes cannot run it",
        lacking.join(" or ")
    ));
    Ok(variants)
}

fn is_same(release: &Release, variants: &Variants) -> bool {
    let wanted: BTreeSet<_> = variants
        .values()
        .map(|variant| variant.id.clone())
        .collect();
    let deployed = release
        .variants
        .iter()
        .map(|variant| variant.id.to_string());
    wanted == deployed.collect() || wanted == BTreeSet::from([release.digest.to_string()])
}

fn check_built(to_pull: &[&String], unnamed: &[String], platforms: &[Platform]) -> CliResult {
    let missing = unnamed.iter().filter(|image| to_pull.contains(image));
    let missing: Vec<_> = missing.map(String::as_str).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Exit::failure(format!(
        "no Docker of this computer has the image {} for {}: run this without --no-build, on a Docker \
         that can build for that platform",
        missing.join(" or "),
        platforms
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" or ")
    )))
}

/// Has Docker write the images to temporary files.
fn save(
    docker: &Docker,
    images: &BTreeMap<&String, Variants>,
    platforms: &[Platform],
) -> CliResult<Vec<Box<dyn Source>>> {
    let tags: Vec<_> = images
        .values()
        .flat_map(|variants| variants.keys().cloned())
        .collect();
    if tags.is_empty() {
        return Ok(Vec::new());
    }
    exit::warn(&format!("Taking from Docker: {}", tags.join(", ")));
    let beside = sys::temp_dir().join("bundle").display().to_string();
    let mut sources: Vec<Box<dyn Source>> = Vec::new();
    for archive in docker.sources(&tags, platforms, &beside)? {
        let archive: Rc<dyn Source> = archive.into();
        for (image, variants) in images {
            for tag in variants.keys() {
                let mut selected = Selected::empty(archive.clone());
                selected.offer(image, tag)?;
                sources.push(Box::new(selected));
            }
        }
    }
    Ok(sources)
}

/// Returns the node's own settings, so that an image's name means here what it means there.
fn registries(target: &Target) -> CliResult<Registries> {
    let config = target.client.get_as::<Info>("/info")?.registry_config;
    let named = config
        .index_configs
        .into_values()
        .filter(|index| !index.secure);
    let insecure: Vec<_> = named
        .map(|index| index.name)
        .chain(config.insecure_registry_cidrs)
        .collect();
    let registries = Registries::new(&config.mirrors, &insecure)?;
    Ok(registries.with_proxies(Proxies::from_environment()))
}
