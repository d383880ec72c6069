//! The record that each node publishes about itself. It consists of parts that are replaced
//! individually and signed together by their owner.
//!
//! Invariants: a record is exactly what its owner signed, whichever node forwarded it. Of two
//! records, the one with the higher (epoch, version) wins. Parts of unknown kinds are stored,
//! covered by the signature and forwarded undecoded, so that different versions interoperate.
//!
//! Every node stores all records. They are kept as the signed bytes, a tenth of the decoded size,
//! and decoded on demand.

use crate::codec::gossip_parts::*;
use crate::codec::{decode, encode};
use crate::wire::{Body, Images};
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::BTreeSet;

/// Signs this node's record and verifies those of other nodes.
pub trait Keys: Send {
    fn sign(&self, bytes: &[u8]) -> Vec<u8>;
    /// Returns the public key, in the form that [`Keys::verify`] takes.
    fn public(&self) -> Vec<u8>;
    /// Returns true if the ID `node` is derived from the key `public`, and `signature` is that
    /// key's signature of `bytes`.
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool;
}

/// Maximum number of parts in a record. A node runs a few hundred tasks at most.
const PARTS_MAX: usize = 4096;
/// Maximum total size of a record's parts, in bytes.
const BYTES_MAX: usize = 512 << 10;

/// The version of a record.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// Differs for each start of the owner, and is higher once the owner has learned of the
    /// previous one. The upper 32 bits are a counter, the lower 32 are random.
    pub epoch: u64,
    /// Counts the changes within an epoch, from 1.
    pub version: u64,
}

/// A node's record, as signed by its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub stamp: Stamp,
    /// [`Parts`], encoded with postcard.
    parts: Box<[u8]>,
    public_key: Box<[u8]>,
    pub(super) signature: Box<[u8]>,
}

/// An update to a record. Applying it to any version from `base_version` on yields the same record,
/// which the signature confirms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Delta {
    pub node: NodeId,
    pub stamp: Stamp,
    /// The base version, in the same epoch. 0 if the delta contains all parts.
    #[serde(rename = "since")]
    pub base_version: u64,
    /// The changed parts. `None` removes a part.
    pub parts: Vec<(PartKey, Option<Vec<u8>>)>,
    #[serde(rename = "public")]
    pub public_key: Vec<u8>,
    pub signature: Vec<u8>,
}

/// The result of applying a delta.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MergeOutcome {
    Updated(Box<Record>),
    /// The local record is the same or newer.
    Stale,
    /// The delta's base version is missing locally.
    Gap,
    /// The signature is invalid or the record is too large.
    Invalid,
}

impl Record {
    pub(super) fn sign(keys: &dyn Keys, node: &NodeId, stamp: Stamp, body: &Body) -> Self {
        let parts = encode_parts(&encode_body(body));
        Self {
            stamp,
            public_key: keys.public().into(),
            signature: keys.sign(&signing_bytes(node, stamp, &parts)).into(),
            parts,
        }
    }

    /// Decodes the record. The result is not cached.
    pub fn body(&self) -> Body {
        decode_body(self.parts_view())
    }

    /// Decodes a numeric part. Returns 0 if it is absent.
    pub(super) fn numeric_part(&self, kind: u8) -> u16 {
        self.part(kind).and_then(decode_part).unwrap_or_default()
    }

