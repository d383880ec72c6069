//! Says that a service without `restart` is repeated when it fails. Compose would run it once, and a
//! half-done import may not bear a second run.

use super::Compose;
use super::container::service_key;
use super::converge::Started;
use super::deployed::DeployedProject;
use crate::names::full_name;
use skep_console::exit;
use skep_model::RestartCondition;
use skep_project::Project;
use skep_types::service::Service;
use skep_types::state::TaskState;
use std::collections::BTreeSet;

/// The services that restart after a failure although their files do not ask for that.
pub(super) struct Repeats {
    /// A service leaves this list once its failure has been reported.
    services: Vec<Service>,
}

/// Returns the full names of the services whose files say nothing about restarts.
pub(super) fn without_restart(files: &Project, project: &str) -> BTreeSet<String> {
    let services = files.loaded.stack.services.iter();
    services
        .filter(|(_, service)| {
            service.restart.is_empty() && service.deploy.restart_policy.is_none()
        })
        .map(|(key, _)| full_name(project, key))
        .collect()
}

impl Repeats {
    pub(super) fn new(started: &Started, without_restart: &BTreeSet<String>) -> Self {
        let mut services = started.deployed.clone();
        // A service whose completion another waits for runs once all the same.
        services.retain(|service| {
            let policy = service.spec.task_template.restart_policy.as_ref();
            let condition = policy.and_then(|policy| policy.condition);
            without_restart.contains(&service.spec.name)
                && condition == Some(RestartCondition::OnFailure)
        });
        Self { services }
    }

    /// Names the services that the deploy has created, because they may fail after `up -d` has ended.
    pub(super) fn describe_created(&self, started: &Started) -> Option<String> {
        let keys: Vec<&str> = self
            .services
            .iter()
            .filter(|service| started.created.contains(&service.spec.name))
            .map(|service| service_key(&service.spec))
            .collect();
        (!keys.is_empty()).then(|| {
            format!(
                "Without restart, a service runs again after a failure: {}. With restart: \"no\", it \
                 runs once, as under Compose.",
                keys.join(", ")
            )
        })
    }

    /// Returns a warning for each service that has failed since the deploy, once.
    pub(super) fn take_failures(
        &mut self,
        started: &Started,
        deployed: &DeployedProject,
    ) -> Vec<String> {
        let failed = self.services.extract_if(.., |service| {
            deployed.tasks_of(service).any(|task| {
                task.status.state == TaskState::Failed && !started.earlier_tasks.contains(&task.id)
            })
        });
        failed
            .map(|service| {
                format!(
                    "WARNING: service {0} has failed, and its board runs it again, because it has no \
                     restart: to run it once, as Compose does, give it restart: \"no\". \"skep compose \
                     stop {0}\" ends the repeats",
                    service_key(&service.spec)
                )
            })
            .collect()
    }

    pub(super) fn warn_of_failures(&mut self, compose: &Compose<'_>, started: &Started) {
        // The verb's own result matters more than this hint, so a failed look does not replace it.
        if !self.services.is_empty()
            && let Ok(deployed) = DeployedProject::read(compose.client, &started.project)
        {
            for warning in self.take_failures(started, &deployed) {
                exit::warn(&warning);
            }
        }
    }
}
