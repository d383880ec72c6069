//! The node-to-node protocol: stream kinds, messages, versions and size limits. It is independent
//! of the transport.
//!
//! A stream begins with its protocol version and its [`StreamKind`]. Each further frame of a channel
//! is a length-prefixed [`Message`], whose bytes are the business of `codec`.
//!
//! Versions are mixed during a rolling upgrade, so the handshake selects the newest that both nodes
//! support (ALPN `skep/N`).
//!
//! Invariant: the sender is authenticated by its certificate (see [`Peer`]), never by the content
//! of a message.

mod body;
mod cluster_info;
pub mod overlay_frames;
mod restrictions;

pub use body::{Body, Condition, Endpoint, IMAGES_MAX, Images, Load};
pub use cluster_info::{ClusterInfo, DirectoryEntry, InfoChanges, ManagerEntry};
pub use restrictions::{Grant, Grants, WorkerPolicy};
use serde::{Deserialize, Serialize};
pub use skep_model::Contact;
use skep_model::*;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The newest protocol version of this build. A stream states its connection's version. A higher
/// one is rejected with both numbers in the error.
pub const VERSION: u16 = if cfg!(feature = "next") { 2 } else { 1 };

/// The oldest protocol version that this build supports.
pub const VERSION_MIN: u16 = 1;

/// Maximum datagram payload in bytes. With QUIC and UDP headers it comes to 1200, which fits every
/// path.
pub const DATAGRAM_MAX: usize = 1150;

/// Maximum frame size in bytes. A snapshot of 100,000 assignments is about 20 MB.
pub const FRAME_MAX: usize = 64 << 20;

/// The other end of a connection, as identified by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
    pub role: NodeRole,
    /// The current source address of its packets.
    pub addr: SocketAddr,
}

/// An event that the transport delivers to the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransportEvent {
    /// A connection to a node was established or re-established, by either side. Messages sent
    /// earlier may have been lost.
    Connected(Peer),
    /// The last connection to the node closed.
    Disconnected(NodeId),
    Received {
        from: Peer,
        message: Message,
    },
    /// At most [`DATAGRAM_MAX`] bytes.
    Datagram {
        from: Peer,
        bytes: Vec<u8>,
    },
    /// A second host with the key of a connected node was rejected. `addrs` holds the connected
    /// host's address, then the rejected one's.
    Copied {
        node: NodeId,
        addrs: [SocketAddr; 2],
    },
    /// `by` rejected this host as a duplicate of the host at `first`.
    TakenForCopy {
        by: Peer,
        first: SocketAddr,
    },
}

/// The purpose of a stream, stated in its first frame. Add variants at the end: an older node
/// refuses such a stream and keeps the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamKind {
    /// Unidirectional: any number of messages of one [`Channel`].
    Messages(Channel),
    /// Bidirectional: HTTP/1.1 to the peer's API.
    Api,
    /// Bidirectional: a node without a certificate requests one. The only kind that an
    /// unauthenticated peer may open.
    Join,
    /// Bidirectional: the id of a secret or config that one of the requester's tasks needs,
    /// followed by its content in response.
    File,
    /// Bidirectional, without payload: requests that the peer open a connection for
    /// [`frames`](overlay_frames), because this node cannot.
    Frames,
    /// Bidirectional: an image request and its response. Has the lowest priority.
    Image,
    /// Bidirectional: messages of a channel that [has responses](Channel::has_answers). The peer
    /// accepts with the same first frame and sends its own messages of that channel on its half.
    /// Peers that do not know this kind get [`Channel::one_way`] instead.
    Exchange(Channel),
    /// Bidirectional: one round of replicated volumes, from their primary to a replica.
    Round,
    /// Bidirectional: one request of a volume's primary about its restore points.
    Point,
}

impl StreamKind {
    /// Returns true if a peer with this role may open the stream. `None` means unauthenticated.
    pub fn may_open(self, role: Option<NodeRole>) -> bool {
        match self {
            Self::Join => true,
            Self::Messages(Channel::Consensus) => role == Some(NodeRole::Manager),
            Self::Exchange(channel) => channel.has_answers() && role.is_some(),
            Self::Messages(_)
            | Self::Api
            | Self::File
            | Self::Frames
            | Self::Image
            | Self::Round
            | Self::Point => role.is_some(),
        }
    }
}

/// A class of messages with its own stream, so that a snapshot does not delay a probe. Messages on
/// one channel to one peer arrive in order, or are lost when the connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Channel {
    /// Raft messages between managers. If the queue is full, the newest is dropped and `raft`
    /// retransmits it.
    Consensus,
    /// Gossip record updates. If the queue is full, the newest is dropped and anti-entropy repairs
    /// the loss.
    Gossip,
    /// Assignments and reports. If the queue is full, the connection is closed and the sender
    /// restarts with a full sync.
    Control,
    /// Anti-entropy digests and the missing records. Separate from `Gossip`, so that updates do not
    /// queue behind megabytes. If the queue is full, the newest is dropped and the next comparison
    /// finds the gap.
    Sync,
}

