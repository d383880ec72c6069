//! Runs `docker build` for each service that has `build`, once for each platform of the swarm.

use super::context::{self, DOCKERFILE};
use crate::args::command::Invocation;
use crate::client::context::config_directory;
use crate::commands::bundle::docker::{Docker, NoDocker};
use crate::commands::stack::Project;
use crate::output::exit::{self, CliResult, Exit};
use skep_control::compose::BuildRequest;
use skep_images::{Platform, Reference};
use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

/// The names that built images have in Docker, whose classic store keeps one platform for each.
pub(super) struct BuiltTags {
    images: BTreeSet<String>,
    /// Its variant has the image's own name.
    first: Option<Platform>,
}

impl BuiltTags {
    pub(super) fn has(&self, image: &str) -> bool {
        self.images.contains(image)
    }

    pub(super) fn tag_of(&self, image: &str, platform: &Platform) -> String {
        match image.parse::<Reference>() {
            Ok(name) if self.has(image) && self.first.as_ref() != Some(platform) => {
                format!(
                    "{}-{}{}",
                    name.tagged().familiar(),
                    platform.architecture,
                    platform.variant
                )
            }
            _ => image.to_owned(),
        }
    }
}

pub(super) fn run(
    inv: &Invocation,
    project: &Project,
    docker: &Result<Docker, NoDocker>,
    platforms: &[Platform],
) -> CliResult<BuiltTags> {
    let services = &project.loaded.stack.services;
    let requests = project.loaded.builds().iter();
    let requests = requests.filter_map(|(key, request)| Some((&services.get(key)?.image, request)));
    let requests: Vec<_> = requests.collect();
    let tags = BuiltTags {
        images: requests.iter().map(|(image, _)| (*image).clone()).collect(),
        first: platforms.first().cloned(),
    };
    if requests.is_empty() || inv.flags.bool("no-build") {
        return Ok(tags);
    }
    let docker = match docker {
        Ok(docker) if docker.can_build() => docker,
        Ok(node) => {
            return Err(cannot_build(
                &tags,
                &format!("{} is a skep node", node.host()),
            ));
        }
        Err(none) => return Err(cannot_build(&tags, &none.reason)),
    };
    for (image, request) in requests {
        for platform in platforms {
            let tag = tags.tag_of(image, platform);
            exit::warn(&format!("Building {tag} for {platform}"));
            let mut command = Command::new("docker");
            command.env("DOCKER_CONFIG", config_directory());
            // An attestation has the time of the build, so every build would restart the service.
            command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
            command.args(docker.global_flags(inv));
            command.args([
                "build",
                &format!("--platform={platform}"),
                &format!("--tag={tag}"),
            ]);
            command.args(&request.options);
            let hint = if platform.architecture == Platform::host().architecture {
                ""
            } else {
                ". If it says \"exec format error\", install QEMU's binfmt handlers for Docker."
            };
            build(command, request, project).map_err(|Exit { message, .. }| {
                format!(
                    "failed to build {tag} for {platform}, and nothing was changed: {message}{hint}"
                )
            })?;
        }
    }
    Ok(tags)
}

fn cannot_build(tags: &BuiltTags, reason: &str) -> Exit {
    Exit::failure(format!(
        "cannot build {}: {reason}: start Docker, or name it with DOCKER_HOST or a context",
        tags.images
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(", ")
    ))
}

/// Completes the command with the context and the Dockerfile, and runs it.
fn build(mut command: Command, request: &BuildRequest, project: &Project) -> CliResult {
    let directory = Path::new(&request.context);
    let is_local = directory.is_absolute();
    let stated = Some(request.dockerfile.as_str()).filter(|name| !name.is_empty());
    let dockerfile = directory.join(stated.unwrap_or("Dockerfile"));
    let filtered = if is_local {
        context::without_credentials(directory, &dockerfile, &project.dir)?
    } else {
        None
    };
    let inline = Some(request.inline_dockerfile.as_str()).filter(|text| !text.is_empty());
    match (&filtered, inline, stated) {
        (Some(_), ..) => command.args(["--file", DOCKERFILE, "-"]),
        (None, Some(_), _) => command.args(["--file", "-", "--", &request.context]),
        (None, None, Some(_)) if is_local => command.arg("--file").arg(&dockerfile).arg(directory),
        (None, None, Some(name)) => command.args(["--file", name, "--", &request.context]),
        (None, None, None) => command.args(["--", &request.context]),
    };
    command.stdin(Stdio::piped()).stdout(io::stderr());
    let mut child = command.spawn().map_err(|error| {
        format!("cannot run docker: {error}: install Docker's client, or use --no-build")
    })?;
    let written = match (child.stdin.take(), filtered, inline) {
        (Some(stdin), Some(filtered), _) => filtered.write(stdin, inline),
        (Some(mut stdin), None, Some(text)) => stdin.write_all(text.as_bytes()),
        _ => Ok(()),
    };
    let status = child.wait()?;
    match written {
        // EPIPE means that `docker build` exited early, and it prints its own error.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ if status.success() => Ok(()),
        _ => Err(Exit::failure(format!("docker build ended with {status}"))),
    }
}
