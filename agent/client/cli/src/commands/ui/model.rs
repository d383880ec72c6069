//! All that the page learns about the swarm, as declared in `assets/api.d.ts`.
//!
//! Invariant: each member is copied by name. No spec is passed on, so no environment, command,
//! secret, config, token or registry login reaches the page.

use crate::health::findings::Finding;
use serde::Serialize;
use skep_model::access_key::Role;
use skep_model::{Labels, Mount, STACK_LABEL};
use skep_types::condition::Condition;
use skep_types::overview::TaskSummary;
use skep_types::state::TaskState;
use skep_types::{node, service, system};

pub(super) const NANOS_PER_MILLI: i64 = 1_000_000;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Update {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) reset: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) swarm: Option<Swarm>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) health: Option<Health>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) nodes: Vec<Node>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) services: Vec<Service>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tasks: Vec<Task>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_nodes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_services: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_tasks: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) detail: Option<NodeDetail>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum SwarmState {
    #[default]
    Connecting,
    Ok,
    Unreachable,
    NoSwarm,
    Locked,
    NoLeader,
    Forbidden,
}

#[derive(Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Swarm {
    pub(super) state: SwarmState,
    pub(super) message: String,
    pub(super) host: String,
    pub(super) read_only: Option<&'static str>,
}

#[derive(Clone, Default, PartialEq, Serialize)]
pub(super) struct Health {
    pub(super) conditions: Option<Vec<Condition>>,
    pub(super) effects: Vec<Condition>,
    pub(super) partial: bool,
    pub(super) note: String,
    pub(super) role: Option<Role>,
}

#[derive(Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Node {
    pub(super) id: String,
    pub(super) name: String,
    address: String,
    role: String,
    leader: bool,
    pub(super) state: String,
    message: String,
    availability: String,
    version: String,
    platform: String,
    pub(super) cpus: i64,
    memory_total: i64,
    labels: Labels,
    pub(super) load: Option<f64>,
    pub(super) memory: Option<f64>,
    pub(super) disk_used: Option<u64>,
    pub(super) disk_total: Option<u64>,
    pub(super) temperature: Option<f64>,
    pub(super) undervoltage: Option<bool>,
    pub(super) uptime: Option<u64>,
    pub(super) last_contact: Option<i64>,
}

impl From<&node::Node> for Node {
    fn from(node: &node::Node) -> Self {
        let or = |text: &str, other: &str| if text.is_empty() { other } else { text }.to_owned();
        let node::Description {
            platform,
            resources,
            ..
        } = &node.description;
        Self {
            id: node.id.to_string(),
            name: or(&node.description.hostname, node.id.as_str()),
            address: node.status.addr.clone(),
            role: or(node.spec.role.as_str(), "unknown"),
            leader: node.manager_status.as_ref().is_some_and(|it| it.leader),
            state: or(node.status.state.as_str(), "unknown"),
            message: node.status.message.clone(),
            availability: or(node.spec.availability.as_str(), "unknown"),
            version: node.description.engine.engine_version.clone(),
            platform: match platform.os.as_str() {
                "" => String::new(),
                os => format!("{os}/{}", platform.architecture),
            },
            cpus: resources.nano_cpus / 1_000_000_000,
            memory_total: resources.memory_bytes,
            labels: node.spec.labels.clone(),
            ..Self::default()
        }
    }
}

#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Service {
    id: String,
    name: String,
    stack: String,
    image: String,
    mode: &'static str,
    replicas: Option<u64>,
    running: u64,
    desired: u64,
    completed: u64,
    stopped_replicas: Option<u64>,
    ports: Vec<String>,
    links: Vec<String>,
    mounts: Vec<ServiceMount>,
    can_roll_back: bool,
    rollout: Option<Rollout>,
}

/// A mount without its options, which may hold the password of a network share.
#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct ServiceMount {
    kind: String,
    source: String,
    target: String,
    read_only: bool,
}

