//! The read-only view that the API uses. It combines the desired state from Raft with the node and
//! task statuses from gossip.

mod data;
pub(crate) mod events;
pub(crate) mod history;
mod key_holders;
mod slots;
mod storage;
mod takeover;
mod tasks;

pub(crate) use key_holders::RemovedHolder;
pub use slots::PlacedSlot;

pub use history::HistoryEvent;
pub use storage::VolumeLocation;

use crate::catalog::feed::Feed;
use crate::catalog::listing::{Listing, Scope};
use crate::discovery::Routes;
use crate::floating;
use crate::gossip::{Gossip, NatMapping, Record};
use crate::liveness::Liveness;
use crate::request::{self, JoinAllowance, LeaderTime};
use crate::state::{LogPosition, State};
use crate::wire::{ClusterInfo, Contact, NodeRecords};
use skep_model::constraint::{Constraint, Eligibility};
use skep_model::error::{ApiError, upgrade_message};
pub use skep_model::error::{LOCKED, NOT_A_MANAGER};
use skep_model::*;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// A service's task counts: Docker's `ServiceStatus`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceCounts {
    pub running: u64,
    pub desired: u64,
    /// Completed tasks of a job's current run, or a project's containers that have done their work.
    pub completed: u64,
}

/// A node's state as others see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    pub state: NodeState,
    pub message: String,
    /// Address alone, without port.
    pub addr: String,
}

/// A manager's Raft status: Docker's `ManagerStatus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerStatus {
    pub is_leader: bool,
    pub reachability: Reachability,
    /// `ip:port`.
    pub addr: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    Unknown,
    Unreachable,
    Reachable,
}

impl Reachability {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
            Self::Reachable => "reachable",
        }
    }
}

/// Provides the routes of all cluster networks, including those that this node is not attached to.
pub(crate) trait ClusterRoutes {
    fn routes(&self) -> Routes;
}

/// Provides the replicated volumes and their copies, on the leader.
pub(crate) trait VolumeStatuses {
    fn statuses(&self) -> Vec<replication::VolumeStatus>;
}

/// Provides what this node was told of its own tasks.
pub(crate) trait OwnTasks {
    fn desired_state(&self, task: &TaskId) -> Option<TaskState>;
    fn may_start_container(&self, task: &TaskId) -> bool;
}

/// Provides the service catalogue with what this node knows.
pub trait CatalogSource {
    /// Returns a number that changes whenever the result of another method may have.
    fn version(&self) -> u64;
    /// Returns the leader's stamp of the listing. `None` if no leader is up, or the swarm has no
    /// catalogue config.
    fn listing_stamp(&self) -> Option<u64>;
    /// Returns what a task on this node may see.
    fn scope(&self, task: &TaskId) -> Option<Scope>;
    /// Brings `feed` up to date for the networks of `listing`. Returns true if it changed.
    fn update(&self, now: Millis, feed: &mut Feed, listing: &Listing) -> bool;
}

