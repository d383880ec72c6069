//! Has Docker build the image of each service that has `build`, once for each platform of the swarm.
//!
//! Invariants:
//! - What was built is what is shipped: each builder loads its result into Docker, under one
//!   of the [`ResultTags`].
//! - No local context has a fleet's credential.

mod bake;
mod context;
mod single;

use crate::docker::Docker;
use crate::images::ImagePolicy;
use crate::{Project, dependencies_first};
use context::Scratch;
use skep_compose::BuildRequest;
use skep_console::exit::{CliResult, Exit};
use skep_images::{Platform, Reference};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const CONTEXT_OPTION: &str = "--build-context=";
/// Begins an additional context that is the image of another service.
const SERVICE_PREFIX: &str = "service:";

/// When the image of a service with `build` is built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BuildPolicy {
    /// If the swarm lacks it.
    #[default]
    Missing,
    Always,
    Never,
    /// Never, and Docker's image replaces the swarm's.
    AsInDocker,
}

/// The names under which Docker keeps skep's builds.
#[derive(Clone, Copy)]
pub(crate) struct ResultTags<'a> {
    /// The platform whose results get the image's own name. Otherwise that name belongs to this
    /// computer's Compose.
    plain: Option<&'a Platform>,
}

impl<'a> ResultTags<'a> {
    pub(crate) fn new(docker: &'a dyn Docker, policy: &ImagePolicy) -> Self {
        let plain = docker.platform().filter(|_| policy.tags_own_names);
        Self { plain }
    }

    pub(crate) fn of(self, image: &str, platform: &Platform) -> String {
        match image.parse::<Reference>() {
            Ok(name) if self.plain != Some(platform) => {
                let name = name.tagged().familiar();
                format!("{name}-{}{}", platform.architecture, platform.variant)
            }
            _ => image.to_owned(),
        }
    }
}

/// The build of one service's image.
struct Job<'a> {
    service: &'a str,
    image: &'a str,
    /// False if it is built only because another job needs it.
    is_wanted: bool,
    /// A URL, or a directory without credentials.
    context: String,
    /// Absolute, unless the context is a URL.
    dockerfile: PathBuf,
    inline_dockerfile: Option<&'a str>,
    /// Options of `docker build`.
    options: Vec<String>,
    /// The services whose images it uses, by the names under which its Dockerfile has them.
    bases: BTreeMap<String, &'a str>,
}

/// Everything that one deploy builds.
struct Builds<'a> {
    docker: &'a dyn Docker,
    /// Each follows those that it needs.
    jobs: Vec<Job<'a>>,
    platforms: &'a [Platform],
    /// The variables that the builds' secrets are made of.
    variables: BTreeMap<&'a str, &'a str>,
    tags: ResultTags<'a>,
    scratch: Scratch,
}

/// Builds the `images`.
pub(crate) fn run(
    project: &Project,
    docker: Result<&dyn Docker, &str>,
    images: &BTreeSet<&String>,
    platforms: &[Platform],
    policy: &ImagePolicy,
) -> CliResult {
    let cannot_build = |reason: &str| {
        let images: Vec<&str> = images.iter().map(|image| image.as_str()).collect();
        format!(
            "cannot build {}: {reason}: start Docker, or name it with DOCKER_HOST or a context",
            images.join(", ")
        )
    };
    let docker = docker.map_err(cannot_build)?;
    let has_buildx = has_buildx(docker.client().map_err(|reason| cannot_build(&reason))?);
    let mut scratch = Scratch::create()?;
    let mut jobs = plan(project, images, &policy.services)?;
    for job in &mut jobs {
        job.options.extend_from_slice(&policy.build_options);
        scratch.filter_contexts(job, &project.dir)?;
    }
    let secrets = project.loaded.stack.secrets.values();
    let variables = secrets.map(|secret| &secret.environment);
    let variables = variables.filter_map(|variable| Some((&*variable.name, variable.value()?)));
    let builds = Builds {
        docker,
        jobs,
        platforms,
        variables: variables.collect(),
        tags: ResultTags::new(docker, policy),
        scratch,
    };
    match bake::Recipe::of(&builds).filter(|_| has_buildx) {
        Some(recipe) => recipe.run(&builds),
        None => single::run(&builds, has_buildx),
    }
}

