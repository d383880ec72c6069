//! The record that each node publishes about itself. It consists of parts that are replaced
//! individually and signed together by their owner.
//!
//! Invariants: a record is exactly what its owner signed, whichever node forwarded it. Of two
//! records, the one with the higher (epoch, version) wins. Parts of unknown kinds are stored,
//! covered by the signature and forwarded undecoded, so that different versions interoperate.
//!
//! Every node stores all records. They are kept as the signed bytes, a tenth of the decoded size,
//! and decoded on demand.

use crate::model::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Signs this node's record and verifies those of other nodes.
pub trait Keys: Send {
    fn sign(&self, bytes: &[u8]) -> Vec<u8>;
    /// Returns the public key, in the form that [`Keys::verify`] takes.
    fn public(&self) -> Vec<u8>;
    /// Returns true if the ID `node` is derived from the key `public`, and `signature` is that
    /// key's signature of `bytes`.
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool;
}

/// A task of a service, as reported by its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub service: ServiceId,
    pub slot: u64,
    /// The attempt number. Together with the assignment it determines the task ID.
    pub attempt: u32,
    pub state: TaskState,
    pub health: Health,
    pub container: ContainerId,
    pub addresses: Vec<Address>,
    /// The task may receive traffic: it is desired, and either healthy or its service's only one.
    pub serves: bool,
}

impl Endpoint {
    /// Returns the ID of this endpoint's task.
    pub fn task(&self, assignment: &AssignmentId) -> TaskId {
        TaskId::of(assignment, self.attempt)
    }
}

/// A node's load, in sixteenths of its capacity. A new value is published only when it differs by
/// [`Load::STEP`], so that an idle node sends no updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Exceeds 16 when there are more runnable processes than CPUs.
    pub cpu: u8,
    pub memory: u8,
}

impl Load {
    /// The smallest change worth publishing, in sixteenths.
    pub const STEP: u8 = 2;

    /// Returns true if `next` differs enough from the published `self` to be published.
    pub fn is_news(self, next: Self) -> bool {
        self.cpu.abs_diff(next.cpu) >= Self::STEP || self.memory.abs_diff(next.memory) >= Self::STEP
    }
}

/// The images on a node, identified by their manifest and index digests. Other nodes use this to
/// find a peer that has an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Images {
    pub count: u32,
    /// The first eight bytes of each digest, sorted. At most [`IMAGES_MAX`].
    pub ids: Vec<u64>,
}

/// Maximum number of digests in a record, at eight bytes each. Further ones are only counted.
pub const IMAGES_MAX: usize = 128;

impl Images {
    /// Builds the list from digest prefixes in any order.
    pub fn of(ids: impl IntoIterator<Item = u64>) -> Self {
        let all: BTreeSet<u64> = ids.into_iter().collect();
        Self {
            count: u32::try_from(all.len()).unwrap_or(u32::MAX),
            ids: all.into_iter().take(IMAGES_MAX).collect(),
        }
    }
}

/// A node's condition, which its agent measures periodically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub load: Load,
    pub images: Images,
    /// The address for container traffic between nodes. `None` means the node's own address.
    pub data_path: Option<IpAddr>,
    /// The kernel lacks VXLAN or may not use it, so overlay frames are tunneled in datagrams
    /// between nodes.
    pub lacks_vxlan: bool,
    /// The MTU of the data path's link, or of the path to all other nodes, in bytes. `None` if
    /// unknown or not reported.
    pub link_mtu: Option<u32>,
    /// The ports that host processes listen on, sorted.
    pub listeners: Vec<Listener>,
}

/// The decoded contents of a node's record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Body {
    /// Platform, resources and engine labels.
    pub description: NodeDescription,
    pub condition: Condition,
    pub endpoints: BTreeMap<AssignmentId, Endpoint>,
    /// The node's own addresses on the cluster's networks.
    pub addresses: Vec<Address>,
    /// The DNS names of its running standalone containers on the cluster's networks.
    pub names: Vec<ContainerNames>,
    /// The newest Raft log format version that the node reads. 0 means unreported, which implies
    /// the first version.
    pub reads: u16,
    /// The format version that this manager's log requires but that it cannot read, or 0.
    pub lacks: u16,
    /// The agent is restarting, and its containers keep running.
    pub is_back_soon: bool,
}

