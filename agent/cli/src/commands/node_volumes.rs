//! Names the volumes that stay on a node when it is drained, removed or down.

use crate::args::command::Invocation;
use crate::output::exit;
use skep_types::volume::{LOCATIONS_PATH, Location};

/// The local volumes of all nodes.
pub(super) struct NodeVolumes(pub(super) Vec<Location>);

impl NodeVolumes {
    /// Returns none where the leader does not list them, as with Docker or skep up to 0.2.0.
    pub(super) fn get(inv: &Invocation) -> Self {
        Self(inv.client.get_as(LOCATIONS_PATH).unwrap_or_default())
    }

    /// Returns a node's host name and a list of its volumes, if it has any.
    pub(super) fn of(&self, node: &str) -> Option<(&str, String)> {
        let own = || self.0.iter().filter(|it| it.node_id == node);
        let names = own().map(|it| match it.services.is_empty() {
            true => it.name.clone(),
            false => format!("{} (used by {})", it.name, it.services.join(" and ")),
        });
        Some((&own().next()?.hostname, Vec::from_iter(names).join(", ")))
    }

    pub(super) fn warn_of_drain(&self, node: &str) {
        self.warn(node, "A sticky service waits until the node is active again, and any other starts elsewhere without that data");
    }

    pub(super) fn warn_of_removal(&self, node: &str) {
        self.warn(
            node,
            "Services now start elsewhere without that data: scale them to 0 while you restore it",
        );
    }

    fn warn(&self, node: &str, outcome: &str) {
        if let Some((hostname, volumes)) = self.of(node) {
            exit::warn(&format!(
                "WARNING: these volumes stay behind on {hostname}: {volumes}. {outcome}"
            ));
        }
    }
}
