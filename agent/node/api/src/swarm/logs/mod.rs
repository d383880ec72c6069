//! Service and task logs, merged from containers on all nodes.
//!
//! The leader lists the containers. The node that received the request reads and merges their logs,
//! so following continues if the leader is lost.
//!
//! Invariant: the number of buffered lines is bounded, however many tasks write. Removed containers
//! are skipped. An unreachable node is reported at the end and does not block the other logs.

mod merge;
mod source;

use super::read_state;
use crate::containers::log_query;
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::http::stdcopy::{LogStyle, log_reply};
use crate::proxy;
use hyper::Method;
use serde::{Deserialize, Serialize};
use skep_backend::{ContainerStdio, Peers, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::{ApiError, View};
use skep_model::{Labels, NodeId, Task, TaskState};
use std::collections::BTreeSet;

/// Maximum containers whose logs are merged, newest tasks of each slot first. Each costs a stream
/// to its node. Use `docker service logs TASK` for the rest.
const SOURCES_MAX: usize = 512;

const NODE_LABEL: &str = "com.docker.swarm.node.id";
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// A container whose log is part of the output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LogSource {
    container: String,
    node: NodeId,
    /// Whether the container has started. Until then, its log ends immediately.
    started: bool,
    details: Labels,
}

impl LogSource {
    /// Returns `None` if the task never had a container.
    fn from_task(task: &Task) -> Option<Self> {
        let container = task.status.container.as_ref()?.container.to_string();
        let node = task.node.clone()?;
        let ids = [
            (NODE_LABEL, node.as_str()),
            (SERVICE_LABEL, task.service.as_str()),
            (TASK_LABEL, task.id.as_str()),
        ];
        let details = ids.map(|(key, id)| (key.to_owned(), id.to_owned())).into();
        Some(Self {
            container,
            node,
            started: task.status.state >= TaskState::Running,
            details,
        })
    }
}

/// The log sources of a service or task, as reported by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LogSources {
    id: String,
    tty: bool,
    sources: Vec<LogSource>,
    /// Number of sources omitted because of the limit.
    more: usize,
}

/// The kind of object whose logs are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectKind {
    Service,
    Task,
}

impl ObjectKind {
    fn sources_path(self, id: &str) -> String {
        let resource = match self {
            Self::Service => "services",
            Self::Task => "tasks",
        };
        format!("/skep/v1/{resource}/{}/logs", percent_encode(id))
    }
}

/// Registers the log routes. The receiving node merges, the leader lists the sources, and each
/// container's node serves its log.
pub(super) fn routes<B: ContainerStdio + Peers>(router: &mut Router<B>) {
    router.get("/services/{id}/logs", |call| {
        stream_logs(call, ObjectKind::Service)
    });
    router.get("/tasks/{id}/logs", |call| {
        stream_logs(call, ObjectKind::Task)
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.get("/skep/v1/services/{id}/logs", |call| {
            list_sources(call, ObjectKind::Service)
        });
        router.get("/skep/v1/tasks/{id}/logs", |call| {
            list_sources(call, ObjectKind::Task)
        });
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get("/skep/v1/containers/{id}/logs", container_logs);
    });
}

async fn list_sources<B: SwarmView>(call: Call<B>, kind: ObjectKind) -> Result<Reply> {
    let listing = local_sources(&call.node, kind, call.param("id")).await?;
    Ok(response::json(&listing))
}

/// Returns the log sources from this node's cluster state.
async fn local_sources<B: SwarmView>(node: &B, kind: ObjectKind, id: &str) -> Result<LogSources> {
    let id = id.to_owned();
    read_state(node, move |view| LogSources::from_view(&view, kind, &id)).await
}

