//! Validates user requests against the cluster state and turns them into changes and a response.
//! There is one file per object type.
//!
//! Invariant: a rejected request changes nothing. This module is independent of HTTP: the API maps
//! [`Kind`] to a status code.

mod access_keys;
mod alerts;
mod attach;
mod image_tag;
mod ipam;
mod join;
pub(crate) mod join_limits;
mod last_backup;
mod limits;
mod macvlan;
pub(crate) mod mount_sources;
mod names;
mod network;
mod nightly;
mod node;
mod os;
mod ports;
mod project_files;
pub(crate) mod reboot;
mod registry_auth;
mod restore;
pub(crate) mod restored_settings;
mod restored_volumes;
mod routes;
mod secret;
mod service;
mod service_history;
mod site;
mod socket_view;
mod swarm;
mod upgrade;
mod validate;

pub use attach::AttachRequest;
pub use ipam::{check_ipam, check_reserved};
pub use join::{JoinAccepted, NodeJoin};
pub use join_limits::{JOIN_RESTART_LABEL, JoinAllowance, JoinLabels};
pub(crate) use join_limits::{LeaderTime, age_tokens, join_allowance};
pub use network::check_mtu;
pub(crate) use network::check_network;
pub use os::{OsRequest, check_os_release};
pub use reboot::RebootStep;
pub use restore::SwarmRestore;
pub(crate) use restore::demote_other_managers;
pub use restored_settings::saved_settings;
pub use restored_volumes::VolumeRestore;
pub(crate) use routes::with_route_warnings;
pub(crate) use secret::{check as check_file, superseded, unused_versions};
pub use service::insert_defaults;
pub use swarm::{BootstrapCa, CaRotate, SwarmInit};
pub(crate) use swarm::{
    ManagerCounts, already_in_swarm, check_leave, force_new_changes, locked_leave_error,
    new_cluster,
};
pub use upgrade::UpgradeRequest;
pub use upgrade::check_upgrade;
pub(crate) use validate::check_service;

pub use skep_model::error::{ApiError, Kind};

