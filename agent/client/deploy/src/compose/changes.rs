//! Starts, stops and signals deployed services, for every verb that does so.
//!
//! It updates services as `service scale` and `service update --force` do, which an operator's key
//! may. The services are changed in the order of `depends_on`, and each node keeps that order.
//!
//! Invariant: a stop is no success while a container may still run on a node that is out of reach.

use super::Compose;
use super::container::{Container, ask_each, may_have_process};
use super::deployed::DeployedProject;
use super::wait::{Settling, WaitOptions};
use crate::project::check_before_start;
use crate::swarm;
use skep_client::routes::services::UpdateServiceOptions;
use skep_console::exit::{self, CliResult, Exit};
use skep_model::{ServiceSpec, is_one_off};
use skep_types::node::Node;
use skep_types::service::Service;
use skep_types::state::{RunState, TaskState};
use skep_types::task::Task;

/// The result of a verb that has reached every container that the leader knows of.
#[derive(Debug, Default)]
pub struct Stopped {
    /// The names of the nodes that are out of reach. A leader lists a stopped or replaced task only once
    /// its node has reported to that leader, so a node without listed tasks may still run some.
    pub unreachable_nodes: Vec<String>,
}

impl Compose<'_> {
    /// Applies `edit` to a service's spec, unless this is a dry run. `action` begins the line of progress.
    pub(super) fn update(
        &self,
        action: &str,
        service: &Service,
        edit: impl FnOnce(&mut ServiceSpec),
    ) -> CliResult {
        let mut spec = service.spec.clone();
        edit(&mut spec);
        if spec == service.spec {
            return Ok(());
        }
        // Docker may have taken the service's data over while the service was stopped.
        if service.spec.stopped_replicas().is_some() && spec.stopped_replicas().is_none() {
            check_before_start(self.client, self.computer.docker_context.as_deref(), &spec)?;
        }
        self.say(&format!("{action} service {}", spec.name));
        if !self.is_dry_run {
            let options = UpdateServiceOptions::default();
            let response = self.client.update_service(service, &spec, options)?;
            for warning in response.warnings.iter().flatten() {
                exit::warn(warning);
            }
        }
        Ok(())
    }

    /// Starts a service that is stopped, or those of its containers that have exited.
    pub(super) fn start_service(&self, deployed: &DeployedProject, service: &Service) -> CliResult {
        if service.spec.stopped_replicas().is_some() {
            self.update("Starting", service, ServiceSpec::start)
        } else if deployed.has_exited(service) {
            self.update("Starting", service, start_tasks_again)
        } else if service.spec.mode.is_job() {
            Ok(())
        } else {
            self.start_single_containers(&deployed.containers_of(service))
        }
    }

    /// Starts the containers that were stopped one by one, and leaves the others of their service alone.
    fn start_single_containers(&self, containers: &[Container]) -> CliResult {
        let is_stopped = |container: &&Container| {
            container.has_exited() && container.task.status.state == TaskState::Shutdown
        };
        for container in containers.iter().filter(is_stopped) {
            self.say(&format!("Starting container {}", container.name));
            if self.is_dry_run {
                continue;
            }
            match self.client.start_container(container.id()) {
                // The leader is about to refill a slot that was scaled away, and the wait judges that.
                Err(error) if matches!(error.status, Some(404 | 409)) => {}
                started => started?,
            }
        }
        Ok(())
    }

    /// Takes their published ports from the one-offs that have exited, so that the next deploy can have
    /// them, as under Docker. Such a one-off is stopped too, or the change would run its command again.
    pub(super) fn free_ports_of_one_offs(&self, deployed: &DeployedProject) -> CliResult {
        let holders = deployed.services_where(|service| {
            let endpoint = service.spec.endpoint_spec.as_ref();
            is_one_off(&service.spec.labels)
                && endpoint.is_some_and(|endpoint| !endpoint.ports.is_empty())
                && deployed.has_exited(service)
        });
        for service in holders {
            self.update("Freeing the ports of", service, |spec| {
                spec.stop();
                spec.endpoint_spec.get_or_insert_default().ports.clear();
            })?;
        }
        Ok(())
    }

    /// Stops services, and returns when their containers have stopped.
    pub(super) fn stop_services(
        &self,
        deployed: &DeployedProject,
        services: &[&Service],
        options: WaitOptions,
    ) -> CliResult<Stopped> {
        self.stop_and_wait(deployed, services, options)?;
        let stopped = self.confirm_stops(deployed, services)?;
        self.check_pre_stop(&deployed.name, &deployed.containers(services))?;
        Ok(stopped)
    }

    /// Stops services, and waits for their containers on the nodes that are up.
    pub(super) fn stop_and_wait(
        &self,
        deployed: &DeployedProject,
        services: &[&Service],
        options: WaitOptions,
    ) -> CliResult {
        self.order_stops(services)?;
        let settling = Settling {
            project: &deployed.name,
            services,
            stopping: &deployed.containers(services),
            options,
        };
        settling.wait(self)
    }

    /// Stops services, each before those that it needs, without waiting.
    pub(super) fn order_stops(&self, services: &[&Service]) -> CliResult {
        let is_unstoppable = |service: &&&Service| service.spec.mode.replicated.is_none();
        if let Some(service) = services.iter().find(is_unstoppable) {
            return Err(Exit::failure(format!(
                "service {} is global or a job, which cannot be stopped, so nothing was changed: name \
                 the other services, or remove it with \"skep compose down\"",
                service.spec.name
            )));
        }
        for service in services.iter().rev() {
            self.update("Stopping", service, ServiceSpec::stop)?;
        }
        Ok(())
    }

    /// Fails if a task of the `services`, which were to stop, was running on a node that cannot report
    /// whether it still does.
    pub(super) fn confirm_stops(
        &self,
        before: &DeployedProject,
        services: &[&Service],
    ) -> CliResult<Stopped> {
        let mut stopped = Stopped::default();
        if self.is_dry_run || services.is_empty() {
            return Ok(stopped);
        }
        let mut failures = Vec::new();
        let nodes = swarm::nodes(self.client)?;
        for node in nodes.iter().filter(|node| !node.is_ready()) {
            let hostname = &node.description.hostname;
            for service in services {
                if may_run_on(node, before, service) {
                    failures.push(format!(
                        "service {} may still run on board {hostname}, which is out of reach: it stops when that board returns",
                        service.spec.name
                    ));
                }
            }
            stopped.unreachable_nodes.push(hostname.clone());
        }
        Exit::from_failures(failures)?;
        Ok(stopped)
    }

    /// Signals those of the containers that still run.
    pub(super) fn signal(&self, containers: &[Container], signal: &str) -> CliResult {
        let running: Vec<_> = containers
            .iter()
            .filter(|container| container.is_running())
            .collect();
        let failures = ask_each(&running, |container| {
            match self.client.kill_container(container.id(), signal) {
                Err(error) if !matches!(error.status, Some(404 | 409)) => {
                    Some(format!("{}: {error}", container.name))
                }
                _ => None,
            }
        });
        Exit::from_failures(failures.into_iter().flatten().collect())
    }
}

/// Has the service's containers stopped if they run, and started again.
pub(super) fn restart_tasks(spec: &mut ServiceSpec) {
    spec.start();
    spec.task_template.restart();
}

/// Like [`restart_tasks`], but no container starts on a step that has failed.
pub(super) fn start_tasks_again(spec: &mut ServiceSpec) {
    spec.start();
    spec.task_template.start_again();
}

/// Has the service's containers replaced by new ones.
pub(super) fn replace_tasks(spec: &mut ServiceSpec) {
    spec.start();
    let count = &mut spec.task_template.force_update;
    *count = count.wrapping_add(1);
}

/// Returns true if the node may have a process of the service, also of a task that another has replaced.
fn may_run_on(node: &Node, deployed: &DeployedProject, service: &Service) -> bool {
    let is_there = |task: &Task| task.node_id == node.id.as_str();
    // A pending update may have replaced the record of the task that ran there.
    let is_unknown = deployed
        .containers_of(service)
        .iter()
        .any(|container| container.state == RunState::Dead && is_there(&container.task));
    is_unknown
        || deployed
            .tasks_of(service)
            .any(|task| is_there(task) && may_have_process(task))
}
