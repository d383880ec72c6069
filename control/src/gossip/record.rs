//! What a node says of itself to everyone: parts, each replaced as a whole,
//! signed together by their owner.
//!
//! **Invariant:** a record is what its owner signed, whoever passed it on; of
//! two the larger (epoch, version) is right. Parts of a kind that this build
//! does not know are kept, signed and passed on unread, so that versions mix.
//! It does not know who lives.
//!
//! Every node keeps the records of all, so they are kept as the bytes that were
//! signed, a tenth of what they are when read, and read when somebody asks.

use crate::model::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Signs what this node says, and checks what others say.
pub trait Keys: Send {
    fn sign(&self, bytes: &[u8]) -> Vec<u8>;
    /// The public half, as others need it for [`Keys::verify`].
    fn public(&self) -> Vec<u8>;
    /// Whether `public` is the key that `node` is named after, and made this
    /// signature of these bytes.
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool;
}

/// A task of a service, as its node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub service: ServiceId,
    pub slot: u64,
    /// Which try; with the assignment it gives the task's id.
    pub attempt: u32,
    pub state: TaskState,
    pub health: Health,
    pub container: ContainerId,
    pub addresses: Vec<Address>,
    /// Wanted, running and healthy: may be sent to.
    pub serves: bool,
}

impl Endpoint {
    /// The id of the task of this assignment's endpoint.
    pub fn task(&self, assignment: &AssignmentId) -> TaskId {
        TaskId::of(assignment, self.attempt)
    }
}

/// How busy a node is, in sixteenths of what it has. Whoever measures says
/// another load only when it differs by [`Load::STEP`], so that idle stays
/// silent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Above 16 when more wants to run than there are CPUs.
    pub cpu: u8,
    pub memory: u8,
}

impl Load {
    /// Sixteenths; a smaller difference is no news.
    pub const STEP: u8 = 2;

    /// Whether it is worth saying where `self` was said before.
    pub fn is_news(self, next: Self) -> bool {
        self.cpu.abs_diff(next.cpu) >= Self::STEP || self.memory.abs_diff(next.memory) >= Self::STEP
    }
}

/// The images that a node holds, by the manifests and indexes that lead to them:
/// others look there for who has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Images {
    pub count: u32,
    /// The first eight bytes of their digests, in order: [`IMAGES_MAX`] at most.
    pub ids: Vec<u64>,
}

/// Digests that a record names, eight bytes each; of more only the number is
/// said.
pub const IMAGES_MAX: usize = 128;

impl Images {
    /// Of those with these digests, in any order.
    pub fn of(ids: impl IntoIterator<Item = u64>) -> Self {
        let all: BTreeSet<u64> = ids.into_iter().collect();
        Self {
            count: u32::try_from(all.len()).unwrap_or(u32::MAX),
            ids: all.into_iter().take(IMAGES_MAX).collect(),
        }
    }
}

/// How a node is doing, as its agent measures it now and then.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub load: Load,
    pub images: Images,
    /// Where its containers' traffic to other nodes comes from and goes to;
    /// `None`: where the node itself is reached.
    pub data_path: Option<IpAddr>,
    /// Its kernel has no VXLAN, or may not use it: frames come and go in
    /// datagrams between nodes.
    pub lacks_vxlan: bool,
    /// Largest packet of the link that this traffic takes, or that gets through
    /// to all others, in bytes; `None`: it is not known, or the node does not
    /// say.
    pub link_mtu: Option<u32>,
    /// In order.
    pub listeners: Vec<Listener>,
}

/// All that a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Body {
    /// Platform, resources and engine labels.
    pub description: NodeDescription,
    pub condition: Condition,
    pub endpoints: BTreeMap<AssignmentId, Endpoint>,
    /// The node's own, on the cluster's networks.
    pub addresses: Vec<Address>,
    /// Its running containers that have names of their own, on the cluster's
    /// networks.
    pub names: Vec<ContainerNames>,
    /// Which version of the managers' log it reads, at most. 0: it does not
    /// say, and reads the first.
    pub reads: u16,
    /// It is a manager, and its log needs that version, which it cannot read.
    /// 0: it reads all.
    pub lacks: u16,
    /// Its agent ends, its containers run on, and it is back soon.
    pub is_back_soon: bool,
}