impl From<&Mount> for ServiceMount {
    fn from(mount: &Mount) -> Self {
        let kind = if mount.project().is_some() {
            "project"
        } else {
            mount.kind.as_str()
        };
        Self {
            kind: kind.to_owned(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.read_only,
        }
    }
}

#[derive(Clone, PartialEq, Serialize)]
struct Rollout {
    state: String,
    message: String,
    done: u64,
}

impl Service {
    /// `done` counts the running tasks that have the current spec.
    pub(super) fn new(service: &service::Service, done: u64, links: Vec<String>) -> Self {
        let spec = &service.spec;
        let mode = &service.spec.mode;
        let (mode, replicas) = match (&mode.replicated_job, &mode.global, &mode.global_job) {
            (Some(job), ..) => ("replicated-job", job.total_completions),
            (_, Some(_), _) => ("global", None),
            (.., Some(_)) => ("global-job", None),
            _ => ("replicated", Some(mode.replicas())),
        };
        let counts = service.service_status.unwrap_or_default();
        let ports = service.endpoint.ports.iter().map(|port| {
            let target = port.target_port;
            let protocol = &port.protocol;
            match port.published_port {
                0 => format!("{target}/{protocol}"),
                published => format!("{published}:{target}/{protocol}"),
            }
        });
        let mounts = &spec.task_template.container_spec.mounts;
        let status = service.update_status.as_ref();
        let rollout = status
            .filter(|it| !it.state.as_str().is_empty())
            .map(|it| Rollout {
                state: it.state.to_string(),
                message: it.message.clone(),
                done,
            });
        Self {
            id: service.id.clone(),
            name: spec.name.clone(),
            stack: spec.labels.get(STACK_LABEL).cloned().unwrap_or_default(),
            image: without_digest(&spec.task_template.container_spec.image),
            mode,
            replicas,
            running: counts.running_tasks,
            desired: counts.desired_tasks,
            completed: counts.completed_tasks,
            stopped_replicas: spec
                .is_stopped()
                .then(|| spec.stopped_replicas().unwrap_or(1)),
            ports: ports.collect(),
            links,
            mounts: mounts.iter().map(ServiceMount::from).collect(),
            can_roll_back: service.previous_spec.is_some(),
            rollout,
        }
    }
}

fn without_digest(image: &str) -> String {
    image.split('@').next().unwrap_or(image).to_owned()
}

#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Task {
    pub(super) id: String,
    pub(super) service: String,
    pub(super) node: String,
    pub(super) slot: u64,
    image: String,
    state: TaskState,
    desired: TaskState,
    message: String,
    error: String,
    up_to_date: bool,
    pub(super) since: i64,
    /// Those on its own node. The page gets them as its service's links.
    #[serde(skip)]
    pub(super) ports: Vec<service::Port>,
}

impl Task {
    pub(super) fn is_running(&self) -> bool {
        self.state == TaskState::Running && self.desired == TaskState::Running
    }

    pub(super) fn has_exited(&self) -> bool {
        matches!(self.state, TaskState::Failed | TaskState::Complete)
    }

    pub(super) fn is_rolled_out(&self) -> bool {
        self.up_to_date && self.is_running()
    }
}

impl From<TaskSummary> for Task {
    fn from(task: TaskSummary) -> Self {
        Self {
            id: task.id,
            service: task.service_id,
            node: task.node_id,
            slot: task.slot,
            image: without_digest(&task.image),
            state: task.state,
            desired: task.desired_state,
            message: task.message,
            error: task.err,
            up_to_date: task.up_to_date,
            since: super::time::from_node(task.time_nano),
            ports: task.ports,
        }
    }
}

#[derive(Clone, PartialEq, Serialize)]
pub(super) struct NodeDetail {
    pub(super) id: String,
    pub(super) findings: Vec<Finding>,
    pub(super) note: String,
    pub(super) events: Vec<NodeEvent>,
    pub(super) samples: Vec<Sample>,
}

#[derive(Clone, PartialEq, Serialize)]
pub(super) struct NodeEvent {
    pub(super) time: i64,
    text: String,
}

impl From<&system::Event> for NodeEvent {
    fn from(event: &system::Event) -> Self {
        let attribute = |name: &str| event.actor.attributes.get(name);
        // The action of an exec goes on with its command.
        let action = match event.action.split_once(':') {
            Some((action, _)) if action != "health_status" => action,
            _ => &event.action,
        };
        let name = attribute("name").unwrap_or(&event.actor.id);
        let mut text = format!("{} {name}: {action}", event.kind);
        for (key, words) in [
            ("state.new", "state"),
            ("availability.new", "availability"),
            ("role.new", "role"),
            ("leader.new", "leader"),
            ("exitCode", "exit code"),
        ] {
            if let Some(value) = attribute(key) {
                text += &format!(", {words} {value}");
            }
        }
        Self {
            time: super::time::from_node(event.time_nano),
            text,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Serialize)]
pub(super) struct Sample {
    pub(super) time: i64,
    pub(super) cpu: f64,
    pub(super) memory: f64,
}
