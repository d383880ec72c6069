//! Service and task logs, merged from containers on all nodes.
//!
//! The leader lists the containers. The node that received the request reads and merges their logs,
//! so following continues if the leader is lost.
//!
//! Invariant: the number of buffered lines is bounded, however many tasks write. Removed containers
//! are skipped. An unreachable node is reported at the end and does not block the other logs.

mod joined;
mod source;

use super::read;
use crate::api::call::Call;
use crate::api::containers::log_query;
use crate::api::proxy;
use crate::api::query::escape;
use crate::api::reply::{self, Reply};
use crate::api::router::{Place, Router};
use crate::api::stream::{LogStyle, log_reply};
use crate::backend::Backend;
use crate::error::{Error, Result};
use hyper::Method;
use serde::{Deserialize, Serialize};
use skep_control::engine::{Refusal, View};
use skep_control::model::{Labels, NodeId, Task, TaskState};

/// Maximum containers whose logs are merged, newest tasks of each slot first. Each costs a stream
/// to its node. Use `docker service logs TASK` for the rest.
const SOURCES_MAX: usize = 512;

const NODE_LABEL: &str = "com.docker.swarm.node.id";
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// A container whose log is part of the output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Source {
    container: String,
    node: NodeId,
    /// Whether the container has started. Until then, its log ends immediately.
    started: bool,
    details: Labels,
}

impl Source {
    /// Returns `None` if the task never had a container.
    fn of(task: &Task) -> Option<Self> {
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
struct Known {
    id: String,
    tty: bool,
    sources: Vec<Source>,
    /// Number of sources omitted because of the limit.
    more: usize,
}

/// The kind of object whose logs are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Noun {
    Service,
    Task,
}

impl Noun {
    fn address(self, id: &str) -> String {
        let noun = match self {
            Self::Service => "services",
            Self::Task => "tasks",
        };
        format!("/skep/v1/{noun}/{}/logs", escape(id))
    }
}

/// Registers the log routes. The receiving node merges, the leader lists the sources, and each
/// container's node serves its log.
pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/services/{id}/logs", |call| of(call, Noun::Service));
    router.get("/tasks/{id}/logs", |call| of(call, Noun::Task));
    router.at(Place::Leader, |router| {
        router.get("/skep/v1/services/{id}/logs", |call| {
            whose(call, Noun::Service)
        });
        router.get("/skep/v1/tasks/{id}/logs", |call| whose(call, Noun::Task));
    });
    router.at(Place::Each, |router| {
        router.get("/skep/v1/containers/{id}/logs", of_container);
    });
}

async fn whose<B: Backend>(call: Call<B>, noun: Noun) -> Result<Reply> {
    let known = own(&call.node, noun, call.param("id")).await?;
    Ok(reply::json(&known))
}

/// Returns the log sources from this node's cluster state.
async fn own<B: Backend>(node: &B, noun: Noun, id: &str) -> Result<Known> {
    let id = id.to_owned();
    read(node, move |view| Known::of(&view, noun, &id)).await
}

impl Known {
    fn of(view: &View<'_>, noun: Noun, id: &str) -> Result<Self, Refusal> {
        let (id, tty, tasks) = match noun {
            Noun::Service => {
                let service = view.state().find_service(id)?;
                let tty = service.spec.task_template.container_spec.tty;
                (service.id.to_string(), tty, view.tasks_of(&service.id))
            }
            Noun::Task => {
                let task = view.find_task(id)?;
                let tty = task.revision.task.container_spec.tty;
                (task.id.to_string(), tty, vec![task])
            }
        };
        let mut sources: Vec<Source> = tasks.iter().filter_map(Source::of).collect();
        let more = sources.len().saturating_sub(SOURCES_MAX);
        sources.truncate(SOURCES_MAX);
        Ok(Self {
            id,
            tty,
            sources,
            more,
        })
    }
}

async fn of<B: Backend>(call: Call<B>, noun: Noun) -> Result<Reply> {
    let (query, style) = log_query(&call.query)?;
    // Unlike container logs, where a non-numeric `tail` means all lines.
    if query.tail.is_none() && !matches!(call.query.text("tail"), "" | "all") {
        return Err(Error::invalid(
            "tail value must be a positive integer or \"all\"",
        ));
    }
    let (node, id) = (call.node.clone(), call.param("id"));
    let known = match proxy::ask(&node, Method::GET, &noun.address(id), None).await? {
        Some(bytes) => serde_json::from_slice(&bytes)
            .map_err(|e| Error::internal(format!("invalid list of log sources for {id}: {e}")))?,
        None => own(&node, noun, id).await?,
    };
    let style = LogStyle {
        tty: known.tty,
        prefixes_pieces: true,
        ..style
    };
    let lines = match (query.follow, noun) {
        (true, Noun::Service) => joined::followed(node, query, known),
        (true, Noun::Task) => joined::followed_one(node, query, known),
        (false, _) => joined::merged(node, query, known),
    };
    Ok(log_reply(lines, style, call.version))
}

/// Returns the service's current log sources, or `None` if they cannot be determined now.
async fn look<B: Backend>(node: &B, service: &str) -> Option<Vec<Source>> {
    let address = Noun::Service.address(service);
    let known: Known = match proxy::fetch_value(node, &address).await {
        Ok(Some(known)) => known,
        Ok(None) => own(node, Noun::Service, service).await.ok()?,
        Err(error) => {
            log::debug!("failed to get the log sources of service {service}: {error}");
            return None;
        }
    };
    Some(known.sources)
}

/// Serves a container's log to another node, always framed and with timestamps and details.
async fn of_container<B: Backend>(call: Call<B>) -> Result<Reply> {
    let (query, _) = log_query(&call.query)?;
    let style = LogStyle {
        tty: false,
        timestamps: true,
        details: true,
        prefixes_pieces: true,
    };
    let lines = crate::api::stream::whole_lines(call.node.logs(call.param("id"), query).await?);
    Ok(log_reply(lines, style, call.version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::{ContainerStatus, Meta, TaskStatus};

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
        assert_eq!(Source::of(&task), None);
        task.status.container = Some(ContainerStatus {
            container: "c1".into(),
            pid: 1,
            exit_code: 0,
        });
        let source = Source::of(&task).unwrap();
        assert_eq!(
            (source.container.as_str(), source.node.as_str()),
            ("c1", "n1")
        );
        let values: Vec<&str> = source.details.values().map(String::as_str).collect();
        assert_eq!(values, ["n1", "s1", "t1"]);
    }
}
