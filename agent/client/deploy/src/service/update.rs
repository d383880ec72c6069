//! Reads a service's spec, changes it and writes it back. No function here waits for the tasks.

use super::document::SpecDocument;
use skep_client::Client;
use skep_client::routes::services::UpdateServiceOptions;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_model::ServiceMode;
use skep_types::service::Service;

/// A read-modify-write of a service's spec.
pub struct Update {
    /// The service as it was read. The update fails if its spec has changed since.
    pub read: Service<serde_json::Value>,
    pub document: SpecDocument,
}

impl Update {
    pub fn begin(client: &Client, name: &str) -> CliResult<Self> {
        let read = client.inspect_service_raw(name)?;
        let document = SpecDocument::decode(read.spec.clone())?;
        Ok(Self { read, document })
    }

    /// Sends the spec and prints the daemon's warnings.
    pub fn submit(&self, client: &Client, mut options: UpdateServiceOptions<'_>) -> CliResult {
        options.keeps_registry_auth = true;
        let response = client.update_service(&self.read, &self.document.to_json()?, options)?;
        for warning in response.warnings.iter().flatten() {
            notices::notify(warning.clone().into());
        }
        Ok(())
    }
}

pub fn scale(client: &Client, name: &str, count: u64) -> CliResult {
    let mut update = Update::begin(client, name)?;
    let Some(replicas) = replicas_mut(&mut update.document.spec.mode) else {
        return Err(Exit::failure(
            "scale can only be used with replicated or replicated-job mode",
        ));
    };
    *replicas = Some(count);
    update.submit(client, UpdateServiceOptions::default())
}

/// Replaces all tasks of a service, as `service update --force` does.
pub fn restart(client: &Client, name: &str) -> CliResult {
    let mut update = Update::begin(client, name)?;
    let task = &mut update.document.spec.task_template;
    task.force_update = task.force_update.wrapping_add(1);
    update.submit(client, UpdateServiceOptions::default())
}

/// Stops a service as `compose stop` does, without waiting for its tasks.
pub fn stop(client: &Client, name: &str) -> CliResult {
    let mut update = Update::begin(client, name)?;
    let spec = &mut update.document.spec;
    // An update without a change would still replace the spec that a rollback returns to.
    if spec.is_stopped() || spec.mode.replicated.is_some() && spec.mode.replicas() == 0 {
        return Ok(());
    }
    spec.stop();
    update.submit(client, UpdateServiceOptions::default())
}

/// Gives a stopped service the replicas that it had.
pub fn start(client: &Client, name: &str) -> CliResult {
    let mut update = Update::begin(client, name)?;
    let spec = &mut update.document.spec;
    if spec.is_stopped() {
        spec.start();
        update.submit(client, UpdateServiceOptions::default())
    } else if spec.mode.replicated.is_some() && spec.mode.replicas() == 0 {
        Err(Exit::failure(format!(
            "service {} is scaled to 0, and has no task to start: scale it up",
            spec.name
        )))
    } else {
        Ok(())
    }
}

/// Lets a service start on the data that is there now, and prints what that gives up. Returns false if it
/// has waited for none.
pub fn accept_data(client: &Client, name: &str) -> CliResult<bool> {
    let sentences = client.accept_data(name)?;
    let has_waited = !sentences.is_empty();
    sentences.into_iter().for_each(notices::note);
    Ok(has_waited)
}

pub fn roll_back(client: &Client, name: &str) -> CliResult {
    let options = UpdateServiceOptions {
        rolls_back: true,
        ..UpdateServiceOptions::default()
    };
    Update::begin(client, name)?.submit(client, options)
}

/// Returns the replica count, or a job's total completions. The global modes have neither.
pub fn replicas_mut(mode: &mut ServiceMode) -> Option<&mut Option<u64>> {
    match (&mut mode.replicated, &mut mode.replicated_job) {
        (Some(replicated), _) => Some(&mut replicated.replicas),
        (None, Some(job)) => Some(&mut job.total_completions),
        (None, None) => None,
    }
}
