//! A project's container: Compose's view of the current task of one slot.

use skep_model::{ComposeNames, ONE_OFF_LABEL, STACK_LABEL, ServiceSpec};
use skep_types::container::Port;
use skep_types::service::Service;
use skep_types::state::{RunState, TaskState};
use skep_types::task::Task;

/// The most requests about single containers that are under way at once.
const PARALLEL_MAX: usize = 16;

#[derive(Clone, Debug)]
pub struct Container {
    pub name: String,
    pub service: Service,
    /// Counts from 1 in each service.
    pub number: u64,
    /// `Dead` means that its node is down, so it may still run.
    pub state: RunState,
    pub task: Task,
    /// The name of its node, or empty while it has none.
    pub hostname: String,
}

impl Container {
    /// Returns an empty ID until its node has created it.
    pub fn id(&self) -> &str {
        container_id(&self.task)
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, RunState::Running | RunState::Paused)
    }

    pub fn has_exited(&self) -> bool {
        self.state == RunState::Exited
    }

    pub fn service_key(&self) -> &str {
        service_key(&self.service.spec)
    }

    /// Returns its task's error, or else what that task waits for.
    pub fn reason(&self) -> &str {
        reason(&self.task)
    }

    /// Returns the ports that a running container is reached at.
    pub fn ports(&self) -> Vec<Port> {
        let ingress = self.service.endpoint.ports.iter();
        let ingress = ingress.filter(|port| port.publish_mode == "ingress");
        let own = self.task.status.port_status.ports.iter();
        let all = ingress.chain(own.filter(|port| port.publish_mode != "ingress"));
        let all = all.filter(|_| self.is_running()).map(|port| Port {
            ip: Some(match port.host_ip.as_str() {
                "" => "0.0.0.0".to_owned(),
                address => address.to_owned(),
            }),
            private_port: u16::try_from(port.target_port).unwrap_or_default(),
            public_port: u16::try_from(port.published_port).ok(),
            protocol: port.protocol.clone(),
        });
        all.collect()
    }
}

/// Returns a service's name within its project. For a one-off, that is the service that it copies.
pub(super) fn service_key(spec: &ServiceSpec) -> &str {
    let project = spec.labels.get(STACK_LABEL).map_or("", String::as_str);
    let own = spec
        .name
        .strip_prefix(project)
        .and_then(|rest| rest.strip_prefix('_'));
    let copied = spec.labels.get(ONE_OFF_LABEL).map(String::as_str);
    copied.or(own).unwrap_or(&spec.name)
}

/// Returns Compose's name for the container of a slot.
pub fn container_name(spec: &ServiceSpec, number: u64) -> String {
    match ComposeNames::of(&spec.name, &spec.labels) {
        Some(names) => names.container(number),
        None => format!("{}.{number}", spec.name),
    }
}

pub(super) fn has_process(task: &Task) -> bool {
    let container = task.status.container_status.as_ref();
    match task.status.state {
        TaskState::Starting => container.is_some_and(|container| container.pid != 0),
        TaskState::Running => true,
        _ => false,
    }
}

/// Returns whether a task can be running, if its node is out of reach. The leader shows such a task
/// as `assigned`, or in the state that the node last reported.
pub(super) fn may_have_process(task: &Task) -> bool {
    task.status.state != TaskState::Pending && !task.status.state.is_terminal()
}

pub(super) fn container_id(task: &Task) -> &str {
    let container = task.status.container_status.as_ref();
    container.map_or("", |container| &container.container_id)
}

pub(super) fn reason(task: &Task) -> &str {
    if task.status.err.is_empty() {
        &task.status.message
    } else {
        &task.status.err
    }
}

/// Sends a request for each item, several at once, and returns the responses in their order.
pub(super) fn ask_each<T: Sync, A: Send>(items: &[T], ask: impl Fn(&T) -> A + Sync) -> Vec<A> {
    let mut answers = Vec::new();
    for batch in items.chunks(PARALLEL_MAX) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch.iter().map(|item| scope.spawn(|| ask(item))).collect();
            for thread in threads {
                let answer = thread.join();
                answers.push(answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            }
        });
    }
    answers
}
