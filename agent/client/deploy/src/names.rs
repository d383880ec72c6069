//! The names of stacks and of their services, and which of those services need each other.

use skep_console::exit::CliResult;
use skep_model::{ServiceSpec, needed_services};
use std::collections::{BTreeMap, BTreeSet};

pub fn check_name(stack: &str) -> CliResult {
    Ok(skep_bundle::stack_file::check_name(stack)?)
}

/// Returns the swarm's name for a service of a project, which has no dots.
pub fn full_name(project: &str, service: &str) -> String {
    format!("{project}_{}", service.replace('.', "-"))
}

/// Returns the full names of the services that each of `specs` needs.
pub fn needs<'a>(
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
) -> BTreeMap<String, Vec<String>> {
    let of_one = |spec: &ServiceSpec| (spec.name.clone(), needed_services(&spec.labels));
    specs.into_iter().map(of_one).collect()
}

/// Returns the `services`, and those of `specs` that they need, directly or not.
pub fn with_dependencies<'a>(
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
    services: &BTreeSet<String>,
) -> BTreeSet<String> {
    let needs = needs(specs);
    let mut found = BTreeSet::new();
    let mut open: Vec<&String> = services.iter().collect();
    while let Some(service) = open.pop() {
        if let Some(needed) = needs.get(service)
            && found.insert(service.clone())
        {
            open.extend(needed);
        }
    }
    found
}
