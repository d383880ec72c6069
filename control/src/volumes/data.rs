//! Where a service's data is, by the mounts that the datasets have recorded.

use super::{DataMount, Standing, kept_volumes};
use crate::state::State;
use crate::state::datasets::{kept_mount, title_of};
use skep_model::origin::repository;
use skep_model::*;
use std::collections::BTreeSet;

/// The current mounts of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceData {
    /// Empty for a service outside any stack.
    pub(crate) stack: String,
    /// An image declares volumes that no spec names.
    pub(crate) image: String,
    /// The mounts with data with which its latest task has started.
    pub(crate) mounts: Vec<Mount>,
    /// The targets of its volumes without a name, except those that only its image declares.
    pub(crate) anonymous_targets: Vec<String>,
    /// The nodes on which its slots have last used the host paths among those. The nodes of a
    /// volume are in that volume's record, because services share volumes.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The value of its label [`NO_BACKUP_LABEL`].
    pub(crate) no_backup: String,
    /// As in [`DataMount`].
    pub(crate) since: u64,
}

/// A service's data on a node that has been removed.
pub(crate) struct LostData {
    /// A path, or the name of a volume.
    pub(crate) source: String,
    /// Empty for a volume that its node has named.
    pub(crate) target: String,
    pub(crate) node: NodeId,
    /// The record of a path does not have it.
    pub(crate) hostname: Option<String>,
}

impl ServiceData {
    /// Returns `None` if the service with this name has no data.
    pub(crate) fn of(state: &State, name: &str) -> Option<Self> {
        let mut all = state.data_mounts(name);
        all.retain(|(_, recorded)| recorded.standing == Standing::Current);
        all.sort_by_key(|(_, recorded)| &recorded.mount.target);
        let (_, latest) = all.iter().max_by_key(|(_, recorded)| recorded.since)?;
        let (kept, named): (Vec<_>, Vec<_>) = all
            .iter()
            .map(|(_, recorded)| recorded.mount.clone())
            .partition(|mount| mount.source.is_empty());
        let mut anonymous_targets: Vec<String> = kept
            .into_iter()
            .map(|mount| mount.target)
            .filter(|target| !target.is_empty())
            .collect();
        anonymous_targets.dedup();
        Some(Self {
            stack: latest.stack.clone(),
            image: latest.image.clone(),
            mounts: named,
            anonymous_targets,
            nodes: latest.nodes.clone(),
            no_backup: latest.no_backup.clone(),
            since: latest.since,
        })
    }

    /// Returns that of each service with data, with its name.
    pub(crate) fn all(state: &State) -> impl Iterator<Item = (&str, Self)> {
        state
            .services_with_data()
            .filter_map(|name| Some((name, Self::of(state, name)?)))
    }

    /// Returns what the datasets record of these mounts and of the `kept` volumes, each with its dataset's title.
    pub(crate) fn to_mounts(
        &self,
        service: &str,
        kept: &BTreeSet<String>,
    ) -> Vec<(String, DataMount)> {
        let named = self
            .mounts
            .iter()
            .map(|mount| (title_of(mount).to_owned(), mount.clone()));
        let kept = kept
            .iter()
            .map(|name| (name.clone(), kept_mount(name, &self.anonymous_targets)));
        let recorded = |mount| DataMount {
            service: service.to_owned(),
            stack: self.stack.clone(),
            image: self.image.clone(),
            mount,
            nodes: self.nodes.clone(),
            no_backup: self.no_backup.clone(),
            since: self.since,
            standing: Standing::Current,
        };
        named
            .chain(kept)
            .map(|(title, mount)| (title, recorded(mount)))
            .collect()
    }

