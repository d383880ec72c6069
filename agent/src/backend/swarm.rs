//! Swarm types for the API: the leader's location, peer streams and join requests.

use serde::Deserialize;
use skep_control::engine::Contact;
use skep_control::model::NodeId;
use skep_control::model::WorkerAccess;
use smol::io::{AsyncRead, AsyncWrite};

/// This node's view of which node is the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Leadership {
    /// This node.
    Local,
    /// Another node.
    Remote(Contact),
    /// No leader is reachable.
    Unknown,
    /// This node is in no swarm.
    NoSwarm,
}

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A stream that another node opened to this node's API.
pub(crate) struct PeerStream {
    /// The peer's ID, authenticated by its certificate.
    pub(crate) node: NodeId,
    pub(crate) stream: Box<dyn Duplex>,
    /// The peer's API access level.
    pub(crate) access: WorkerAccess,
}

/// Incoming peer streams.
pub(crate) type PeerStreams = smol::channel::Receiver<PeerStream>;

/// The body of `POST /swarm/join`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct JoinRequest {
    /// `IP[:PORT]`. If empty, the address configured at agent startup.
    pub(crate) listen_addr: String,
    /// An address or an interface, with or without a port, or empty.
    pub(crate) advertise_addr: String,
    pub(crate) data_path_addr: String,
    /// `HOST[:PORT]` of managers, to be tried in turn.
    pub(crate) remote_addrs: Vec<String>,
    /// `SWMTKN-1-…`.
    pub(crate) join_token: String,
    /// `active`, `pause`, `drain`; empty is `active`.
    pub(crate) availability: String,
}
