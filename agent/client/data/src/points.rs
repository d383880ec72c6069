//! Lists and verifies a volume's restore points, and returns to one.

use crate::restore::handover;
use skep_client::Answer as _;
use skep_client::Client;
use skep_client::filters::Filters;
use skep_client::wait::Wait;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::prompt;
use skep_console::time::Timestamp;
use skep_model::STACK_LABEL;
use skep_model::data_report::describe_title;
use skep_model::data_restore::DataRestore;
use skep_model::replication::RestorePoint;
use skep_types::replication::{PointList, Restore, Restoring};
use std::time::Duration;

/// The leader gives a point up after ten minutes.
const POINT_WAIT: Duration = Duration::from_secs(660);

pub fn list(client: &Client, volume: &str) -> CliResult<PointList> {
    Ok(client.restore_points(volume)?)
}

pub fn changed_at(point: &RestorePoint) -> String {
    Timestamp::from(point.changed_at).local_rfc3339()
}

/// Has the nodes read every byte of the volume's points, and returns what is wrong with them.
pub fn verify(client: &Client, volume: &str) -> CliResult<Vec<String>> {
    notices::progress("Reading the restore points");
    let check = match client.verify_restore_points(volume) {
        Err(error) => return Ok(vec![format!("the restore points were not read: {error}")]),
        Ok(check) => check,
    };
    if check.intact > 0 {
        notices::note(format!("Restore points that are intact: {}", check.intact));
    }
    Ok(check.failures)
}

/// Sends the request once the leader can take it. It cannot while it makes a point, as just after a
/// deploy or a stop.
pub(crate) fn send(client: &Client, request: &Restore) -> CliResult<Restoring> {
    let mut obstacle = String::new();
    let waiting = Wait::begin().timeout(POINT_WAIT);
    let outcome = waiting.until(|wait| match client.restore_to_point(request) {
        Err(error) if error.status == Some(423) => {
            obstacle = error.message;
            wait.explain(&format!("Waiting: {obstacle}"));
            Ok(None)
        }
        result => Ok(Some(result?)),
    })?;
    outcome.or_fail(|| format!("nothing was restored, because {obstacle}: see `skep volume ps`"))
}

/// Prints what a restore would lose, prompts unless it is forced, and requests it.
pub fn begin(client: &Client, mut request: Restore, force: bool) -> CliResult<Restoring> {
    request.dry_run = true;
    let planned = send(client, &request)?;
    if let Some(revision) = planned.revision {
        notices::note(format!("The services will run revision {revision}."));
    }
    for (volume, point) in &planned.points {
        notices::note(format!(
            "The data in {} returns to point {} ({}), and loses the writes since {}.",
            describe_title(volume),
            point.label.name,
            point.label.cause,
            changed_at(point)
        ));
    }
    planned.notes.iter().cloned().for_each(notices::notify);
    warn_of_other_users(client, &request.stack, &planned);

    let question = "Its containers stop meanwhile, and its present state is kept. Are you sure you want to continue?";
    prompt::confirm(force, question)
        .map_err(|_| Exit::failure("nothing was restored: answer y, or use --force"))?;
    request.dry_run = false;
    // The user has agreed to this very revision.
    request.revision = planned.revision;
    send(client, &request)
}

/// Names the services outside a stack that lose their later writes with it.
fn warn_of_other_users(client: &Client, stack: &str, planned: &Restoring) {
    if stack.is_empty() {
        return;
    }
    let services = client
        .services(&Filters::none())
        .or_unchecked("which other services lose their later writes")
        .unwrap_or_default();
    let specs = services.iter().map(|service| &service.spec);
    for spec in specs.filter(|spec| spec.labels.get(STACK_LABEL).is_none_or(|own| own != stack)) {
        let mut mounts = spec.task_template.container_spec.mounts.iter();
        if let Some(mount) = mounts.find(|mount| planned.points.contains_key(&mount.source)) {
            notices::warn(format!(
                "service {} is not of project {stack}, but mounts volume {}, and so loses its later writes too",
                spec.name, mount.source
            ));
        }
    }
}

/// Waits until the data has its points' files, and the stack its revision. The leader goes on without this client.
pub fn follow(client: &Client, restoring: &Restoring) -> CliResult<DataRestore> {
    handover::wait_for_end(client, restoring.id)
}
