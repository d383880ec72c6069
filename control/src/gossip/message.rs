//! Gossip messages and their encoding. [`GossipMessage::Records`] through [`GossipMessage::Down`]
//! are sync messages, which `wire` recognizes by their variant numbers.
//!
//! Invariant: variants and fields are only appended. An undecodable message is dropped entirely.

use super::identity::Identity;
use super::nat::NatMapping;
use super::record::{Delta, Stamp};
use foca::Member;
use serde::{Deserialize, Serialize};
use skep_model::NodeId;

/// Number of buckets that nodes are hashed into for digest comparison.
pub(super) const BUCKETS: usize = 64;

/// Maximum size of a received message, in bytes. Large enough for the largest record.
pub(super) const MESSAGE_MAX: usize = 1 << 20;

/// Records are added to a message until it reaches this size, in bytes.
pub(super) const MESSAGE_TARGET_BYTES: usize = 64 << 10;

/// A digest entry: a live member and the version of its record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DigestEntry {
    pub id: Identity,
    pub stamp: Stamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GossipMessage {
    /// New changes, which the recipient forwards.
    #[serde(rename = "News")]
    Updates(Vec<Delta>),
    /// Records that the recipient requested or lacks.
    Records(Vec<Delta>),
    /// Requests the full records of these nodes.
    #[serde(rename = "Want")]
    RequestRecords(Vec<NodeId>),
    /// A hash of the sender's entire state. If its own differs, the recipient replies with
    /// `Buckets`.
    #[serde(rename = "Root")]
    RootHash(u64),
    /// One hash for each of the [`BUCKETS`] buckets.
    Buckets(Vec<u64>),
    /// All of the sender's entries in the buckets whose hashes differ.
    Entries {
        buckets: Vec<u8>,
        entries: Vec<DigestEntry>,
    },
    /// The entries that the recipient lacks in the buckets that it sent.
    #[serde(rename = "Lacking")]
    MissingEntries(Vec<DigestEntry>),
    /// Members that the sender considers down.
    Down(Vec<Member<Identity>>),
    /// An earlier identity of the recipient that outranks its current one. The recipient must raise
    /// its incarnation.
    Superseded(Identity),
    /// The recipient's packets come from another address than its advertised one.
    #[serde(rename = "Translated")]
    NatDetected(NatMapping),
    /// Reports to a manager how long ago the last datagram of a down node arrived.
    LastHeard { node: NodeId, ago_ms: u64 },
}

impl GossipMessage {
    pub(super) fn encode(&self) -> Vec<u8> {
        crate::codec::encode(self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MESSAGE_MAX {
            return None;
        }
        crate::codec::decode(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Channel, Contact, Message};

    #[test]
    fn sync_messages_use_a_separate_lane_from_updates() {
        let identity = Identity::placeholder(&Contact {
            node: "n1".into(),
            addr: "192.0.2.1:2377".parse().expect("an address"),
        });
        for (gossip, channel) in [
            (GossipMessage::Updates(Vec::new()), Channel::Gossip),
            (GossipMessage::Records(Vec::new()), Channel::Sync),
            (GossipMessage::RootHash(0), Channel::Sync),
            (GossipMessage::Down(Vec::new()), Channel::Sync),
            (GossipMessage::Superseded(identity), Channel::Gossip),
        ] {
            let message = Message::Gossip(gossip.encode());
            assert_eq!(message.channel(), channel, "{gossip:?}");
            assert!(
                Channel::Gossip.carries(&message),
                "as older versions send it"
            );
            assert!(!Channel::Control.carries(&message));
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<GossipMessage>("gossip-message");
    }
}
