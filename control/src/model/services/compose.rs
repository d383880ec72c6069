//! The service labels that carry those parts of Compose's meaning that Swarm has no field for.

use crate::model::*;

/// Makes the swarm treat a service as Compose treats its containers: its data keeps it on its node,
/// its anonymous volumes outlast its tasks, and its updates wait for its dependencies.
pub const COMPOSE_LABEL: &str = "skep.compose";
/// With `service:NAME`, the tasks join the network namespace of that service's task.
pub const NETWORK_MODE_LABEL: &str = "skep.network-mode";
/// Begins a namespace's mode that names its *owner*: the service whose namespace is joined.
pub const OWNER_PREFIX: &str = "service:";

pub fn is_compose(labels: &Labels) -> bool {
    label_bool(labels, COMPOSE_LABEL) == Some(true)
}

/// Returns the full names of the services whose namespaces a service joins.
pub(crate) fn namespace_owners(labels: &Labels) -> impl Iterator<Item = &str> {
    let modes = [NETWORK_MODE_LABEL, PID_LABEL, IPC_LABEL].into_iter();
    modes.filter_map(|label| labels.get(label)?.strip_prefix(OWNER_PREFIX))
}
