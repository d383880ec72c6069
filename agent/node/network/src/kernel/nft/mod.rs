//! Represents an nftables table as data, and applies it in one batch. Supports only the rule
//! expressions that skep needs.
//!
//! Invariants: a table's rules change atomically, so no packet slips between the old and the new
//! rules. They change only when they differ, which is detected by a marker chain named after the
//! table's content and rule count.
//!
//! To see the expected encoding of a rule, run `nft --debug=netlink`.

mod encode;
mod kernel;
mod set;

pub(crate) use kernel::{Firewall, ForeignForward, PreparedTable, drop_policy_chains};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The name of skep's main table, in both the host's and a container's namespace. All other skep
/// tables start with this name.
pub(crate) const TABLE: &str = "skep";

/// The table in a container's namespace that handles replies to clients of published ports. It is
/// separate because it changes at different times than the main table.
pub(crate) const RETURN_TABLE: &str = "skep-return";

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Hook {
    Prerouting,
    Forward,
    Output,
    Postrouting,
    Input,
}

/// The type of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ChainType {
    Filter,
    Nat,
    /// Changes to a packet trigger a new route lookup.
    Route,
}

/// The hook settings of a base chain. Lower priorities run first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BaseChain {
    pub(crate) kind: ChainType,
    pub(crate) hook: Hook,
    pub(crate) priority: i32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Chain {
    pub(crate) name: String,
    /// `None` for a regular chain, which is only reached by a jump.
    pub(crate) base: Option<BaseChain>,
    pub(crate) rules: Vec<Rule>,
}

/// A list of matches, followed by an action.
pub(crate) type Rule = Vec<Expression>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }
}

/// Transport protocols that have ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "tcp" => Some(Self::Tcp),
            "udp" => Some(Self::Udp),
            "sctp" => Some(Self::Sctp),
            _ => None,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// Returns the IANA protocol number.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

/// One expression of a rule. A match that fails ends the rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Expression {
    /// IPv4 or IPv6 packets only.
    Family(Family),
    /// Needs `Family` before it.
    Source(IpNet),
    /// Needs `Family` before it.
    SourceNot(IpNet),
    /// Needs `Family` before it.
    Destination(IpNet),
    Protocol(Protocol),
    /// Needs `Protocol` before it.
    DestinationPort(u16),
    InputIs(String),
    InputIsNot(String),
    OutputIs(String),
    OutputIsNot(String),
    /// The destination is an address of this namespace.
    ToLocal,
    /// Matches the conntrack states established and related.
    Established,
    /// Matches flows that were DNATed.
    Dnated,
    /// Marks the flow with the last four bytes of the sender's MAC address.
    MarkFlowBySender,
    /// Copies the conntrack mark to the packet. Ends the rule if the flow has no mark.
    RestoreMark,
    Jump(String),
    /// Leaves a chain that was jumped to.
    Return,
    Accept,
    Drop,
    /// DNAT to an address and port. Needs `Family` before it.
    DnatTo(IpAddr, u16),
    /// DNAT to one of several targets, chosen at random per flow. The list must be non-empty and of
    /// one IP family.
    DnatToAny(Vec<(IpAddr, u16)>),
    /// DNAT of the address only, so it works for any protocol. Needs `Family` before it.
    DnatAddress(IpAddr),
    /// Like `DnatAddress`, with the address chosen at random per flow. The list must be non-empty
    /// and of one IP family.
    DnatAddressAny(Vec<IpAddr>),
    /// Rejects a TCP connection with a reset. Needs `Protocol` before it.
    RejectReset,
    /// Rejects the packet with ICMP port unreachable.
    RejectUnreachable,
    /// SNAT to the address of the outgoing interface.
    Masquerade,
    /// SNAT to an address. Needs `Family` before it.
    SnatAddress(IpAddr),
    /// Matches packets from a flow's server to its client.
    IsReply,
    /// Matches if the conntrack mark has one of these bits.
    FlowHasMark(u32),
    /// Sets these bits of the conntrack mark.
    MarkFlow(u32),
    /// Sets these bits of the packet's mark.
    SetMark(u32),
    /// Clears these bits of the packet's mark.
    ClearMark(u32),
    /// Counts packets, until the table changes.
    Count,
    /// The destination is one of these addresses. The list must be non-empty and of one IP family.
    /// Needs `Family` before it.
    DestinationIn(Vec<IpAddr>),
    /// Like `DnatAddress`, to the address that is paired with the destination. Ends the rule for
    /// any other destination. The list must be non-empty and of one IP family.
    DnatByDestination(Vec<(IpAddr, IpAddr)>),
}

/// A whole table of the `inet` family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Ruleset {
    pub(crate) chains: Vec<Chain>,
}

/// Returns an address's bytes in network order.
fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => Ipv4Addr::octets(&v4).to_vec(),
        IpAddr::V6(v6) => Ipv6Addr::octets(&v6).to_vec(),
    }
}
