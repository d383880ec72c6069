//! Floating addresses (`skep.address`) and mDNS names (`skep.mdns`): which node answers for each.
//!
//! The leader derives a [`Plan`] from the services and sends it to every node. Each node gossips a
//! claim for each target, and decides from the others' claims whether to take or yield it (`seat`).
//! The agent performs the resulting [`Duty`], and reports what it sees as a [`LanInput`].
//!
//! Invariants: no decision needs a leader or a quorum. Every node answers published ports, so two
//! holders cost connections and never data. Without a plan there is no timer and no gossip.

mod election;
mod peers;
mod plan;
mod seat;
mod status;
pub(crate) mod validate;

pub use election::Election;
pub(crate) use election::Local;
pub use plan::Plan;
pub use status::Status;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// Maximum number of addresses and names in a swarm. Each adds to every node's gossip record.
const TARGETS_MAX: usize = 64;

/// What one node at a time answers for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    Address(IpAddr),
    /// In lower case, and without `.local`.
    Name(String),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => ip.fmt(f),
            Self::Name(name) => write!(f, "{name}.local"),
        }
    }
}

/// How a machine appears on the LAN: by its MAC address in ARP, and by its IP address in mDNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Station {
    Mac([u8; 6]),
    Ip(IpAddr),
}

impl fmt::Display for Station {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mac(mac) => f.write_str(&mac.map(|byte| format!("{byte:02x}")).join(":")),
            Self::Ip(ip) => ip.fmt(f),
        }
    }
}

/// The link on which a node would answer for a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    #[default]
    Missing,
    Wired,
    Wireless,
    /// Why the node cannot use it.
    Failed(String),
}

impl Link {
    fn is_usable(&self) -> bool {
        matches!(self, Self::Wired | Self::Wireless)
    }
}

/// What the agent has found of this node's interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    pub stations: BTreeSet<Station>,
    pub links: BTreeMap<Target, Link>,
    /// The addresses that the previous agent has left in the kernel.
    pub inherited: BTreeSet<Target>,
}

/// A packet in which a machine uses a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sighting {
    pub target: Target,
    pub station: Station,
    /// Nobody asked for it. A kernel whose agent is dead sends no such packet.
    pub is_announcement: bool,
}

/// What the agent tells the election.
#[derive(Clone, Debug)]
pub enum LanInput {
    /// The plan that the previous agent stored. It applies until a leader sends one.
    Stored(Plan),
    /// Sent on every change.
    Surveyed(Survey),
    Sighted(Sighting),
}

/// What the agent does for a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Asks the LAN whether the target is in use.
    Probe,
    Hold {
        /// Each change starts a series of announcements. There is none for 0.
        series: u32,
        /// A node is missing that may hold the address too, so the announcements go on.
        is_split: bool,
    },
}

/// A node's part in the election, in its gossip record. New fields go at its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Claims {
    stations: BTreeSet<Station>,
    targets: BTreeMap<Target, Claim>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    link: Link,
    fitness: Fitness,
    role: Role,
}

/// A fitter node takes a target from its holder. The first field weighs most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Fitness {
    is_staying: bool,
    /// How many of the services that answer only on their tasks' nodes answer on this one.
    local_services: u32,
    is_undrained: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Role {
    #[default]
    Standby,
    /// With the foreign machine that has answered, if any.
    Probing(Option<Station>),
    /// Of two holders, the one with the lower term yields.
    Holding(u64),
}

impl Role {
    fn term(self) -> Option<u64> {
        match self {
            Self::Holding(term) => Some(term),
            _ => None,
        }
    }
}