use crate::liveness::Liveness;
use crate::state::{Change, State};
use serde::{Deserialize, Serialize};
use skep_model::random::Random;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// A request to change the desired state. Objects are identified by full id, exact name or unique
/// id prefix.
#[derive(Clone, Debug)]
pub enum Request {
    SwarmInit(Box<SwarmInit>),
    SwarmLeave {
        force: bool,
    },
    SwarmUpdate {
        /// The object version that the client read. The same holds for every `version` below.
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
        /// `rollback=previous`: restores the previous spec and ignores `spec`.
        rollback: bool,
    },
    /// A `ServiceCreate` or `ServiceUpdate` with registry credentials.
    WithLogin {
        login: RegistryLogin,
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
    /// A node requests a certificate, either to join or to renew.
    NodeJoin(Box<NodeJoin>),
    /// Switches to a new CA. The previous one stays trusted until `CaRetire`.
    CaRotate(Box<CaRotate>),
    /// Stops trusting previous CAs, once every node has a certificate from the current one.
    CaRetire,
    /// Returns `Done` once this node's leadership is confirmed. A read right after it reflects
    /// every previously acknowledged write.
    Barrier,
    /// Creates a swarm-scoped network. The agent handles local networks itself.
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
    /// Attaches a node's standalone container to a network.
    Attach(Box<AttachRequest>),
    /// Detaches a container from a network, or from all networks if none is given.
    Detach {
        container: ContainerId,
        network: Option<String>,
    },
    /// Revives a swarm from a backup, on a node that is in no swarm.
    Restore(Box<SwarmRestore>),
    /// Changes the upgrade of the swarm's agents.
    Upgrade(Box<UpgradeRequest>),
    /// Deploys or rolls back a whole stack.
    Stack(Box<stack::StackRequest>),
    /// Asks for a manager's reboot, or withdraws it.
    Reboot(NodeId, RebootStep),
    /// Stores the files from which a project was deployed.
    KeepProjectFiles {
        stack: String,
        files: Box<skep_model::project_files::ProjectFiles>,
        /// Otherwise, the files that the fleet has stay.
        replaces: bool,
    },
    /// Records the latest load of a fully qualified tag.
    TagImage(String, ImageTag),
    /// Shows or changes a replicated volume.
    Volume(replication::VolumeRequest),
    /// Makes this manager the only one, if no other answers. With a leader, it changes nothing.
    LeadAlone,
    /// Lets a service start on the data that is there now. The reply's warnings name what that gives up.
    AcceptData {
        service: String,
    },
    /// Changes where alerts go, or records which were sent.
    Alerts(skep_model::alerts::AlertRequest),
    /// Creates or revokes a client's key.
    Access(access_key::AccessRequest),
    /// Begins a restore to points. The reply has its ID.
    RestorePoints(replication::RestoreRequest),
    /// Hands a restore whose data is staged to the leader, or takes any restore a step further.
    DataRestore(Box<data_restore::RestoreOrder>),
    /// Records that a client has written a backup, where that went and what it has.
    LogBackup(Box<skep_model::backup::CompleteBackup>),
    /// Changes the nightly backup, or records how a night has ended.
    Nightly(Box<skep_model::nightly::NightlyRequest>),
    /// Makes the swarm a site, or records its order or its progress.
    Site(Box<skep_model::site::SiteRequest>),
    /// Changes the update of the boards' own systems.
    Os(Box<OsRequest>),
}

impl Request {
    /// Returns true if the result depends on which ports are free on the nodes.
    #[must_use]
    pub fn publishes(&self) -> bool {
        match self {
            Self::ServiceCreate(spec) | Self::ServiceUpdate { spec, .. } => spec
                .endpoint_spec
                .iter()
                .any(|endpoint| !endpoint.ports.is_empty()),
            Self::WithLogin { request, .. } => request.publishes(),
            _ => false,
        }
    }
}

/// The response to an accepted request. Returned only once the changes are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestReply {
    Done,
    /// For `SwarmInit` and a restore: this node's new id.
    Node(NodeId),
    /// For `ServiceCreate` and `ServiceUpdate`.
    Service {
        id: ServiceId,
        warnings: Vec<String>,
    },
    /// For `NetworkCreate`.
    Network(NetworkId),
    /// For `FileCreate`.
    File(FileId),
    /// For `Attach`: the container's addresses.
    Attached(Vec<Address>),
    /// For `NodeJoin`.
    Joined(Box<JoinAccepted>),
    /// For `NodePrune`: the removed nodes.
    Pruned(Vec<NodeId>),
    /// For `NodeJoin` without a token: the node is no longer in the cluster. This is a response and
    /// not an error, because the node acts on it, so the quorum must confirm it.
    NotAMember,
    /// The ID of the object that the request stored in a record.
    Stored(String),
    Stack(Box<stack::StackReport>),
    Volume(replication::VolumeReply),
    /// The ID of a restore.
    Restoring(u64),
}

/// The state that a request is validated against.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    /// This node.
    pub(crate) node: &'a NodeId,
    pub(crate) liveness: &'a Liveness,
    /// Returns the nodes' separate data path addresses, used for container traffic.
    pub(crate) data_paths: &'a dyn Fn() -> Vec<std::net::IpAddr>,
    /// Returns the ports used by host processes on each node.
    pub(crate) listeners: &'a dyn Fn() -> BTreeMap<NodeId, Vec<Listener>>,
    pub(crate) observed: &'a BTreeMap<AssignmentId, Observed>,
    /// What each node has reported of its disks.
    pub(crate) storage: &'a BTreeMap<NodeId, std::sync::Arc<NodeStorage>>,
    /// Returns true if a node reports a volume of this name.
    pub(crate) has_volume: &'a dyn Fn(&str) -> bool,
    /// Returns true if a node has been down long enough to have stopped its fenced tasks.
    pub(crate) is_lease_expired: &'a dyn Fn(&NodeId) -> bool,
    /// The request is a part of a stack's rollback.
    pub(crate) is_rollback: bool,
    pub(crate) time: LeaderTime,
    pub(crate) wall: WallTime,
    pub(crate) random: &'a mut Random,
}

