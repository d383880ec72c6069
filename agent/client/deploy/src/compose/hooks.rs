//! Tells the user of the `pre_stop` hooks that have failed. The nodes run them, and stop the containers
//! all the same.

use super::Compose;
use super::container::Container;
use super::deployed::DeployedProject;
use super::wait::WaitOptions;
use skep_client::filters::Filters;
use skep_console::exit::{CliResult, Exit};
use skep_console::text::printable;
use skep_model::{HookKind, Hooks};
use skep_types::service::Service;

impl Container {
    pub(super) fn runs_pre_stop(&self) -> bool {
        self.is_running() && !Hooks::of(&self.service.spec.labels).pre_stop.is_empty()
    }
}

impl Compose<'_> {
    /// Fails if the hook of a container has failed, which a verb has `stopped` since it has read it.
    pub(super) fn check_pre_stop(&self, project: &str, stopped: &[Container]) -> CliResult {
        // An operator's key does not show which services have hooks, so every task is looked at.
        if self.is_dry_run || !stopped.iter().any(Container::is_running) {
            return Ok(());
        }
        let tasks = self.client.tasks(&Filters::of_stack(project))?;
        let failures = stopped.iter().filter_map(|container| {
            let task = tasks.iter().find(|task| task.id == container.task.id)?;
            let error = &task.status.err;
            let has_failed = HookKind::of_error(error) == Some(HookKind::PreStop);
            (has_failed && container.is_running()).then(|| {
                printable(&format!(
                    "container {} was stopped, but a hook has failed: {error}",
                    container.name
                ))
            })
        });
        Exit::from_failures(failures.collect())
    }

    /// Stops services that are about to be removed, if any has a `pre_stop`. A failure then keeps the
    /// hook's output, and the data that it may have been about to save.
    pub(super) fn stop_before_removal(
        &self,
        deployed: &DeployedProject,
        services: &[&Service],
        stop_timeout_seconds: Option<i64>,
    ) -> CliResult {
        let mut stoppable = services.to_vec();
        stoppable.retain(|service| service.spec.mode.replicated.is_some());
        let containers = deployed.containers(&stoppable);
        if !containers.iter().any(Container::runs_pre_stop) {
            return Ok(());
        }
        let options = WaitOptions {
            stop_timeout_seconds,
            ..WaitOptions::default()
        };
        self.stop_and_wait(deployed, &stoppable, options)?;
        self.check_pre_stop(&deployed.name, &containers)
            .map_err(|mut error| {
                error.message += "\nNothing was removed: repeat the command to remove it.";
                error
            })
    }
}
