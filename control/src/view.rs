//! The read-only view that the API uses. It combines the desired state from Raft with the node and
//! task statuses from gossip.

mod tasks;

use crate::constraint::{Constraint, Eligibility};
use crate::gossip::{Gossip, Record, Translated};
use crate::model::*;
use crate::reach::Reach;
pub use crate::refusal::{LOCKED, NOT_A_MANAGER};
use crate::refusal::{Refusal, upgrade};
use crate::routes::Routes;
use crate::state::State;
use crate::wire::{Bulletin, Contact};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// A service's task counts: Docker's `ServiceStatus`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceCounts {
    pub running: u64,
    pub desired: u64,
    /// Completed tasks of a job's current run.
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
pub(crate) trait Everywhere {
    fn routes(&self) -> Routes;
}

/// A consistent read-only view of this node's knowledge of the cluster.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) seen: &'a BTreeMap<AssignmentId, Seen>,
    /// Unscheduled tasks by service. Empty unless this node is the leader.
    pub(crate) pending: &'a BTreeMap<ServiceId, Unplaced>,
    pub(crate) reach: &'a Reach,
    pub(crate) everywhere: &'a dyn Everywhere,
    pub(crate) gossip: Option<&'a Gossip>,
    pub(crate) node: Option<&'a NodeId>,
    /// The last bulletin that this node received.
    pub(crate) bulletin: Option<&'a Bulletin>,
    pub(crate) leader_wait_ms: u64,
    /// Decoded from that bulletin.
    pub(crate) access: WorkerAccess,
    /// The log format version that this node would need to be a Raft member, if it is too old.
    pub(crate) behind: Option<u16>,
    /// Describes the corruption of its log, until other managers have resent the state.
    pub(crate) damage: Option<&'a str>,
    /// The Raft ids of the voters. `None` if this node is not a Raft member.
    pub(crate) voters: Option<&'a [u64]>,
    pub(crate) is_leader: bool,
    /// The leader, as far as this node knows.
    pub(crate) leader: Option<&'a NodeId>,
}

