//! Decides on which nodes the backup's services may run, so that their data goes to one of those.

use super::destinations::Destination;
use skep_control::state::{State, avoids_restricted_workers, may_run_on, uses_saved};
use skep_model::backup::SavedVolume;
use skep_model::{NodeRole, ServiceSpec};
use skep_types::node::Node;
use skep_types::state;
use std::collections::BTreeMap;

pub(super) struct Placement<'a> {
    /// The services that are restored.
    pub(super) specs: Vec<ServiceSpec>,
    pub(super) backup: &'a State,
    /// The swarm's nodes now.
    pub(super) nodes: &'a [Node],
}

impl Placement<'_> {
    /// Returns true if every service that uses `saved` may run on the node.
    pub(super) fn suits(&self, saved: &SavedVolume, node: &Node) -> bool {
        let node = self.with_data(node, saved);
        let mut users = self.specs.iter().filter(|spec| uses_saved(spec, saved));
        users.all(|spec| may_run_on(spec, &node))
    }

    /// Returns true if a service that uses `saved` would wait for ever with its data on this restricted
    /// worker. On the node that the data comes from, it may run as before.
    pub(super) fn needs_manager_instead(&self, saved: &SavedVolume, node: &Node) -> bool {
        let mut users = self.specs.iter().filter(|spec| uses_saved(spec, saved));
        node.spec.role != state::NodeRole::Manager
            && node.id != saved.node
            && users.any(avoids_restricted_workers)
    }

    /// Returns the services that may run on no node that gets their data, with such a node's name.
    pub(super) fn stranded(&self, destinations: &[Destination]) -> BTreeMap<String, String> {
        let mut stranded = BTreeMap::new();
        for spec in &self.specs {
            let mut homes = Vec::new();
            for Destination { holder, volumes } in destinations {
                let node = self
                    .nodes
                    .iter()
                    .find(|node| node.id.as_str() == holder.node_id);
                let used = volumes.values().filter(|saved| uses_saved(spec, saved));
                homes.extend(used.filter_map(|saved| Some(self.with_data(node?, saved))));
            }
            if let Some(home) = homes.first()
                && !homes.iter().any(|home| may_run_on(spec, home))
            {
                stranded.insert(spec.name.clone(), home.description.hostname.clone());
            }
        }
        stranded
    }

    /// Returns what constraints see of a node once it has `saved`, and so the labels of its lost node.
    fn with_data(&self, node: &Node, saved: &SavedVolume) -> skep_model::Node {
        let mut seen = skep_model::Node {
            id: node.id.clone(),
            addr: node.status.addr.clone(),
            ..skep_model::Node::default()
        };
        let is_lost = self.nodes.iter().all(|other| other.id != saved.node);
        if let Some(lost) = self.backup.node(&saved.node).filter(|_| is_lost) {
            seen.spec.labels.clone_from(&lost.spec.labels);
        }
        seen.spec.labels.extend(node.spec.labels.clone());
        seen.spec.role = if node.spec.role == state::NodeRole::Manager {
            NodeRole::Manager
        } else {
            NodeRole::Worker
        };
        let from = &node.description;
        let to = &mut seen.description;
        to.hostname.clone_from(&from.hostname);
        to.engine.labels.clone_from(&from.engine.labels);
        to.platform.os.clone_from(&from.platform.os);
        to.platform
            .architecture
            .clone_from(&from.platform.architecture);
        seen
    }
}
