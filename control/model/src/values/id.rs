//! Identifiers. Cluster objects have 25 characters of lowercase base 36, as
//! Swarm's; containers have 64 of lowercase hexadecimal, as Docker's.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Characters in the id of a cluster object.
pub const ID_LEN: usize = 25;

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub String);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
            /// Returns the first twelve characters, as Docker's tables show them.
            pub fn short(&self) -> &str {
                self.0.get(..12).unwrap_or(&self.0)
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl From<String> for $name {
            fn from(id: String) -> Self {
                Self(id)
            }
        }
        impl From<&str> for $name {
            fn from(id: &str) -> Self {
                Self(id.to_owned())
            }
        }
        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }
    )*};
}

ids! {
    /// The one cluster that a node belongs to.
    ClusterId;
    /// A node. Tied to its key, never to its address.
    NodeId;
    /// A service.
    ServiceId;
    /// One attempt to run one slot of a service on one node, as `docker
    /// service ps` lists it. Derived from an [`AssignmentId`] and an attempt.
    TaskId;
    /// A slot of a service that the leader has bound to a node. The node itself creates the
    /// attempts.
    AssignmentId;
    /// A network, of node or cluster scope.
    NetworkId;
    /// A container on this node.
    ContainerId;
    /// A secret or a config.
    FileId;
}

/// Digits of the ids of cluster objects.
pub const BASE36: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

impl TaskId {
    /// Derives the task id of an assignment's `attempt` (counted from 1). The entire pair seeds a
    /// stream cipher, so different pairs never share a stream. The id does not resemble the pair,
    /// so short prefixes stay distinct.
    pub fn of(assignment: &AssignmentId, attempt: u32) -> Self {
        use rand_chacha::rand_core::{Rng, SeedableRng};
        let mut seed = [0u8; 32];
        for (to, from) in seed[..ID_LEN].iter_mut().zip(assignment.0.bytes()) {
            *to = from;
        }
        seed[28..].copy_from_slice(&attempt.to_le_bytes());
        let mut stream = rand_chacha::ChaCha8Rng::from_seed(seed);
        Self(base36(|| stream.next_u32(), ID_LEN))
    }
}

impl AssignmentId {
    /// Returns a deterministic placeholder id for a global service's task that has no assignment on
    /// `node` yet.
    pub fn wanted(service: &ServiceId, node: &NodeId) -> Self {
        // Half of each id is unique enough in practice.
        let tail = |id: &str| -> String { id.chars().rev().take(ID_LEN / 2).collect() };
        Self(format!("{}.{}", tail(&service.0), tail(&node.0)))
    }
}

/// Returns `len` unbiased base 36 digits drawn from a source of random `u32` values.
pub(crate) fn base36(mut next_u32: impl FnMut() -> u32, len: usize) -> String {
    /// The largest multiple of 36 in 32 bits. Values from here up would bias the digit.
    const UNBIASED_LIMIT: u32 = u32::MAX - u32::MAX % 36;
    let mut text = String::with_capacity(len);
    while text.len() < len {
        let value = next_u32();
        if value < UNBIASED_LIMIT {
            text.push(char::from(BASE36[(value % 36) as usize]));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_ids_are_deterministic_and_differ_between_attempts() {
        let assignment = AssignmentId("2cdvbrbhodkkjxbx0k4ndqtvk".into());
        let one = TaskId::of(&assignment, 1);
        let two = TaskId::of(&assignment, 2);
        // Nodes of different versions must derive the same id.
        assert_eq!(one.to_string(), "imgc7omnvhpv43629qyba7ko3");
        assert_ne!(one.short(), two.short());
    }
}
