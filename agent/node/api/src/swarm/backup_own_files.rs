//! Chooses the containers whose own files a backup takes.

use skep_control::state::{State, excluded_own_files};
use skep_model::backup::SavedVolume;
use skep_model::{Labels, NodeId, OWN_FILES_IMAGE_LABEL, OwnFiles, STACK_LABEL};
use skep_types::backup::{ContainerFiles, Inventory, ListedVolume};
use std::collections::{BTreeMap, BTreeSet};

/// Returns what the labels of all services exclude, each as `SERVICE/PATH`.
pub(super) fn excluded(state: &State) -> Vec<String> {
    let lasting = state
        .services()
        .filter(|service| service.has_lasting_containers());
    lasting
        .flat_map(|service| excluded_own_files(&service.spec))
        .collect()
}

/// The own files that belong on each node, by their names. A slot that has moved leaves a stale container behind.
pub(super) struct Homes {
    names: BTreeMap<NodeId, BTreeSet<String>>,
}

impl Homes {
    pub(super) fn of(state: &State) -> Self {
        let mut names: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        for service in state
            .services()
            .filter(|service| service.has_lasting_containers())
        {
            let mut tasks: Vec<_> = state.assignments_of(&service.id).collect();
            tasks.sort_by_key(|task| std::cmp::Reverse(task.born));
            let mut slots = BTreeSet::new();
            for task in tasks {
                if let Some(node) = &task.node
                    && (slots.insert(task.slot) || service.spec.mode.is_global())
                {
                    let own = OwnFiles {
                        service: &service.spec.name,
                        slot: task.slot,
                    };
                    names.entry(node.clone()).or_default().insert(own.volume());
                }
            }
        }
        Self { names }
    }

    /// Adds the own files of one node's containers. `on_node` has what is true of all data of that node.
    pub(super) fn add(
        &self,
        inventory: &mut Inventory,
        on_node: &SavedVolume,
        containers: &[ContainerFiles],
    ) {
        let belongs_here = |name: &&String| {
            self.names
                .get(&on_node.node)
                .is_some_and(|names| names.contains(*name))
        };
        for container in containers {
            let Some(name) = container.own_files.as_ref().filter(belongs_here) else {
                continue;
            };
            // Restored files that wait in a volume replace these at the next start.
            let mut listed = inventory.volumes.iter().map(|listed| &listed.volume);
            if listed.any(|volume| volume.name == *name && volume.node == on_node.node) {
                continue;
            }
            let labels = Labels::from([
                (STACK_LABEL.to_owned(), container.stack.clone()),
                (OWN_FILES_IMAGE_LABEL.to_owned(), container.image.clone()),
            ]);
            inventory.volumes.push(ListedVolume {
                volume: SavedVolume {
                    name: name.clone(),
                    labels,
                    ..on_node.clone()
                },
                group: container.stack.clone(),
                size: Some(container.size),
                ..ListedVolume::default()
            });
        }
    }
}
