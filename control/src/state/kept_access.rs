//! What a worker keeps when the fleet restricts it without an order of the owner, so that nothing that
//! runs goes down.
//!
//! 0.5.0 stored no worker access unless the owner chose one, and gave workers full access then. The
//! leader [closes](close) such a fleet. A demotion restricts a node in the same way.
//!
//! Invariant: nothing that a worker does after it was restricted adds to what it keeps.

use super::socket_users::{looks_at_other_nodes, needs_manager};
use super::{Change, State};
use serde::{Deserialize, Serialize};
use skep_model::replication::ReplicatedVolume;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// What the workers keep, under the empty ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct KeptAccess {
    /// The workers on which a service's socket still shows the other nodes, by the service's name. A
    /// name outlasts `compose down`, as the data does to which the service returns.
    pub(crate) views: BTreeMap<String, BTreeSet<NodeId>>,
    /// The workers that may keep a replica although they could not mount it, by the volume's name.
    pub(crate) replicas: BTreeMap<String, BTreeSet<NodeId>>,
    /// The workers whose images the leader has yet to see.
    pub(crate) unseen: BTreeSet<NodeId>,
}

/// The images that a worker had when it was restricted, under its node's ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct KeptImages {
    /// The first eight bytes of each digest, as the worker has gossiped them.
    pub(crate) prefixes: Vec<u64>,
}

impl KeptAccess {
    pub(crate) fn of(state: &State) -> Self {
        state.record("").unwrap_or_default()
    }

    /// Returns the workers that may see the other nodes' services and containers now.
    pub(crate) fn viewers(self, state: &State) -> BTreeSet<NodeId> {
        let is_in_use = |name: &str| {
            state
                .service_named(name)
                .is_some_and(|service| looks_at_other_nodes(&service.spec))
        };
        let views = self.views.into_iter().filter(|(name, _)| is_in_use(name));
        views.flat_map(|(_, workers)| workers).collect()
    }

    /// Lets the `chosen` services that `node` runs, or has stopped, keep their view there.
    fn keep_views(&mut self, state: &State, node: &NodeId, chosen: impl Fn(&ServiceSpec) -> bool) {
        for task in state.assignments_on(node) {
            if let Some(service) = state.service(&task.service)
                && chosen(&service.spec)
                && !has_left(state, service, node)
            {
                let workers = self.views.entry(service.spec.name.clone()).or_default();
                workers.insert(node.clone());
            }
        }
    }

    fn store(&self, state: &State) -> Option<Change> {
        if *self == Self::default() {
            return state.remove_record::<Self>("");
        }
        // A full quota must neither leave the fleet open, nor keep a manager from being replaced.
        state.put_record("", self).unwrap_or_else(|error| {
            log::error!("cannot record what restricted workers keep: {error}");
            None
        })
    }
}

/// Returns true if the service runs, and only on other nodes. A task without a node may still come to
/// `node`, and a global service comes back whenever `node` does.
fn has_left(state: &State, service: &Service, node: &NodeId) -> bool {
    let tasks = state.assignments_of(&service.id);
    let mut live = tasks.filter(|task| task.is_live()).peekable();
    !service.spec.mode.is_global()
        && live.peek().is_some()
        && live.all(|task| task.node.as_ref().is_some_and(|other| other != node))
}

/// The changes that close a fleet.
pub(crate) struct Closing {
    pub(crate) changes: Vec<Change>,
    /// The workers that keep a view.
    pub(crate) viewers: BTreeSet<NodeId>,
}

/// Gives the workers `none`. Returns `None` if the fleet has a worker access already.
pub(crate) fn close(state: &State) -> Option<Closing> {
    let cluster = state.cluster();
    let cluster = cluster.filter(|it| !it.spec.labels.contains_key(WORKER_ACCESS_LABEL))?;
    let mut cluster = cluster.clone();
    cluster.spec.set_default_worker_access();

    let workers = state.nodes().filter(|it| it.spec.role == NodeRole::Worker);
    let workers: BTreeSet<NodeId> = workers.map(|node| node.id.clone()).collect();
    let mut kept = KeptAccess::default();
    for worker in &workers {
        kept.keep_views(state, worker, looks_at_other_nodes);
    }
    for (name, volume) in state.records::<ReplicatedVolume>() {
        let holders = volume.nodes().filter(|node| workers.contains(*node));
        for holder in holders {
            let listed = kept.replicas.entry(name.to_owned()).or_default();
            listed.insert(holder.clone());
        }
    }
    kept.unseen = workers;

    let mut changes = vec![Change::PutCluster(Box::new(cluster))];
    changes.extend(kept.store(state));
    let viewers = kept.viewers(state);
    Some(Closing { changes, viewers })
}

