//! What nodes say to each other: kinds, versions, size limits.
//!
//! A stream begins with a [`Hello`]; frames are length-prefixed postcard of
//! [`Message`]. Versions are mixed while a fleet rolls: two nodes speak the
//! newest that both know, which the handshake settles (ALPN `skep/N`). A
//! variant is only ever added at the end, exists [`Message::since`] a version
//! and is kept from who speaks an older one, who would pass it over. Fields
//! come at the very end of a message only, where the older passes them over,
//! too; anything else is another variant.
//!
//! **Invariant:** whoever sends is proven by the other end's certificate (see
//! [`Peer`]), never by what a message says. This module does not know how
//! bytes travel.

use crate::model::*;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// The newest version that this build speaks. A stream names that of its
/// connection; a larger one is refused with both numbers in the error.
pub const VERSION: u16 = if cfg!(feature = "next") { 2 } else { 1 };

/// The oldest that it still speaks.
pub const VERSION_MIN: u16 = 1;

/// Largest payload of a datagram, in bytes: QUIC's and UDP's headers make
/// 1200 of it, which fits through every path.
pub const DATAGRAM_MAX: usize = 1150;

/// Largest frame, in bytes. A snapshot of a hundred thousand assignments is
/// some twenty megabytes.
pub const FRAME_MAX: usize = 64 << 20;

/// A node and where to look for it first. The address is a hint: identity is
/// the key, and a node that is found elsewhere is the same node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Contact {
    pub node: NodeId,
    pub addr: SocketAddr,
}

/// Who is at the other end of a connection, as its certificate says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
    pub role: NodeRole,
    /// Where its packets come from now.
    pub addr: SocketAddr,
}

/// What comes from another node, as the transport hands it to the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// A connection to a node is up, whoever began it, or is up anew. What was
    /// sent to it before may be lost.
    Connected(Peer),
    /// The last connection to it is gone.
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
    /// Another board with the key of a node that is connected was refused:
    /// where it is, and the one that was refused.
    Copied {
        node: NodeId,
        addrs: [SocketAddr; 2],
    },
    /// This board was refused as such another one by `by`, who has the first
    /// at `first`.
    TakenForCopy {
        by: Peer,
        first: SocketAddr,
    },
}

/// What a stream is for; its first frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// One way: messages of one [`Lane`], as many as there are.
    Messages(Lane),
    /// Both ways: HTTP/1.1 to the other node's own API.
    Api,
    /// Both ways: a node without a certificate asks for one. The only kind
    /// that is open to a peer that has proven nothing.
    Join,
    /// Both ways: the id of a secret or config that a task of the asker's is to
    /// have, then its content.
    File,
    /// Both ways, and nothing is said: the other end is asked to begin a
    /// connection for [`frames`](crate::frames), for this one cannot.
    Frames,
    /// Both ways: a question about an image, then its answer. Gives way to all else.
    Image,
    /// Both ways: messages of a lane that [has answers](Lane::has_answers). The other
    /// end agrees with the same [`Hello`], and says on its half what it has to say on
    /// that lane. Who does not know this kind is sent [`Lane::one_way`] instead.
    Exchange(Lane),
}

impl Kind {
    /// Whether a node of that role may open it. `None`: it has proven nothing.
    pub fn may_open(self, role: Option<NodeRole>) -> bool {
        match self {
            Self::Join => true,
            Self::Messages(Lane::Consensus) => role == Some(NodeRole::Manager),
            Self::Exchange(lane) => lane.has_answers() && role.is_some(),
            Self::Messages(_) | Self::Api | Self::File | Self::Frames | Self::Image => {
                role.is_some()
            }
        }
    }
}

/// The first frame of every stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub version: u16,
    pub kind: Kind,
}

/// Streams beside each other, so that a snapshot holds up no probe. What is
/// sent on one lane to one peer arrives in order, or not at all when the
/// connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// Between managers. When its queue is full the newest is dropped: the
    /// library sends again.
    Consensus,
    /// News of records. When full, the newest is dropped: anti-entropy
    /// repairs it.
    Gossip,
    /// Assignments and reports. When full, the connection is closed: the
    /// sender begins anew from the whole.
    Control,
    /// Anti-entropy: digests, and the records that they show to be missing, of which
    /// no news waits for megabytes. When full, the newest is dropped: the next
    /// comparison finds it.
    Sync,
}

impl Lane {
    /// Whether what is said on it is answered on it: its stream goes both ways.
    pub fn has_answers(self) -> bool {
        matches!(self, Self::Control | Self::Sync)
    }