/// A consistent read-only view of this node's knowledge of the cluster.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) observed: &'a BTreeMap<AssignmentId, Observed>,
    /// Unscheduled tasks by service. Empty unless this node is the leader.
    pub(crate) pending: &'a BTreeMap<ServiceId, Unplaced>,
    pub(crate) liveness: &'a Liveness,
    /// What the nodes have reported of their disks. `None` unless this node is the leader.
    pub(crate) storage: Option<&'a BTreeMap<NodeId, Arc<NodeStorage>>>,
    /// What this node reports of its own.
    pub(crate) own_storage: &'a NodeStorage,
    pub(crate) all_routes: &'a dyn ClusterRoutes,
    pub(crate) volumes: &'a dyn VolumeStatuses,
    pub(crate) stored_files: &'a BTreeSet<FileId>,
    pub(crate) own_tasks: &'a dyn OwnTasks,
    pub(crate) catalog: &'a dyn CatalogSource,
    pub(crate) gossip: Option<&'a Gossip>,
    pub(crate) node: Option<&'a NodeId>,
    /// The last cluster info that this node received.
    pub(crate) cluster_info: Option<&'a ClusterInfo>,
    pub(crate) node_records: &'a NodeRecords,
    pub(crate) floating: &'a floating::Election,
    pub(crate) leader_wait_ms: u64,
    /// Decoded from that cluster info. `None` if workers have full access.
    pub(crate) restrictions: Option<&'a crate::access::Restrictions>,
    /// The log format version that this node would need to be a Raft member, if it is too old.
    pub(crate) required_version: Option<u16>,
    /// Describes the corruption of its log, until other managers have resent the state.
    pub(crate) corruption: Option<&'a str>,
    /// The Raft ids of the voters. `None` if this node is not a Raft member.
    pub(crate) voters: Option<&'a [u64]>,
    pub(crate) is_leader: bool,
    /// The Raft term and this node's clock. `None` if this node is not a Raft member.
    pub(crate) leader_time: Option<LeaderTime>,
    /// A leader has sent this node an update since startup.
    pub(crate) has_leader_update: bool,
    /// The leader, as far as this node knows.
    pub(crate) leader: Option<&'a NodeId>,
}

