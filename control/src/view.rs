//! What a reader may see: the tables and what was observed, joined.
//!
//! It decides nothing and changes nothing.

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

/// Tasks of a service, counted: `ServiceStatus`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceCounts {
    pub running: u64,
    pub desired: u64,
    /// Of a job's present run.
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

/// A manager's part in the agreement: `ManagerStatus`.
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
    /// The API's word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
            Self::Reachable => "reachable",
        }
    }
}

/// Who can say who is where on every network of the cluster, also on those that
/// this node has no part in.
pub(crate) trait Everywhere {
    fn routes(&self) -> Routes;
}

/// Everything to be read at one moment.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) seen: &'a BTreeMap<AssignmentId, Seen>,
    /// What of a service has no node, and why; empty where nobody plans.
    pub(crate) pending: &'a BTreeMap<ServiceId, Unplaced>,
    pub(crate) reach: &'a Reach,
    pub(crate) everywhere: &'a dyn Everywhere,
    pub(crate) gossip: Option<&'a Gossip>,
    pub(crate) node: Option<&'a NodeId>,
    /// What this node was last told of the cluster.
    pub(crate) bulletin: Option<&'a Bulletin>,
    pub(crate) leader_wait_ms: u64,
    /// Decoded from that bulletin.
    pub(crate) access: WorkerAccess,
    /// The version that it would have to read to have a part in the agreement.
    pub(crate) behind: Option<u16>,
    /// What is wrong with its log, until others have told it again.
    pub(crate) damage: Option<&'a str>,
    /// By raft id, who votes; `None`: this node has no part in the agreement.
    pub(crate) voters: Option<&'a [u64]>,
    pub(crate) is_leader: bool,
    /// Who leads, as far as is known here.
    pub(crate) leader: Option<&'a NodeId>,
}

