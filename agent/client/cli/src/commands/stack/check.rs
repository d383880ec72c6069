//! Checks a stack on the client, for the commands and daemons with which no leader does.

use crate::output::exit;
use skep_control::compose::Specs;
use skep_control::labels::{self, Scope};
use skep_control::stack;

/// Prepares the services' environments for a deploy, and warns of what that changes.
pub(crate) fn escape_templates(specs: &mut Specs) {
    for warning in specs.services.iter_mut().flat_map(stack::escape_templates) {
        exit::warn(&format!("WARNING: {warning}"));
    }
}

/// Warns of the `skep.*` labels that have no effect on the stack's networks, secrets and configs.
pub(super) fn warn_of_resource_labels(specs: &Specs) {
    for network in &specs.networks {
        exit::warn_of_labels(Scope::Resource, &network.labels);
    }
    for file in &specs.files {
        exit::warn_of_labels(Scope::File, &file.spec.labels);
    }
}

/// Prints the warnings of a deploy, and returns why any swarm would refuse it.
pub(crate) fn offline(mut specs: Specs) -> Result<(), String> {
    escape_templates(&mut specs);
    validate(&specs)?;
    warn_of_resource_labels(&specs);
    for spec in &specs.services {
        for warning in labels::service_warnings(spec) {
            exit::warn(&format!("service {}: {warning}", spec.name));
        }
    }
    Ok(())
}

/// Passes over the secrets and configs whose file has not been read.
pub(super) fn validate(specs: &Specs) -> Result<(), String> {
    let read = specs.files.iter().filter(|file| file.path.is_none());
    stack::check(
        &specs.services,
        &specs.networks,
        read.map(|it| (it.kind, &it.spec)),
    )?;
    for spec in &specs.services {
        let parsed = spec
            .task_template
            .container_spec
            .image
            .parse::<skep_images::Reference>();
        parsed.map_err(|e| format!("service {}: {}", spec.name, e.message))?;
    }
    Ok(())
}
