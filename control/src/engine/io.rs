//! The engine's inputs, and the effects that it returns for each.

use super::*;
use crate::catalog::reload::RenderStatus;

/// A caller-chosen number that matches a response to its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// An input of the engine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client's request. Its reply carries the same ticket.
    Request {
        ticket: Ticket,
        request: Request,
        /// Who ordered it, for the history. Empty if no user did.
        caller: String,
    },
    Observed(Observation),
    /// All writes of the effects with this number, and of earlier effects, are durable.
    Stored(u64),
    /// The time in `wake_at` was reached. Harmless at any other time.
    Wake,
    /// This node's description. Sent at startup and on every change.
    Describe(NodeDescription),
    /// This node has joined a cluster, and its certificate is durable.
    Joined(Box<NodeMembership>),
    /// This node has a new certificate with this role.
    Certified(NodeRole),
    /// Re-encrypt the entire Raft log with this key, which is already durable.
    Rekey(LogKey),
    /// This node's advertised address has changed.
    Moved(std::net::SocketAddr),
    /// The managers report that this node was removed from the cluster.
    Removed,
    /// The agent is about to exit, so a leader transfers leadership. Keep stepping the engine for
    /// about a second.
    Stopping,
    /// The agent will restart soon and its containers keep running. Other nodes are notified and
    /// wait for it. Send this before `Stopping`.
    BackSoon,
    /// This node's condition. Sent at startup and on every change.
    Condition(Condition),
    /// The names of this node's standalone containers. Sent at startup and on every change.
    Named(Vec<ContainerNames>),
    /// A transport event, such as a message or a disconnect.
    Heard(TransportEvent),
    /// Why the data directory cannot be written, or `None` when it can again.
    DiskError(Option<String>),
    /// What is wrong with this machine. Sent on every change.
    Machine(health::MachineFaults),
    /// This node's named volumes. Sent at startup and on every change.
    Volumes(VolumeInventory),
    /// The answers to [`View::path_queries`](crate::view::View::path_queries). Sent on every change.
    Paths(PathInventory),
    /// What the agent knows about floating addresses and mDNS names.
    Lan(crate::floating::LanInput),
    /// This node's copies of replicated volumes. Sent at startup and on every change.
    Copies(skep_model::replication::CopyReports),
    /// A task's container was prepared, and its image exposes these ports.
    Prepared(Observation, Vec<u16>),
    /// The state of a task's catalogue configs has changed.
    Rendered(TaskId, RenderStatus),
    /// The volumes of a task did not get these files of its project.
    HeldBack(TaskId, String),
    /// A task is to be replaced on its node, for this reason. That is no failure.
    Restart(TaskId, String),
    /// This node's restore points and the troubles of its copies. Sent before `Copies`.
    Notes(skep_model::replication::StorageNotes),
    /// What this agent has seen of its services' data, without the disks. Sent on every change.
    Data(skep_model::data_report::DataReport),
    /// The failed disks with such data, by their mount points. Sent on every change.
    FailedDisks(std::collections::BTreeMap<String, skep_model::data_report::DiskFault>),
    /// The faults among this agent's warnings. Sent on every change.
    Agent(health::AgentFaults),
    /// The node has set files of a task's volumes aside. The sentence says how to get them back.
    SetAside(TaskId, String),
    /// A user stops the container of this task of a Compose project.
    StopContainer(TaskId),
    /// A user starts it again.
    StartContainer(TaskId),
}

impl Input {
    /// Returns the input for a request that names no caller.
    pub fn request(ticket: Ticket, request: Request) -> Self {
        let caller = String::new();
        Self::Request {
            ticket,
            request,
            caller,
        }
    }
}

/// A datagram for another node. Delivery is not guaranteed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    pub to: Contact,
    pub bytes: Vec<u8>,
}

/// Which peers this node trusts. Replaces the previous value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// The cluster's CA certificates, in PEM. Empty means unchanged.
    pub ca_certs_pem: Vec<String>,
    /// Removed nodes. They are disconnected at once, even if their certificates are valid.
    pub removed: BTreeSet<NodeId>,
    /// The role that this node's certificate should have. If it differs, the agent obtains a new
    /// certificate and sends `Certified`.
    pub role: NodeRole,
    /// Cross-signed CA certificates to present with this node's own, in PEM. They let peers that
    /// trust only a retiring CA verify the current one. Unchanged if `ca_certs_pem` is empty.
    pub ca_crosses_pem: Vec<String>,
}

/// Work for the caller, in this order: routes, steps, writes, then the rest. Perform the writes in
/// order and send `Stored(stored)` once all are durable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effects {
    pub routes: Option<Routes>,
    pub steps: Vec<Step>,
    pub writes: Vec<Write>,
    /// The number to pass to `Stored`. Meaningful only if there are writes.
    pub stored: u64,
    pub answers: Vec<(Ticket, Result<RequestReply, ApiError>)>,
    pub events: Vec<Event>,
    /// What to append to this node's history.
    pub history: Vec<crate::view::HistoryEvent>,
    pub sends: Vec<(Contact, Message)>,
    pub datagrams: Vec<Datagram>,
    pub trust: Option<Trust>,
    /// How this node's secrets must be protected on disk, if that may have changed. Ignore a value
    /// whose version is lower than the one already applied.
    pub lock: Option<Lock>,
    /// Re-encryption has finished: no record uses any other key.
    pub rekeyed: Option<LogKey>,
    /// The deadline for the next `Wake`. Replaces the previous one. `None` if nothing is due.
    pub wake_at: Option<Millis>,
}
