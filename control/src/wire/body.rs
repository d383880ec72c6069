//! What each node publishes about itself through gossip.

use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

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
    /// The ports that its image exposes. The codec appends them.
    #[serde(skip)]
    pub exposed_ports: Vec<u16>,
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
    /// The managers that the node vouches for, for workers that were away.
    pub managers: Vec<NodeId>,
    /// The leader's stamp of the catalogue's listing, if the swarm has a catalogue config.
    pub listing_stamp: Option<u64>,
    pub machine_faults: health::MachineFaults,
    pub agent_faults: health::AgentFaults,
    /// The node's encoded claims to floating addresses and mDNS names. Empty if there are none.
    pub floating_claims: Vec<u8>,
    /// Some of the nodes that are up, and that this node cannot reach.
    pub out_of_reach: Vec<NodeId>,
    /// The node's binary is not on trial. 0.5.0 never says so.
    pub is_past_trial: bool,
}
