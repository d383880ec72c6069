//! Swarm types for the API: the leader's location, peer streams and join requests.

use skep_control::engine::Contact;
use skep_model::access_key::AccessKey;
use skep_model::{NodeId, WorkerAccess};
use smol::io::{AsyncRead, AsyncWrite};

/// This node's view of which node is the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This node.
    Local,
    /// Another node.
    Remote(Contact),
    /// No leader is reachable.
    Unknown,
    /// This node is in no swarm.
    NoSwarm,
}

/// A task that a name or an ID has matched on another node.
#[derive(Clone, Debug)]
pub struct RemoteTask {
    /// The task's node.
    pub contact: Contact,
    /// Only the start of the task's ID, or of its container's, matched.
    pub is_id_prefix: bool,
}

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A stream that another node opened to this node's API.
pub struct PeerStream {
    /// The peer's ID, authenticated by its certificate.
    pub node: NodeId,
    pub stream: Box<dyn Duplex>,
    /// The peer's API access level.
    pub access: WorkerAccess,
    /// A service on that restricted worker keeps its view of the other nodes.
    pub keeps_view: bool,
    /// The API accepts the caller header only from a manager.
    pub is_manager: bool,
}

/// A stream to this node's API from a client that has shown this key.
pub type KeyStream = (AccessKey, smol::net::unix::UnixStream);

/// Incoming peer streams.
pub type PeerStreams = smol::channel::Receiver<PeerStream>;

/// The parameters of `swarm join`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinRequest {
    /// `IP[:PORT]`. If empty, the address configured at agent startup.
    pub listen_addr: String,
    /// An address or an interface, with or without a port, or empty.
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// `HOST[:PORT]` of managers, to be tried in turn.
    pub remote_addrs: Vec<String>,
    /// `SWMTKN-1-…`.
    pub join_token: String,
    /// `active`, `pause`, `drain`; empty is `active`.
    pub availability: String,
}
