//! Chooses which of the paths that services bind read-only a backup takes, and takes the files of the
//! projects that were deployed on a board.
//!
//! Invariant: each is taken, because it is in a project's directory, or is named as left out.

use super::backup_omissions::{LeftOut, Reason};
use skep_control::state::{State, read_only_sources};
use skep_model::backup::DataPlace;
use skep_model::project_files::ProjectFiles;
use skep_model::{NodeId, STACK_LABEL};
use skep_types::backup::{FoundPath, FoundSource, Inventory, READ_ONLY_LABEL};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A path that one service binds read-only.
pub(super) struct Source {
    /// It names no node.
    pub(super) place: DataPlace,
    /// The nodes of the service's tasks.
    nodes: BTreeSet<NodeId>,
    /// It is in the directory of a project that was deployed on a board.
    is_in_project: bool,
}

/// What one node has found at the sources.
pub(super) struct NodeSources<'a> {
    pub(super) id: &'a NodeId,
    pub(super) hostname: &'a str,
    pub(super) found: &'a BTreeMap<String, FoundSource>,
}

pub(super) struct Taken {
    pub(super) place: DataPlace,
    pub(super) found: FoundPath,
}

/// Returns the project on a board in whose directory a path is.
fn project_of<'a>(
    projects: &'a BTreeMap<String, ProjectFiles>,
    path: &str,
) -> Option<&'a ProjectFiles> {
    let on_boards = projects.values().filter(|files| files.board.is_some());
    // A Compose file in the root directory does not make the whole board its project.
    let above = on_boards.filter(|files| {
        files.directory.path != "/" && Path::new(path).starts_with(&files.directory.path)
    });
    above.max_by_key(|files| files.directory.path.len())
}

/// Returns what the projects that were deployed on a board have there, apart from their data.
fn list_project_files(state: &State, projects: &BTreeMap<String, ProjectFiles>) -> Vec<Source> {
    let mut sources = Vec::new();
    let mut projects: Vec<_> = projects.iter().collect();
    // The first project that lists a file gives it its label, so a former name must come later.
    projects.sort_by_cached_key(|(stack, _)| !state.is_deployed(stack));
    for (stack, files) in projects {
        // After a restore onto a new card, whichever board has the files stands for the former one.
        let board = files.board.iter().filter(|id| state.node(id).is_some());
        for path in files.paths_on_board(state.is_deployed(stack)) {
            sources.push(Source {
                nodes: board.clone().cloned().collect(),
                is_in_project: true,
                place: DataPlace {
                    path,
                    stack: stack.clone(),
                    ..DataPlace::default()
                },
            });
        }
    }
    sources
}

pub(super) fn list(state: &State, projects: &BTreeMap<String, ProjectFiles>) -> Vec<Source> {
    let mut sources = list_project_files(state, projects);
    for service in state.services() {
        let spec = &service.spec;
        for source in read_only_sources(spec) {
            let tasks = state
                .assignments_of(&service.id)
                .filter(|task| task.is_live());
            sources.push(Source {
                nodes: tasks.filter_map(|task| task.node.clone()).collect(),
                is_in_project: project_of(projects, &source.path).is_some(),
                place: DataPlace {
                    path: source.path,
                    service: spec.name.clone(),
                    stack: spec.labels.get(STACK_LABEL).cloned().unwrap_or_default(),
                    is_in_use: true,
                    is_excluded: source.is_excluded,
                    ..DataPlace::default()
                },
            });
        }
    }
    sources
}

impl Source {
    /// Returns the nodes whose files the service sees.
    fn holders<'a>(
        &self,
        nodes: &'a [NodeSources<'a>],
    ) -> Vec<(&'a NodeSources<'a>, &'a FoundSource)> {
        let mut holders: Vec<_> = nodes
            .iter()
            .filter_map(|node| Some((node, node.found.get(&self.place.path)?)))
            .filter(|(_, source)| {
                !matches!(source.found, FoundPath::Missing | FoundPath::Unavailable(_))
            })
            .collect();
        if self.nodes.is_empty() {
            // A stopped service or a job has no task now, and can start on any node with the path.
            holders.sort_by_key(|(_, source)| source.compose_files.is_empty());
            holders.truncate(1);
        } else {
            holders.retain(|(node, _)| self.nodes.contains(node.id));
        }
        holders
    }
}

/// Returns the sources that are in a project, and the Compose files of those projects.
pub(super) fn choose(sources: &[Source], nodes: &[NodeSources<'_>]) -> Vec<Taken> {
    let mut taken = Vec::new();
    for source in sources.iter().filter(|source| !source.place.is_excluded) {
        for (node, held) in source.holders(nodes) {
            if held.compose_files.is_empty() && !source.is_in_project {
                continue;
            }
            let at = |path: &str, found| Taken {
                place: DataPlace {
                    path: path.to_owned(),
                    node: node.id.clone(),
                    hostname: node.hostname.to_owned(),
                    ..source.place.clone()
                },
                found,
            };
            taken.push(at(&source.place.path, held.found.clone()));
            // Without its Compose files, the restored directory would be no project to the next backup.
            let files = held.compose_files.iter().filter(|_| !source.is_in_project);
            taken.extend(files.map(|file| at(file, FoundPath::File)));
        }
    }
    taken
}

/// Labels the listed paths that contain none of the `written` places.
pub(super) fn label_read_only(inventory: &mut Inventory, written: &[DataPlace]) {
    for volume in inventory
        .volumes
        .iter_mut()
        .map(|listed| &mut listed.volume)
    {
        let mut on_node = written.iter().filter(|place| place.node == volume.node);
        if let Some(bound) = &volume.bound
            && !on_node.any(|place| bound.covers(Path::new(&place.path)))
        {
            volume
                .labels
                .insert(READ_ONLY_LABEL.to_owned(), String::new());
        }
    }
}

/// Tells each listed path in a project's directory who owns that directory.
pub(super) fn add_owners(inventory: &mut Inventory, projects: &BTreeMap<String, ProjectFiles>) {
    let volumes = inventory.volumes.iter_mut();
    for bound in volumes.filter_map(|listed| listed.volume.bound.as_mut()) {
        bound.project = project_of(projects, &bound.path).map(|files| files.directory.clone());
    }
}

/// Returns each source of a service that the inventory does not list.
pub(super) fn left_out(
    inventory: &Inventory,
    sources: &[Source],
    nodes: &[NodeSources<'_>],
) -> Vec<LeftOut> {
    let mut left_out = Vec::new();
    // The fleet has its own copy of a Compose file that the board no longer has.
    for source in sources.iter().filter(|source| source.place.is_in_use) {
        let path = &source.place.path;
        let mut listed = inventory
            .volumes
            .iter()
            .flat_map(|listed| &listed.volume.bound);
        if listed.any(|bound| bound.covers(Path::new(path))) {
            continue;
        }
        left_out.push(match source.holders(nodes).first() {
            Some((_, held)) if held.found == FoundPath::NoData => continue,
            Some((node, held))
                if source.place.is_excluded
                    || source.is_in_project
                    || !held.compose_files.is_empty() =>
            {
                LeftOut::new(path, node.hostname, Reason::Excluded)
            }
            Some((node, _)) => LeftOut::new(path, node.hostname, Reason::OutsideProject),
            None => LeftOut::new(path, "", Reason::NotFound),
        });
    }
    left_out
}