fn has_buildx(mut client: Command) -> bool {
    let is_refused = std::env::var("DOCKER_BUILDKIT").is_ok_and(|value| value == "0");
    // Podman has a `buildx` too, which is only another name for its own builder.
    let mut is_dockers = || {
        let version = client.args(["buildx", "version"]).output();
        version
            .is_ok_and(|version| String::from_utf8_lossy(&version.stdout).contains("docker/buildx"))
    };
    !is_refused && is_dockers()
}

/// Returns a job for each of the `images` and for what they are built from, in the order of building.
fn plan<'a>(
    project: &'a Project,
    images: &BTreeSet<&String>,
    chosen: &BTreeSet<String>,
) -> CliResult<Vec<Job<'a>>> {
    let services = &project.loaded.stack.services;
    let builds = project.loaded.builds();
    let built = builds
        .keys()
        .filter_map(|key| Some((key.as_str(), services.get(key)?.image.as_str())));
    let built: BTreeMap<&str, &str> = built.collect();
    let wanted = wanted_services(&built, images, chosen);
    let mut open = wanted.clone();
    let mut jobs = BTreeMap::new();
    while let Some(service) = open.pop() {
        if !jobs.contains_key(service) {
            let mut job = Job::new(service, &builds[service], &built)?;
            job.is_wanted = wanted.contains(&service);
            open.extend(job.bases.values());
            jobs.insert(service, job);
        }
    }
    let needs = jobs.values().map(|job| {
        let bases = job.bases.values().map(|base| (*base).to_owned());
        (job.service.to_owned(), bases.collect())
    });
    let order = dependencies_first(&needs.collect());
    Ok(order
        .iter()
        .filter_map(|key| jobs.remove(key.as_str()))
        .collect())
}

/// Returns the services of `built` whose builds make the `images`. Of several that name one image, the
/// last to finish would get the name, so a service that is not `chosen` yields to one that is.
fn wanted_services<'a>(
    built: &BTreeMap<&'a str, &'a str>,
    images: &BTreeSet<&String>,
    chosen: &BTreeSet<String>,
) -> Vec<&'a str> {
    let mut wanted = Vec::new();
    for image in images {
        let namesakes = built
            .keys()
            .copied()
            .filter(|key| built[key] == image.as_str());
        let (own, others): (Vec<&str>, Vec<&str>) =
            namesakes.partition(|key| chosen.contains(*key));
        wanted.extend(if own.is_empty() { others } else { own });
    }
    wanted
}

impl<'a> Job<'a> {
    /// `built` has the image of each service with `build`.
    fn new(
        service: &'a str,
        request: &'a BuildRequest,
        built: &BTreeMap<&'a str, &'a str>,
    ) -> CliResult<Self> {
        let stated = Some(request.dockerfile.as_str()).filter(|name| !name.is_empty());
        let mut dockerfile = PathBuf::from(stated.unwrap_or("Dockerfile"));
        if Path::new(&request.context).is_absolute() {
            dockerfile = Path::new(&request.context).join(dockerfile);
        }
        let mut job = Self {
            service,
            image: built[service],
            is_wanted: false,
            context: request.context.clone(),
            dockerfile,
            inline_dockerfile: Some(request.inline_dockerfile.as_str())
                .filter(|text| !text.is_empty()),
            options: Vec::new(),
            bases: BTreeMap::new(),
        };
        job.find_bases(built);
        for option in &request.options {
            let context = option
                .strip_prefix(CONTEXT_OPTION)
                .and_then(|rest| rest.split_once('='));
            let Some((name, base)) = context
                .and_then(|(name, source)| Some((name, source.strip_prefix(SERVICE_PREFIX)?)))
            else {
                job.options.push(option.clone());
                continue;
            };
            if !built.contains_key(base) {
                return Err(Exit::failure(format!(
                    "services.{service}.build.additional_contexts: {base} is no active service with build"
                )));
            }
            job.bases.insert(name.to_owned(), base);
        }
        Ok(job)
    }

