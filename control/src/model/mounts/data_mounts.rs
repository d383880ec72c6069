//! Which mounts of a spec hold data.

use crate::model::replication::keeps_volumes;
use crate::model::*;

/// Returns the mounts of named local volumes.
pub(crate) fn local_mounts(task: &TaskSpec) -> impl Iterator<Item = &Mount> {
    task.container_spec.mounts.iter().filter(|mount| {
        let driver = mount
            .volume_options
            .as_ref()
            .and_then(|options| options.driver_config.as_ref());
        let is_local =
            driver.is_none_or(|driver| VolumeBacking::of(&driver.options) == VolumeBacking::Local);
        let is_image = mount.project().is_some_and(|project| project.is_immutable);
        mount.kind == "volume" && !mount.source.is_empty() && is_local && !is_image
    })
}

pub(crate) fn has_local(task: &TaskSpec) -> bool {
    local_mounts(task).next().is_some()
}

/// Returns true if the service names a local volume, or its node may name one.
pub(crate) fn may_have_volumes(service: &Service) -> bool {
    has_local(&service.spec.task_template) || keeps_volumes(&service.spec.labels)
}

/// Returns true if the task may write its data to a directory or file of the node.
pub(crate) fn binds_data(mount: &Mount) -> bool {
    /// Compose files often leave out their `ro`.
    const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
    binds_ordinary_path(mount) && !mount.read_only && !TIME_ZONE_FILES.contains(&&*mount.source)
}

/// Returns true if the service runs at most one task at a time, and so shares its volumes with the
/// other such services.
pub(crate) fn is_single(service: &Service) -> bool {
    !service.spec.mode.is_global() && service.spec.mode.replicas() <= 1
}