/// A valid request's changes, and the response to send once they are committed.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) changes: Vec<Change>,
    pub(crate) reply: RequestReply,
}

type Outcome = Result<Accepted, ApiError>;

/// Validates a request and computes its changes. Creating and leaving a cluster are handled
/// elsewhere.
pub(crate) fn evaluate(context: &mut Context<'_>, request: Request) -> Outcome {
    let accepted = dispatch(context, request)?;
    limits::check(context.state, &accepted.changes)?;
    Ok(accepted)
}

fn dispatch(context: &mut Context<'_>, request: Request) -> Outcome {
    match request {
        Request::SwarmInit(init) if init.force_new_cluster => Ok(Accepted {
            // A sole manager is already a quorum.
            changes: force_new_changes(context.state, &init, context.random)?,
            reply: RequestReply::Node(context.node.clone()),
        }),
        Request::SwarmInit(_) => Err(swarm::already_in_swarm()),
        Request::Barrier => Ok(Accepted {
            changes: Vec::new(),
            reply: RequestReply::Done,
        }),
        Request::NodeJoin(join) => join::evaluate(context, *join),
        Request::CaRotate(rotate) => swarm::rotate_ca(context, *rotate),
        Request::CaRetire => swarm::retire_ca(context),
        Request::NodePrune => node::prune(context),
        Request::LeadAlone => Ok(Accepted {
            changes: Vec::new(),
            reply: RequestReply::Done,
        }),
        Request::SwarmLeave { .. } => Err(ApiError::internal(
            "a swarm leave request must be handled by the local node",
        )),
        Request::SwarmUpdate {
            version,
            spec,
            rotate_worker_token,
            rotate_manager_token,
            rotate_manager_unlock_key,
        } => {
            let rotate = swarm::RotateFlags {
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
        Request::WithLogin { login, request } => registry_auth::evaluate(context, login, *request),
        Request::ServiceRemove { service } => service::remove(context, &service),
        Request::NodeUpdate {
            node,
            version,
            spec,
        } => node::update(context, &node, version, *spec),
        Request::NodeRemove { node, force } => node::remove(context, &node, force),
        Request::NetworkCreate(spec) => network::create(context, *spec),
        Request::NetworkRemove { network } => network::remove(context, &network),
        Request::FileCreate { kind, spec } => secret::create(context, kind, *spec),
        Request::FileUpdate {
            kind,
            file,
            version,
            spec,
        } => secret::update(context, kind, &file, version, *spec),
        Request::FileRemove { kind, file } => secret::remove(context, kind, &file),
        Request::Attach(attach) => attach::attach(context, &attach),
        Request::Detach { container, network } => {
            attach::detach(context, &container, network.as_deref())
        }
        Request::TagImage(tag, load) => image_tag::evaluate(context.state, tag, &load),
        Request::KeepProjectFiles {
            stack,
            files,
            replaces,
        } => project_files::evaluate(context.state, &stack, *files, replaces),
        Request::Access(request) => access_keys::evaluate(context.state, request),
        Request::Alerts(request) => alerts::evaluate(context.state, request),
        Request::LogBackup(backup) => last_backup::log(context, *backup),
        Request::Site(request) => site::evaluate(context, *request),
        Request::Nightly(request) => nightly::evaluate(context, *request),
        Request::Restore(_) => Err(swarm::already_in_swarm()),
        Request::Stack(_) => Err(ApiError::internal("a stack is not a single request")),
        Request::DataRestore(_) => Err(ApiError::internal("a restore is not a single request")),
        Request::Volume(_)
        | Request::RestorePoints(_)
        | Request::AcceptData { .. }
        | Request::Reboot(..) => Err(ApiError::unavailable(skep_model::error::NOT_THE_LEADER)),
        Request::Upgrade(request) => upgrade::evaluate(context, *request),
        Request::Os(request) => os::evaluate(context, *request),
    }
}

/// Checks that the version that the client read is still current.
fn check_version(read: u64, current: Version) -> Result<(), ApiError> {
    if read == current.index {
        Ok(())
    } else {
        Err(ApiError::internal(skep_model::error::STALE_VERSION))
    }
}
