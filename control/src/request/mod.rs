//! What users ask for, validated against the tables: a request becomes changes
//! or an answer. One file a noun.
//!
//! **Invariant:** a refusal changes nothing. It does not know how an answer
//! travels: the API turns [`Kind`] into a status code.

mod attach;
mod check;
mod file;
mod ipam;
mod join;
mod limits;
mod login;
mod names;
mod network;
mod node;
mod ports;
mod service;
mod swarm;

pub use attach::Attach;
pub use ipam::{check_ipam, check_reserved};
pub use join::{Joined, NodeJoin};
pub use network::check_mtu;
pub use service::insert_defaults;
pub use swarm::{CaRotate, Founding, SwarmInit};
pub(crate) use swarm::{Managers, already, check_leave, forced_spec, leave_locked, new_cluster};

pub use crate::refusal::{Kind, Refusal};

use crate::model::*;
use crate::random::Random;
use crate::reach::Reach;
use crate::state::{Change, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Everything that changes what is wanted. Objects are named as users name
/// them: full id, exact name or a unique prefix of an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    SwarmInit(Box<SwarmInit>),
    SwarmLeave {
        force: bool,
    },
    SwarmUpdate {
        /// The version that was read; as every `version` below.
        version: u64,
        spec: Box<ClusterSpec>,
        rotate_worker_token: bool,
        rotate_manager_token: bool,
        rotate_manager_unlock_key: bool,
    },
    ServiceCreate(Box<ServiceSpec>),
    ServiceUpdate {
        service: String,
        version: u64,
        spec: Box<ServiceSpec>,
        /// `rollback=previous`: the spec that was current before; `spec` is
        /// not looked at.
        rollback: bool,
    },
    /// One of the two before, and what its images are pulled with from their
    /// registry.
    WithLogin {
        login: Login,
        request: Box<Self>,
    },
    ServiceRemove {
        service: String,
    },
    NodeUpdate {
        node: String,
        version: u64,
        spec: Box<NodeSpec>,
    },
    NodeRemove {
        node: String,
        force: bool,
    },
    /// Removes every worker that is down.
    NodePrune,
    /// A node asks for a certificate: to join, or for a new one.
    NodeJoin(Box<NodeJoin>),
    /// Another authority takes over; the one before is trusted beside it until
    /// `CaRetire`.
    CaRotate(Box<CaRotate>),
    /// Every node has a certificate of the authority of now: the others are
    /// trusted no more.
    CaRetire,
    /// Answered with `Done` once it is certain that this node leads: what is
    /// read right after is not older than what anybody was told before.
    Barrier,
    /// Of swarm scope; networks of one node are the agent's own matter.
    NetworkCreate(Box<NetworkSpec>),
    NetworkRemove {
        network: String,
    },
    /// A secret or a config.
    FileCreate {
        kind: FileKind,
        spec: Box<FileSpec>,
    },
    FileUpdate {
        kind: FileKind,
        file: String,
        version: u64,
        spec: Box<FileSpec>,
    },
    FileRemove {
        kind: FileKind,
        file: String,
    },
    /// A node puts a container of its own on a network.
    Attach(Box<Attach>),
    /// A container left a network; all of them, if none is named.
    Detach {
        container: ContainerId,
        network: Option<String>,
    },
}

impl Request {
    /// Whether its answer depends on which ports the nodes have free.
    #[must_use]
    pub fn publishes(&self) -> bool {
        match self {
            Self::ServiceCreate(spec) | Self::ServiceUpdate { spec, .. } => {
                spec.endpoint_spec.iter().any(|of| !of.ports.is_empty())
            }
            Self::WithLogin { request, .. } => request.publishes(),
            _ => false,
        }
    }
}

/// What an accepted request returns; given out only once it is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Done,
    /// Of `SwarmInit`: this node's new id.
    Node(NodeId),
    /// Of `ServiceCreate` and `ServiceUpdate`.
    Service {
        id: ServiceId,
        warnings: Vec<String>,
    },
    /// Of `NetworkCreate`.
    Network(NetworkId),
    /// Of `FileCreate`.
    File(FileId),
    /// Of `Attach`: what the container is reached at.
    Attached(Vec<Address>),
    /// Of `NodeJoin`.
    Joined(Box<Joined>),
    /// Of `NodePrune`: what is removed.
    Pruned(Vec<NodeId>),
    /// Of `NodeJoin` without a token: the cluster has no such node, any more.
    /// No refusal, for who asked goes by it: the quorum has confirmed it.
    NotAMember,
}