    /// What its messages go on where they go one way; every version knows it.
    pub fn one_way(self) -> Kind {
        Kind::Messages(match self {
            Self::Sync => Self::Gossip,
            lane => lane,
        })
    }

    /// Whether a message may come on it. Versions differ in what of gossip is sync.
    pub fn carries(self, message: &Message) -> bool {
        message.lane().one_way() == self.one_way()
    }
}

/// Everything between engines, datagrams apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The consensus library's own bytes.
    Consensus(#[serde(with = "crate::bytes")] Vec<u8>),
    /// The gossip organ's own bytes.
    Gossip(#[serde(with = "crate::bytes")] Vec<u8>),
    Assign(Box<Assign>),
    Bulletin(Box<Bulletin>),
    Report(Box<Report>),
    Reported(Reported),
    /// Node → leader: the sender leaves the cluster, or its agent ends for
    /// good. Nothing of it is to be waited for.
    Leaving,
    /// Something that no older version can read.
    #[cfg(feature = "next")]
    Next(String),
}

/// Kinds of [`Message`] that this version knows.
const MESSAGES: u32 = if cfg!(feature = "next") { 8 } else { 7 };

/// Gossip's bytes begin with their kind; these are of comparisons and repairs.
const SYNC_KINDS: std::ops::RangeInclusive<u8> = 1..=7;

/// Why a frame is no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    /// Of a kind that only later versions know: nothing is wrong with it.
    Unknown(u32),
    /// No version says that.
    Garbage,
}

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown(kind) => write!(
                f,
                "a message of kind {kind}, which this program's version {VERSION} does not know"
            ),
            Self::Garbage => write!(f, "a message that cannot be read"),
        }
    }
}

impl Message {
    /// The version that it came with.
    pub fn since(&self) -> u16 {
        match self {
            #[cfg(feature = "next")]
            Self::Next(_) => 2,
            _ => VERSION_MIN,
        }
    }

    /// A frame's payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Writing to memory cannot fail for types of known length.
        postcard::to_allocvec(self).unwrap_or_default()
    }

    /// Reads a frame's payload. What a later version says behind the fields
    /// that are known here is passed over.
    ///
    /// # Errors
    /// When it is of a kind that is not known here, which is to be passed
    /// over, too; or cannot be read.
    pub fn read(bytes: &[u8]) -> Result<Self, Unread> {
        match postcard::take_from_bytes::<u32>(bytes) {
            Ok((kind, _)) if kind >= MESSAGES => Err(Unread::Unknown(kind)),
            _ => postcard::from_bytes(bytes).map_err(|_| Unread::Garbage),
        }
    }

    pub fn lane(&self) -> Lane {
        match self {
            Self::Consensus(_) => Lane::Consensus,
            Self::Gossip(bytes) => match bytes.first() {
                Some(kind) if SYNC_KINDS.contains(kind) => Lane::Sync,
                _ => Lane::Gossip,
            },
            Self::Assign(_)
            | Self::Bulletin(_)
            | Self::Report(_)
            | Self::Reported(_)
            | Self::Leaving => Lane::Control,
            #[cfg(feature = "next")]
            Self::Next(_) => Lane::Control,
        }
    }

    /// Whether a node of that role may say it.
    pub fn may_send(&self, role: NodeRole) -> bool {
        match self {
            Self::Consensus(_) | Self::Assign(_) | Self::Bulletin(_) | Self::Reported(_) => {
                role == NodeRole::Manager
            }
            Self::Gossip(_) | Self::Report(_) | Self::Leaving => true,
            #[cfg(feature = "next")]
            Self::Next(_) => true,
        }
    }
}

/// Leader → node: the whole of what it is to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assign {
    /// The leader's term: of two leaders the later one is right.
    pub term: u64,
    pub set: AssignmentSet,
}

