//! `start`, `stop` and `restart` of a container.
//!
//! The container's node stops and starts it, also without a leader. If it is the only container of a
//! project's service, the leader also records the service as stopped or started, so that these routes
//! and Compose's verbs undo each other, and a stop raises no alert.

use crate::http::request::Call;
use crate::http::response::{Reply, no_content};
use crate::swarm::{edit_service, stack_history};
use skep_backend::{Container, ContainerLifecycle, Peers, SwarmRequests};
use skep_base::error::{Error, Kind, Result};
use skep_model::stack::RevisionStatus;
use skep_model::{STACK_LABEL, ServiceSpec};
use std::time::{Duration, Instant};

const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
/// How long the container of a service that the leader has started may take to run.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn stop<B: ContainerLifecycle + Peers + SwarmRequests>(
    call: Call<B>,
) -> Result<Reply> {
    let grace = call.query.number("t")?;
    let container = call.node.container(call.param("id"), false).await?;
    call.node
        .container_stop(container.id.as_str(), call.query.text("signal"), grace)
        .await?;
    if let Some(service) = project_service(&container)
        && can_leader_restart(&call.node, &container).await
    {
        let stop_single = |spec: &mut ServiceSpec| {
            if spec.mode.replicas() == 1 {
                spec.stop();
            }
        };
        // The container stays stopped in any case, so a leader that is away fails nothing.
        if let Err(error) = edit_service(&call.node, service, stop_single).await {
            log::info!(
                "container {} is stopped, but its service is not marked so: {error}",
                container.name
            );
        }
    }
    Ok(no_content())
}

pub(super) async fn start<B: ContainerLifecycle + Peers + SwarmRequests>(
    mut call: Call<B>,
) -> Result<Reply> {
    // Old clients sent the mounts here. Without them, the container would write to its own layer.
    let settings: Option<serde_json::Map<String, serde_json::Value>> = call.optional_json().await?;
    if settings.is_some_and(|settings| !settings.is_empty()) {
        return Err(Error::invalid(
            "starting container with non-empty request body was deprecated since API v1.22 and \
             removed in v1.24: send HostConfig when you create the container",
        ));
    }
    let container = container_to_start(&call).await?;
    start_container(&call.node, &container).await?;
    Ok(no_content())
}

pub(super) async fn restart<B: ContainerLifecycle + Peers + SwarmRequests>(
    call: Call<B>,
) -> Result<Reply> {
    let grace = call.query.number("t")?;
    let container = container_to_start(&call).await?;
    if project_service(&container).is_some() && !container.state.status.is_running() {
        start_container(&call.node, &container).await?;
    } else {
        call.node
            .container_restart(container.id.as_str(), call.query.text("signal"), grace)
            .await?;
    }
    Ok(no_content())
}

/// Returns false if the container may have run on beside a release that has failed. The leader would
/// start a stopped service with that release's definition, if at all, so only the node stops it.
async fn can_leader_restart<B: Peers>(node: &B, container: &Container) -> bool {
    let Some(project) = container.create.config.labels.get(STACK_LABEL) else {
        return true;
    };
    let history = stack_history(node, project).await;
    history.is_ok_and(|history| {
        let current = history.current();
        current.is_none_or(|revision| revision.status != RevisionStatus::Failed)
    })
}

/// Another node may start only a project's container, which it could also start through the leader.
async fn container_to_start<B: ContainerLifecycle>(call: &Call<B>) -> Result<Container> {
    let container = call.node.container(call.param("id"), false).await?;
    if call.origin.is_node() && container.project.is_none() {
        return Err(Error::forbidden(format!(
            "container {} is on another node: send the request to that node's own socket",
            container.name
        )));
    }
    Ok(container)
}

/// Returns the ID of the service whose current lasting container this is.
fn project_service(container: &Container) -> Option<&str> {
    let project = container.project.as_ref()?;
    let service = container.create.config.labels.get(SERVICE_LABEL)?;
    (project.is_lasting && project.is_current).then_some(service)
}

async fn start_container<B: ContainerLifecycle + Peers + SwarmRequests>(
    node: &B,
    container: &Container,
) -> Result<()> {
    let id = container.id.as_str();
    let service = project_service(container).filter(|_| !container.state.status.is_running());
    let Some(service) = service else {
        return node.container_start(id).await;
    };
    // The leader is asked first, because this node may not have heard of a stop yet.
    let start_stopped = |spec: &mut ServiceSpec| {
        // A restore starts its services itself, once their data is whole.
        if spec.is_stopped() && !spec.is_stopped_for_restore() {
            spec.start();
            // Docker's own `start` does not ask whether the container's steps have completed.
            spec.task_template.restart();
        }
    };
    match edit_service(node, service, start_stopped).await {
        Ok(true) => wait_for_start(node, container).await,
        Ok(false) => node.container_start(id).await,
        Err(unasked) => node.container_start(id).await.map_err(|error| {
            if error.kind == Kind::Conflict {
                unasked.context(format!(
                    "only the leader can start the service of container {}",
                    container.name
                ))
            } else {
                error
            }
        }),
    }
}

/// Waits for the container of a service that the leader has just started.
async fn wait_for_start<B: ContainerLifecycle>(node: &B, stopped: &Container) -> Result<()> {
    let id = stopped.id.as_str();
    let began = Instant::now();
    loop {
        let current = node.container(id, false).await?;
        if current.state.started_at != stopped.state.started_at {
            return Ok(());
        }
        if current.name != stopped.name && !current.state.error.is_empty() {
            return Err(Error::internal(current.state.error));
        }
        if began.elapsed() > START_TIMEOUT {
            return Err(Error::unavailable(format!(
                "the service of container {} is started, but that container does not run yet: see \
                 \"skep compose ps -a\"",
                stopped.name
            )));
        }
        smol::Timer::after(POLL_INTERVAL).await;
    }
}
