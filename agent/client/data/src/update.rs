//! Takes one step of an automatic update, in the process that the leader starts for it.

use crate::{leader_job, points};
use skep_bundle::specs::Prefetch;
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::{CliResult, Exit};
use skep_console::progress;
use skep_deploy::sources::node_registries;
use skep_deploy::stale::{Depth, TagCheck};
use skep_images::{Kind, Reference};

use skep_model::updates::{ImageSource, Sighting, UpdateAnswer, UpdateWork};
use skep_registry::{Login, RegistryFailure};
use skep_types::replication::Restore;
use skep_types::updates::UpdateJob;
use std::collections::BTreeSet;

/// Reads its job from standard input, and prints the answer.
pub fn run() -> CliResult {
    leader_job::serve(|job: UpdateJob| {
        let client = Client::new(Host::Unix(job.socket));
        let answer = work(&client, &job.project, job.work);
        answer.unwrap_or_else(|Exit { message, .. }| UpdateAnswer::failed(message))
    })
}

fn work(client: &Client, project: &str, work: UpdateWork) -> CliResult<UpdateAnswer> {
    match work {
        UpdateWork::Check {
            source,
            running,
            known,
            will_pull,
        } => {
            let depth = if will_pull {
                Depth::Manifest
            } else {
                Depth::Digest
            };
            return check(client, &source, running, known, depth);
        }
        UpdateWork::Fetch {
            source,
            digest,
            boards,
        } => fetch(client, &source, &digest, &boards)?,
        UpdateWork::ReturnToPoint { revision, point } => {
            if point.is_empty() {
                return Err(Exit::failure("the update's restore point is not recorded"));
            }
            let request = Restore {
                stack: project.to_owned(),
                revision: Some(revision),
                point,

                keeps_files: true,
                ..Restore::default()
            };
            points::follow(client, &points::send(client, &request)?)?;
        }
    }
    Ok(UpdateAnswer::Done)
}

/// Returns the service's credentials, unless they are for the registry of an earlier image.
fn login_for(source: &ImageSource, name: &Reference) -> Option<Login> {
    let login: Login = serde_json::from_str(source.login.as_ref()?).ok()?;
    login.is_for(&name.domain).then_some(login)
}

fn check(
    client: &Client,
    source: &ImageSource,
    running: String,
    known: Option<Sighting>,
    depth: Depth,
) -> CliResult<UpdateAnswer> {
    let name = source.name.parse::<Reference>()?.tagged();
    let unpinned = || Exit::failure("its service has no digest: deploy it with `skep compose up`");
    let check = TagCheck {
        client,
        registries: &node_registries(&client.info()?)?,
        login: login_for(source, &name),
        name: &name,
        running: running.parse().map_err(|_| unpinned())?,
    };
    let sight = || {
        let latest = check.latest()?;
        // The manifest of that digest has been read once, and must not cost another pull.
        if let Some(known) = known.filter(|known| known.latest == latest.to_string()) {
            return Ok(known);
        }
        let difference = check.compare(latest, depth)?;
        Ok::<_, RegistryFailure>(Sighting {
            tag: name.to_string(),
            running,
            latest: latest.to_string(),
            is_newer: difference.is_other_image,
            changed_volumes: difference.volumes,
            drawback: difference.drawback,
        })
    };
    Ok(match sight() {
        Ok(sighting) => UpdateAnswer::Sighted(sighting),
        Err(failure) => UpdateAnswer::Failed {
            is_passing: failure.error.kind == Kind::Internal,
            retry_after_ms: failure.retry_after.map_or(0, |wait| wait.as_secs() * 1_000),
            message: failure.error.message,
        },
    })
}

fn fetch(
    client: &Client,
    source: &ImageSource,
    digest: &str,
    boards: &BTreeSet<Vec<String>>,
) -> CliResult {
    let login = login_for(source, &source.name.parse()?).map(|login| login.to_header());
    let image = format!("{}@{digest}", source.name);
    for constraints in boards {
        let wanted = Prefetch {
            image: &image,
            constraints: constraints.iter().map(String::as_str).collect(),
        };
        let lines = client.prefetch_image_as(&wanted, login.as_deref())?;
        progress::show_on_stderr(lines, true)?;
    }
    Ok(())
}