    /// Describes a task with this template that runs on `nodes`.
    pub(crate) fn new(labels: &Labels, task: &TaskSpec, mut nodes: BTreeSet<NodeId>) -> Self {
        let all = task.container_spec.mounts.iter();
        let mut mounts: Vec<Mount> = all.filter(|mount| holds_data(mount)).cloned().collect();
        for options in mounts
            .iter_mut()
            .flat_map(|mount| &mut mount.volume_options)
        {
            options.labels.clear();
            // A release's new files do not move the data, and so must not rewrite the record.
            if let Some(driver) = &mut options.driver_config {
                driver.options.remove(PROJECT_IMAGE_OPTION);
            }
        }
        mounts.sort_by(|one, other| one.target.cmp(&other.target));
        if mounts.iter().all(|mount| data_path(mount).is_none()) {
            nodes.clear();
        }
        let all = task.container_spec.mounts.iter();
        let anonymous = all.filter(|mount| mount.kind == "volume" && mount.source.is_empty());
        let label = |name: &str| labels.get(name).cloned().unwrap_or_default();
        Self {
            stack: label(STACK_LABEL),
            image: task.container_spec.image.clone(),
            mounts,
            anonymous_targets: anonymous.map(|mount| mount.target.clone()).collect(),
            nodes,
            no_backup: label(NO_BACKUP_LABEL),
            ..Self::default()
        }
    }

    /// Returns true if the latest task has started with this source at this target.
    pub(crate) fn has_mount(&self, mount: &Mount) -> bool {
        let mut own = self.mounts.iter();
        own.any(|own| own.source == mount.source && own.target == mount.target)
    }

    /// Forgets the mounts with which `successor` has started since, as this service under another name.
    pub(crate) fn hand_over(&mut self, successor: &Self) {
        let is_same_application = successor.stack == self.stack
            && repository(&successor.image) == repository(&self.image);
        // The same path of another node has other data.
        let has_same_nodes = successor.nodes.is_superset(&self.nodes);
        if is_same_application && has_same_nodes {
            self.mounts.retain(|mount| !successor.has_mount(mount));
        }
    }

    /// Returns the record of a service that has been removed, without the data that is gone too.
    pub(crate) fn of_removed(state: &State, name: &str) -> Option<Self> {
        let mut record = Self::of(state, name)?;
        record.mounts.retain(|mount| exists(state, mount));
        let has_any = !record.mounts.is_empty() || !all_kept_volumes(state, name).is_empty();
        (has_any && state.service_named(name).is_none()).then_some(record)
    }

    /// Returns the volumes and paths whose data the service `name` has left on nodes that have been
    /// removed since.
    pub(crate) fn lost(&self, state: &State, name: &str) -> Vec<LostData> {
        let is_removed = |node: &NodeId| state.node(node).is_none();
        let mut lost = Vec::new();
        for node in self.nodes.iter().filter(|node| is_removed(node)) {
            let binds = self.mounts.iter().filter(|mount| binds_data(mount));
            lost.extend(binds.filter_map(|mount| {
                Some(LostData {
                    source: data_path(mount)?.to_owned(),
                    target: mount.target.clone(),
                    node: node.clone(),
                    hostname: None,
                })
            }));
        }
        let kept = state.kept_datasets(name).map(|(volume, _)| volume);
        let named = self.mounts.iter().filter(|mount| mount.kind == "volume");
        let named = named.map(|mount| (mount.source.as_str(), mount.target.as_str()));
        for (volume, target) in named.chain(kept.map(|volume| (volume, ""))) {
            let copies = state.dataset(volume).used_copies().filter(|copy| {
                is_removed(&copy.node) && copy.users.iter().any(|user| user.service == name)
            });
            lost.extend(copies.map(|copy| LostData {
                source: volume.to_owned(),
                target: target.to_owned(),
                node: copy.node.clone(),
                hostname: Some(copy.hostname.clone()),
            }));
        }
        lost
    }

    /// Returns a spec with these mounts, for the comparison with the one that replaces them.
    pub(crate) fn to_spec(&self, name: &str) -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: name.to_owned(),
            ..ServiceSpec::default()
        };
        let container = &mut spec.task_template.container_spec;
        container.image.clone_from(&self.image);
        container.mounts.clone_from(&self.mounts);
        let anonymous = self.anonymous_targets.iter().map(|target| Mount {
            kind: "volume".into(),
            target: target.clone(),
            ..Mount::default()
        });
        container.mounts.extend(anonymous);
        spec
    }
}