/// The contents of a record that the released [`Body`] has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Addenda {
    /// The managers that the node vouches for, for workers that were away.
    pub(crate) managers: Vec<NodeId>,
    /// The ports that tasks' images expose. They follow the [`Endpoint`] in its part, where
    /// format 1 ignores them, and so cost a task three bytes.
    pub(crate) exposed_ports: BTreeMap<AssignmentId, Vec<u16>>,
    /// The leader's stamp of the catalogue's listing, if the swarm has a catalogue config.
    pub(crate) listing_stamp: Option<u64>,
    pub(crate) machine_faults: health::MachineFaults,
    pub(crate) agent_faults: health::AgentFaults,
    /// The node's encoded claims to floating addresses and mDNS names. Empty if there are none.
    pub(crate) floating_claims: Vec<u8>,
    /// Some of the nodes that are up, and that this node cannot reach.
    pub(crate) out_of_reach: Vec<NodeId>,
    /// The node's binary is not on trial. 0.5.0 never says so.
    pub(crate) is_past_trial: bool,
}

impl Addenda {
    fn add_to(&self, parts: &mut Parts) {
        let mut put = |kind, bytes: Result<Vec<u8>, _>| {
            parts.insert(
                PartKey {
                    kind,
                    id: String::new(),
                },
                bytes.unwrap_or_default(),
            );
        };
        if !self.managers.is_empty() {
            put(MANAGERS, postcard::to_vec(&self.managers));
        }
        if self.machine_faults != health::MachineFaults::default() {
            put(MACHINE_FAULTS, postcard::to_vec(&self.machine_faults));
        }
        if !self.agent_faults.is_empty() {
            put(AGENT_FAULTS, postcard::to_vec(&self.agent_faults));
        }
        if let Some(stamp) = self.listing_stamp {
            put(LISTING_STAMP, postcard::to_vec(&stamp));
        }
        if !self.floating_claims.is_empty() {
            put(FLOATING_CLAIMS, Ok(self.floating_claims.clone()));
        }
        if !self.out_of_reach.is_empty() {
            put(OUT_OF_REACH, postcard::to_vec(&self.out_of_reach));
        }
        if self.is_past_trial {
            put(PAST_TRIAL, Ok(Vec::new()));
        }
        for (id, ports) in &self.exposed_ports {
            if let Some(part) = parts.get_mut(&PartKey {
                kind: ENDPOINT,
                id: id.to_string(),
            }) {
                part.extend(postcard::to_vec(ports).unwrap_or_default());
            }
        }
    }
}

/// Identifies a part by its kind and by an ID within that kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct PartKey {
    kind: u8,
    id: String,
}

/// The kinds of parts. Add a new kind for new data, and never change an existing one.
const DESCRIPTION: u8 = 0;
const LOAD: u8 = 1;
const ENDPOINT: u8 = 2;
const IMAGES: u8 = 3;
const DATA_PATH: u8 = 4;
const ADDRESSES: u8 = 5;
const LACKS_VXLAN: u8 = 6;
const NAMES: u8 = 7;
pub(super) const MAX_LOG_VERSION: u8 = 10;
pub(super) const REQUIRED_LOG_VERSION: u8 = 11;
pub(super) const RESTARTING: u8 = 12;
const LINK_MTU: u8 = 13;
const LISTENERS: u8 = 14;
const MANAGERS: u8 = 15;
const LISTING_STAMP: u8 = 16;
const FLOATING_CLAIMS: u8 = 20;
const MACHINE_FAULTS: u8 = 21;
const OUT_OF_REACH: u8 = 22;
const AGENT_FAULTS: u8 = 23;
const PAST_TRIAL: u8 = 24;
#[cfg(feature = "next")]
const NEXT: u8 = 200;