impl LogSources {
    fn from_view(view: &View<'_>, kind: ObjectKind, id: &str) -> Result<Self, ApiError> {
        let (id, tty, tasks) = match kind {
            ObjectKind::Service => {
                let service = view.state().find_service(id)?;
                let tty = service.spec.task_template.container_spec.tty;
                (service.id.to_string(), tty, view.tasks_of(&service.id))
            }
            ObjectKind::Task => {
                let task = view.find_task(id)?;
                let tty = task.revision.task.container_spec.tty;
                (task.id.to_string(), tty, vec![task])
            }
        };
        let mut sources: Vec<LogSource> = tasks.iter().filter_map(LogSource::from_task).collect();
        // The tasks that have had one lasting container share its log, and the latest stands for all.
        let mut containers = BTreeSet::new();
        sources.retain(|source| containers.insert(source.container.clone()));
        let omitted = sources.len().saturating_sub(SOURCES_MAX);
        sources.truncate(SOURCES_MAX);
        Ok(Self {
            id,
            tty,
            sources,
            more: omitted,
        })
    }
}

async fn stream_logs<B: ContainerStdio + Peers>(call: Call<B>, kind: ObjectKind) -> Result<Reply> {
    let (query, style) = log_query(&call.query)?;
    // Unlike container logs, where a non-numeric `tail` means all lines.
    if query.tail.is_none() && !matches!(call.query.text("tail"), "" | "all") {
        return Err(Error::invalid(
            "tail value must be a positive integer or \"all\"",
        ));
    }
    let node = call.node.clone();
    let id = call.param("id");
    let listing = match proxy::request_leader(&node, Method::GET, &kind.sources_path(id), None)
        .await?
    {
        Some(bytes) => serde_json::from_slice(&bytes)
            .map_err(|e| Error::internal(format!("invalid list of log sources for {id}: {e}")))?,
        None => local_sources(&node, kind, id).await?,
    };
    let style = LogStyle {
        tty: listing.tty,
        prefix_fragments: true,
        ..style
    };
    let lines = match (query.follow, kind) {
        (true, ObjectKind::Service) => merge::follow_service(node, query, listing),
        (true, ObjectKind::Task) => merge::follow_task(node, query, listing),
        (false, _) => merge::merge_by_time(node, query, listing),
    };
    Ok(log_reply(lines, style, call.version))
}

/// Returns the service's current log sources.
async fn current_sources<B: Peers>(node: &B, service: &str) -> Result<LogSources> {
    let path = ObjectKind::Service.sources_path(service);
    match proxy::get_json_from_leader(node, &path).await? {
        Some(listing) => Ok(listing),
        None => local_sources(node, ObjectKind::Service, service).await,
    }
}

/// Serves a container's log to another node, always framed and with timestamps and details.
async fn container_logs<B: ContainerStdio>(call: Call<B>) -> Result<Reply> {
    let (query, _) = log_query(&call.query)?;
    let style = LogStyle {
        tty: false,
        timestamps: true,
        details: true,
        prefix_fragments: true,
        is_batched: !query.follow,
    };
    let lines =
        crate::http::stdcopy::join_fragments(call.node.logs(call.param("id"), query).await?);
    Ok(log_reply(lines, style, call.version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{ContainerStatus, Meta, TaskStatus};

    #[test]
    fn a_source_names_node_service_and_task() {
        let mut task = Task {
            id: "t1".into(),
            assignment: "a1".into(),
            attempt: 1,
            meta: Meta::default(),
            service: "s1".into(),
            slot: 1,
            node: Some("n1".into()),
            name: String::new(),
            revision: Default::default(),
            desired: TaskState::Running,
            status: TaskStatus::default(),
            addresses: vec![],
            generic_resources: vec![],
        };
        assert_eq!(LogSource::from_task(&task), None);
        task.status.container = Some(ContainerStatus {
            container: "c1".into(),
            pid: 1,
            exit_code: 0,
        });
        let source = LogSource::from_task(&task).unwrap();
        assert_eq!(
            (source.container.as_str(), source.node.as_str()),
            ("c1", "n1")
        );
        let values: Vec<&str> = source.details.values().map(String::as_str).collect();
        assert_eq!(values, ["n1", "s1", "t1"]);
    }
}
