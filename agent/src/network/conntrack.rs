//! Flows that the kernel remembers: forgotten when who answered them is gone.
//!
//! Invariant: only flows that one of the named addresses takes part in are
//! touched, and of TCP only those that are not over. Without this a UDP client
//! that keeps its source port would be led to a dead container for as long as it
//! keeps sending.

use super::netlink::{Attributes, Conversation, Message, attribute};
use super::nft::Protocol;
use super::sysctl;
use crate::error::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};

/// nfnetlink's subsystem number, in the high byte of a message's kind.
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

/// `TCP_CONNTRACK_TIME_WAIT`: from here on a connection may be over.
const TCP_TIME_WAIT: u8 = 7;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`: this side sent the first FIN.
const TCP_CLOSED_FIRST: u8 = 4;

/// Flows that are forgotten with one message: a container may have opened a
/// hundred thousand, and each that ended meanwhile is a refusal, for which the
/// socket must have room.
const AT_ONCE: usize = 2048;
/// More than the kernel remembers of them, usually (262,144).
const ROUNDS_MAX: usize = 128;

/// Flows that the machine is to remember at least, some 300 bytes each. With 1 GB
/// of memory the kernel takes 7,680 by itself, and a node that has no room for
/// more answers nobody new, not even ssh.
const FLOWS_MIN: u32 = 65_536;
/// Flows for each of the kernel's lists, which are to stay short.
const FLOWS_A_LIST: u32 = 4;

/// Which flows are meant.
#[derive(Clone, Copy, Debug)]
pub(super) enum Flows<'a> {
    /// One of the addresses asked or answered, over this protocol.
    Of(&'a BTreeSet<IpAddr>, Option<Protocol>),
    /// To a virtual address, and where no new one would be led: over UDP to
    /// who is none of its answerers any more, over anything else to who is not
    /// alive (nobody known to be: everybody may be); or led nowhere at all. And
    /// all that one of `gone` answers.
    Misled {
        /// Set before other flows are led otherwise: those may go to who is not known
        /// here yet, so from then on only `gone` counts.
        is_outdated: &'a AtomicBool,
        led: &'a BTreeMap<IpAddr, Vec<IpAddr>>,
        alive: &'a BTreeSet<IpAddr>,
        gone: &'a BTreeSet<IpAddr>,
    },
    /// UDP to one of these ports that was never led elsewhere.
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
    /// The kernel itself forgets it as soon as its client begins anew from the
    /// same port, and the new flow has the same id: to delete the old one then
    /// would cut the new one.
    is_over: bool,
}

/// Lets the kernel remember as many flows as one container may well open. Its
/// table is there once the packet filter is.
pub(super) fn make_room() {
    for (path, least) in [
        ("nf_conntrack_buckets", FLOWS_MIN / FLOWS_A_LIST),
        ("nf_conntrack_max", FLOWS_MIN),
    ] {
        // Only the machine's own namespace may say so.
        if let Err(e) = sysctl::raise(&format!("net/netfilter/{path}"), least) {
            log::debug!("network: {path} stays as it is: {e}");
        }
    }
}

/// Makes the kernel forget them.
pub(super) fn forget(flows: Flows<'_>) -> Result<()> {
    if flows.families().is_empty() {
        return Ok(());
    }
    forget_over(&mut Conversation::open_netfilter()?, flows)
}

/// The same in the namespace of a socket of netfilter's.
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

/// Returns how many there were, [`AT_ONCE`] at most.
fn forget_some(conversation: &mut Conversation, flows: Flows<'_>, family: u8) -> Result<usize> {
    let request = message(GET, family, Attributes::default());
    let gone = conversation.dump_of(&request, |_, payload, kept| {
        let flow = payload.get(4..).filter(|_| kept < AT_ONCE)?;
        let is_meant = flows.contain(&parse(flow)?);
        is_meant.then(|| deletion(flow, family)).flatten()
    })?;
    if !gone.is_empty() {
        // A flow that ended meanwhile is refused: as wanted.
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

/// One that its server aborted, without a FIN, is not: for ten seconds the
/// kernel would lead a client that begins anew to that same server.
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

/// Names the flow by its original direction and its id.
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

    /// A client at 192.0.2.9 sent to port 53 of 192.0.2.1; who answers.
    fn flow(answers: [u8; 4]) -> Vec<u8> {
        Attributes::default()
            .nest(TUPLE_ORIGINAL, tuple([192, 0, 2, 9], [192, 0, 2, 1], 53))
            .nest(TUPLE_REPLY, tuple(answers, [192, 0, 2, 9], 4000))
            .into_bytes()
    }

    #[test]
    fn only_flows_of_the_named_are_chosen() {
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
    fn a_flow_to_a_virtual_address_stays_with_who_may_answer_it() {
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
    fn an_aborted_connection_is_not_over() {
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
    fn flows_that_were_led_on_stay() {
        let ports = BTreeSet::from([53]);
        let chosen = |answers| {
            let flow = parse(&flow(answers)).unwrap();
            Flows::NotRedirected(&ports).contain(&flow)
        };
        assert!(chosen([192, 0, 2, 1]) && !chosen([10, 0, 0, 2]));
        assert!(Flows::NotRedirected(&BTreeSet::new()).families().is_empty());
    }
}