impl<'a> View<'a> {
    /// Returns who holds each floating address and mDNS name, or why nobody does. It works on every
    /// node, and without a leader.
    pub fn floating_addresses(&self) -> &'a [floating::Status] {
        self.floating.statuses()
    }

    /// Returns what this node's agent has to do for them.
    pub fn election(&self) -> &'a floating::Election {
        self.floating
    }

    /// Returns a record of a kind that the leader sends to every node. A node has none between its
    /// start and the leader's first message.
    pub fn node_record<T: crate::state::records::Record>(&self, id: &str) -> Option<T> {
        T::from_bytes(self.node_records.get(&T::KIND.key(id))?)
    }

    /// Returns this node's id, or `None` if it is not in a cluster.
    pub fn node_id(&self) -> Option<&'a NodeId> {
        self.node
    }
    /// Returns the cluster object. `None` outside a cluster and on workers, which have no cluster
    /// state.
    pub fn cluster(&self) -> Option<&'a Cluster> {
        self.state.cluster()
    }
    /// Returns the cluster id. Also works on workers.
    pub fn cluster_id(&self) -> Option<&'a ClusterId> {
        let from_info = self.cluster_info.map(|info| &info.cluster);
        self.cluster().map(|cluster| &cluster.id).or(from_info)
    }
    /// Returns the cluster object for an operation that requires a manager.
    ///
    /// # Errors
    /// Docker's 503 error if this node is not a manager.
    pub fn managed(&self) -> Result<&'a Cluster, ApiError> {
        let cluster = self.cluster().filter(|_| self.voters.is_some());
        cluster.ok_or_else(|| ApiError::unavailable(NOT_A_MANAGER))
    }
    /// Returns what is left of the limits of a role's join token.
    ///
    /// # Errors
    /// Fails unless this node is the leader, on whose clock a token ages.
    pub fn join_allowance(&self, role: NodeRole) -> Result<JoinAllowance, ApiError> {
        let cluster = self.managed()?;
        let time = self.leader_time.filter(|_| self.is_leader);
        let time = time.ok_or_else(|| ApiError::unavailable(skep_model::error::NOT_THE_LEADER))?;
        request::join_allowance(self.state, cluster, role, time)
    }
    /// Returns a secret, config or registry login, but only if a live task on `node` uses it.
    pub fn file_for(&self, node: &NodeId, file: &FileId) -> Option<&'a StoredFile> {
        self.state
            .file(file)
            .filter(|_| self.needs_file(node, file))
    }
    /// Returns true if a live task on `node` names a file that does not exist. A manager that lags
    /// never says so wrongly, because a file is older than the tasks that name it.
    pub fn is_file_gone(&self, node: &NodeId, file: &FileId) -> bool {
        self.state.file(file).is_none() && self.needs_file(node, file)
    }
    /// Returns the secrets and configs that this node stores on its disk. A manager under autolock
    /// stores none.
    pub fn stored_files(&self) -> &'a BTreeSet<FileId> {
        static NONE: BTreeSet<FileId> = BTreeSet::new();
        match self.state.lock().key {
            Some(_) => &NONE,
            None => self.stored_files,
        }
    }
    fn needs_file(&self, node: &NodeId, file: &FileId) -> bool {
        let state = self.state;
        let mut live = state.assignments_on(node).filter(|it| it.is_live());
        let uses_file = |it: &Assignment| {
            if it.service.as_str() == file.as_str() {
                return true;
            }
            let revision = state.revision(&it.service, it.revision);
            revision.is_some_and(|revision| {
                let mut files = revision.task.container_spec.files();
                files.any(|named| named.id == file.as_str())
            })
        };
        live.any(uses_file)
    }
    /// Returns true if a live task on `node` uses the image `name`, spelled as in its service spec.
    pub fn runs_image(&self, node: &NodeId, name: &str) -> bool {
        self.images_on(node).any(|image| image == name)
    }
    /// Returns the images of each live task on `node`, spelled as in its service spec.
    pub fn images_on(&self, node: &NodeId) -> impl Iterator<Item = &'a str> {
        let state = self.state;
        let live = state.assignments_on(node).filter(|it| it.is_live());
        let revisions = live.filter_map(|it| state.revision(&it.service, it.revision));
        revisions.flat_map(|revision| revision.task.container_spec.images())
    }
    /// Returns true if the node's labels let it fetch images that none of its tasks use.
    pub fn may_prefetch(&self, node: &NodeId) -> bool {
        let node = self.state.node(node);
        node.is_some_and(|node| is_prefetched(&node.spec.labels))
    }
    /// Returns true if any service's current or previous spec uses the image with this digest.
    pub fn misses_image(&self, digest: &str) -> bool {
        let specs = self.state.services().flat_map(|service| {
            let before = service.previous_spec.iter();
            before.chain([&service.spec])
        });
        let mut images = specs.flat_map(|spec| spec.task_template.container_spec.images());
        images.any(|image| image.ends_with(digest))
    }
    /// Returns the description and contact of each node that is eligible for `placement`. The
    /// contact is `None` for nodes that are not up.
    ///
    /// # Errors
    /// A constraint does not parse.
    pub fn nodes_for(
        &self,
        placement: &Placement,
    ) -> Result<Vec<(NodeDescription, Option<Contact>)>, ApiError> {
        for constraint in &placement.constraints {
            Constraint::parse(constraint).map_err(ApiError::invalid)?;
        }
        let eligibility = Eligibility::from_placement(Some(placement));
        let nodes = self.state.nodes();
        let nodes = nodes.filter(|node| eligibility.includes(node));
        let found = nodes.map(|node| {
            let is_up = self.liveness.is_up(&node.id);
            let contact = is_up.then(|| self.contact(&node.id)).flatten();
            (node.description.clone(), contact)
        });
        Ok(found.collect())
    }
    /// Returns what workers may do in this swarm, on workers too.
    pub fn worker_access(&self) -> WorkerAccess {
        let sent = self
            .restrictions
            .map_or(WorkerAccess::Full, |it| it.policy.access);
        self.cluster()
            .map_or(sent, |it| it.worker_access().min(sent))
    }
    /// Returns true if a service on this restricted worker keeps its view of the other nodes.
    pub fn keeps_view(&self, worker: &NodeId) -> bool {
        match self.restrictions {
            Some(restrictions) => restrictions.policy.viewers.contains(worker),
            // A manager may apply the change that closes the fleet before it gets the cluster info.
            None => {
                let kept = crate::state::kept_access::KeptAccess::of(self.state);
                kept.viewers(self.state).contains(worker)
            }
        }
    }
    /// Returns the role that a peer is treated as. Where workers are restricted, a
    /// manager's certificate counts only while the node is a manager.
    pub fn effective_role(&self, peer: &NodeId, certified: NodeRole) -> NodeRole {
        let mut info = self
            .cluster_info
            .into_iter()
            .flat_map(|info| &info.managers);
        let is_manager = match self.state.node(peer) {
            Some(node) => node.spec.role == NodeRole::Manager,
            None => info.any(|manager| manager.contact.node == *peer),
        };
        if is_manager || self.worker_access() == WorkerAccess::Full {
            certified
        } else {
            NodeRole::Worker
        }
    }
    /// Returns true if a task of this node is to wait, once prepared, until another has stopped.
    pub fn is_successor(&self, task: &TaskId) -> bool {
        self.own_tasks.desired_state(task) == Some(TaskState::Ready)
    }
    /// Returns true if this node is to run the lasting container of this task, now or on request.
    pub fn may_start_container(&self, task: &TaskId) -> bool {
        self.own_tasks.may_start_container(task)
    }
    /// Returns true if this node is in a cluster, in any role.
    pub fn is_member(&self) -> bool {
        self.node.is_some()
    }
    /// Returns true if this node is a Raft member and has the cluster state.
    pub fn is_manager(&self) -> bool {
        self.voters.is_some() && self.cluster().is_some()
    }
    /// Returns the cluster state, for lookups such as `find_service`. It is empty on workers and
    /// may lag on followers.
    pub fn state(&self) -> &'a State {
        self.state
    }
    /// Returns the term of the last leader that this node heard from, and the index of its cluster
    /// state or, on a worker, of its cluster info.
    pub fn log_position(&self) -> LogPosition {
        let info = self.cluster_info;
        let (term, index) = info.map_or((0, 0), |info| (info.term, info.version));
        let index = self.cluster().map_or(index, |_| self.state.version());
        LogPosition { term, index }
    }
    /// Returns true if this node is the leader. A sole manager always is.
    pub fn is_leader(&self) -> bool {
        self.is_leader
    }
    /// Returns true if this node takes part in its swarm: it is the leader, or has heard from one
    /// since it started and still reaches one.
    pub fn is_connected(&self) -> bool {
        let follows = self.has_leader_update && self.leader.is_some_and(|it| self.is_up(it));
        (self.is_leader || follows) && self.required_version.is_none() && self.corruption.is_none()
    }
    /// Returns the last known leader, to which managers and workers forward requests. If that node
    /// is no longer the leader, it responds with `NotLeader`, and its own view names the leader
    /// that it knows.
    pub fn leader(&self) -> Option<Contact> {
        self.contact(self.leader?)
    }
    /// Returns how long a request should wait for a leader, in ms. That is longer
    /// after recent link stalls.
    pub fn leader_wait_ms(&self) -> u64 {
        self.leader_wait_ms
    }
    /// Returns the managers, reachable ones first, for use when no leader is known.
    pub fn managers(&self) -> Vec<Contact> {
        let stored = self.state.nodes().filter(|node| node.raft_id.is_some());
        let stored = stored.filter_map(|node| self.contact(&node.id));
        let info = self
            .cluster_info
            .into_iter()
            .flat_map(|info| &info.managers);
        let info = info.map(|manager| manager.contact.clone());
        let all: BTreeSet<Contact> = stored.chain(info).collect();
        let (up, down): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|it| self.liveness.is_up(&it.node));
        up.into_iter().chain(down).collect()
    }
    /// Returns the managers except this node. The leader is first, because the rest may not have
    /// its latest assignments.
    pub fn other_managers(&self) -> Vec<Contact> {
        let mut managers = self.managers();
        managers.retain(|manager| Some(&manager.node) != self.node);
        managers.sort_by_key(|manager| Some(&manager.node) != self.leader);
        managers
    }
    /// Returns true if this node considers `node` reachable.
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.liveness.is_up(node)
    }
    /// Returns true if other nodes reach `node`, and this one does not.
    pub fn is_out_of_reach(&self, node: &NodeId) -> bool {
        self.gossip
            .is_some_and(|gossip| gossip.is_out_of_reach(node))
    }
    /// Returns true while an overload slows this node's gossip.
    pub fn is_overloaded(&self) -> bool {
        self.gossip.is_some_and(|gossip| gossip.slowdown() > 1)
    }
    /// Returns true if `node` is known to be down. After a start, others are neither up nor down.
    pub fn is_down(&self, node: &NodeId) -> bool {
        self.liveness.is_down(node)
    }
    /// Returns a node's address: the last observed one, else the one in the cluster state or the
    /// cluster info.
    pub fn contact(&self, node: &NodeId) -> Option<Contact> {
        let stored = || self.state.node(node)?.addr.parse().ok();
        let info = || {
            let mut managers = self.cluster_info?.managers.iter();
            let manager = managers.find(|manager| manager.contact.node == *node)?;
            Some(manager.contact.addr)
        };
        let addr = self.liveness.addr(node).or_else(stored).or_else(info)?;
        let node = node.clone();
        Some(Contact { node, addr })
    }

    /// Returns the swarm-scoped networks. Also works on workers.
    pub fn networks(&self) -> Vec<&'a Network> {
        match self.cluster() {
            Some(_) => self.state.networks().collect(),
            None => self
                .cluster_info
                .map_or_else(Vec::new, |info| info.networks.iter().collect()),
        }
    }
    /// Returns this node's standalone container attachments, from the last cluster info.
    pub fn attachments(&self) -> Vec<&'a Attachment> {
        let info = self.cluster_info.into_iter();
        let info = info.flat_map(|info| info.attachments.iter());
        info.filter(|it| Some(&it.node) == self.node).collect()
    }
    /// Returns the UDP port of the tunnels between nodes. Also works on workers. `None` if it is
    /// not known yet or there is no cluster.
    pub fn data_path_port(&self) -> Option<u16> {
        let stored = self.cluster().map(|cluster| cluster.data_path_port);
        let info = || self.cluster_info.map(|info| info.data_path_port);
        let port = u16::try_from(stored.or_else(info)?).ok()?;
        (port != 0).then_some(port)
    }
    /// Returns one swarm-scoped network.
    pub fn network(&self, id: &NetworkId) -> Option<&'a Network> {
        self.networks()
            .into_iter()
            .find(|network| network.id == *id)
    }

    /// Returns the routes of all cluster networks. Also works on workers. Each call rebuilds them
    /// from every node's record.
    pub fn routes(&self) -> Routes {
        self.all_routes.routes()
    }
    /// Returns the source of the service catalogue. Also works on workers.
    pub fn catalog(&self) -> &'a dyn CatalogSource {
        self.catalog
    }
    /// Returns true if the swarm has a service of this name. Works on any node, with or without a leader.
    pub fn has_service(&self, name: &str) -> bool {
        let mut directory = self
            .cluster_info
            .iter()
            .flat_map(|info| info.directory.iter());
        self.state.service_named(name).is_some() || directory.any(|entry| entry.name == name)
    }

    /// Returns a service's VIP on a network. Also works on workers.
    pub fn virtual_ip(&self, service: &ServiceId, network: &NetworkId) -> Option<IpAddr> {
        let mut directory = self.cluster_info?.directory.iter();
        let entry = directory.find(|entry| entry.service == *service)?;
        let mut all = entry.virtual_ips.iter();
        all.find(|it| it.network == *network).map(|it| it.ip)
    }

    /// Returns every node's gossip record and whether the node is up, including this node. Works on
    /// any node, with or without a leader. The records stay encoded, because decoding all of them
    /// would take ten times the memory.
    pub fn said(&self) -> impl Iterator<Item = (&'a NodeId, bool, &'a Record)> + use<'a> {
        let own = self.node;
        self.gossip.into_iter().flat_map(move |gossip| {
            let records = gossip.records();
            records
                .map(move |(node, record)| (node, gossip.is_up(node) || own == Some(node), record))
        })
    }

    /// Returns one node's gossip record.
    pub fn said_by(&self, node: &NodeId) -> Option<&'a Record> {
        self.gossip?.record(node)
    }

    /// Returns the addresses at which peers see this node that differ from its advertised one.
    pub fn elsewhere(&self) -> BTreeSet<NatMapping> {
        self.gossip.map(Gossip::elsewhere).unwrap_or_default()
    }

    /// Returns why this manager cannot be a Raft member, or `None` if it can.
    pub fn trouble(&self) -> Option<String> {
        let corruption = self.corruption.map(str::to_owned);
        self.required_version.map(upgrade_message).or(corruption)
    }

    /// Finds a node like [`State::find_node`], but lists the candidates for an ambiguous name.
    ///
    /// # Errors
    /// `node x not found`, or the name or prefix is ambiguous.
    pub fn find_node(&self, name_or_id: &str) -> Result<&'a Node, ApiError> {
        let state_of = |id: &NodeId| self.liveness.state(id);
        self.state
            .find_node_or_list(name_or_id, self.node, state_of)
    }

    /// Returns a node's status as seen from this node.
    pub fn node_status(&self, node: &Node) -> NodeStatus {
        let addr = self.liveness.addr(&node.id);
        let state = self.liveness.state(&node.id);
        NodeStatus {
            state,
            message: match self.unreadable_version(&node.id) {
                0 => self
                    .disk_message(&node.id)
                    .unwrap_or_else(|| self.liveness_message(&node.id)),
                version => upgrade_message(version),
            },
            addr: addr.map_or_else(
                || without_port(&node.addr).to_owned(),
                |addr| addr.ip().to_string(),
            ),
        }
    }
    /// Explains a node's state.
    fn liveness_message(&self, node: &NodeId) -> String {
        let may_wait = self.state.may_lack_members() && self.worker_access() != WorkerAccess::Full;
        if may_wait && self.liveness.is_silent(node) {
            "it does not answer the leader: after a restore, a restricted worker waits up \
                to two minutes before it accepts the new manager; beyond that, check the network"
                .into()
        } else {
            self.liveness.message(node)
        }
    }
    /// Returns the log format version that a reachable manager reports being unable to read, or 0.
    fn unreadable_version(&self, node: &NodeId) -> u16 {
        let gossip = self.gossip.filter(|_| self.liveness.is_up(node));
        gossip.map_or(0, |gossip| gossip.lacks(node))
    }
    /// Returns a node's Raft status, or `None` if it is not a voter yet. A promoted node considers
    /// itself a worker until it is notified, and may leave like one.
    pub fn manager_status(&self, node: &Node) -> Option<ManagerStatus> {
        let raft_id = node.raft_id?;
        let votes = self.voters.is_some_and(|ids| ids.contains(&raft_id));
        let reachability = match self.liveness.state(&node.id) {
            _ if self.unreadable_version(&node.id) != 0 => Reachability::Unreachable,
            _ if !votes => return None,
            NodeState::Ready => Reachability::Reachable,
            NodeState::Unknown => Reachability::Unknown,
            NodeState::Down | NodeState::Disconnected => Reachability::Unreachable,
        };
        Some(ManagerStatus {
            is_leader: self.leader == Some(&node.id),
            reachability,
            addr: node.addr.clone(),
        })
    }
}

fn without_port(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_matches(['[', ']'])
}
