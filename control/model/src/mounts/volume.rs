//! Volumes are local to the node that created them. A service label keeps a service's tasks on the
//! nodes that hold their volumes.

use crate::*;

/// Service label that sets whether the service is sticky. Without it, one with data is.
pub const STICKY_LABEL: &str = "skep.sticky";

/// Returns true if a service with these labels is sticky: a replacement task goes to the same node
/// as its predecessor, or waits for that node.
pub fn is_sticky(labels: &Labels) -> bool {
    label_bool(labels, STICKY_LABEL) == Some(true)
}

/// Returns true if a task with these labels of its assignment waits for a volume that its node has
/// lost. Any other starts on an empty one, as it would on another node.
pub fn needs_its_data(labels: &Labels, slot: u64) -> bool {
    // A global service has no slots.
    slot > 0
        && label_bool(labels, STICKY_LABEL).unwrap_or_else(|| replication::keeps_volumes(labels))
}

/// Service label: the volumes that its file calls external, separated by commas. No node creates them.
pub const EXTERNAL_VOLUMES_LABEL: &str = "skep.external-volumes";

pub fn external_volumes(labels: &Labels) -> impl Iterator<Item = &str> {
    let list = labels.get(EXTERNAL_VOLUMES_LABEL);
    list.into_iter().flat_map(|list| list.split(','))
}
