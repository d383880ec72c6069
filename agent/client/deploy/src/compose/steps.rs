//! Waits for the *steps* of a verb: those of its services whose completion another of them needs.
//!
//! Invariant: `up` and `start` report no success while such a step has not completed, even if the
//! service that needs it was running all along.

use super::Compose;
use super::wait::{Settling, WaitOptions};
use crate::names::full_name;
use skep_console::Interrupt;
use skep_console::exit::CliResult;
use skep_model::{Condition, Dependency};
use skep_types::service::Service;

/// Returns the full names of the services whose completion this one needs.
pub(super) fn needed_steps(project: &str, service: &Service) -> Vec<String> {
    // The leader has validated the label.
    let dependencies = Dependency::all(&service.spec.labels).unwrap_or_default();
    dependencies
        .iter()
        .filter(|dependency| dependency.condition == Condition::Completed)
        .map(|dependency| full_name(project, &dependency.service))
        .collect()
}

impl Settling<'_> {
    /// Waits until the steps among the services have completed.
    pub(super) fn wait_for_steps(
        &self,
        compose: &Compose<'_>,
        interrupt: Option<&Interrupt>,
    ) -> CliResult {
        let services = self.services.iter();
        let needed: Vec<String> = services
            .flat_map(|service| needed_steps(self.project, service))
            .collect();
        let mut steps = self.services.to_vec();
        steps.retain(|service| needed.contains(&service.spec.name));
        if steps.is_empty() {
            return Ok(());
        }
        let completion = Settling {
            project: self.project,
            services: &steps,
            stopping: &[],
            options: WaitOptions {
                until_healthy: true,
                ..self.options
            },
        };
        match interrupt {
            Some(interrupt) => completion.wait_unless(compose, interrupt),
            None => completion.wait(compose),
        }
    }
}
