//! Deploys a bundle step by step from the client, if its stack is too large for one request.
//!
//! Invariants: no image is loaded for a stack that the leader would refuse. The swarm is not changed
//! until the node has accepted the images and the signature, which also covers the stack.

mod secrets;

use super::Options;
use crate::service::{self, WaitOptions};
use crate::stack;
use crate::stack::deployment::{Definition, Deployment};
use skep_bundle::passphrase::Passphrase;
use skep_bundle::stack_file::StackFile;
use skep_client::Client;
use skep_client::filters::Filters;
use skep_compose::NAMESPACE_LABEL;
use skep_console::exit::{self, CliResult};
use skep_console::progress;
use skep_images::Digest;
use skep_images::bundle::Bundle;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Duration;

/// The longest wait for one service without the leader.
const WAIT_MAX: Duration = Duration::from_secs(1800);

pub(super) fn deploy(
    client: &Client,
    bundle: &Bundle,
    file: &StackFile,
    passphrase: Option<Passphrase>,
    options: &Options,
    wait: Option<&WaitOptions<'_>>,
) -> CliResult {
    let path = &options.path;
    let operand = options.stack.as_ref();
    let name = file.name(path, operand)?;
    let file_name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut specs = file.specs(&name)?;
    let is_named_by_file = operand.or(file.settings.stack.as_ref()).is_none();
    if is_named_by_file && client.inspect_stack(&name)?.services.is_empty() {
        warn_of_new_stack(client, &name)?;
    }
    let sealed_secrets = secrets::fill(
        client,
        bundle,
        file,
        &mut specs,
        passphrase,
        &options.passphrase,
    )?;
    let definition = Definition {
        stack: name,
        specs,
        sealed_secrets,
        // An unattended deploy has no operator to rename an edited file.
        rotates_files: true,
        source: format!("bundle {file_name}"),
        variables: skep_bundle::stack_file::recorded_uses(bundle.stack()?).unwrap_or_default(),
    };
    let stack_options = stack::Options {
        prunes: options.prunes.unwrap_or(file.settings.prune),
        rolls_back_on_failure: options
            .rolls_back_on_failure
            .unwrap_or(file.settings.rollback_on_failure),
        is_quiet: options.is_quiet,
        // The node has just loaded the images, and no registry is to stand in for them.
        resolve_image: stack::ResolveImage::Required,
        sends_registry_auth: false,
    };
    let deployment = Deployment::new(client, definition, stack_options)?;
    deployment.dry_run()?;
    upload_bundle(client, bundle, options.is_quiet)?;
    let accepted = deployment.run(wait)?;
    if let Some(wait) = wait.filter(|_| accepted.revision.is_none()) {
        for service in &accepted.services {
            wait_for_service(client, service, wait)?;
        }
    }
    Ok(())
}

/// A renamed file makes a second stack.
fn warn_of_new_stack(client: &Client, name: &str) -> CliResult {
    let services = client.services(&Filters::none())?;
    let stacks = services
        .iter()
        .filter_map(|service| service.spec.labels.get(NAMESPACE_LABEL));
    let stacks: BTreeSet<&str> = stacks.map(String::as_str).collect();
    if !stacks.is_empty() {
        exit::warn(&format!(
            "WARNING: the file's name makes {name} a new stack, beside {}: to update one of those, \
             rename the file, or create the bundle with --stack",
            Vec::from_iter(stacks).join(", ")
        ));
    }
    Ok(())
}

/// Waits for a service on which the leader gives no verdict. Ends the process after [`WAIT_MAX`].
fn wait_for_service(client: &Client, name: &str, wait: &WaitOptions<'_>) -> CliResult {
    let (_waiting, done) = mpsc::channel::<()>();
    let message = format!(
        "the bundle is deployed, but service {name} has not converged within {WAIT_MAX:?}: see \
         \"skep service ps {name}\""
    );
    std::thread::spawn(move || {
        if done.recv_timeout(WAIT_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
            exit::warn(&message);
            std::process::exit(1);
        }
    });
    service::wait(client, name, wait)
}

/// Uploads the layers that the node lacks, resuming any interrupted upload.
fn upload_bundle(client: &Client, bundle: &Bundle, is_quiet: bool) -> CliResult {
    let layers = bundle.kept_as();
    let blobs: Vec<Digest> = layers.values().copied().collect();
    let missing = client.missing_blobs(&blobs, true)?;
    let present: BTreeSet<Digest> = layers
        .into_iter()
        .filter(|(_, blob)| !missing.contains(blob))
        .map(|(layer, _)| layer)
        .collect();
    let (rest, _) = bundle.without(&present, &upload_offsets(client, &missing)?);
    progress::show(
        client.load_bundle(&bundle.digest()?, rest, is_quiet)?,
        is_quiet,
    )
}

/// Returns the partially uploaded layers and how many bytes the node has of each.
fn upload_offsets(client: &Client, missing: &[Digest]) -> CliResult<BTreeMap<Digest, u64>> {
    let offsets = client.begun_blobs(missing)?;
    let offsets = missing.iter().copied().zip(offsets);
    Ok(offsets.filter(|(_, bytes)| *bytes > 0).collect())
}