/// Names a part: its kind, and which one of that kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Key(u8, String);

/// The kinds of parts. A new idea is a new kind, never a changed one.
const DESCRIPTION: u8 = 0;
const LOAD: u8 = 1;
const ENDPOINT: u8 = 2;
const IMAGES: u8 = 3;
const DATA_PATH: u8 = 4;
const ADDRESSES: u8 = 5;
const LACKS_VXLAN: u8 = 6;
const NAMES: u8 = 7;
pub(super) const READS: u8 = 10;
pub(super) const LACKS: u8 = 11;
pub(super) const BACK_SOON: u8 = 12;
const LINK_MTU: u8 = 13;
const LISTENERS: u8 = 14;
const MANAGERS: u8 = 15;
#[cfg(feature = "next")]
const NEXT: u8 = 200;

/// The parts of a body, each in postcard.
pub(super) type Parts = BTreeMap<Key, Vec<u8>>;

/// Parts of one record. A board runs some hundred tasks at most.
const PARTS_MAX: usize = 4096;
/// All parts of one record together, in bytes.
const BYTES_MAX: usize = 512 << 10;

impl Body {
    pub(super) fn parts(&self) -> Parts {
        let mut parts = Parts::new();
        let mut put = |kind, id: &str, bytes: Result<Vec<u8>, _>| {
            if let Ok::<_, postcard::Error>(bytes) = bytes {
                parts.insert(Key(kind, id.to_owned()), bytes);
            }
        };
        put(DESCRIPTION, "", postcard::to_allocvec(&self.description));
        let condition = &self.condition;
        put(LOAD, "", postcard::to_allocvec(&condition.load));
        put(IMAGES, "", postcard::to_allocvec(&condition.images));
        if let Some(ip) = condition.data_path {
            put(DATA_PATH, "", postcard::to_allocvec(&ip));
        }
        if condition.lacks_vxlan {
            put(LACKS_VXLAN, "", Ok(Vec::new()));
        }
        if let Some(mtu) = condition.link_mtu {
            put(LINK_MTU, "", postcard::to_allocvec(&mtu));
        }
        if !condition.listeners.is_empty() {
            put(LISTENERS, "", postcard::to_allocvec(&condition.listeners));
        }
        if !self.addresses.is_empty() {
            put(ADDRESSES, "", postcard::to_allocvec(&self.addresses));
        }
        for of in &self.names {
            let id = format!("{} {}", of.network, of.container);
            put(NAMES, &id, postcard::to_allocvec(of));
        }
        for (kind, version) in [(READS, self.reads), (LACKS, self.lacks)] {
            if version != 0 {
                put(kind, "", postcard::to_allocvec(&version));
            }
        }
        if self.is_back_soon {
            put(BACK_SOON, "", Ok(Vec::new()));
        }
        #[cfg(feature = "next")]
        put(NEXT, "", postcard::to_allocvec("of the next version"));
        for (id, endpoint) in &self.endpoints {
            put(ENDPOINT, id.as_str(), postcard::to_allocvec(endpoint));
        }
        parts
    }

    /// What this build can read of them. A part that its owner wrote in
    /// another way than we know is passed over.
    fn of(parts: Pieces<'_>) -> Self {
        let mut body = Self::default();
        for ((kind, id), bytes) in parts {
            match kind {
                DESCRIPTION => body.description = read(bytes).unwrap_or_default(),
                LOAD => body.condition.load = read(bytes).unwrap_or_default(),
                IMAGES => body.condition.images = read(bytes).unwrap_or_default(),
                DATA_PATH => body.condition.data_path = read(bytes),
                LACKS_VXLAN => body.condition.lacks_vxlan = true,
                LINK_MTU => body.condition.link_mtu = read(bytes),
                LISTENERS => body.condition.listeners = read(bytes).unwrap_or_default(),
                ADDRESSES => body.addresses = read(bytes).unwrap_or_default(),
                NAMES => body.names.extend(read::<ContainerNames>(bytes)),
                BACK_SOON => body.is_back_soon = true,
                READS => body.reads = read(bytes).unwrap_or_default(),
                LACKS => body.lacks = read(bytes).unwrap_or_default(),
                ENDPOINT => {
                    if let Some(endpoint) = read(bytes) {
                        body.endpoints.insert(id.into(), endpoint);
                    }
                }
                _ => {}
            }
        }
        body
    }
}

fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    postcard::take_from_bytes(bytes)
        .ok()
        .map(|(value, _)| value)
}

/// How new a record is.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// Unlike for each life of its owner, and larger for one that learnt of
    /// the one before: the upper half counts, the lower is drawn.
    pub epoch: u64,
    /// Counts the changes of an epoch, from 1.
    pub version: u64,
}

/// What one node says of itself, as its owner signed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub stamp: Stamp,
    /// [`Parts`] in postcard.
    parts: Box<[u8]>,
    public: Box<[u8]>,
    pub(super) signature: Box<[u8]>,
}

/// [`Parts`] as they lie in a record.
type Pieces<'a> = Vec<((u8, &'a str), &'a [u8])>;

/// How a record came to be what it is now. Whoever has any version from
/// `since` on gets the same record out of it, and the signature shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Delta {
    pub node: NodeId,
    pub stamp: Stamp,
    /// A version of the same epoch; 0: these are all parts.
    pub since: u64,
    /// `None`: the part is gone.
    pub parts: Vec<(Key, Option<Vec<u8>>)>,
    pub public: Vec<u8>,
    pub signature: Vec<u8>,
}

/// What came of a delta.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Merged {
    News(Box<Record>),
    /// We have it, or a newer one.
    Old,
    /// We lack what it builds on.
    Gap,
    /// Not what its owner signed, or too large.
    Bad,
}

impl Record {
    pub(super) fn sign(
        keys: &dyn Keys,
        node: &NodeId,
        stamp: Stamp,
        body: &Body,
        managers: &[NodeId],
    ) -> Self {
        let mut parts = body.parts();
        if !managers.is_empty() {
            parts.insert(
                Key(MANAGERS, String::new()),
                postcard::to_allocvec(managers).unwrap_or_default(),
            );
        }
        let parts = packed(&parts);
        Self {
            stamp,
            public: keys.public().into(),
            signature: keys.sign(&signed(node, stamp, &parts)).into(),
            parts,
        }
    }

    /// What it says, read anew at each call.
    pub fn body(&self) -> Body {
        Body::of(self.pieces())
    }

    /// The same of one number that is 0 when it is not said.
    pub(super) fn number(&self, kind: u8) -> u16 {
        self.part(kind).and_then(read).unwrap_or_default()
    }

    /// The same of these alone.
    pub fn listeners(&self) -> Vec<Listener> {
        self.part(LISTENERS).and_then(read).unwrap_or_default()
    }

    /// The same of this alone.
    pub fn description(&self) -> NodeDescription {
        self.part(DESCRIPTION).and_then(read).unwrap_or_default()
    }

    /// Returns the managers that its owner vouches for.
    pub(crate) fn managers(&self) -> Vec<NodeId> {
        self.part(MANAGERS).and_then(read).unwrap_or_default()
    }

    /// Whether it names an image by this start of a digest.
    pub fn holds(&self, start: u64) -> bool {
        let images = self.part(IMAGES).and_then(read::<Images>);
        images.is_some_and(|images| images.ids.contains(&start))
    }

    /// The tasks that it names, also those of which this build reads no more.
    pub fn tasks(&self) -> BTreeSet<AssignmentId> {
        let pieces = self.pieces().into_iter();
        let tasks = pieces.filter(|((kind, _), _)| *kind == ENDPOINT);
        tasks.map(|((_, id), _)| id.into()).collect()
    }

    /// A part that there is one of at most.
    pub(super) fn part(&self, kind: u8) -> Option<&[u8]> {
        let mut pieces = self.pieces().into_iter();
        pieces.find(|((of, _), _)| *of == kind).map(|of| of.1)
    }

    pub(super) fn parts(&self) -> Parts {
        let pieces = self.pieces().into_iter();
        pieces
            .map(|((kind, id), part)| (Key(kind, id.to_owned()), part.to_vec()))
            .collect()
    }

