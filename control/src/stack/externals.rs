//! Refuses a deploy that lacks a volume or a network which its files call external.

use super::*;

/// A node would create the volume, and the service would start without its data.
pub(super) fn check_volumes(
    transaction: &Transaction<'_, '_>,
    deploy: &StackDeploy,
) -> Result<(), ApiError> {
    let state = transaction.state();
    let mounts = |spec: &ServiceSpec, name: &String| {
        let mut mounts = spec.task_template.container_spec.mounts.iter();
        mounts.any(|mount| mount.kind == "volume" && mount.source == *name)
    };
    let is_missing = |name: &&String| {
        // The board of a volume that the stack already mounts may only be down.
        let mut deployed = state.stack_services(&deploy.stack);
        deploy.services.iter().any(|spec| mounts(spec, name))
            && !transaction.has_volume(name)
            && state.replicated_volume(name).is_none()
            && !deployed.any(|service| mounts(&service.spec, name))
    };
    match deploy.options.external_volumes.iter().find(is_missing) {
        None => Ok(()),
        Some(name) => Err(ApiError::invalid(format!(
            "external volume {name:?} not found on any board that is up: check its name, or run \
             \"skep volume create\""
        ))),
    }
}

/// The stack's own networks must be in the `state`.
pub(super) fn check_networks(state: &State, specs: &[ServiceSpec]) -> Result<(), ApiError> {
    let attachments = specs.iter().flat_map(|spec| &spec.task_template.networks);
    let mut names = attachments.map(|attachment| attachment.target.as_str());
    let is_missing =
        |name: &&str| !PREDEFINED_NETWORKS.contains(name) && state.find_network(name).is_err();
    match names.find(is_missing) {
        None => Ok(()),
        Some(name) => Err(ApiError::invalid(missing_network(name))),
    }
}