impl<'a> View<'a> {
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
        let told = self.bulletin.map(|bulletin| &bulletin.cluster);
        self.cluster().map(|cluster| &cluster.id).or(told)
    }
    /// Returns the cluster object for an operation that requires a manager.
    ///
    /// # Errors
    /// Docker's 503 error if this node is not a manager.
    pub fn managed(&self) -> Result<&'a Cluster, Refusal> {
        let cluster = self.cluster().filter(|_| self.voters.is_some());
        cluster.ok_or_else(|| Refusal::unavailable(NOT_A_MANAGER))
    }
    /// Returns a secret, config or registry login, but only if a live task on `node` uses it.
    pub fn file_for(&self, node: &NodeId, file: &FileId) -> Option<&'a StoredFile> {
        let state = self.state;
        let mut live = state.assignments_on(node).filter(|of| of.is_live());
        let names_it = |of: &Assignment| {
            if of.service.as_str() == file.as_str() {
                return true;
            }
            let revision = state.revision(&of.service, of.revision);
            revision.is_some_and(|revision| {
                let mut files = revision.task.container_spec.files();
                files.any(|named| named.id == file.as_str())
            })
        };
        live.any(names_it).then(|| state.file(file))?
    }
    /// Returns true if a live task on `node` uses the image `name`, spelled as in its service spec.
    pub fn runs_image(&self, node: &NodeId, name: &str) -> bool {
        self.images_on(node).any(|image| image == name)
    }
    /// Returns the image of each live task on `node`, spelled as in its service spec.
    pub fn images_on(&self, node: &NodeId) -> impl Iterator<Item = &'a str> {
        let state = self.state;
        let live = state.assignments_on(node).filter(|of| of.is_live());
        let revisions = live.filter_map(|of| state.revision(&of.service, of.revision));
        revisions.map(|revision| revision.task.container_spec.image.as_str())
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
        let mut images = specs.map(|spec| &spec.task_template.container_spec.image);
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
    ) -> Result<Vec<(NodeDescription, Option<Contact>)>, Refusal> {
        for constraint in &placement.constraints {
            Constraint::parse(constraint).map_err(Refusal::invalid)?;
        }
        let eligibility = Eligibility::of(Some(placement));
        let nodes = self.state.nodes();
        let nodes = nodes.filter(|node| eligibility.includes(node));
        let found = nodes.map(|node| {
            let is_there = self.reach.is_up(&node.id);
            let at = is_there.then(|| self.contact(&node.id)).flatten();
            (node.description.clone(), at)
        });
        Ok(found.collect())
    }
    /// Returns what workers may do in this swarm, on workers too.
    pub fn worker_access(&self) -> WorkerAccess {
        self.cluster()
            .map_or(self.access, |of| of.worker_access().min(self.access))
    }
    /// Returns the role that a peer is treated as. Where workers are restricted, a
    /// manager's certificate counts only while the node is a manager.
    pub fn role_of(&self, peer: &NodeId, certified: NodeRole) -> NodeRole {
        let mut told = self.bulletin.into_iter().flat_map(|told| &told.managers);
        let is_manager = match self.state.node(peer) {
            Some(node) => node.spec.role == NodeRole::Manager,
            None => told.any(|manager| manager.contact.node == *peer),
        };
        match is_manager || self.worker_access() == WorkerAccess::Full {
            true => certified,
            false => NodeRole::Worker,
        }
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
    /// Returns true if this node is the leader. A sole manager always is.
    pub fn is_leader(&self) -> bool {
        self.is_leader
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
        let of_tables = self.state.nodes().filter(|node| node.raft_id.is_some());
        let of_tables = of_tables.filter_map(|node| self.contact(&node.id));
        let told = self.bulletin.into_iter().flat_map(|told| &told.managers);
        let told = told.map(|manager| manager.contact.clone());
        let all: BTreeSet<Contact> = of_tables.chain(told).collect();
        let (near, far): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|of| self.reach.is_up(&of.node));
        near.into_iter().chain(far).collect()
    }
    /// Returns true if this node considers `node` reachable.
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.reach.is_up(node)
    }
    /// Returns a node's address: the last observed one, else the one in the cluster state or the
    /// bulletin.
    pub fn contact(&self, node: &NodeId) -> Option<Contact> {
        let in_tables = || self.state.node(node)?.addr.parse().ok();
        let told = || {
            let mut managers = self.bulletin?.managers.iter();
            let manager = managers.find(|manager| manager.contact.node == *node)?;
            Some(manager.contact.addr)
        };
        let addr = self.reach.addr(node).or_else(in_tables).or_else(told)?;
        let node = node.clone();
        Some(Contact { node, addr })
    }

    /// Returns the swarm-scoped networks. Also works on workers.
    pub fn networks(&self) -> Vec<&'a Network> {
        match self.cluster() {
            Some(_) => self.state.networks().collect(),
            None => self
                .bulletin
                .map_or_else(Vec::new, |told| told.networks.iter().collect()),
        }
    }
    /// Returns this node's standalone container attachments, from the last bulletin.
    pub fn attachments(&self) -> Vec<&'a Attachment> {
        let told = self.bulletin.into_iter();
        let told = told.flat_map(|told| told.attachments.iter());
        told.filter(|of| Some(&of.node) == self.node).collect()
    }
    /// Returns the UDP port of the tunnels between nodes. Also works on workers. `None` if it is
    /// not known yet or there is no cluster.
    pub fn data_path_port(&self) -> Option<u16> {
        let of_tables = self.cluster().map(|cluster| cluster.data_path_port);
        let told = || self.bulletin.map(|told| told.data_path_port);
        let port = u16::try_from(of_tables.or_else(told)?).ok()?;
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
        self.everywhere.routes()
    }
    /// Returns a service's VIP on a network. Also works on workers.
    pub fn virtual_ip(&self, service: &ServiceId, network: &NetworkId) -> Option<IpAddr> {
        let mut directory = self.bulletin?.directory.iter();
        let entry = directory.find(|entry| entry.service == *service)?;
        let mut all = entry.virtual_ips.iter();
        all.find(|of| of.network == *network).map(|of| of.ip)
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
    pub fn elsewhere(&self) -> BTreeSet<Translated> {
        self.gossip.map(Gossip::elsewhere).unwrap_or_default()
    }

    /// Returns why this manager cannot be a Raft member, or `None` if it can.
    pub fn trouble(&self) -> Option<String> {
        let damage = self.damage.map(str::to_owned);
        self.behind.map(upgrade).or(damage)
    }

    /// Returns a node's status as seen from this node.
    pub fn node_status(&self, node: &Node) -> NodeStatus {
        let addr = self.reach.addr(&node.id);
        let state = self.reach.state(&node.id);
        NodeStatus {
            state,
            message: match self.lacks(&node.id) {
                0 => self.reach.message(&node.id),
                needs => upgrade(needs),
            },
            addr: addr.map_or_else(
                || without_port(&node.addr).to_owned(),
                |addr| addr.ip().to_string(),
            ),
        }
    }
    /// Returns the log format version that a reachable manager reports being unable to read, or 0.
    fn lacks(&self, node: &NodeId) -> u16 {
        let gossip = self.gossip.filter(|_| self.reach.is_up(node));
        gossip.map_or(0, |gossip| gossip.lacks(node))
    }
    /// Returns a node's Raft status, or `None` if it is not a voter yet. A promoted node considers
    /// itself a worker until it is notified, and may leave like one.
    pub fn manager_status(&self, node: &Node) -> Option<ManagerStatus> {
        let raft_id = node.raft_id?;
        let votes = self.voters.is_some_and(|ids| ids.contains(&raft_id));
        let reachability = match self.reach.state(&node.id) {
            _ if self.lacks(&node.id) != 0 => Reachability::Unreachable,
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
