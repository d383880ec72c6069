//! Checks a stack on the client, for the commands and daemons with which no leader does.

use crate::output::exit;
use skep_control::compose::Specs;
use skep_control::labels;
use skep_control::stack;

/// Prepares the services' environments for a deploy, and gives the warnings that no leader does.
pub(super) fn prepare(specs: &mut Specs) {
    for warning in skep_bundle::specs::prepare(specs) {
        exit::warn(&warning);
    }
}

/// Prints the warnings of a deploy, and returns why any swarm would refuse it.
pub(crate) fn offline(mut specs: Specs) -> Result<(), String> {
    prepare(&mut specs);
    validate(&specs)?;
    for spec in &specs.services {
        for warning in labels::service_warnings(spec) {
            exit::warn(&format!("service {}: {warning}", spec.name));
        }
    }
    Ok(())
}

/// Passes over the secrets and configs whose file has not been read.
pub(crate) fn validate(specs: &Specs) -> Result<(), String> {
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
