//! Finds the services that restart with another, because their `depends_on` has `restart: true`.

use super::deployed::DeployedProject;
use crate::names::full_name;
use skep_model::{RESTART_WITH_LABEL, STACK_LABEL, ServiceSpec, is_one_off};
use skep_types::service::Service;

/// Returns the full names of the services with which this one restarts.
pub(super) fn restarts_with(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let project = spec.labels.get(STACK_LABEL).map_or("", String::as_str);
    let list = spec.labels.get(RESTART_WITH_LABEL).into_iter();
    list.flat_map(|list| list.split(','))
        .map(move |key| full_name(project, key))
}

impl DeployedProject {
    /// Returns the `services`, and those that restart with them, directly or not.
    pub(super) fn with_restarted_dependants(&self, services: &[&Service]) -> Vec<&Service> {
        let mut found: Vec<&Service> = Vec::new();
        // Each service follows those that it needs, so one pass finds the chains too.
        for service in &self.services {
            let spec = &service.spec;
            let follows =
                restarts_with(spec).any(|name| found.iter().any(|other| other.spec.name == name));
            // What the owner has stopped stays stopped, unless it is named.
            let may_follow = !is_one_off(&spec.labels) && spec.stopped_replicas().is_none();
            if services.contains(&service) || follows && may_follow {
                found.push(service);
            }
        }
        found
    }
}