/// The parts of a body, each encoded with postcard.
pub(super) type Parts = BTreeMap<PartKey, Vec<u8>>;

/// Maximum number of parts in a record. A node runs a few hundred tasks at most.
const PARTS_MAX: usize = 4096;
/// Maximum total size of a record's parts, in bytes.
const BYTES_MAX: usize = 512 << 10;

impl Body {
    pub(super) fn parts(&self) -> Parts {
        let mut parts = Parts::new();
        let mut put = |kind, id: &str, bytes: Result<Vec<u8>, _>| {
            if let Ok(bytes) = bytes {
                parts.insert(
                    PartKey {
                        kind,
                        id: id.to_owned(),
                    },
                    bytes,
                );
            }
        };
        put(DESCRIPTION, "", postcard::to_vec(&self.description));
        let condition = &self.condition;
        put(LOAD, "", postcard::to_vec(&condition.load));
        put(IMAGES, "", postcard::to_vec(&condition.images));
        if let Some(ip) = condition.data_path {
            put(DATA_PATH, "", postcard::to_vec(&ip));
        }
        if condition.lacks_vxlan {
            put(LACKS_VXLAN, "", Ok(Vec::new()));
        }
        if let Some(mtu) = condition.link_mtu {
            put(LINK_MTU, "", postcard::to_vec(&mtu));
        }
        if !condition.listeners.is_empty() {
            put(LISTENERS, "", postcard::to_vec(&condition.listeners));
        }
        if !self.addresses.is_empty() {
            put(ADDRESSES, "", postcard::to_vec(&self.addresses));
        }
        for it in &self.names {
            let id = format!("{} {}", it.network, it.container);
            put(NAMES, &id, postcard::to_vec(it));
        }
        for (kind, version) in [
            (MAX_LOG_VERSION, self.reads),
            (REQUIRED_LOG_VERSION, self.lacks),
        ] {
            if version != 0 {
                put(kind, "", postcard::to_vec(&version));
            }
        }
        if self.is_back_soon {
            put(RESTARTING, "", Ok(Vec::new()));
        }
        #[cfg(feature = "next")]
        put(NEXT, "", postcard::to_vec("of the next version"));
        for (id, endpoint) in &self.endpoints {
            put(ENDPOINT, id.as_str(), postcard::to_vec(endpoint));
        }
        parts
    }

    /// Decodes the parts that this build understands, and skips unknown or undecodable ones.
    fn decode(parts: PartsView<'_>) -> Self {
        let mut body = Self::default();
        for ((kind, id), bytes) in parts {
            match kind {
                DESCRIPTION => body.description = decode_part(bytes).unwrap_or_default(),
                LOAD => body.condition.load = decode_part(bytes).unwrap_or_default(),
                IMAGES => body.condition.images = decode_part(bytes).unwrap_or_default(),
                DATA_PATH => body.condition.data_path = decode_part(bytes),
                LACKS_VXLAN => body.condition.lacks_vxlan = true,
                LINK_MTU => body.condition.link_mtu = decode_part(bytes),
                LISTENERS => body.condition.listeners = decode_part(bytes).unwrap_or_default(),
                ADDRESSES => body.addresses = decode_part(bytes).unwrap_or_default(),
                NAMES => body.names.extend(decode_part::<ContainerNames>(bytes)),
                RESTARTING => body.is_back_soon = true,
                MAX_LOG_VERSION => body.reads = decode_part(bytes).unwrap_or_default(),
                REQUIRED_LOG_VERSION => body.lacks = decode_part(bytes).unwrap_or_default(),
                ENDPOINT => {
                    if let Some(endpoint) = decode_part(bytes) {
                        body.endpoints.insert(id.into(), endpoint);
                    }
                }
                _ => {}
            }
        }
        body
    }
}

fn decode_part<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    postcard::take_from_bytes(bytes)
        .ok()
        .map(|(value, _)| value)
}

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

