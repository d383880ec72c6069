//! Has `--force-recreate` give a stopped service new containers, without starting its old ones first.

use super::Compose;
use super::container::service_key;
use super::converge::ConvergeOptions;
use super::deployed::DeployedProject;
use super::images::chosen_keys;
use crate::look::go_on_without;
use skep_console::exit::CliResult;
use skep_model::is_one_off;
use skep_project::Project;
use skep_types::service::Service;

/// Keeps those of the `services` that are stopped, and that the deploy will start.
pub(super) fn keep_chosen_and_stopped(
    services: &mut Vec<&Service>,
    files: &Project,
    project: &str,
    options: &ConvergeOptions<'_>,
) -> CliResult {
    services.retain(|service| {
        service.spec.stopped_replicas().is_some() && !is_one_off(&service.spec.labels)
    });
    if !services.is_empty() {
        let has_dependencies = !options.create.omits_dependencies;
        let chosen = chosen_keys(files, project, options.named, has_dependencies)?;
        services.retain(|service| chosen.iter().any(|key| key == service_key(&service.spec)));
    }
    Ok(())
}

impl Compose<'_> {
    /// Runs a `deploy`, at which the `stopped` services start with new containers.
    pub(super) fn with_new_containers<T>(
        &self,
        project: &str,
        stopped: &[&Service],
        deploy: impl FnOnce() -> CliResult<T>,
    ) -> CliResult<T> {
        let forced = stopped.iter().try_for_each(|service| {
            self.update("Recreating", service, |spec| {
                let count = &mut spec.task_template.force_update;
                *count = count.wrapping_add(1);
            })
        });
        let deployed = forced.and_then(|()| deploy());
        // A refused deploy must not cost a container its files at the next start.
        if deployed.is_err()
            && !stopped.is_empty()
            && let Err(error) = self.keep_containers(project, stopped)
        {
            go_on_without("the next start makes new containers", &error.message);
        }
        deployed
    }

    fn keep_containers(&self, project: &str, earlier: &[&Service]) -> CliResult {
        let deployed = DeployedProject::read(self.client, project)?;
        for before in earlier {
            let service = deployed.service(&before.spec.name);
            if let Some(service) = service.filter(|now| now.spec.stopped_replicas().is_some()) {
                self.update("Keeping the containers of", service, |spec| {
                    spec.task_template.force_update = before.spec.task_template.force_update;
                })?;
            }
        }
        Ok(())
    }
}
