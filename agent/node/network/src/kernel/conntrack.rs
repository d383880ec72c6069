//! Deletes conntrack entries whose backend is gone.
//!
//! Otherwise a UDP client that keeps its source port would be forwarded to a dead container for as
//! long as it keeps sending.
//!
//! Invariant: only flows that match the given addresses or ports are deleted, and never a TCP flow
//! that has already closed.

use super::netlink::{Attributes, Message, NetlinkSocket, attribute};
use super::nft::Protocol;
use skep_base::error::Result;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};

/// The nfnetlink subsystem ID, which is the high byte of the message type.
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const IPCTNL_MSG_CT_GET_STATS: u16 = 5;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_ID: u16 = 12;

/// `TCP_CONNTRACK_TIME_WAIT`: the first state in which a connection may be closed.
const TCP_TIME_WAIT: u8 = 7;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`: this side sent the first FIN.
const TCP_FLAG_CLOSE_INIT: u8 = 4;

/// The maximum number of deletions per batch. A container may have 100,000 flows, and each one that
/// has expired in the meantime causes an error reply, which must fit in the socket buffer.
const BATCH_MAX: usize = 2048;
/// The maximum number of batches. Together they cover the usual conntrack limit of 262,144 flows.
const ROUNDS_MAX: usize = 128;

/// Selects the flows to delete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FlowFilter<'a> {
    /// Flows whose client or server is one of these addresses, optionally limited to one protocol.
    Addresses(&'a BTreeSet<IpAddr>, Option<Protocol>),
    /// Flows served by an address in `gone`, and stale flows to a VIP.
    ///
    /// A flow to a VIP is stale if its server is not a current backend and one of these holds:
    /// - The flow is UDP.
    /// - The flow was never DNATed.
    /// - The server is not in `alive`. An empty `alive` means unknown, so every server counts as
    ///   alive.
    Stale {
        /// Set before the VIP rules change again. Newer flows may use backends missing from this
        /// snapshot, so from then on only `gone` applies.
        is_outdated: &'a AtomicBool,
        vips: &'a BTreeMap<IpAddr, Vec<IpAddr>>,
        alive: &'a BTreeSet<IpAddr>,
        gone: &'a BTreeSet<IpAddr>,
    },
    /// UDP flows to one of these ports that were never DNATed.
    NotRedirected(&'a BTreeSet<u16>),
}

impl FlowFilter<'_> {
    pub(super) fn families(self) -> BTreeSet<u8> {
        const V4: u8 = libc::AF_INET as u8;
        const V6: u8 = libc::AF_INET6 as u8;
        match self {
            Self::Addresses(addresses, _) => addresses
                .iter()
                .map(|address| if address.is_ipv4() { V4 } else { V6 })
                .collect(),
            Self::Stale { vips, gone, .. } => vips
                .keys()
                .chain(gone)
                .map(|address| if address.is_ipv4() { V4 } else { V6 })
                .collect(),
            Self::NotRedirected(ports) if ports.is_empty() => BTreeSet::new(),
            Self::NotRedirected(_) => BTreeSet::from([V4, V6]),
        }
    }

    fn selects(self, flow: &Flow) -> bool {
        !flow.is_closed && self.matches(flow)
    }

    fn matches(self, flow: &Flow) -> bool {
        match self {
            Self::Addresses(addresses, only) => {
                let sources = [flow.original.source, flow.reply.source];
                sources.iter().any(|source| addresses.contains(source))
                    && only.is_none_or(|only| flow.original.protocol == only.number())
            }
            Self::Stale {
                is_outdated,
                vips,
                alive,
                gone,
            } => {
                if gone.contains(&flow.reply.source) {
                    return true;
                }
                if is_outdated.load(Ordering::SeqCst) {
                    return false;
                }
                let Some(backends) = vips.get(&flow.original.destination) else {
                    return false;
                };
                let server = flow.reply.source;
                let is_valid = if flow.original.protocol == Protocol::Udp.number() {
                    backends.contains(&server)
                } else {
                    let may_be_alive = alive.is_empty() || alive.contains(&server);
                    let is_dnated = server != flow.original.destination;
                    backends.contains(&server) || (is_dnated && may_be_alive)
                };
                !is_valid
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
    is_closed: bool,
}

/// Deletes the selected conntrack entries.
pub(crate) fn flush(filter: FlowFilter<'_>) -> Result<()> {
    if filter.families().is_empty() {
        return Ok(());
    }
    flush_with(&mut NetlinkSocket::open_netfilter()?, filter).map(drop)
}

/// Deletes the selected conntrack entries in the namespace of the given netfilter socket. Returns
/// whether an open DNATed flow remains in the filter's IP families.
pub(super) fn flush_with(socket: &mut NetlinkSocket, filter: FlowFilter<'_>) -> Result<bool> {
    if flow_count(socket) == Some(0) {
        return Ok(false);
    }
    let has_dnated = Cell::new(false);
    let selects = |flow: &Flow| {
        let is_selected = filter.selects(flow);
        if !is_selected && !flow.is_closed && flow.original.destination != flow.reply.source {
            has_dnated.set(true);
        }
        is_selected
    };
    for family in filter.families() {
        for _ in 0..ROUNDS_MAX {
            if flush_batch(socket, selects, family)? < BATCH_MAX {
                break;
            }
        }
    }
    Ok(has_dnated.get())
}

/// Returns the number of flows in the socket's namespace. Unlike a dump, this walks no table.
pub(crate) fn flow_count(socket: &mut NetlinkSocket) -> Option<u32> {
    let request = message(IPCTNL_MSG_CT_GET_STATS, 0, Attributes::default());
    let (_, payload) = socket.request(&request).ok()??;
    let count = attribute(payload.get(4..)?, CTA_STATS_GLOBAL_ENTRIES)?;
    Some(u32::from_be_bytes(count.try_into().ok()?))
}

/// Deletes up to [`BATCH_MAX`] entries and returns how many matched.
fn flush_batch(
    socket: &mut NetlinkSocket,
    selects: impl Fn(&Flow) -> bool,
    family: u8,
) -> Result<usize> {
    let request = message(IPCTNL_MSG_CT_GET, family, Attributes::default());
    let deletions = socket.dump_filtered(&request, |_, payload, count| {
        let flow = payload.get(4..).filter(|_| count < BATCH_MAX)?;
        let is_selected = selects(&parse_flow(flow)?);
        is_selected.then(|| delete_request(flow, family)).flatten()
    })?;
    if !deletions.is_empty() {
        // Deleting a flow that has already ended fails, which is harmless.
        socket.send(&deletions)?;
    }
    Ok(deletions.len())
}

fn message(kind: u16, family: u8, attributes: Attributes) -> Message {
    let mut payload = vec![family, 0, 0, 0];
    payload.extend(attributes.into_bytes());
    Message {
        kind: NFNL_SUBSYS_CTNETLINK << 8 | kind,
        flags: 0,
        payload,
    }
}

fn parse_flow(bytes: &[u8]) -> Option<Flow> {
    let tcp = attribute(bytes, CTA_PROTOINFO).and_then(|state| attribute(state, CTA_PROTOINFO_TCP));
    Some(Flow {
        original: parse_tuple(attribute(bytes, CTA_TUPLE_ORIG)?)?,
        reply: parse_tuple(attribute(bytes, CTA_TUPLE_REPLY)?)?,
        is_closed: tcp.is_some_and(is_tcp_closed),
    })
}

/// Returns whether a TCP flow was closed with a FIN. A flow that the server reset without a FIN
/// does not count: for ten seconds the kernel would send a reconnecting client to the same server.
fn is_tcp_closed(tcp: &[u8]) -> bool {
    let byte = |kind: u16| attribute(tcp, kind)?.first().copied();
    let mut flags = [
        CTA_PROTOINFO_TCP_FLAGS_ORIGINAL,
        CTA_PROTOINFO_TCP_FLAGS_REPLY,
    ]
    .into_iter()
    .filter_map(byte);
    flags.any(|flags| flags & TCP_FLAG_CLOSE_INIT != 0)
        && byte(CTA_PROTOINFO_TCP_STATE).is_some_and(|state| state >= TCP_TIME_WAIT)
}

fn parse_tuple(bytes: &[u8]) -> Option<Tuple> {
    let addresses = attribute(bytes, CTA_TUPLE_IP)?;
    let protocol = attribute(bytes, CTA_TUPLE_PROTO)?;
    let port = attribute(protocol, CTA_PROTO_DST_PORT).and_then(|port| port.try_into().ok());
    Some(Tuple {
        source: parse_address(addresses, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
        destination: parse_address(addresses, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
        protocol: *attribute(protocol, CTA_PROTO_NUM)?.first()?,
        destination_port: port.map_or(0, u16::from_be_bytes),
    })
}

fn parse_address(bytes: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    if let Some(octets) = attribute(bytes, v4) {
        let octets: [u8; 4] = octets.try_into().ok()?;
        return Some(IpAddr::V4(Ipv4Addr::from(octets)));
    }
    let octets: [u8; 16] = attribute(bytes, v6)?.try_into().ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

/// Builds a delete request that identifies the flow by its original tuple and ID.
fn delete_request(flow: &[u8], family: u8) -> Option<Message> {
    const NESTED: u16 = 0x8000;
    let original = attribute(flow, CTA_TUPLE_ORIG)?;
    let mut attributes = Attributes::default().bytes(CTA_TUPLE_ORIG | NESTED, original);
    if let Some(id) = attribute(flow, CTA_ID) {
        attributes = attributes.bytes(CTA_ID, id);
    }
    Some(message(IPCTNL_MSG_CT_DELETE, family, attributes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tuple(from: [u8; 4], to: [u8; 4], port: u16) -> Attributes {
        let addresses = Attributes::default()
            .bytes(CTA_IP_V4_SRC, &from)
            .bytes(CTA_IP_V4_DST, &to);
        let protocol = Attributes::default()
            .bytes(CTA_PROTO_NUM, &[17])
            .bytes(CTA_PROTO_DST_PORT, &port.to_be_bytes());
        Attributes::default()
            .nest(CTA_TUPLE_IP, addresses)
            .nest(CTA_TUPLE_PROTO, protocol)
    }

    /// A flow from 192.0.2.9 to port 53 of 192.0.2.1, with `server` as the reply source.
    fn flow(server: [u8; 4]) -> Vec<u8> {
        Attributes::default()
            .nest(CTA_TUPLE_ORIG, tuple([192, 0, 2, 9], [192, 0, 2, 1], 53))
            .nest(CTA_TUPLE_REPLY, tuple(server, [192, 0, 2, 9], 4000))
            .into_bytes()
    }

    #[test]
    fn selects_only_flows_of_the_given_addresses() {
        let bytes = flow([10, 0, 0, 2]);
        let flow = parse_flow(&bytes).unwrap();
        let addresses = |text: &str| BTreeSet::from([text.parse::<IpAddr>().unwrap()]);
        assert!(FlowFilter::Addresses(&addresses("10.0.0.2"), None).selects(&flow));
        assert!(FlowFilter::Addresses(&addresses("10.0.0.2"), Some(Protocol::Udp)).selects(&flow));
        assert!(!FlowFilter::Addresses(&addresses("10.0.0.2"), Some(Protocol::Tcp)).selects(&flow));
        assert!(!FlowFilter::Addresses(&addresses("10.0.0.3"), None).selects(&flow));
        let served_by = |gone: &BTreeSet<IpAddr>| {
            let vips = &BTreeMap::new();
            let alive = &BTreeSet::new();
            let is_outdated = &AtomicBool::new(true);
            FlowFilter::Stale {
                is_outdated,
                vips,
                alive,
                gone,
            }
            .selects(&flow)
        };
        assert!(served_by(&addresses("10.0.0.2")) && !served_by(&addresses("192.0.2.9")));
        assert!(delete_request(&bytes, 2).is_some());
        for end in 0..bytes.len() {
            parse_flow(&bytes[..end]);
        }
    }

    #[test]
    fn vip_flow_is_kept_while_its_backend_is_valid() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let is_outdated = &AtomicBool::new(false);
        let is_selected = |protocol, server, alive: &[&str]| {
            let mut flow = parse_flow(&flow(server)).unwrap();
            flow.original.protocol = protocol;
            let vips = BTreeMap::from([(ip("192.0.2.1"), vec![ip("10.0.0.2")])]);
            let alive = alive.iter().map(|text| ip(text)).collect();
            let vips = &vips;
            let alive = &alive;
            let gone = &BTreeSet::new();
            FlowFilter::Stale {
                is_outdated,
                vips,
                alive,
                gone,
            }
            .selects(&flow)
        };
        let tcp = 6;
        let udp = 17;
        assert!(!is_selected(udp, [10, 0, 0, 2], &[]) && is_selected(udp, [10, 0, 0, 3], &[]));
        assert!(!is_selected(tcp, [10, 0, 0, 3], &[]), "it drains");
        assert!(!is_selected(tcp, [10, 0, 0, 3], &["10.0.0.3"]));
        assert!(is_selected(tcp, [10, 0, 0, 3], &["10.0.0.4"]), "it is gone");
        assert!(is_selected(tcp, [192, 0, 2, 1], &[]), "it was never DNATed");
        is_outdated.store(true, Ordering::SeqCst);
        assert!(
            !is_selected(tcp, [10, 0, 0, 3], &["10.0.0.4"]),
            "it may be new"
        );
    }

    #[test]
    fn reset_connection_does_not_count_as_closed() {
        let closed_with = |state: u8, flags: u8| {
            let tcp = Attributes::default()
                .bytes(CTA_PROTOINFO_TCP_STATE, &[state])
                .bytes(CTA_PROTOINFO_TCP_FLAGS_REPLY, &[flags, 0]);
            is_tcp_closed(&tcp.into_bytes())
        };
        let established = 3;
        let closed = 8;
        assert!(closed_with(TCP_TIME_WAIT, 0x27) && closed_with(closed, 0x27));
        assert!(!closed_with(closed, 0x23) && !closed_with(established, 0x23));
    }

    #[test]
    fn dnated_udp_flows_are_kept() {
        let ports = BTreeSet::from([53]);
        let is_selected = |server| {
            let flow = parse_flow(&flow(server)).unwrap();
            FlowFilter::NotRedirected(&ports).selects(&flow)
        };
        assert!(is_selected([192, 0, 2, 1]) && !is_selected([10, 0, 0, 2]));
        assert!(
            FlowFilter::NotRedirected(&BTreeSet::new())
                .families()
                .is_empty()
        );
    }
}
