//! Deploys an order's release, starts its upgrade and its OS update, and rolls back. Each takes the route that an
//! admin's command takes, and so passes the same guards.

use super::SiteLeadership;
use super::facts::Snapshot;
use crate::bundles::{OwnSocket, Rollout, os_release};
use skep_base::boot_loop;
use skep_base::error::Result;
use skep_base::threads::unblock;
use skep_bundle::route;
use skep_control::engine::Request;
use skep_images::bundle::Bundle;
use skep_model::UpgradeSpec;
use skep_model::os::OsRelease;
use skep_model::site::{Blob, Deployment, Site};
use skep_model::stack::StackRequest;
use skep_site_control::Outcome;
use skep_types::bundle::{BundleOrigin, Cause, DeployRequest, Failure, Step};
use skep_types::os::OsUpload;
use std::fs::File;
use std::path::Path;

fn refusal(message: impl ToString) -> Failure {
    Failure::new(Cause::Refused, message.to_string())
}

/// Runs a job's requests on a thread.
async fn run(
    leadership: &SiteLeadership,
    name: String,
    job: impl FnOnce(&OwnSocket, &super::Blobs) -> Result<Outcome, Failure> + Send + 'static,
) -> Outcome {
    let Some(api) = leadership.api.clone() else {
        return Outcome::Refused("the leader's agent has no unix:// address in --host".to_owned());
    };
    if let Some(reason) = boot_loop::pause_of(&name).await {
        return Outcome::Unavailable(reason);
    }
    let _job = boot_loop::begin(&name).await;
    let blobs = leadership.blobs.clone();
    let result = unblock(move || job(&api, &blobs)).await;
    result.unwrap_or_else(|failure| match failure.cause {
        Cause::Unavailable => Outcome::Unavailable(failure.message),
        _ => Outcome::Refused(failure.message),
    })
}

pub(super) async fn deploy(leadership: &SiteLeadership, site: &Site, blob: Blob) -> Outcome {
    let deployment = site.order.deployment.clone().unwrap_or_default();
    let name = format!("the release {}", deployment.job.name);
    run(leadership, name, move |api, blobs| {
        let path = blobs.path(&blob.digest).map_err(refusal)?;
        send_bundle(api, &path, blob, deployment)
    })
    .await
}

fn send_bundle(
    api: &OwnSocket,
    path: &Path,
    blob: Blob,
    deployment: Deployment,
) -> Result<Outcome, Failure> {
    let is_delta = blob != deployment.bundle;
    let request = DeployRequest {
        file_name: deployment.job.name,
        stack: Some(deployment.stack),
        // An order is the whole wanted state, and nobody is there to undo a bad one.
        prune: Some(true),
        rollback_on_failure: Some(true),
        passphrases: deployment.passphrases,
        values: Some(deployment.values),
        secrets: deployment.secrets,
        origin: BundleOrigin::Order,
        until: Step::Accepted,
        is_quiet: true,
        ..DeployRequest::default()
    };
    // The whole bundle has the same stack, so its download would not cure a refusal of that.
    if is_delta {
        route::check(
            &api.client(),
            &Bundle::open(path, &[]).map_err(refusal)?,
            &request,
        )?;
    }
    match Rollout::start(api, path, request) {
        Ok(rollout) => {
            let revision = rollout
                .revision
                .ok_or_else(|| refusal("the stack has no service"))?;
            Ok(Outcome::Deployed { revision })
        }
        Err(failure) if is_delta && failure.cause == Cause::Refused => {
            log::warn!("this site needs more than a delta: {}", failure.message);
            Ok(Outcome::BaseMissing(blob))
        }
        Err(failure) => Err(failure),
    }
}

pub(super) async fn upgrade(leadership: &SiteLeadership, spec: UpgradeSpec) -> Outcome {
    let name = "the upload of an upgrade".to_owned();
    run(leadership, name, move |api, blobs| {
        if spec.archives.is_empty() {
            return Err(refusal(
                "no archive is for this site's boards: give one for each architecture",
            ));
        }
        for archive in &spec.archives {
            let path = blobs.path(&archive.digest).map_err(refusal)?;
            let file = File::open(path).map_err(refusal)?;
            api.client()
                .upload_release_archive(&archive.digest, Box::new(file))?;
        }
        api.client().start_upgrade(&spec)?;
        Ok(Outcome::Upgrading)
    })
    .await
}

pub(super) async fn update_os(leadership: &SiteLeadership, release: OsRelease) -> Outcome {
    let name = format!("the upload of the OS release {}", release.name);
    run(leadership, name, move |api, blobs| {
        let upload = OsUpload {
            release,
            ..OsUpload::default()
        };
        os_release::start(api, &upload, |digest| {
            let file = File::open(blobs.path(digest)?).map_err(|error| error.to_string())?;
            Ok(Box::new(file))
        })?;
        Ok(Outcome::Upgrading)
    })
    .await
}

pub(super) async fn roll_back(
    leadership: &SiteLeadership,
    snapshot: &Snapshot,
    revision: Option<u64>,
) {
    if let Err(error) = try_roll_back(leadership, snapshot, revision).await {
        log::error!("this site failed to roll back, and tries again: {error}");
    }
}

async fn try_roll_back(
    leadership: &SiteLeadership,
    snapshot: &Snapshot,
    revision: Option<u64>,
) -> Result<()> {
    if revision.is_some() {
        let deployment = snapshot.site.order.deployment.as_ref();
        let stack = deployment.map(|own| own.stack.clone()).unwrap_or_default();
        let request = StackRequest::Rollback { stack, revision };
        return leadership.stacks.change(request).await.map(drop);
    }
    // Volumes stay, as with `stack rm`.
    for service in snapshot.facts.services.keys().cloned() {
        let request = Request::ServiceRemove { service };
        leadership.engine.request(request).await?;
    }
    Ok(())
}