/// What a request is judged against.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    /// This node.
    pub(crate) node: &'a NodeId,
    pub(crate) reach: &'a Reach,
    /// Addresses of their own that nodes have for containers' traffic.
    pub(crate) data_paths: &'a dyn Fn() -> Vec<std::net::IpAddr>,
    /// Ports that processes of the nodes themselves have.
    pub(crate) listeners: &'a dyn Fn() -> BTreeMap<NodeId, Vec<Listener>>,
    /// Whether a node has been down for so long that it has ended what is fenced.
    pub(crate) has_lapsed: &'a dyn Fn(&NodeId) -> bool,
    pub(crate) wall: WallTime,
    pub(crate) random: &'a mut Random,
}

/// A request that is right: what it changes, and what is answered once that
/// is agreed upon.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) changes: Vec<Change>,
    pub(crate) answer: Answer,
}

type Outcome = Result<Accepted, Refusal>;

/// Judges everything but making and leaving a cluster.
pub(crate) fn judge(context: &mut Context<'_>, request: Request) -> Outcome {
    let accepted = dispatch(context, request)?;
    limits::check(context.state, &accepted.changes)?;
    Ok(accepted)
}

fn dispatch(context: &mut Context<'_>, request: Request) -> Outcome {
    match request {
        Request::SwarmInit(init) if init.force_new_cluster => Ok(Accepted {
            // The only manager is a quorum already.
            changes: forced_spec(context.state, &init, context.random)?,
            answer: Answer::Node(context.node.clone()),
        }),
        Request::SwarmInit(_) => Err(swarm::already()),
        Request::Barrier => Ok(Accepted {
            changes: Vec::new(),
            answer: Answer::Done,
        }),
        Request::NodeJoin(join) => join::judge(context, *join),
        Request::CaRotate(rotate) => swarm::rotate_ca(context, *rotate),
        Request::CaRetire => swarm::retire_ca(context),
        Request::NodePrune => node::prune(context),
        Request::SwarmLeave { .. } => Err(Refusal::internal("a swarm is left by its node")),
        Request::SwarmUpdate {
            version,
            spec,
            rotate_worker_token,
            rotate_manager_token,
            rotate_manager_unlock_key,
        } => {
            let rotate = swarm::Rotate {
                worker: rotate_worker_token,
                manager: rotate_manager_token,
                unlock_key: rotate_manager_unlock_key,
            };
            swarm::update(context, version, *spec, rotate)
        }
        Request::ServiceCreate(spec) => service::create(context, *spec),
        Request::ServiceUpdate {
            service,
            version,
            spec,
            rollback,
        } => service::update(context, &service, version, *spec, rollback),
        Request::WithLogin { login, request } => login::judge(context, login, *request),
        Request::ServiceRemove { service } => service::remove(context, &service),
        Request::NodeUpdate {
            node,
            version,
            spec,
        } => node::update(context, &node, version, *spec),
        Request::NodeRemove { node, force } => node::remove(context, &node, force),
        Request::NetworkCreate(spec) => network::create(context, *spec),
        Request::NetworkRemove { network } => network::remove(context, &network),
        Request::FileCreate { kind, spec } => file::create(context, kind, *spec),
        Request::FileUpdate {
            kind,
            file,
            version,
            spec,
        } => file::update(context, kind, &file, version, *spec),
        Request::FileRemove { kind, file } => file::remove(context, kind, &file),
        Request::Attach(attach) => attach::attach(context, &attach),
        Request::Detach { container, network } => {
            attach::detach(context, &container, network.as_deref())
        }
    }
}

/// The version that was read must be the current one.
fn check_version(read: u64, current: Version) -> Result<(), Refusal> {
    if read == current.index {
        Ok(())
    } else {
        Err(Refusal::internal("update out of sequence"))
    }
}
