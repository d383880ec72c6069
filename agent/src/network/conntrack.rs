//! Deletes conntrack entries whose backend is gone.
//!
//! Otherwise a UDP client that keeps its source port would be forwarded to a dead container for as
//! long as it keeps sending.
//!
//! Invariant: only flows that match the given addresses or ports are deleted, and never a TCP flow
//! that has already closed.

use super::netlink::{Attributes, Conversation, Message, attribute};
use super::nft::Protocol;
use super::sysctl;
use crate::error::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};

/// The nfnetlink subsystem ID, which is the high byte of the message type.
const CONNTRACK: u16 = 1;
const GET: u16 = 1;
const DELETE: u16 = 2;

const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const PROTOCOL_STATE: u16 = 4;
const OF_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_FLAGS_ORIGINAL: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const SOURCE_V4: u16 = 1;
const DESTINATION_V4: u16 = 2;
const SOURCE_V6: u16 = 3;
const DESTINATION_V6: u16 = 4;
const PROTOCOL_NUMBER: u16 = 1;
const DESTINATION_PORT: u16 = 3;
const FLOW_ID: u16 = 12;

/// `TCP_CONNTRACK_TIME_WAIT`: the first state in which a connection may be closed.
const TCP_TIME_WAIT: u8 = 7;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`: this side sent the first FIN.
const TCP_CLOSED_FIRST: u8 = 4;

/// The maximum number of deletions per batch. A container may have 100,000 flows, and each one that
/// has expired in the meantime causes an error reply, which must fit in the socket buffer.
const AT_ONCE: usize = 2048;
/// The maximum number of batches. Together they cover the usual conntrack limit of 262,144 flows.
const ROUNDS_MAX: usize = 128;

/// The minimum for `nf_conntrack_max`, at about 300 bytes per entry. With 1 GB of memory the
/// kernel's default is 7,680, and a node with a full table accepts no new connections, not even
/// SSH.
const FLOWS_MIN: u32 = 65_536;
/// Flows per hash bucket, chosen to keep the chains short.
const FLOWS_A_LIST: u32 = 4;

/// Selects the flows to delete.
#[derive(Clone, Copy, Debug)]
pub(super) enum Flows<'a> {
    /// Flows whose client or server is one of these addresses, optionally limited to one protocol.
    Of(&'a BTreeSet<IpAddr>, Option<Protocol>),
    /// Flows served by an address in `gone`, and stale flows to a VIP.
    ///
    /// A flow to a VIP is stale if its server is not a current backend and one of these holds:
    /// - The flow is UDP.
    /// - The flow was never DNATed.
    /// - The server is not in `alive`. An empty `alive` means unknown, so every server counts as
    ///   alive.
    Misled {
        /// Set before the VIP rules change again. Newer flows may use backends missing from this
        /// snapshot, so from then on only `gone` applies.
        is_outdated: &'a AtomicBool,
        led: &'a BTreeMap<IpAddr, Vec<IpAddr>>,
        alive: &'a BTreeSet<IpAddr>,
        gone: &'a BTreeSet<IpAddr>,
    },
    /// UDP flows to one of these ports that were never DNATed.
    NotRedirected(&'a BTreeSet<u16>),
}

impl Flows<'_> {
    fn families(self) -> BTreeSet<u8> {
        const V4: u8 = libc::AF_INET as u8;
        const V6: u8 = libc::AF_INET6 as u8;
        match self {
            Self::Of(addresses, _) => addresses
                .iter()
                .map(|address| if address.is_ipv4() { V4 } else { V6 })
                .collect(),
            Self::Misled { led, gone, .. } => led
                .keys()
                .chain(gone)
                .map(|address| if address.is_ipv4() { V4 } else { V6 })
                .collect(),
            Self::NotRedirected(ports) if ports.is_empty() => BTreeSet::new(),
            Self::NotRedirected(_) => BTreeSet::from([V4, V6]),
        }
    }

    fn contain(self, flow: &Flow) -> bool {
        !flow.is_over && self.name(flow)
    }

    fn name(self, flow: &Flow) -> bool {
        match self {
            Self::Of(addresses, only) => {
                let named = [flow.original.source, flow.reply.source];
                named.iter().any(|source| addresses.contains(source))
                    && only.is_none_or(|only| flow.original.protocol == only.number())
            }
            Self::Misled {
                is_outdated,
                led,
                alive,
                gone,
            } => {
                if gone.contains(&flow.reply.source) {
                    return true;
                }
                if is_outdated.load(Ordering::SeqCst) {
                    return false;
                }
                let Some(answerers) = led.get(&flow.original.destination) else {
                    return false;
                };
                let answers = flow.reply.source;
                let stays = match flow.original.protocol == Protocol::Udp.number() {
                    true => answerers.contains(&answers),
                    false => {
                        let unknown = alive.is_empty() || alive.contains(&answers);
                        let is_led = answers != flow.original.destination;
                        answerers.contains(&answers) || (is_led && unknown)
                    }
                };
                !stays
            }
            Self::NotRedirected(ports) => {
                flow.original.protocol == Protocol::Udp.number()
                    && ports.contains(&flow.original.destination_port)
                    && flow.original.destination == flow.reply.source
            }
        }
    }
}

/// One direction of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tuple {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    /// 0 for protocols without ports.
    destination_port: u16,
}

struct Flow {
    original: Tuple,
    reply: Tuple,
    /// The TCP connection has closed. The kernel replaces such an entry when the client reconnects
    /// from the same port. The new entry has the same ID, so deleting the old one could break the
    /// new connection.
    is_over: bool,
}

/// Raises the conntrack limits to cover the flows that one container may plausibly open. These
/// sysctls exist only once the packet filter is set up.
pub(super) fn make_room() {
    for (path, least) in [
        ("nf_conntrack_buckets", FLOWS_MIN / FLOWS_A_LIST),
        ("nf_conntrack_max", FLOWS_MIN),
    ] {
        // Only the initial network namespace may set these.
        if let Err(e) = sysctl::raise(&format!("net/netfilter/{path}"), least) {
            log::debug!("network: cannot raise {path}: {e}");
        }
    }
}

/// Deletes the selected conntrack entries.
pub(super) fn forget(flows: Flows<'_>) -> Result<()> {
    if flows.families().is_empty() {
        return Ok(());
    }
    forget_over(&mut Conversation::open_netfilter()?, flows)
}

/// Deletes the selected conntrack entries in the namespace of the given netfilter socket.
pub(super) fn forget_over(conversation: &mut Conversation, flows: Flows<'_>) -> Result<()> {
    for family in flows.families() {
        for _ in 0..ROUNDS_MAX {
            if forget_some(conversation, flows, family)? < AT_ONCE {
                break;
            }
        }
    }
    Ok(())
}

/// Deletes up to [`AT_ONCE`] entries and returns how many matched.
fn forget_some(conversation: &mut Conversation, flows: Flows<'_>, family: u8) -> Result<usize> {
    let request = message(GET, family, Attributes::default());
    let gone = conversation.dump_of(&request, |_, payload, kept| {
        let flow = payload.get(4..).filter(|_| kept < AT_ONCE)?;
        let is_meant = flows.contain(&parse(flow)?);
        is_meant.then(|| deletion(flow, family)).flatten()
    })?;
    if !gone.is_empty() {
        // Deleting a flow that has already ended fails, which is harmless.
        conversation.send(&gone)?;
    }
    Ok(gone.len())
}

fn message(kind: u16, family: u8, attributes: Attributes) -> Message {
    let mut payload = vec![family, 0, 0, 0];
    payload.extend(attributes.into_bytes());
    Message {
        kind: CONNTRACK << 8 | kind,
        flags: 0,
        payload,
    }
}

fn parse(bytes: &[u8]) -> Option<Flow> {
    let tcp = attribute(bytes, PROTOCOL_STATE).and_then(|state| attribute(state, OF_TCP));
    Some(Flow {
        original: tuple(attribute(bytes, TUPLE_ORIGINAL)?)?,
        reply: tuple(attribute(bytes, TUPLE_REPLY)?)?,
        is_over: tcp.is_some_and(is_over),
    })
}

/// Returns whether a TCP flow was closed with a FIN. A flow that the server reset without a FIN
/// does not count: for ten seconds the kernel would send a reconnecting client to the same server.
fn is_over(tcp: &[u8]) -> bool {
    let byte = |kind: u16| attribute(tcp, kind)?.first().copied();
    let mut flags = [TCP_FLAGS_ORIGINAL, TCP_FLAGS_REPLY]
        .into_iter()
        .filter_map(byte);
    flags.any(|flags| flags & TCP_CLOSED_FIRST != 0)
        && byte(TCP_STATE).is_some_and(|state| state >= TCP_TIME_WAIT)
}

fn tuple(bytes: &[u8]) -> Option<Tuple> {
    let addresses = attribute(bytes, TUPLE_ADDRESSES)?;
    let protocol = attribute(bytes, TUPLE_PROTOCOL)?;
    let port = attribute(protocol, DESTINATION_PORT).and_then(|port| port.try_into().ok());
    Some(Tuple {
        source: address(addresses, SOURCE_V4, SOURCE_V6)?,
        destination: address(addresses, DESTINATION_V4, DESTINATION_V6)?,
        protocol: *attribute(protocol, PROTOCOL_NUMBER)?.first()?,
        destination_port: port.map_or(0, u16::from_be_bytes),
    })
}

fn address(bytes: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    if let Some(octets) = attribute(bytes, v4) {
        let octets: [u8; 4] = octets.try_into().ok()?;
        return Some(IpAddr::V4(Ipv4Addr::from(octets)));
    }
    let octets: [u8; 16] = attribute(bytes, v6)?.try_into().ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

/// Builds a delete request that identifies the flow by its original tuple and ID.
fn deletion(flow: &[u8], family: u8) -> Option<Message> {
    const NESTED: u16 = 0x8000;
    let original = attribute(flow, TUPLE_ORIGINAL)?;
    let mut attributes = Attributes::default().bytes(TUPLE_ORIGINAL | NESTED, original);
    if let Some(id) = attribute(flow, FLOW_ID) {
        attributes = attributes.bytes(FLOW_ID, id);
    }
    Some(message(DELETE, family, attributes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tuple(from: [u8; 4], to: [u8; 4], port: u16) -> Attributes {
        let addresses = Attributes::default()
            .bytes(SOURCE_V4, &from)
            .bytes(DESTINATION_V4, &to);
        let protocol = Attributes::default()
            .bytes(PROTOCOL_NUMBER, &[17])
            .bytes(DESTINATION_PORT, &port.to_be_bytes());
        Attributes::default()
            .nest(TUPLE_ADDRESSES, addresses)
            .nest(TUPLE_PROTOCOL, protocol)
    }

    /// A flow from 192.0.2.9 to port 53 of 192.0.2.1, with `answers` as the reply source.
    fn flow(answers: [u8; 4]) -> Vec<u8> {
        Attributes::default()
            .nest(TUPLE_ORIGINAL, tuple([192, 0, 2, 9], [192, 0, 2, 1], 53))
            .nest(TUPLE_REPLY, tuple(answers, [192, 0, 2, 9], 4000))
            .into_bytes()
    }

    #[test]
    fn selects_only_flows_of_the_given_addresses() {
        let bytes = flow([10, 0, 0, 2]);
        let flow = parse(&bytes).unwrap();
        let of = |text: &str| BTreeSet::from([text.parse::<IpAddr>().unwrap()]);
        assert!(Flows::Of(&of("10.0.0.2"), None).contain(&flow));
        assert!(Flows::Of(&of("10.0.0.2"), Some(Protocol::Udp)).contain(&flow));
        assert!(!Flows::Of(&of("10.0.0.2"), Some(Protocol::Tcp)).contain(&flow));
        assert!(!Flows::Of(&of("10.0.0.3"), None).contain(&flow));
        let answered_by = |gone: &BTreeSet<IpAddr>| {
            let (led, alive) = (&BTreeMap::new(), &BTreeSet::new());
            let is_outdated = &AtomicBool::new(true);
            Flows::Misled {
                is_outdated,
                led,
                alive,
                gone,
            }
            .contain(&flow)
        };
        assert!(answered_by(&of("10.0.0.2")) && !answered_by(&of("192.0.2.9")));
        assert!(deletion(&bytes, 2).is_some());
        for end in 0..bytes.len() {
            parse(&bytes[..end]);
        }
    }

    #[test]
    fn vip_flow_is_kept_while_its_backend_is_valid() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let is_outdated = &AtomicBool::new(false);
        let chosen = |protocol, answers, alive: &[&str]| {
            let mut flow = parse(&flow(answers)).unwrap();
            flow.original.protocol = protocol;
            let led = BTreeMap::from([(ip("192.0.2.1"), vec![ip("10.0.0.2")])]);
            let alive = alive.iter().map(|text| ip(text)).collect();
            let (led, alive, gone) = (&led, &alive, &BTreeSet::new());
            Flows::Misled {
                is_outdated,
                led,
                alive,
                gone,
            }
            .contain(&flow)
        };
        let (tcp, udp) = (6, 17);
        assert!(!chosen(udp, [10, 0, 0, 2], &[]) && chosen(udp, [10, 0, 0, 3], &[]));
        assert!(!chosen(tcp, [10, 0, 0, 3], &[]), "it drains");
        assert!(!chosen(tcp, [10, 0, 0, 3], &["10.0.0.3"]));
        assert!(chosen(tcp, [10, 0, 0, 3], &["10.0.0.4"]), "it is gone");
        assert!(chosen(tcp, [192, 0, 2, 1], &[]), "it was never led");
        is_outdated.store(true, Ordering::SeqCst);
        assert!(!chosen(tcp, [10, 0, 0, 3], &["10.0.0.4"]), "it may be new");
    }

    #[test]
    fn reset_connection_does_not_count_as_closed() {
        let over = |state: u8, flags: u8| {
            let tcp = Attributes::default()
                .bytes(TCP_STATE, &[state])
                .bytes(TCP_FLAGS_REPLY, &[flags, 0]);
            is_over(&tcp.into_bytes())
        };
        let (established, closed) = (3, 8);
        assert!(over(TCP_TIME_WAIT, 0x27) && over(closed, 0x27));
        assert!(!over(closed, 0x23) && !over(established, 0x23));
    }

    #[test]
    fn dnated_udp_flows_are_kept() {
        let ports = BTreeSet::from([53]);
        let chosen = |answers| {
            let flow = parse(&flow(answers)).unwrap();
            Flows::NotRedirected(&ports).contain(&flow)
        };
        assert!(chosen([192, 0, 2, 1]) && !chosen([10, 0, 0, 2]));
        assert!(Flows::NotRedirected(&BTreeSet::new()).families().is_empty());
    }
}