/// Returns true if a node is known to have what a removed service wrote to this mount.
fn exists(state: &State, mount: &Mount) -> bool {
    if mount.kind == "bind" {
        let record = state.record::<HostPath>(mount.source.trim_end_matches('/'));
        let mut nodes = record
            .into_iter()
            .flat_map(|record| record.nodes.into_keys());
        return nodes.any(|node| state.node(&node).is_some());
    }
    holder(state, &mount.source).is_some()
}

/// Returns the node that has the latest data of a volume. Where the primary's node has been removed,
/// that is a replica's.
pub(crate) fn holder<'a>(state: &'a State, volume: &str) -> Option<&'a Node> {
    if let Some(record) = state.replicated_volume(volume) {
        let mut nodes = [&record.primary].into_iter().chain(&record.replicas);
        return nodes.find_map(|node| state.node(node));
    }
    let mut copies = state.dataset(volume).used_copies();
    copies.find_map(|copy| state.node(&copy.node))
}

/// Returns the nodes on which the service with this name has last used a volume or a path.
pub(crate) fn nodes_with(state: &State, service: &str, title: &str) -> BTreeSet<NodeId> {
    let mut nodes = if title.starts_with('/') {
        ServiceData::of(state, service).unwrap_or_default().nodes
    } else {
        holder(state, title)
            .map(|node| node.id.clone())
            .into_iter()
            .collect()
    };
    nodes.retain(|node| state.node(node).is_some());
    nodes
}

/// Returns true if a service has data on the node that no replica has.
pub(crate) fn is_held_by(state: &State, node: &NodeId) -> bool {
    state.datasets().any(|(_, dataset)| {
        let mut mounts = dataset.mounts.iter();
        dataset.used_copies().any(|copy| copy.node == *node)
            || mounts.any(|mount| mount.standing == Standing::Current && mount.nodes.contains(node))
    })
}

/// Returns the command that removes a volume which a service no longer mounts.
pub(crate) fn removal_command(state: &State, service: &str, volume: &str) -> Option<String> {
    let is_replicated = state.replicated_volume(volume).is_some();
    let Some(node) = holder(state, volume) else {
        // The record of a replicated volume outlasts all of its nodes.
        return is_replicated.then(|| format!("skep volume rm {volume}"));
    };
    let host = skep_units::shell_word(node.display_name());
    // A replicated volume is removed from all nodes at once.
    let scope = if is_replicated {
        String::new()
    } else {
        format!("--node {host} ")
    };
    // The containers of the service's ended tasks keep the volume in use.
    Some(format!(
        "skep --node {host} container prune -f --filter label=com.docker.swarm.service.name={service} \
         && skep {scope}volume rm {volume}"
    ))
}

/// Returns the volumes that nodes have named for any slot of the service with this name.
pub(crate) fn all_kept_volumes<'a>(state: &'a State, service: &str) -> BTreeSet<&'a str> {
    let local = state.kept_datasets(service).map(|(name, _)| name);
    let replicated = state.record_ids::<replication::ReplicatedVolume>(format!("{service}."));
    let all = local.chain(replicated);
    all.filter(|name| is_kept_volume_of(service, name) && holder(state, name).is_some())
        .collect()
}

/// Returns true if the service has data that a release may change.
pub(crate) fn has_data(state: &State, service: &Service) -> bool {
    let mut mounts = service.spec.task_template.container_spec.mounts.iter();
    mounts.any(holds_data) || kept_volumes(state, service, 1).next().is_some()
}

/// Returns true if the service writes to a directory of its node.
pub(crate) fn binds_any_data(service: &Service) -> bool {
    let mut mounts = service.spec.task_template.container_spec.mounts.iter();
    mounts.any(binds_data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_has_no_tag_and_keeps_its_port() {
        for image in [
            "host:5000/db",
            "host:5000/db:17",
            "host:5000/db:17@sha256:ab",
        ] {
            assert_eq!(repository(image), "host:5000/db");
        }
    }
}
