//! `POST /containers/prune`: removes the stopped containers that no task or project still needs.

use super::list::TASK_LABEL;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::swarm::stack_history;
use crate::time;
use skep_backend::{Container, ContainerLifecycle, ContainerStatus, Peers, RemoveOptions};
use skep_base::error::{Error, Kind, Result};
use skep_model::STACK_LABEL;
use skep_model::stack::RevisionStatus;
use skep_types::container::PruneResponse;
use std::collections::BTreeSet;

/// Removes stopped containers and reports the reclaimed space.
pub(super) async fn prune<B: ContainerLifecycle + Peers>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(&["until", "label", "label!"])?;
    let until = match filters.values("until") {
        [] => None,
        [one] => Some(time::parse_until(one, time::now())?),
        _ => return Err(Error::invalid("more than one until filter specified")),
    };
    let mut containers = call.node.containers(true).await;
    let running_names: BTreeSet<String> = containers
        .iter()
        .filter(|container| container.state.status.is_running())
        .filter_map(|container| Some(container.project.as_ref()?.compose_name.clone()))
        .collect();
    containers.retain(|container| {
        let labels = &container.create.config.labels;
        !container.state.status.is_running()
            && container.state.status != ContainerStatus::Restarting
            && !is_pending_task(container)
            && !is_awaiting_start(container, &running_names)
            && until.is_none_or(|until| container.created <= until)
            && filters.matches_labels("label", labels)
            && filters.excludes_labels("label!", labels)
    });
    let undecided = undecided_projects(&call.node, &containers).await;
    containers.retain(|container| {
        lasting_project(container).is_none_or(|project| !undecided.contains(project))
    });

    let mut report = PruneResponse::default();
    for container in containers {
        let options = RemoveOptions::default();
        match call
            .node
            .container_remove(container.id.as_str(), options)
            .await
        {
            Ok(()) => {
                report.space_reclaimed += container.size.map_or(0, |size| size.writable);
                report.containers_deleted.push(container.id.0);
            }
            // Another client has started or removed the container meanwhile.
            Err(error) if matches!(error.kind, Kind::NotFound | Kind::Conflict) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response::json(&report))
}

/// Returns true for a task's container that is created but still waits for a dependency, the task
/// it replaces, or its restart delay.
fn is_pending_task(container: &Container) -> bool {
    let is_task = container.create.config.labels.contains_key(TASK_LABEL);
    is_task && container.state.status == ContainerStatus::Created
}

/// Returns true for a lasting container in whose place no other runs on this node.
fn is_awaiting_start(container: &Container, running_names: &BTreeSet<String>) -> bool {
    let project = container.project.as_ref();
    project
        .is_some_and(|project| project.is_lasting && !running_names.contains(&project.compose_name))
}

/// Returns the project of a lasting container.
fn lasting_project(container: &Container) -> Option<&str> {
    let is_lasting = container.project.as_ref()?.is_lasting;
    let project = container.create.config.labels.get(STACK_LABEL)?;
    is_lasting.then_some(project)
}

/// Returns the containers' projects whose release has not become `deployed`. A rollback would return
/// to their replaced containers.
async fn undecided_projects<B: Peers>(node: &B, containers: &[Container]) -> BTreeSet<String> {
    let projects: BTreeSet<&str> = containers.iter().filter_map(lasting_project).collect();
    let mut undecided = BTreeSet::new();
    for project in projects {
        let is_decided = match stack_history(node, project).await {
            Ok(history) => history.current().is_none_or(|revision| {
                !matches!(
                    revision.status,
                    RevisionStatus::Deploying | RevisionStatus::Failed
                )
            }),
            // A container may have the only copy of its files, so it stays if the leader cannot say.
            Err(error) => {
                log::info!("the prune spares the containers of project {project}: {error}");
                false
            }
        };
        if !is_decided {
            undecided.insert(project.to_owned());
        }
    }
    undecided
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_waiting_to_start_is_not_pruned() {
        let mut container = Container::default();
        container.state.status = ContainerStatus::Created;
        assert!(!is_pending_task(&container), "a standalone container");
        let labels = &mut container.create.config.labels;
        labels.insert(TASK_LABEL.into(), String::new());
        assert!(is_pending_task(&container));
        container.state.status = ContainerStatus::Exited;
        assert!(!is_pending_task(&container), "history");
    }
}