/// Records the images of the workers that were unseen, and forgets what no worker needs any more.
/// `images_of` returns `None` for a node that has not told its images.
pub(crate) fn review(
    state: &State,
    images_of: impl Fn(&NodeId) -> Option<Vec<u64>>,
) -> Vec<Change> {
    let Some(mut kept) = state.record::<KeptAccess>("") else {
        return Vec::new();
    };
    let mut changes = Vec::new();
    let is_member = |node: &NodeId| state.node(node).is_some();
    kept.unseen.retain(is_member);
    for worker in std::mem::take(&mut kept.unseen) {
        match images_of(&worker) {
            None => drop(kept.unseen.insert(worker)),
            Some(prefixes) if prefixes.is_empty() => {}
            Some(prefixes) => match state.put_record(worker.as_str(), &KeptImages { prefixes }) {
                Ok(change) => changes.extend(change),
                Err(error) => log::error!("cannot record the images of node {worker}: {error}"),
            },
        }
    }
    kept.views.retain(|name, workers| {
        let service = state.service_named(name);
        let has_moved = |worker| service.is_some_and(|service| has_left(state, service, worker));
        *workers = workers
            .iter()
            .filter(|worker| is_member(worker) && !has_moved(worker))
            .cloned()
            .collect();
        !workers.is_empty()
    });
    kept.replicas.retain(|name, workers| {
        let volume = state.replicated_volume(name);
        workers.retain(|worker| {
            volume
                .iter()
                .flat_map(|it| it.nodes())
                .any(|it| it == worker)
        });
        !workers.is_empty()
    });
    changes.extend(kept.store(state));
    changes
}

/// Returns the changes that go with the demotions and removals among `changes`.
pub(crate) fn follow(state: &State, changes: &[Change]) -> Vec<Change> {
    let mut followers = Vec::new();
    let mut demoted = Vec::new();
    for change in changes {
        match change {
            Change::PutNode(node) if node.spec.role == NodeRole::Worker => {
                let before = state.node(&node.id);
                demoted.extend(before.filter(|node| node.spec.role == NodeRole::Manager));
            }
            Change::RemoveNode(id) => {
                followers.extend(state.remove_record::<KeptImages>(id.as_str()));
            }
            _ => {}
        }
    }
    if !demoted.is_empty() {
        let mut kept = KeptAccess::of(state);
        for node in demoted {
            kept.keep_views(state, &node.id, |spec| needs_manager(state, spec));
        }
        followers.extend(kept.store(state));
    }
    followers
}

impl State {
    /// Returns true if workers have less than full access.
    pub(crate) fn restricts_workers(&self) -> bool {
        let cluster = self.cluster();
        cluster.is_some_and(|cluster| cluster.worker_access() != WorkerAccess::Full)
    }

    /// Returns true if a restricted worker has images from the time when it was trusted.
    pub fn has_kept_images(&self, worker: &NodeId) -> bool {
        self.record_version::<KeptImages>(worker.as_str()) > 0
    }

    /// Returns true if a restricted worker's image counts for its name. `prefix` is the number
    /// under which nodes gossip `digest`.
    pub fn counts_kept_image(&self, worker: &NodeId, digest: &str, prefix: u64) -> bool {
        let Some(kept) = self.record::<KeptImages>(worker.as_str()) else {
            return false;
        };
        // Gossip lists only so many images. One that the owner has deployed needs no such proof.
        let is_deployed = |service: &Service| {
            let image = &service.spec.task_template.container_spec.image;
            image.split_once('@').is_some_and(|(_, it)| it == digest)
        };
        kept.prefixes.contains(&prefix) || self.services().any(is_deployed)
    }
}
