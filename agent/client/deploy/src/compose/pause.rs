//! `pause` and `unpause`. Only a container's own node knows that it is paused.

use super::Compose;
use super::container::{Container, ask_each};
use super::deployed::DeployedProject;
use skep_client::RequestResult;
use skep_console::exit::{CliResult, Exit};
use skep_types::state::RunState;
use std::collections::BTreeSet;

impl Compose<'_> {
    /// Freezes the running containers of the `named` services, or of all.
    pub fn pause(&self, named: &[String]) -> CliResult {
        self.change_each(named, "Pausing", |id| self.client.pause_container(id))
    }

    pub fn unpause(&self, named: &[String]) -> CliResult {
        self.change_each(named, "Unpausing", |id| self.client.unpause_container(id))
    }

    /// Gives the state `Paused` to those of the running containers that their nodes have frozen.
    pub(super) fn find_paused(&self, containers: &mut [Container]) {
        let details = self.inspect(containers);
        for (container, details) in containers.iter_mut().zip(details) {
            if container.is_running() && details.is_some_and(|details| details.state.paused) {
                container.state = RunState::Paused;
            }
        }
    }

    /// Fails if a container of the `services` is paused. As under Docker, a start does not unpause it.
    pub(super) fn check_none_is_paused(
        &self,
        project: &str,
        services: &BTreeSet<String>,
    ) -> CliResult {
        if services.is_empty() {
            return Ok(());
        }
        let deployed = DeployedProject::read(self.client, project)?;
        let mut containers = deployed.containers(&deployed.services_named(services));
        containers.retain(Container::is_running);
        self.find_paused(&mut containers);
        containers.retain(|container| container.state == RunState::Paused);
        let failures = containers.iter().map(|container| {
            format!(
                "container {} is paused: run \"skep compose unpause\"",
                container.name
            )
        });
        Exit::from_failures(failures.collect())
    }

    /// Applies `change` to each container that has a process.
    fn change_each(
        &self,
        named: &[String],
        action: &str,
        change: impl Fn(&str) -> RequestResult<()> + Sync,
    ) -> CliResult {
        let selected = self.select(named)?;
        if !selected.is_leaderless && !selected.containers.is_empty() {
            selected.scope.check_origin(self.client)?;
        }
        let mut containers = selected.containers;
        // As under Compose, a container that is in the wanted state already is an error of its node.
        containers.retain(|container| container.is_running() || container.state == RunState::Dead);
        let failures = ask_each(&containers, |container| {
            if container.state == RunState::Dead {
                return Some(format!(
                    "{}: its board {} is down",
                    container.name, container.hostname
                ));
            }
            self.say(&format!("{action} container {}", container.name));
            if self.is_dry_run {
                return None;
            }
            let error = change(container.id()).err()?;
            Some(format!("{}: {error}", container.name))
        });
        Exit::from_failures(failures.into_iter().flatten().collect())
    }
}