/// A borrowed view of the [`Parts`] in a record.
type PartsView<'a> = Vec<((u8, &'a str), &'a [u8])>;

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
    pub(super) fn sign(
        keys: &dyn Keys,
        node: &NodeId,
        stamp: Stamp,
        body: &Body,
        addenda: &Addenda,
    ) -> Self {
        let mut parts = body.parts();
        addenda.add_to(&mut parts);
        let parts = encode_parts(&parts);
        Self {
            stamp,
            public_key: keys.public().into(),
            signature: keys.sign(&signing_bytes(node, stamp, &parts)).into(),
            parts,
        }
    }

    /// Decodes the record. The result is not cached.
    pub fn body(&self) -> Body {
        Body::decode(self.parts_view())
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

    /// Returns [`Addenda::out_of_reach`].
    pub(crate) fn out_of_reach(&self) -> Vec<NodeId> {
        self.part(OUT_OF_REACH)
            .and_then(decode_part)
            .unwrap_or_default()
    }

    /// Returns [`Addenda::is_past_trial`].
    pub(crate) fn is_past_trial(&self) -> bool {
        self.part(PAST_TRIAL).is_some()
    }

    /// Returns true if its owner has more images than the record lists.
    pub fn has_unlisted_images(&self) -> bool {
        let images = self.images();
        images.count as usize > images.ids.len()
    }

    /// Returns [`Addenda::listing_stamp`].
    pub(crate) fn listing_stamp(&self) -> Option<u64> {
        self.part(LISTING_STAMP).and_then(decode_part)
    }

    /// Returns [`Addenda::floating_claims`].
    pub(crate) fn floating_claims(&self) -> Option<&[u8]> {
        self.part(FLOATING_CLAIMS)
    }

    /// Returns [`Addenda::exposed_ports`].
    pub(crate) fn exposed_ports(&self) -> BTreeMap<AssignmentId, Vec<u16>> {
        let view = self.parts_view().into_iter();
        let tasks = view.filter(|((kind, _), _)| *kind == ENDPOINT);
        let ports = tasks.filter_map(|((_, id), part)| {
            let (_, ports) = decode_part::<(Endpoint, _)>(part)?;
            Some((id.into(), ports))
        });
        ports.collect()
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
        postcard::from_bytes(&self.parts).unwrap_or_default()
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

fn encode_parts(parts: &Parts) -> Box<[u8]> {
    postcard::to_vec(parts).unwrap_or_default().into()
}

/// Returns the bytes that the owner signs. `parts` comes from [`encode_parts`].
fn signing_bytes(node: &NodeId, stamp: Stamp, parts: &[u8]) -> Vec<u8> {
    let mut bytes = postcard::to_vec(&("skep record 1", node, stamp)).unwrap_or_default();
    bytes.extend_from_slice(parts);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addenda_leave_the_body_as_format_1_reads_it() {
        let body = Body {
            endpoints: ["a1", "a2"]
                .map(|id| (id.into(), Endpoint::default()))
                .into(),
            ..Body::default()
        };
        let addenda = Addenda {
            exposed_ports: [("a1".into(), vec![80, 443])].into(),
            listing_stamp: Some(7),
            ..Addenda::default()
        };
        let mut parts = body.parts();
        addenda.add_to(&mut parts);
        let record = Record {
            stamp: Stamp::default(),
            parts: encode_parts(&parts),
            public_key: Box::default(),
            signature: Box::default(),
        };
        assert_eq!(record.body(), body);
        assert_eq!(record.exposed_ports(), addenda.exposed_ports);
        assert_eq!(record.listing_stamp(), Some(7));
    }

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
        };
        let parts = encode_parts(&body.parts());
        let stamp = Stamp {
            epoch: 9,
            version: 10,
        };
        skep_compat::bytes(
            "gossip-signed-record",
            &signing_bytes(&"n1".into(), stamp, &parts),
        );
        assert_eq!(Body::decode(postcard::from_bytes(&parts).unwrap()), body);
    }
}
