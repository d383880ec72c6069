//! Volumes are local to the node that created them. A service label keeps a service's tasks on the
//! nodes that hold their volumes.

use crate::model::*;

/// Service label that makes the service sticky if `true`.
pub const STICKY_LABEL: &str = "skep.sticky";

/// Returns true if a service with these labels is sticky: a replacement task goes to the same node
/// as its predecessor, or waits for that node.
pub fn is_sticky(labels: &Labels) -> bool {
    label_bool(labels, STICKY_LABEL) == Some(true)
}