    /// Decodes only the listeners.
    pub fn listeners(&self) -> Vec<Listener> {
        self.part(LISTENERS)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    /// Decodes only the description.
    pub fn description(&self) -> NodeDescription {
        self.part(DESCRIPTION)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    /// Returns the managers that its owner vouches for.
    pub(crate) fn managers(&self) -> Vec<NodeId> {
        self.part(MANAGERS)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    pub(crate) fn machine_faults(&self) -> health::MachineFaults {
        self.part(MACHINE_FAULTS)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    pub(crate) fn agent_faults(&self) -> health::AgentFaults {
        self.part(AGENT_FAULTS)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    /// Returns [`Body::out_of_reach`].
    pub(crate) fn out_of_reach(&self) -> Vec<NodeId> {
        self.part(OUT_OF_REACH)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    /// Returns [`Body::is_past_trial`].
    pub(crate) fn is_past_trial(&self) -> bool {
        self.part(PAST_TRIAL).is_some()
    }

    /// Returns true if its owner has more images than the record lists.
    pub fn has_unlisted_images(&self) -> bool {
        let images = self.images();
        images.count as usize > images.ids.len()
    }

    /// Returns [`Body::listing_stamp`].
    pub(crate) fn listing_stamp(&self) -> Option<u64> {
        self.part(LISTING_STAMP).and_then(decode_part)
    }

    /// Returns [`Body::floating_claims`].
    pub(crate) fn floating_claims(&self) -> Option<&[u8]> {
        self.part(FLOATING_CLAIMS)
    }

    /// Returns true if the record lists an image with this digest prefix.
    pub fn holds(&self, prefix: u64) -> bool {
        self.images().ids.contains(&prefix)
    }

    /// Decodes only the images.
    pub(crate) fn images(&self) -> Images {
        self.part(IMAGES).and_then(decode_part).unwrap_or_default()
    }

    /// Returns the assignments in the record, including those whose endpoint this build cannot
    /// decode.
    pub fn tasks(&self) -> BTreeSet<AssignmentId> {
        let view = self.parts_view().into_iter();
        let tasks = view.filter(|((kind, _), _)| *kind == ENDPOINT);
        tasks.map(|((_, id), _)| id.into()).collect()
    }

    /// Returns the part of a kind that occurs at most once.
    pub(super) fn part(&self, kind: u8) -> Option<&[u8]> {
        let mut view = self.parts_view().into_iter();
        view.find(|((it, _), _)| *it == kind).map(|it| it.1)
    }

    pub(super) fn parts(&self) -> Parts {
        let view = self.parts_view().into_iter();
        view.map(|((kind, id), part)| {
            (
                PartKey {
                    kind,
                    id: id.to_owned(),
                },
                part.to_vec(),
            )
        })
        .collect()
    }

    fn parts_view(&self) -> PartsView<'_> {
        // Cannot fail, because `encode_parts` produced these bytes.
        decode(&self.parts).unwrap_or_default()
    }

    /// Returns a delta that contains the entire record.
    pub(super) fn full_delta(&self, node: &NodeId) -> Delta {
        let parts = self.parts().into_iter();
        self.delta(node, 0, parts.map(|(key, part)| (key, Some(part))))
    }

    /// Returns a delta with the `parts` that changed after version `base_version`.
    pub(super) fn delta(
        &self,
        node: &NodeId,
        base_version: u64,
        parts: impl Iterator<Item = (PartKey, Option<Vec<u8>>)>,
    ) -> Delta {
        Delta {
            node: node.clone(),
            stamp: self.stamp,
            base_version,
            parts: parts.collect(),
            public_key: self.public_key.to_vec(),
            signature: self.signature.to_vec(),
        }
    }

    /// Applies `delta` to the local record `local` and verifies the signature.
    pub(super) fn merge(keys: &dyn Keys, local: Option<&Self>, delta: &Delta) -> MergeOutcome {
        if local.is_some_and(|local| local.stamp >= delta.stamp) {
            return MergeOutcome::Stale;
        }
        let mut parts = match local {
            _ if delta.base_version == 0 => Parts::new(),
            Some(local)
                if local.stamp.epoch == delta.stamp.epoch
                    && local.stamp.version >= delta.base_version =>
            {
                local.parts()
            }
            _ => return MergeOutcome::Gap,
        };
        for (key, part) in &delta.parts {
            match part {
                Some(part) => parts.insert(key.clone(), part.clone()),
                None => parts.remove(key),
            };
        }
        let bytes: usize = parts
            .iter()
            .map(|(key, part)| key.id.len() + part.len())
            .sum();
        if parts.len() > PARTS_MAX || bytes > BYTES_MAX {
            return MergeOutcome::Invalid;
        }
        let parts = encode_parts(&parts);
        let signed = signing_bytes(&delta.node, delta.stamp, &parts);
        if !keys.verify(&delta.node, &delta.public_key, &signed, &delta.signature) {
            // The base may be from another run of the owner with the same stamp. The full record
            // will settle it.
            let is_full = delta.base_version == 0;
            return if is_full {
                MergeOutcome::Invalid
            } else {
                MergeOutcome::Gap
            };
        }
        MergeOutcome::Updated(Box::new(Self {
            stamp: delta.stamp,
            parts,
            public_key: delta.public_key.as_slice().into(),
            signature: delta.signature.as_slice().into(),
        }))
    }
}

impl Delta {
    /// Returns the approximate encoded size, in bytes.
    pub(super) fn estimated_len(&self) -> usize {
        const OVERHEAD: usize = 160;
        let parts = self.parts.iter();
        OVERHEAD
            + parts
                .map(|(key, part)| 4 + key.id.len() + part.as_ref().map_or(0, Vec::len))
                .sum::<usize>()
    }
}

/// Returns the keys of the parts that were added, changed or removed between `old` and `new`.
pub(super) fn changed_keys(old: &Parts, new: &Parts) -> Vec<PartKey> {
    let changed = new
        .iter()
        .filter(|(key, part)| old.get(key) != Some(part))
        .map(|(key, _)| key.clone());
    let gone = old.keys().filter(|key| !new.contains_key(key)).cloned();
    changed.chain(gone).collect()
}

fn decode_part<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    decode(bytes).ok()
}

fn encode_parts(parts: &Parts) -> Box<[u8]> {
    encode(parts).into()
}

/// Returns the bytes that the owner signs. `parts` comes from [`encode_parts`].
fn signing_bytes(node: &NodeId, stamp: Stamp, parts: &[u8]) -> Vec<u8> {
    let mut bytes = encode(&("skep record 1", node, stamp));
    bytes.extend_from_slice(parts);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_include_endpoints_that_cannot_be_decoded() {
        let unreadable = (
            PartKey {
                kind: ENDPOINT,
                id: "a1".into(),
            },
            Vec::new(),
        );
        let record = Record {
            stamp: Stamp::default(),
            parts: encode_parts(&Parts::from([unreadable])),
            public_key: Box::default(),
            signature: Box::default(),
        };
        assert!(record.body().endpoints.is_empty());
        assert_eq!(record.tasks(), BTreeSet::from([AssignmentId::from("a1")]));
    }
}

#[cfg(test)]
mod compat {
    use super::*;
    use crate::wire::{Condition, Endpoint, Load};

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<(
            NodeDescription,
            Load,
            Images,
            Listener,
            ContainerNames,
            Endpoint,
        )>("gossip-parts");
    }

    /// The key of each part, and the bytes that a node signs.
    #[test]
    #[cfg(not(feature = "next"))]
    fn signs_the_same_bytes_as_format_1() {
        let address = Address {
            network: "net".into(),
            ip: "10.0.1.2".parse().unwrap(),
            prefix_len: 24,
        };
        let endpoint = Endpoint {
            service: "web".into(),
            slot: 1,
            attempt: 2,
            state: TaskState::Running,
            health: Health::Healthy,
            container: "c1".into(),
            addresses: vec![address.clone()],
            serves: true,
            exposed_ports: Vec::new(),
        };
        let body = Body {
            description: NodeDescription {
                hostname: "pi".into(),
                ..NodeDescription::default()
            },
            condition: Condition {
                load: Load { cpu: 3, memory: 4 },
                images: Images {
                    count: 5,
                    ids: vec![6],
                },
                data_path: "192.0.2.1".parse().ok(),
                lacks_vxlan: true,
                link_mtu: Some(1400),
                listeners: vec![Listener {
                    protocol: "tcp".into(),
                    port: 22,
                    process: "sshd".into(),
                }],
            },
            endpoints: [("a1".into(), endpoint)].into(),
            addresses: vec![address],
            names: vec![ContainerNames {
                container: "c2".into(),
                network: "net".into(),
                names: vec!["db".into()],
            }],
            reads: 7,
            lacks: 8,
            is_back_soon: true,
            ..Body::default()
        };
        let parts = encode_parts(&encode_body(&body));
        let stamp = Stamp {
            epoch: 9,
            version: 10,
        };
        skep_compat::bytes(
            "gossip-signed-record",
            &signing_bytes(&"n1".into(), stamp, &parts),
        );
        assert_eq!(decode_body(decode(&parts).unwrap()), body);
    }
}