impl Channel {
    /// Returns true if responses travel on the same channel, which makes its stream bidirectional.
    pub fn has_answers(self) -> bool {
        matches!(self, Self::Control | Self::Sync)
    }

    /// Returns the unidirectional stream kind for this channel, which every version supports.
    pub fn one_way(self) -> StreamKind {
        StreamKind::Messages(match self {
            Self::Sync => Self::Gossip,
            channel => channel,
        })
    }

    /// Returns true if `message` is allowed on this channel. `Gossip` and `Sync` are
    /// interchangeable, because versions classify them differently.
    pub fn carries(self, message: &Message) -> bool {
        message.channel().one_way() == self.one_way()
    }
}

/// The bodies of the records that the leader sends to every node, by key.
pub type NodeRecords = Arc<BTreeMap<FileId, Vec<u8>>>;

/// Every message between engines, except datagrams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// An opaque message of the `consensus` module.
    Consensus(Vec<u8>),
    /// An opaque message of the `gossip` module.
    Gossip(Vec<u8>),
    Assign(Box<Assign>),
    ClusterInfo {
        info: Box<ClusterInfo>,
        /// The records at the same log index.
        records: NodeRecords,
    },
    Report {
        report: Box<Report>,
        /// `Some` if the report has a description.
        storage: Option<Arc<NodeStorage>>,
    },
    Reported(ReportAck),
    /// Node → leader: the sender is leaving the cluster, or its agent is stopping permanently. The
    /// leader should not wait for it.
    Leaving,
    InfoChanges(Box<InfoChanges>),
    /// Test-only message that older versions cannot read.
    #[cfg(feature = "next")]
    Next(String),
}

/// The kinds of gossip message, given by the first byte, that belong to anti-entropy.
const SYNC_KINDS: std::ops::RangeInclusive<u8> = 1..=7;

impl Message {
    /// Returns the protocol version that introduced this message.
    pub fn since(&self) -> u16 {
        match self {
            #[cfg(feature = "next")]
            Self::Next(_) => 2,
            _ => VERSION_MIN,
        }
    }

    pub fn channel(&self) -> Channel {
        match self {
            Self::Consensus(_) => Channel::Consensus,
            Self::Gossip(bytes) => match bytes.first() {
                Some(kind) if SYNC_KINDS.contains(kind) => Channel::Sync,
                _ => Channel::Gossip,
            },
            Self::Assign(_)
            | Self::ClusterInfo { .. }
            | Self::InfoChanges(_)
            | Self::Report { .. }
            | Self::Reported(_)
            | Self::Leaving => Channel::Control,
            #[cfg(feature = "next")]
            Self::Next(_) => Channel::Control,
        }
    }

    /// Returns true if a node with this role may send the message.
    pub fn may_send(&self, role: NodeRole) -> bool {
        match self {
            Self::Consensus(_)
            | Self::Assign(_)
            | Self::ClusterInfo { .. }
            | Self::InfoChanges(_)
            | Self::Reported(_) => role == NodeRole::Manager,
            Self::Gossip(_) | Self::Report { .. } | Self::Leaving => true,
            #[cfg(feature = "next")]
            Self::Next(_) => true,
        }
    }
}

/// Leader → node: the node's complete set of assignments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assign {
    /// The leader's Raft term. The higher term wins.
    pub term: u64,
    pub set: AssignmentSet,
}

/// Node → leader: the node's description and task status. Resent until acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The lower 32 bits count the node's reports since its start. The upper 32 bits are random for
    /// each start.
    pub number: u64,
    /// If true, the report replaces all earlier ones. Otherwise `seen` holds only the changes.
    pub is_whole: bool,
    /// `Some` in a full report, or if it changed.
    pub description: Option<NodeDescription>,
    /// The role in the node's certificate.
    pub role: NodeRole,
    /// The generation of the last assignment set that it received.
    pub generation: u64,
    pub bulletin: u64,
    /// `None` if the node no longer has the assignment.
    pub seen: Vec<(AssignmentId, Option<Observed>)>,
    /// The sender's monotonic clock at send time. The monotonic times in `seen` use the same clock.
    pub now: Millis,
    /// The resource usage of the measured tasks in `seen`.
    pub loads: Vec<(AssignmentId, TaskLoad)>,
}

/// Leader → node: acknowledges a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportAck {
    pub term: u64,
    pub number: u64,
    /// The leader has no earlier state of this node and requests a full report.
    pub wants_whole: bool,
}