    /// Notes the images of other services that the Dockerfile starts from or copies from.
    fn find_bases(&mut self, built: &BTreeMap<&'a str, &'a str>) {
        let text = match self.inline_dockerfile {
            Some(text) => text.to_owned(),
            // Docker names a Dockerfile that it cannot read.
            None if self.dockerfile.is_absolute() => {
                let bytes = std::fs::read(&self.dockerfile).unwrap_or_default();
                skep_units::text::decode_marking(&bytes)
            }
            None => String::new(),
        };
        let named: Vec<Reference> = named_images(&text)
            .filter_map(|name| name.parse().ok())
            .map(Reference::tagged)
            .collect();
        for (service, image) in built.iter().filter(|(_, image)| **image != self.image) {
            if let Ok(name) = image.parse::<Reference>().map(Reference::tagged)
                && named.contains(&name)
            {
                // BuildKit looks a context up under this form of the name.
                self.bases.insert(
                    name.familiar().trim_end_matches(":latest").to_owned(),
                    *service,
                );
            }
        }
    }
}

/// Returns the words of a Dockerfile that may name an image.
fn named_images(dockerfile: &str) -> impl Iterator<Item = &str> {
    dockerfile.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        match words.next()?.to_uppercase().as_str() {
            "FROM" => words.find(|word| !word.starts_with("--")),
            "COPY" => words.find_map(|word| word.strip_prefix("--from=")),
            "ARG" => Some(words.next()?.split_once('=')?).map(|(_, default)| default),
            _ => None,
        }
    })
}

impl Builds<'_> {
    fn command(&self) -> CliResult<Command> {
        let mut command = self.docker.client()?;
        // An attestation has the time of the build, so every build would restart the service.
        command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
        let options = self.jobs.iter().flat_map(|job| &job.options);
        let secrets = options.filter(|option| option.starts_with("--secret="));
        for (_, name) in secrets.filter_map(|option| option.rsplit_once(",env=")) {
            command.envs(self.variables.get_key_value(name));
        }
        Ok(command)
    }

    /// Runs a build. `subject` names what it builds.
    fn execute(&self, mut command: Command, input: &str, subject: &str) -> CliResult {
        command.stdin(Stdio::piped()).stdout(io::stderr());
        let mut child = command.spawn().map_err(|error| {
            format!("cannot run docker: {error}: install Docker's client, or use --no-build")
        })?;
        if let Some(mut stdin) = child.stdin.take() {
            // It fails only if docker has exited, which prints its own error.
            let _ = stdin.write_all(input.as_bytes());
        }
        let status = child.wait()?;
        if status.success() {
            return Ok(());
        }
        let is_foreign = |platform| self.docker.platform() != Some(platform);
        let hint = if self.platforms.iter().any(is_foreign) {
            ". If it says \"exec format error\", install QEMU's binfmt handlers for Docker."
        } else {
            ""
        };
        Err(Exit::failure(format!(
            "failed to build {subject}, and nothing was changed: docker ended with {status}{hint}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_service_builds_its_image_without_its_namesakes() {
        let built = BTreeMap::from([("a", "app"), ("b", "app"), ("c", "other")]);
        let image = "app".to_owned();
        let wanted = |chosen: &str| {
            let chosen = BTreeSet::from([chosen.to_owned()]);
            wanted_services(&built, &BTreeSet::from([&image]), &chosen)
        };
        assert_eq!(wanted("a"), ["a"]);
        assert_eq!(wanted("without-build"), ["a", "b"]);
    }

    #[test]
    fn finds_the_images_of_a_dockerfile() {
        let text =
            "ARG BASE=one\nfrom --platform=x two AS stage\nRUN three\nCOPY --link --from=four a b";
        assert_eq!(
            named_images(text).collect::<Vec<_>>(),
            ["one", "two", "four"]
        );
    }
}
