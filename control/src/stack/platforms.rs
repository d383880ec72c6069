//! Finds a service that no node can run, because of its image's platforms or its own.

use super::*;
use skep_model::constraint::Eligibility;

/// Refuses a project's service whose new platforms no node has. A Swarm service waits for such a node,
/// and so does a stored one, because the other boards may not have joined yet.
pub(super) fn check(
    before: &State,
    after: &State,
    named: &BTreeSet<String>,
    options: &DeployOptions,
) -> Result<(), ApiError> {
    let services = named.iter().filter_map(|name| after.service_named(name));
    for Service { id, spec, .. } in services.filter(|_| !options.is_stored()) {
        // One that already waits must not keep the others from being deployed.
        let has_waited = || {
            before
                .service(id)
                .is_some_and(|old| mismatch(before, &old.spec).is_some())
        };
        if is_compose(&spec.labels)
            && let Some(text) = mismatch(after, spec)
            && !has_waited()
        {
            return Err(ApiError::invalid(format!("service {}: {text}", spec.name)));
        }
    }
    Ok(())
}

/// Returns why no node can run the service, and the remedy.
pub(super) fn mismatch(state: &State, spec: &ServiceSpec) -> Option<String> {
    let eligibility = Eligibility::of_service(&spec.labels, &spec.task_template);
    if state
        .nodes()
        .any(|node| eligibility.supports_platform(node))
    {
        return None;
    }
    let boards = platform_names(state.nodes().map(|node| &node.description.platform));
    let own = ContainerOptions::of(&spec.labels).platform;
    if !own.is_empty() {
        return Some(format!(
            "its platform is {own}, and the boards are {boards}, so remove that key"
        ));
    }
    let offered = platform_names(spec.task_template.placement.as_ref()?.platforms.iter());
    Some(format!(
        "its image is for {offered}, and the boards are {boards}, so use an image for those"
    ))
}

fn platform_names<'a>(platforms: impl Iterator<Item = &'a Platform>) -> String {
    let names: BTreeSet<String> = platforms
        .map(|platform| format!("{}/{}", platform.os, platform.architecture))
        .collect();
    let names: Vec<String> = names.into_iter().collect();
    names.join(" or ")
}
