//! Writes what an operation does as one line for each container that changes.

use super::*;
use skep_model::project::Verb;

/// Returns the lines for the changes in a transaction's report.
pub(super) fn of_containers(transaction: &Transaction<'_, '_>, verb: Verb) -> Vec<String> {
    let mut lines = Vec::new();
    for change in &transaction.report.changes {
        let before = transaction.before().service_named(&change.service);
        let after = transaction.state().service_named(&change.service);
        let Some(spec) = after.or(before).map(|service| &service.spec) else {
            continue;
        };
        let [had, has] = [before, after].map(|service| service.map_or(0, container_count));
        // The lines themselves show a new number of containers.
        let details = change.details.iter().map(String::as_str);
        let details: Vec<&str> = details
            .filter(|detail| !detail.starts_with(difference::REPLICAS))
            .collect();
        let mut details = (!details.is_empty()).then(|| details.join(", "));
        // A service that is scaled to 0 still gets a line for its own change.
        for slot in 1..=had.max(has).max(1) {
            let word = match change.action {
                ServiceAction::Keep => continue,
                ServiceAction::Create => "Creating",
                ServiceAction::Remove => "Removing",
                _ if had < slot && slot <= has => "Creating",
                _ if has < slot && slot <= had => "Removing",
                ServiceAction::Recreate => "Recreating",
                ServiceAction::Start => "Starting",
                ServiceAction::Restart => "Restarting",
                ServiceAction::Stop if verb == Verb::Kill => "Killing",
                ServiceAction::Stop => "Stopping",
                ServiceAction::Update if details.is_none() => continue,
                ServiceAction::Update => "Updating",
            };
            let mut line = format!("{word} {}", container_name(spec, slot, had.max(has)));
            line.extend(details.take().map(|details| format!(": {details}")));
            lines.push(line);
        }
    }
    lines
}

/// A global service and a job count as one, because their containers come and go.
fn container_count(service: &Service) -> u64 {
    let spec = &service.spec;
    match spec.mode.replicated {
        Some(_) => spec.stopped_replicas().unwrap_or(spec.mode.replicas()),
        None => 1,
    }
}

fn container_name(spec: &ServiceSpec, slot: u64, count: u64) -> String {
    match ComposeNames::of(&spec.name, &spec.labels) {
        Some(names) if count == 0 => format!("{}, which has no container", names.service),
        Some(names) if spec.mode.is_global() => format!("{} on each board", names.container(slot)),
        Some(names) => names.container(slot),
        None => format!("{}.{slot}", spec.name),
    }
}

/// Gives the report of a deploy or a rollback Compose's lines, if its stack is a project.
pub(super) fn reword_for_project(transaction: &mut Transaction<'_, '_>, stack: &str) {
    transaction.report.is_project = transaction.state().ways_back(stack).is_project;
    if transaction.report.is_project {
        transaction.report.actions = of_containers(transaction, Verb::Up);
    }
}
