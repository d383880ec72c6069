//! `wait`: waits until the containers of some services have exited.

use super::Compose;
use super::container::{Container, has_process, reason, service_key};
use super::deployed::DeployedProject;
use super::exits::ContainerExit;
use super::wait::Reasons;
use crate::names::full_name;
use skep_client::wait::Wait;
use skep_console::exit::{CliResult, Exit};
use skep_console::text::printable;
use skep_model::is_one_off;
use skep_types::state::{RunState, TaskState};

impl Compose<'_> {
    /// Passes each exit of the `named` services' containers to `report`, and returns the code of the last.
    pub fn await_exit(
        &self,
        named: &[String],
        mut report: impl FnMut(&ContainerExit) -> CliResult,
    ) -> CliResult<u8> {
        let (scope, deployed) = self.open_to_read(named)?;
        let project = &scope.name;
        let services = deployed.services_where(|service| {
            scope.covers(&full_name(project, service_key(&service.spec)))
        });
        let mut awaited = deployed.containers(&services);
        if awaited.iter().all(Container::has_exited) {
            // A short job may end before `up -d` does, and the script still wants its code.
            awaited.retain(|container| !is_one_off(&container.service.spec.labels));
        } else {
            awaited.retain(|container| !container.has_exited());
        }
        if awaited.is_empty() {
            return Err(format!(
                "no containers for project {project:?}: run \"skep compose up -d\""
            )
            .into());
        }

        let names = services.iter().map(|service| service.spec.name.clone());
        let names = names.collect();
        let mut code = 0;
        let mut reasons = Reasons::new(self);
        let code = Wait::begin().until_done(|_| {
            if let Some(deployed) = reasons.look(project)? {
                for exit in take_exits(&mut awaited, &deployed, &mut reasons)? {
                    report(&exit)?;
                    code = exit.code;
                }
            }
            Ok(awaited.is_empty().then_some(code))
        })?;
        if code == 0 {
            self.check_not_rolled_back(project, &names)?;
        }
        Ok(code)
    }
}

/// Takes the containers that have exited out of `awaited`, and returns their exits, the earliest first.
fn take_exits(
    awaited: &mut Vec<Container>,
    deployed: &DeployedProject,
    reasons: &mut Reasons<'_>,
) -> CliResult<Vec<ContainerExit>> {
    let mut exits = Vec::new();
    for mut container in std::mem::take(awaited) {
        let name = &container.name;
        let task = deployed
            .tasks_of(&container.service)
            .find(|task| task.id == container.task.id)
            .cloned()
            .ok_or_else(|| {
                format!("container {name} was removed meanwhile, so its exit code is unknown")
            })?;
        if !task.status.state.is_terminal() {
            if deployed.is_away(&task) {
                reasons.show(name, "its board is down");
            } else if has_process(&task) {
                container.state = RunState::Running;
            } else {
                reasons.show(name, reason(&task));
            }
            awaited.push(container);
            continue;
        }
        // A container that is stopped before its start has the code 0, like one that has succeeded.
        let has_run =
            container.state != RunState::Created || task.status.state != TaskState::Shutdown;
        let exit = ContainerExit::of(&container.service, &task)
            .filter(|_| has_run)
            .ok_or_else(|| {
                Exit::failure(printable(&format!(
                    "container {name} has not run: {}",
                    reason(&task)
                )))
            })?;
        exits.push((task.status.timestamp, exit));
    }
    exits.sort_by_key(|(time, _)| *time);
    Ok(exits.into_iter().map(|(_, exit)| exit).collect())
}