impl<'a> View<'a> {
    /// This node's id in its cluster; `None` outside of one.
    pub fn node_id(&self) -> Option<&'a NodeId> {
        self.node
    }
    /// `None`: this node is in no cluster, or a worker, which has no tables.
    pub fn cluster(&self) -> Option<&'a Cluster> {
        self.state.cluster()
    }
    /// Its id, on workers too.
    pub fn cluster_id(&self) -> Option<&'a ClusterId> {
        let told = self.bulletin.map(|bulletin| &bulletin.cluster);
        self.cluster().map(|cluster| &cluster.id).or(told)
    }
    /// The cluster, for what only a manager may answer.
    ///
    /// # Errors
    /// 503 in Docker's words when this node manages none.
    pub fn managed(&self) -> Result<&'a Cluster, Refusal> {
        let cluster = self.cluster().filter(|_| self.voters.is_some());
        cluster.ok_or_else(|| Refusal::unavailable(NOT_A_MANAGER))
    }
    /// A secret or config, for a node that is to run a task with it, or what the
    /// task's image is pulled with; for no other.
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
    /// Whether a node is to run a task with an image of that name, as its
    /// service says it.
    pub fn runs_image(&self, node: &NodeId, name: &str) -> bool {
        self.images_on(node).any(|image| image == name)
    }
    /// The image of each task that is wanted on a node, as its service names it.
    pub fn images_on(&self, node: &NodeId) -> impl Iterator<Item = &'a str> {
        let state = self.state;
        let live = state.assignments_on(node).filter(|of| of.is_live());
        let revisions = live.filter_map(|of| state.revision(&of.service, of.revision));
        revisions.map(|revision| revision.task.container_spec.image.as_str())
    }
    /// Whether the operator lets a node have images that no task there runs.
    pub fn may_prefetch(&self, node: &NodeId) -> bool {
        let node = self.state.node(node);
        node.is_some_and(|node| is_prefetched(&node.spec.labels))
    }
    /// Whether a service runs the image with that digest, or would go back to it.
    pub fn misses_image(&self, digest: &str) -> bool {
        let specs = self.state.services().flat_map(|service| {
            let before = service.previous_spec.iter();
            before.chain([&service.spec])
        });
        let mut images = specs.map(|spec| &spec.task_template.container_spec.image);
        images.any(|image| image.ends_with(digest))
    }
    /// Nodes that tasks with this placement may go to: what they say of
    /// themselves, and where they are; `None` for those that are not there.
    ///
    /// # Errors
    /// When a constraint does not parse.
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
    /// This node is in a cluster, whatever its role.
    pub fn is_member(&self) -> bool {
        self.node.is_some()
    }
    /// This node has a part in the agreement, and tables.
    pub fn is_manager(&self) -> bool {
        self.voters.is_some() && self.cluster().is_some()
    }
    /// The tables; to be looked up with `find_service` and the like. Empty on
    /// workers; on managers that do not lead they may lag behind.
    pub fn state(&self) -> &'a State {
        self.state
    }
    /// This node is the leader: with one manager, whenever it manages.
    pub fn is_leader(&self) -> bool {
        self.is_leader
    }
    /// Who leads, as far as is known here, on managers and workers: whom to
    /// pass on what this node cannot answer. It may have lost its lead; then
    /// it refuses with `NotLeader`, and its own view says whom it knows.
    pub fn leader(&self) -> Option<Contact> {
        self.contact(self.leader?)
    }
    /// Returns how long a request should wait for a leader, in ms. That is longer
    /// after recent link stalls.
    pub fn leader_wait_ms(&self) -> u64 {
        self.leader_wait_ms
    }
    /// Managers, for when no leader is known: the ones in reach first.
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
    /// Whether a node is in reach, as far as is known here.
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.reach.is_up(node)
    }
    /// Where a node is: where its packets came from last, else what is told of
    /// it.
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

    /// Networks of swarm scope, on workers too.
    pub fn networks(&self) -> Vec<&'a Network> {
        match self.cluster() {
            Some(_) => self.state.networks().collect(),
            None => self
                .bulletin
                .map_or_else(Vec::new, |told| told.networks.iter().collect()),
        }
    }
    /// This node's own containers on networks of the cluster, as it was told.
    pub fn attachments(&self) -> Vec<&'a Attachment> {
        let told = self.bulletin.into_iter();
        let told = told.flat_map(|told| told.attachments.iter());
        told.filter(|of| Some(&of.node) == self.node).collect()
    }
    /// The UDP port at which tunnels between nodes end, on workers too; `None`
    /// where it is not known yet, or there is no cluster.
    pub fn data_path_port(&self) -> Option<u16> {
        let of_tables = self.cluster().map(|cluster| cluster.data_path_port);
        let told = || self.bulletin.map(|told| told.data_path_port);
        let port = u16::try_from(of_tables.or_else(told)?).ok()?;
        (port != 0).then_some(port)
    }
    /// One of them.
    pub fn network(&self, id: &NetworkId) -> Option<&'a Network> {
        self.networks()
            .into_iter()
            .find(|network| network.id == *id)
    }

    /// Who is where on the cluster's networks, on workers too. Made anew at
    /// each call, of what every node says.
    pub fn routes(&self) -> Routes {
        self.everywhere.routes()
    }
    /// A service's virtual address on a network, on workers too.
    pub fn virtual_ip(&self, service: &ServiceId, network: &NetworkId) -> Option<IpAddr> {
        let mut directory = self.bulletin?.directory.iter();
        let entry = directory.find(|entry| entry.service == *service)?;
        let mut all = entry.virtual_ips.iter();
        all.find(|of| of.network == *network).map(|of| of.ip)
    }

    /// What every node says of itself, this one included, and whether it is
    /// there: known on every node, with or without a leader. The records are not
    /// read: all at once they would take ten times their memory.
    pub fn said(&self) -> impl Iterator<Item = (&'a NodeId, bool, &'a Record)> + use<'a> {
        let own = self.node;
        self.gossip.into_iter().flat_map(move |gossip| {
            let records = gossip.records();
            records
                .map(move |(node, record)| (node, gossip.is_up(node) || own == Some(node), record))
        })
    }

    /// The same of one node.
    pub fn said_by(&self, node: &NodeId) -> Option<&'a Record> {
        self.gossip?.record(node)
    }

    /// Where others see this node that is not where it says to be.
    pub fn elsewhere(&self) -> BTreeSet<Translated> {
        self.gossip.map(Gossip::elsewhere).unwrap_or_default()
    }

    /// Why this manager has no part in the agreement; `None`: it may have one.
    pub fn trouble(&self) -> Option<String> {
        let damage = self.damage.map(str::to_owned);
        self.behind.map(upgrade).or(damage)
    }

    /// How a node is seen from here.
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
    /// A manager that is there says that it cannot read what it would have to.
    fn lacks(&self, node: &NodeId) -> u16 {
        let gossip = self.gossip.filter(|_| self.reach.is_up(node));
        gossip.map_or(0, |gossip| gossip.lacks(node))
    }
    /// `None`: it has no part in the agreement, or not yet: who was promoted is
    /// a worker to itself until it was told, and may leave like one.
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
