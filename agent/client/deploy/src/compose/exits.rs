//! Finds out whether containers have exited, and with which code, for the verbs that end with them.

use super::Compose;
use super::container::{Container, container_id, container_name, has_process};
use super::converge::Started;
use super::deployed::DeployedProject;
use skep_console::exit::CliResult;
use skep_model::labels::SCHEDULE_LABEL;
use skep_types::service::Service;
use skep_types::state::TaskState;
use skep_types::task::Task;
use std::collections::BTreeSet;

/// Shows that a container has exited.
pub type ReportExit<'a> = &'a dyn Fn(&ContainerExit) -> CliResult;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerExit {
    pub container_id: String,
    pub container_name: String,
    pub code: u8,
}

impl ContainerExit {
    /// Returns `None` for a task that has not ended, or that never had a container.
    pub(super) fn of(service: &Service, task: &Task) -> Option<Self> {
        if !task.status.state.is_terminal() || container_id(task).is_empty() {
            return None;
        }
        let code = task.status.container_status.as_ref()?.exit_code;
        let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
        Some(Self {
            container_id: container_id(task).to_owned(),
            container_name: container_name(&service.spec, task.slot.max(1)),
            // A task can fail without a code of its process, and that must not pass as a success.
            code: match u8::try_from(code) {
                Ok(0) if has_failed => 1,
                Ok(code) => code,
                Err(_) => 1,
            },
        })
    }
}

/// Collects the exits of a deploy's containers from one look at the project to the next.
#[derive(Default)]
pub(super) struct ExitLog {
    /// The IDs of the tasks that were seen with a process.
    have_run: BTreeSet<String>,
    /// The IDs of the tasks that [`Self::take_new`] has returned.
    taken: BTreeSet<String>,
}

impl ExitLog {
    /// Returns the exits of the `services` since the deploy, each with its task's ID, the earliest first.
    pub(super) fn all(
        &mut self,
        started: &Started,
        deployed: &DeployedProject,
        services: &BTreeSet<String>,
    ) -> Vec<(String, ContainerExit)> {
        let mut exits = Vec::new();
        for service in deployed.services_named(services) {
            let tasks = deployed.tasks_of(service);
            for task in tasks.filter(|task| !started.earlier_tasks.contains(&task.id)) {
                if has_process(task) {
                    self.have_run.insert(task.id.clone());
                }
                // A container that is stopped before its start also has the code 0.
                let has_run = |exit: &ContainerExit| {
                    exit.code != 0
                        || task.status.state == TaskState::Complete
                        || self.have_run.contains(&task.id)
                };
                let exit = ContainerExit::of(service, task).filter(has_run);
                exits.extend(exit.map(|exit| (task, exit)));
            }
        }
        exits.sort_by_key(|(task, _)| task.status.timestamp);
        let with_ids = exits
            .into_iter()
            .map(|(task, exit)| (task.id.clone(), exit));
        with_ids.collect()
    }

    /// Like [`Self::all`], but returns each exit only once.
    pub(super) fn take_new(
        &mut self,
        started: &Started,
        deployed: &DeployedProject,
        services: &BTreeSet<String>,
    ) -> Vec<ContainerExit> {
        let exits = self.all(started, deployed, services).into_iter();
        exits
            .filter_map(|(task, exit)| self.taken.insert(task).then_some(exit))
            .collect()
    }
}

impl Compose<'_> {
    /// Returns true if none of the `services` runs, or will run again by itself.
    pub fn have_ended(&self, project: &str, services: &[Service]) -> bool {
        let names = services.iter().map(|service| service.spec.name.clone());
        let names: BTreeSet<String> = names.collect();
        // The boards go on while the link to them is lost.
        DeployedProject::read(self.client, project).is_ok_and(|deployed| {
            let services = deployed.services_named(&names);
            let is_scheduled =
                |service: &&Service| service.spec.labels.contains_key(SCHEDULE_LABEL);
            !services.iter().any(is_scheduled) && have_exited(&deployed, &names)
        })
    }
}

/// Returns true if each container of the services with these full names has exited, or is gone.
pub(super) fn have_exited(deployed: &DeployedProject, services: &BTreeSet<String>) -> bool {
    let containers = deployed.containers(&deployed.services_named(services));
    containers.iter().all(Container::has_exited)
}
