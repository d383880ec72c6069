//! Redacts the parts of specs that readers, operators and workers with `read` access must not see.

use skep_backend::Container;
use skep_model::{HOOKS_LABEL, Mount, Service, Task, TaskSpec};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn service(service: &mut Service) {
    for spec in service.previous_spec.iter_mut().chain([&mut service.spec]) {
        task_spec(&mut spec.task_template);
        spec.labels.remove(HOOKS_LABEL);
    }
}

/// Redacts tasks. Tasks of the same revision continue to share one copy of it.
pub(super) fn tasks(tasks: &mut [Task]) {
    let mut revisions = BTreeMap::new();
    for task in tasks {
        task.status.err = task.status.public_error();
        let entry = revisions.entry((task.service.clone(), task.revision.number));
        let redacted = entry.or_insert_with(|| {
            let mut revision = task.revision.clone();
            let copy = Arc::make_mut(&mut revision);
            task_spec(&mut copy.task);
            copy.service_labels.remove(HOOKS_LABEL);
            revision
        });
        task.revision = redacted.clone();
    }
}

/// Clears the environment, references to secrets, and the other places where
/// passwords are commonly put.
fn task_spec(task: &mut TaskSpec) {
    let container = &mut task.container_spec;
    container.env.clear();
    container.command.clear();
    container.args.clear();
    container.secrets.clear();
    container.configs.clear();
    if let Some(health) = &mut container.healthcheck {
        health.test.clear();
    }
    mounts(&mut container.mounts);
    if let Some(driver) = &mut task.log_driver {
        driver.options.clear();
    }
}

/// Clears the same places as [`task_spec`], and the output of health checks.
pub(crate) fn container(container: &mut Container) {
    // It may quote the command.
    container.state.error.clear();
    container.path.clear();
    container.args.clear();
    let config = &mut container.create.config;
    config.env.clear();
    config.on_build.clear();
    config.cmd = None;
    config.entrypoint = None;
    config.healthcheck = None;
    container.create.host.log_config.config.clear();
    mounts(&mut container.create.host.mounts);
    if let Some(health) = &mut container.state.health {
        health.log.clear();
    }
}

fn mounts(mounts: &mut [Mount]) {
    let volumes = mounts
        .iter_mut()
        .filter_map(|it| it.volume_options.as_mut());
    for driver in volumes.filter_map(|options| options.driver_config.as_mut()) {
        driver.options.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_and_variables_of_hooks_are_hidden() {
        let mut stored = Service::default();
        stored.spec.labels.insert(HOOKS_LABEL.into(), "hush".into());
        stored.previous_spec = Some(stored.spec.clone());
        service(&mut stored);
        assert!(!format!("{stored:?}").contains("hush"));
    }
}
