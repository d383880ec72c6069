//! A member's SWIM identity: its node ID, address and incarnation.
//!
//! Invariant: of two identities of one node, every member prefers the same one, in whatever order
//! they arrive.

use crate::wire::Contact;
use serde::{Deserialize, Serialize};
use skep_model::{BASE36, ID_LEN, NodeId};
use std::net::SocketAddr;

/// One identity of a node. The larger in (incarnation, leaving, boot ID, address)
/// replaces the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub(super) struct Identity {
    /// The compact form of the node ID. It is the same for all identities of a node and cheap to
    /// compare.
    #[serde(rename = "code")]
    pub key: NodeKey,
    pub node: NodeId,
    pub addr: SocketAddr,
    /// Chosen at random at every start. Distinguishes a node's earlier runs from a clone.
    #[serde(rename = "life")]
    pub boot_id: u32,
    /// Raised only by the node itself: when its address changes, when it was declared dead, and
    /// when it sees a higher identity of its own.
    pub incarnation: u64,
    /// Set on a graceful leave, so that peers can distinguish it from a failure.
    pub is_leaving: bool,
}

impl Identity {
    /// Returns a placeholder identity for a node of which only the address is known.
    pub(super) fn placeholder(contact: &Contact) -> Self {
        Self {
            key: NodeKey::new(&contact.node),
            node: contact.node.clone(),
            addr: contact.addr,
            boot_id: 0,
            incarnation: 0,
            is_leaving: false,
        }
    }

    pub(super) fn contact(&self) -> Contact {
        Contact {
            node: self.node.clone(),
            addr: self.addr,
        }
    }

    /// Returns true if this identity replaces `other`, an identity of the same node.
    pub(super) fn replaces(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    fn rank(&self) -> (u64, bool, u32, SocketAddr) {
        (self.incarnation, self.is_leaving, self.boot_id, self.addr)
    }
}

/// Returns the highest incarnation accepted from a third party for a node last `known` at that
/// incarnation. No correct node comes near the bound. Beyond it a malicious peer advances only by
/// `step`, so it never reaches the maximum value, which could not be refuted.
pub(super) fn max_plausible(known: u64, step: u64) -> u64 {
    known.max(1 << 62).saturating_add(step)
}

/// The wire form of an identity.
#[derive(Serialize, Deserialize)]
struct Written {
    node: WireNodeId,
    addr: SocketAddr,
    #[serde(rename = "life")]
    boot_id: u32,
    incarnation: u64,
    is_leaving: bool,
}

/// A node ID on the wire. Its 25 base-36 digits are packed into a 130-bit number, two thirds of the
/// text's length. Any other ID stays text.
#[derive(Serialize, Deserialize)]
enum WireNodeId {
    Number([u8; KEY_LEN]),
    Text(String),
}

impl From<Identity> for Written {
    fn from(id: Identity) -> Self {
        let node = match id.key {
            NodeKey { bytes, is_id: true } => WireNodeId::Number(bytes),
            NodeKey { is_id: false, .. } => WireNodeId::Text(id.node.0),
        };
        Self {
            node,
            addr: id.addr,
            boot_id: id.boot_id,
            incarnation: id.incarnation,
            is_leaving: id.is_leaving,
        }
    }
}

impl From<Written> for Identity {
    fn from(wire: Written) -> Self {
        let node = NodeId(match wire.node {
            WireNodeId::Number(bytes) => unpack(bytes),
            WireNodeId::Text(text) => text,
        });
        Self {
            key: NodeKey::new(&node),
            node,
            addr: wire.addr,
            boot_id: wire.boot_id,
            incarnation: wire.incarnation,
            is_leaving: wire.is_leaving,
        }
    }
}

/// 17 bytes hold 136 bits.
const KEY_LEN: usize = 17;

/// The comparison key of a node ID: its numeric value, or the last bytes of its text if it is not a
/// regular ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeKey {
    bytes: [u8; KEY_LEN],
    is_id: bool,
}

impl NodeKey {
    pub(super) fn new(node: &NodeId) -> Self {
        let bytes = pack(node.as_str());
        let is_id = bytes.is_some();
        let bytes = bytes.unwrap_or_else(|| {
            let mut end = [0; KEY_LEN];
            for (to, from) in end.iter_mut().rev().zip(node.0.bytes().rev()) {
                *to = from;
            }
            end
        });
        Self { bytes, is_id }
    }

    /// Folds all bytes into one `u64`.
    pub(super) fn fold_u64(&self) -> u64 {
        let fold = |word: u64, byte: &u8| word.rotate_left(8) ^ u64::from(*byte);
        self.bytes.iter().fold(0, fold)
    }
}

impl foca::Identity for Identity {
    type Addr = NodeKey;

    /// Never lets `foca` renew. [`super::Gossip`] does that itself, with a rate limit.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> NodeKey {
        self.key
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        !adversary.replaces(self)
    }
}

/// An ID is converted this many digits at a time, because a datagram has up to forty IDs.
const GROUP_LEN: usize = 5;
const GROUP_BASE: u64 = 36_u64.pow(GROUP_LEN as u32);
const _: () = assert!(ID_LEN.is_multiple_of(GROUP_LEN));

fn pack(text: &str) -> Option<[u8; KEY_LEN]> {
    if text.len() != ID_LEN {
        return None;
    }
    let mut number = [0u8; KEY_LEN];
    for group in text.as_bytes().chunks(GROUP_LEN) {
        let mut carry = group.iter().try_fold(0, |sum, digit| {
            let value = char::from(*digit).to_digit(36);
            Some(sum * 36 + u64::from(value.filter(|_| !digit.is_ascii_uppercase())?))
        })?;
        for byte in number.iter_mut().rev() {
            carry += u64::from(*byte) * GROUP_BASE;
            *byte = (carry % 256) as u8;
            carry /= 256;
        }
    }
    Some(number)
}

fn unpack(mut number: [u8; KEY_LEN]) -> String {
    let mut digits = [0u8; ID_LEN];
    for group in digits.chunks_mut(GROUP_LEN).rev() {
        let mut rest = 0;
        for byte in &mut number {
            rest = rest * 256 + u64::from(*byte);
            *byte = (rest / GROUP_BASE) as u8;
            rest %= GROUP_BASE;
        }
        for digit in group.iter_mut().rev() {
            *digit = BASE36[(rest % 36) as usize];
            rest /= 36;
        }
    }
    digits.iter().map(|digit| char::from(*digit)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_round_trip_through_the_packed_form() {
        let ids = [
            "0".repeat(25),
            "z".repeat(25),
            "2cdvbrbhodkkjxbx0k4ndqtvk".into(),
        ];
        for id in ids {
            assert_eq!(unpack(pack(&id).expect("it is an id")), id);
        }
        for text in ["", "n1", "2cdvbrbhodkkjxbx0k4ndqtvK"] {
            assert_eq!(pack(text), None);
        }
    }
}
