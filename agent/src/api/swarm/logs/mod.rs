//! Logs of a service or a task: the logs of its containers on all nodes,
//! joined.
//!
//! The leader says whose logs there are; the node that was asked reads and
//! joins them, so that a follower goes on when the leader is lost.
//!
//! Invariant: a bounded number of lines is under way, however many tasks
//! write. A container that is gone is left out; a node that is out of reach is
//! named at the end and holds up nobody.

mod joined;
mod source;

use super::read;
use crate::api::call::Call;
use crate::api::containers::log_query;
use crate::api::pass_on;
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

/// Containers whose logs are joined, newest tasks of each slot first: each
/// costs a stream to its node. More is for `docker service logs TASK`.
const SOURCES_MAX: usize = 512;

const NODE_LABEL: &str = "com.docker.swarm.node.id";
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// One container's part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Source {
    container: String,
    node: NodeId,
    /// Its process is up, or was: before that, its log ends where it begins.
    started: bool,
    details: Labels,
}

impl Source {
    /// `None`: the task never had a container.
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

/// Whose logs those of a service or a task are, as the leader knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Known {
    id: String,
    tty: bool,
    sources: Vec<Source>,
    /// So many more have logs.
    more: usize,
}

/// What has logs of its tasks.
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

/// Joined where they are asked for; whose they are, the leader says, and what
/// is in them, the nodes that have the containers.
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

/// As this node's tables have it.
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
    // Unlike a container's log, where what is no number is everything.
    if query.tail.is_none() && !matches!(call.query.text("tail"), "" | "all") {
        return Err(Error::invalid(
            "tail value must be a positive integer or \"all\"",
        ));
    }
    let (node, id) = (call.node.clone(), call.param("id"));
    let known = match pass_on::ask(&node, Method::GET, &noun.address(id), None).await? {
        Some(bytes) => serde_json::from_slice(&bytes)
            .map_err(|e| Error::internal(format!("whose logs those of {id} are: {e}")))?,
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

/// Whose they are now; `None` while nobody can tell.
async fn look<B: Backend>(node: &B, service: &str) -> Option<Vec<Source>> {
    let address = Noun::Service.address(service);
    let known: Known = match pass_on::fetch_value(node, &address).await {
        Ok(Some(known)) => known,
        Ok(None) => own(node, Noun::Service, service).await.ok()?,
        Err(error) => {
            log::debug!("whose logs those of {service} are: {error}");
            return None;
        }
    };
    Some(known.sources)
}

/// A container's log with all that there is to a line, whatever it is of.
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