/// Leader → node: what every node must know whatever it runs. Whole, too; what
/// may be long is shared by all that say it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bulletin {
    pub term: u64,
    /// Log index that this was made at; an older one is refused.
    pub version: u64,
    pub cluster: ClusterId,
    /// What the operator wants the addressee to be.
    pub role: NodeRole,
    pub managers: Vec<ManagerEntry>,
    /// Nodes that were removed: nobody talks to them any more.
    pub removed: Arc<Vec<NodeId>>,
    /// Certificates of the cluster's authorities, PEM: more than one while
    /// they are rotated.
    pub ca_certs_pem: Vec<String>,
    /// Of swarm scope, by id.
    pub networks: Arc<Vec<Network>>,
    /// What is published and what has a name, by service id.
    pub directory: Arc<Vec<DirectoryEntry>>,
    /// The addressee's own, on the cluster's networks.
    pub addresses: Vec<Address>,
    /// Containers without a service on the cluster's networks, of any node.
    pub attachments: Arc<Vec<Attachment>>,
    /// The UDP port at which tunnels between nodes end.
    pub data_path_port: u32,
    /// As [`Cluster::ca_crosses_pem`](crate::model::Cluster): shown beside the
    /// addressee's own certificate.
    pub ca_crosses_pem: Vec<String>,
    /// Services that scale by themselves: nodes say what their tasks use. Where
    /// workers are restricted, the last entry is no id and holds the restrictions.
    pub measured: Arc<Vec<ServiceId>>,
}

impl Bulletin {
    /// Whether another one differs in its numbers alone.
    pub fn says_the_same(&self, other: &Self) -> bool {
        let Self {
            term: _,
            version: _,
            cluster,
            role,
            managers,
            removed,
            ca_certs_pem,
            networks,
            directory,
            addresses,
            attachments,
            data_path_port,
            ca_crosses_pem,
            measured,
        } = self;
        *cluster == other.cluster
            && *role == other.role
            && *managers == other.managers
            && *removed == other.removed
            && *ca_certs_pem == other.ca_certs_pem
            && *networks == other.networks
            && *directory == other.directory
            && *addresses == other.addresses
            && *attachments == other.attachments
            && *data_path_port == other.data_path_port
            && *ca_crosses_pem == other.ca_crosses_pem
            && *measured == other.measured
    }

    /// Whether another one differs in services and networks alone: what a node
    /// has no task of it can do without for a while.
    pub fn differs_in_services(&self, other: &Self) -> bool {
        let alike = Self {
            networks: other.networks.clone(),
            directory: other.directory.clone(),
            measured: other.measured.clone(),
            ..self.clone()
        };
        alike.says_the_same(other)
    }
}

/// A manager as every node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerEntry {
    pub contact: Contact,
    /// The consensus library's number.
    pub raft_id: u64,
}

/// A service as every node must know it to lead its clients to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    pub service: ServiceId,
    pub name: String,
    /// `dnsrr`: no virtual address.
    pub is_dnsrr: bool,
    /// Ports of mode `ingress`.
    pub ports: Vec<PortConfig>,
    /// Network ids with the names there, the service's own first.
    pub names: Vec<(NetworkId, Vec<String>)>,
    /// One a network and family; none for `dnsrr`.
    pub virtual_ips: Vec<Address>,
    /// Callers are led to tasks on their own node, where there are some.
    pub prefers_local: bool,
}

/// Node → leader: what it is and what is seen there. Sent again until the
/// leader has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The lower 32 bits count a node's reports since its start. The upper ones are
    /// drawn at each start; older agents leave them 0.
    pub number: u64,
    /// Nothing that was said before holds; else `seen` is what changed.
    pub is_whole: bool,
    /// `Some` when whole, or when it changed.
    pub description: Option<NodeDescription>,
    /// The role that its certificate says.
    pub role: NodeRole,
    /// What it was last told.
    pub generation: u64,
    pub bulletin: u64,
    /// `None`: nothing is left of it.
    pub seen: Vec<(AssignmentId, Option<Seen>)>,
    /// The sender's clock as it sent this: what `seen` says of time is on it.
    pub now: Millis,
    /// What tasks in `seen` use, where it is measured.
    pub loads: Vec<(AssignmentId, TaskLoad)>,
}

/// Leader → node: a report was taken in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reported {
    pub term: u64,
    pub number: u64,
    /// The leader knows nothing before this: it wants the whole.
    pub wants_whole: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_later_version_says_is_read_or_named() {
        let mut bytes = Message::Leaving.to_bytes();
        assert_eq!(u32::from(bytes[0]) + 1, MESSAGES, "the last kind");
        bytes.extend([1, 2, 3]);
        assert_eq!(Message::read(&bytes), Ok(Message::Leaving));
        assert_eq!(Message::read(&[7, 1, 2]), Err(Unread::Unknown(7)));
        let unread = Message::read(&[200, 1]).unwrap_err();
        assert_eq!(unread, Unread::Unknown(200));
        assert!(unread.to_string().contains("kind 200"));
        for garbage in [&[][..], &[1, 9], &[0x80]] {
            assert_eq!(Message::read(garbage), Err(Unread::Garbage));
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Message>("wire-message");
    }
}