    fn pieces(&self) -> Pieces<'_> {
        // It was written here, in `packed`.
        postcard::from_bytes(&self.parts).unwrap_or_default()
    }

    /// All of it.
    pub(super) fn whole(&self, node: &NodeId) -> Delta {
        let parts = self.parts().into_iter();
        self.delta(node, 0, parts.map(|(key, part)| (key, Some(part))))
    }

    /// What changed since a version.
    pub(super) fn delta(
        &self,
        node: &NodeId,
        since: u64,
        parts: impl Iterator<Item = (Key, Option<Vec<u8>>)>,
    ) -> Delta {
        Delta {
            node: node.clone(),
            stamp: self.stamp,
            since,
            parts: parts.collect(),
            public: self.public.to_vec(),
            signature: self.signature.to_vec(),
        }
    }

    /// What `delta` makes of the record that we have.
    pub(super) fn merge(keys: &dyn Keys, had: Option<&Self>, delta: &Delta) -> Merged {
        if had.is_some_and(|had| had.stamp >= delta.stamp) {
            return Merged::Old;
        }
        let mut parts = match had {
            _ if delta.since == 0 => Parts::new(),
            Some(had)
                if had.stamp.epoch == delta.stamp.epoch && had.stamp.version >= delta.since =>
            {
                had.parts()
            }
            _ => return Merged::Gap,
        };
        for (key, part) in &delta.parts {
            match part {
                Some(part) => parts.insert(key.clone(), part.clone()),
                None => parts.remove(key),
            };
        }
        let bytes: usize = parts
            .iter()
            .map(|(key, part)| key.1.len() + part.len())
            .sum();
        if parts.len() > PARTS_MAX || bytes > BYTES_MAX {
            return Merged::Bad;
        }
        let parts = packed(&parts);
        let signed = signed(&delta.node, delta.stamp, &parts);
        if !keys.verify(&delta.node, &delta.public, &signed, &delta.signature) {
            // Perhaps built on what its owner said in another life, with the
            // same numbers: the whole will show.
            let is_whole = delta.since == 0;
            return if is_whole { Merged::Bad } else { Merged::Gap };
        }
        Merged::News(Box::new(Self {
            stamp: delta.stamp,
            parts,
            public: delta.public.as_slice().into(),
            signature: delta.signature.as_slice().into(),
        }))
    }
}

impl Delta {
    /// About what it takes on the wire, in bytes.
    pub(super) fn weight(&self) -> usize {
        const FIXED: usize = 160;
        let parts = self.parts.iter();
        FIXED
            + parts
                .map(|(key, part)| 4 + key.1.len() + part.as_ref().map_or(0, Vec::len))
                .sum::<usize>()
    }
}

/// What differs from `old` in `new`: the keys of parts put, changed or gone.
pub(super) fn difference(old: &Parts, new: &Parts) -> Vec<Key> {
    let changed = new
        .iter()
        .filter(|(key, part)| old.get(key) != Some(part))
        .map(|(key, _)| key.clone());
    let gone = old.keys().filter(|key| !new.contains_key(key)).cloned();
    changed.chain(gone).collect()
}

fn packed(parts: &Parts) -> Box<[u8]> {
    postcard::to_allocvec(parts).unwrap_or_default().into()
}

/// What the owner puts its name to; `parts` as they are [`packed`].
fn signed(node: &NodeId, stamp: Stamp, parts: &[u8]) -> Vec<u8> {
    let mut bytes = postcard::to_allocvec(&("skep record 1", node, stamp)).unwrap_or_default();
    bytes.extend_from_slice(parts);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_named_also_where_a_newer_node_says_more_than_is_read() {
        let unreadable = (Key(ENDPOINT, "a1".into()), Vec::new());
        let record = Record {
            stamp: Stamp::default(),
            parts: packed(&Parts::from([unreadable])),
            public: Box::default(),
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
        let parts = packed(&body.parts());
        let stamp = Stamp {
            epoch: 9,
            version: 10,
        };
        skep_compat::bytes("gossip-signed-record", &signed(&"n1".into(), stamp, &parts));
        assert_eq!(Body::of(postcard::from_bytes(&parts).unwrap()), body);
    }
}
