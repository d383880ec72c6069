//! Tells a waiting client when nothing more can happen: tasks have ended that will not be restarted.

use skep_client::Answer as _;
use skep_client::filters::Filters;
use skep_client::{Client, RequestResult};
use skep_console::exit::{CliResult, Exit};
use skep_console::format::short_id;
use skep_model::{Condition, Dependency, RestartCondition, STACK_LABEL};
use skep_types::service::Service;
use skep_types::state::{TaskState, UpdateState};
use skep_types::task::Task;
use std::collections::BTreeSet;

/// The tasks that have a service's current spec.
pub(super) struct Tasks {
    pub(super) all: Vec<Task>,
    /// Those that have ended, and that no other task will replace.
    pub(super) last: Vec<Task>,
}

impl Tasks {
    pub(super) fn read(client: &Client, service: &Service) -> CliResult<Self> {
        let all = list(client, service, &[])?;
        let mut last: Vec<Task> = all
            .iter()
            .filter(|task| has_exited(task))
            .cloned()
            .collect();
        if !last.is_empty() {
            match list(client, service, &["_final"]) {
                Ok(tasks) => last = tasks,
                // dockerd lacks the filter.
                Err(error) if error.status == Some(400) => {
                    last.retain(|task| is_evidently_last(task, &all));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self { all, last })
    }

    pub(super) fn is_last(&self, task: &Task) -> bool {
        self.last.iter().any(|last| last.id == task.id)
    }

    /// Describes a task that has failed for good, if there is one.
    pub(super) fn failure(&self, service: &Service) -> Option<String> {
        let task = self.last.iter().find(|task| has_failed(task))?;
        let name = &service.spec.name;
        let id = short_id(&task.id);
        let error = &task.status.err;
        Some(format!(
            "task {id} of service {name} failed, and its restart policy allows no further attempt: {error}"
        ))
    }

    /// Returns true if the service has tasks, and none has got as far as a node.
    pub(super) fn are_pending(&self) -> bool {
        !self.all.is_empty()
            && self
                .all
                .iter()
                .all(|task| task.status.state == TaskState::Pending)
    }
}

fn list(client: &Client, service: &Service, flags: &[&str]) -> RequestResult<Vec<Task>> {
    let mut filters = Filters::default();
    filters.add("service", service.id.as_str());
    for flag in ["_up-to-date"].iter().chain(flags) {
        filters.add(*flag, "true");
    }
    let mut tasks = client.tasks(&filters)?;
    if let Some(job) = service.job_status {
        tasks
            .retain(|task| task.job_iteration.unwrap_or_default().index == job.job_iteration.index);
    }
    Ok(tasks)
}

pub(super) fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

fn has_exited(task: &Task) -> bool {
    has_failed(task) || task.status.state == TaskState::Complete
}

/// Returns true if two tasks have the same slot or, in the global modes, the same node.
pub(super) fn share_slot(one: &Task, other: &Task) -> bool {
    one.slot == other.slot && (one.slot != 0 || one.node_id == other.node_id)
}

/// Returns true for the only task of its slot, if it is never restarted.
fn is_evidently_last(task: &Task, all: &[Task]) -> bool {
    let policy = task.spec.restart_policy.as_ref();
    policy.and_then(|policy| policy.condition) == Some(RestartCondition::None)
        && all.iter().filter(|other| share_slot(other, task)).count() == 1
}

/// Fails if a pending service waits, directly or through others, for one that has failed for good.
pub(super) fn check_dependencies(client: &Client, service: &Service) -> CliResult {
    let mut pending = vec![service.clone()];
    let mut seen = BTreeSet::new();
    while let Some(waiting) = pending.pop() {
        for dependency in Dependency::all(&waiting.spec.labels).unwrap_or_default() {
            let Some(other) = find_dependency(client, &waiting, &dependency.service) else {
                continue;
            };
            let tasks = Tasks::read(client, &other)?;
            let is_over = |task: &Task| {
                let mut last = tasks.last.iter();
                last.any(|last| has_failed(last) && share_slot(last, task))
            };
            if let Some(failure) = tasks.failure(&other).filter(|_| !is_updating(&other))
                && (dependency.condition == Condition::Completed || tasks.all.iter().all(is_over))
            {
                let name = &service.spec.name;
                let message = format!("a dependency keeps service {name} from starting: {failure}");
                return Err(Exit::failure(message));
            }
            if tasks.are_pending() && seen.insert(other.id.clone()) {
                pending.push(other);
            }
        }
    }
    Ok(())
}

/// Looks up a service by its name in the same stack, then by its full name, as the leader does.
fn find_dependency(client: &Client, of: &Service, name: &str) -> Option<Service> {
    let stack = of.spec.labels.get(STACK_LABEL);
    let scoped = stack.map(|stack| format!("{stack}_{name}"));
    scoped
        .as_deref()
        .into_iter()
        .chain([name])
        .find_map(|name| {
            let found = client.inspect_service(name).if_answered()?;
            (found.spec.name == name).then_some(found)
        })
}

/// Returns true during an update or rollback, whose failure action deals with failed tasks.
pub(super) fn is_updating(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    status.is_some_and(|status| {
        matches!(
            status.state,
            UpdateState::Updating | UpdateState::RollbackStarted
        )
    })
}

/// Returns the failure of an update, with the error of the task that its `message` ends in.
///
/// Docker's API has no field for that task: the daemon names it only in this message.
pub(super) fn update_failure(client: &Client, what: &str, message: &str) -> Exit {
    let id = message.split_once(" task ").map(|(_, rest)| rest);
    let id = id.and_then(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric()).next());
    let task = id.and_then(|id| client.inspect_task(id).if_answered());
    Exit::failure(match task.filter(|task| !task.status.err.is_empty()) {
        Some(task) => format!("service {what}: {message}: {}", task.status.err),
        None => format!("service {what}: {message}"),
    })
}
