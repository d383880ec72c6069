//! Finds cluster members by mDNS (RFC 6762, 6763) after all their addresses have changed,
//! for example when the whole cluster was moved to another network.
//!
//! A node that cannot reach a member sends a query for its cluster, and members respond with
//! their ID and port. Over IPv4 the response's source address is used. Over IPv6 the source
//! is link-local and cannot be shared with other nodes, so the response lists global
//! addresses. Nothing is sent while all members are reachable.
//!
//! Managers also respond when CLUSTER is the digest of their CA, which is all that a node with a
//! join token knows of its swarm. `manager_search` sends those queries. Clients ask for
//! [`ANY_MANAGER`], and also get the response at their own port.
//!
//! ```text
//!   PTR  CLUSTER._sub._skep._udp.local → NODE._skep._udp.local
//!   SRV  NODE._skep._udp.local         → port
//!   AAAA NODE._skep._udp.local         → the interface's addresses
//! ```
//!
//! **Invariant:** a response is only an address to try. The TLS handshake authenticates the
//! peer, and a forged response wastes one dial attempt in three. Responses for unknown nodes
//! are ignored, so memory is bounded. One socket serves IPv4 and IPv6.

use crate::discovery_limits::SendLimits;
use crate::{Shared, limits, random_byte};
use simple_dns::rdata::{AAAA, PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, ResourceRecord};
use skep_base::interfaces::AddressChanges;
use skep_base::mdns::{PACKET_MAX, PORT, join, multicast, open};
use skep_base::threads::unblock;
use skep_model::NodeId;
use skep_remote::mdns::{
    ANY_MANAGER, SERVICE, build_query, is_peer_query, parse_response, service_name,
};
use smol::Timer;
use smol::channel::Receiver;
use smol::future::or;
use smol::net::UdpSocket;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// TTL of the records in a response, in seconds.
const TTL_SECS: u32 = 120;
/// Maximum number of addresses listed in a response.
const ADDRESSES_MAX: usize = 4;
/// Delay before reopening the socket after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// An event of the mDNS loop.
enum MdnsEvent {
    Received(usize, SocketAddr),
    Triggered,
    AddressChanged,
    Failed(io::Error),
    Ended,
}

/// Sends a query whenever `trigger` is signalled, and responds to queries, until the transport is
/// dropped.
pub(crate) async fn run(shared: Weak<Shared>, trigger: Receiver<()>, interfaces: fn() -> Vec<u32>) {
    loop {
        let error = match open(PORT) {
            Ok(socket) => match serve(&shared, &trigger, &socket, interfaces).await {
                Some(error) => error,
                None => return,
            },
            Err(error) => error,
        };
        log::debug!("mDNS discovery of cluster members failed: {error}");
        Timer::after(RETRY_DELAY).await;
        if trigger.is_closed() {
            return;
        }
    }
}

/// Runs the mDNS loop. Returns the error if the socket fails, or `None` when the transport is
/// dropped.
async fn serve(
    shared: &Weak<Shared>,
    trigger: &Receiver<()>,
    socket: &UdpSocket,
    interfaces: fn() -> Vec<u32>,
) -> Option<io::Error> {
    // A random query ID lets this node ignore its own queries. A client's has 0.
    let id = u16::from_le_bytes([random_byte(), random_byte()]).max(1);
    let mut packet = [0; PACKET_MAX];
    let mut send_limits = SendLimits::default();
    let changes = AddressChanges::subscribe();
    join(socket, interfaces()).await;
    loop {
        let received = async {
            match socket.recv_from(&mut packet).await {
                Ok((length, from)) => MdnsEvent::Received(length, from),
                Err(error) => MdnsEvent::Failed(error),
            }
        };
        let triggered = async {
            let signal = trigger.recv().await;
            signal.map_or(MdnsEvent::Ended, |()| MdnsEvent::Triggered)
        };
        let changed = async {
            changes.next().await;
            MdnsEvent::AddressChanged
        };
        let next = or(changed, or(received, triggered)).await;
        if matches!(next, MdnsEvent::AddressChanged) {
            join(socket, interfaces()).await;
        }
        let shared = shared.upgrade()?;
        let Some(tls_state) = shared.tls() else {
            continue;
        };
        let cluster = tls_state.cluster.as_str();
        let now = Instant::now();
        match next {
            MdnsEvent::Ended => return None,
            MdnsEvent::Failed(error) => return Some(error),
            MdnsEvent::Triggered if send_limits.may_query(now) => {
                log::debug!("sending an mDNS query for cluster members");
                let question = build_query(cluster, id);
                multicast(socket, interfaces(), move |_| question.clone()).await;
            }
            MdnsEvent::Triggered => {}
            MdnsEvent::AddressChanged => send_limits.note_address_change(),
            MdnsEvent::Received(length, from) => {
                let bytes = packet.get(..length).unwrap_or_default();
                for (node, addr) in parse_response(bytes, cluster, from.ip().to_canonical()) {
                    shared.set_mdns_addr(&node, addr);
                    send_limits.note_response(now, node);
                }
                let digest = tls_state.join_digest.as_deref();
                let names = [Some(cluster), digest, digest.map(|_| ANY_MANAGER)];
                for (number, name) in names.into_iter().enumerate() {
                    let Some(name) = name.filter(|name| is_peer_query(bytes, name, id)) else {
                        continue;
                    };
                    let response = responder(&shared, name);
                    if name == ANY_MANAGER && send_limits.may_respond_directly(now) {
                        send_directly(socket, from, response.clone()).await;
                    }
                    if send_limits.may_respond(now, number, digest.is_some()) {
                        multicast(socket, interfaces(), response).await;
                    }
                }
            }
        }
    }
}

/// Returns a function that builds this node's response for an interface. That may block.
fn responder(shared: &Shared, name: &str) -> impl Fn(u32) -> Option<Vec<u8>> + Clone + use<> {
    let port = shared.endpoint.local_addr().map_or(0, |addr| addr.port());
    let name = name.to_owned();
    let node = shared.node.clone();
    move |index| build_response(&name, &node, port, &global_addresses(index))
}

async fn send_directly(
    socket: &UdpSocket,
    to: SocketAddr,
    packet: impl Fn(u32) -> Option<Vec<u8>> + Send + 'static,
) {
    let interface = match to {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(to) => to.scope_id(),
    };
    if let Some(packet) = unblock(move || packet(interface)).await {
        let _ = socket.send_to(&packet, to).await;
    }
}

/// Returns the global-scope IPv6 addresses of an interface.
fn global_addresses(index: u32) -> Vec<Ipv6Addr> {
    let text = std::fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    let mut all = parse_if_inet6(&text, index);
    let floating = skep_base::floating::addresses();
    all.retain(|ip| !floating.contains(&IpAddr::V6(*ip)));
    all
}

fn parse_if_inet6(text: &str, index: u32) -> Vec<Ipv6Addr> {
    // Address, index, length, scope, flags, name; all but the name hexadecimal.
    let parse_line = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [address, interface, _, scope, ..] = fields[..] else {
            return None;
        };
        let is_global = u32::from_str_radix(interface, 16) == Ok(index) && scope == "00";
        let address = u128::from_str_radix(address, 16).ok()?;
        is_global.then_some(Ipv6Addr::from_bits(address))
    };
    text.lines()
        .filter_map(parse_line)
        .take(ADDRESSES_MAX)
        .collect()
}

pub(crate) fn build_response(
    cluster: &str,
    node: &NodeId,
    port: u16,
    addresses: &[Ipv6Addr],
) -> Option<Vec<u8>> {
    let service = service_name(cluster);
    let instance = format!("{node}.{SERVICE}");
    let service = Name::new(&service).ok()?;
    let instance = Name::new(&instance).ok()?;
    let mut packet = Packet::new_reply(0);
    packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    let pointer = RData::PTR(PTR(instance.clone()));
    let srv = RData::SRV(SRV {
        priority: 0,
        weight: 0,
        port,
        target: instance.clone(),
    });
    let addresses = addresses.iter().map(|address| {
        let address = address.to_bits();
        (instance.clone(), RData::AAAA(AAAA { address }))
    });
    let addresses: Vec<_> = addresses.collect();
    let records = [(service, pointer), (instance, srv)];
    for (name, data) in records.into_iter().chain(addresses) {
        let record = ResourceRecord::new(name, CLASS::IN, TTL_SECS, data);
        packet.answers.push(record);
    }
    packet.build_bytes_vec_compressed().ok()
}

impl Shared {
    /// Records an address found by mDNS as a dial candidate for a known member.
    fn set_mdns_addr(&self, node: &NodeId, addr: SocketAddr) {
        let peer = self.members().peers.get(node).cloned();
        if let Some(peer) = peer {
            peer.state().dial.mdns = Some(addr);
            log::debug!("node {node} was found by mDNS at {addr}");
        }
    }

    /// Triggers an mDNS query once enough dials to a member have failed.
    pub(crate) fn trigger_mdns(&self, failures: u32) {
        if failures >= limits::MDNS_AFTER_FAILURES {
            let _ = self.mdns_trigger.try_send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_base::mdns::{parse, parse_interfaces};

    #[test]
    fn queries_and_responses_match_only_their_own_cluster() {
        let ours = "c1";
        let theirs = "c2";
        let query = build_query(ours, 7).expect("builds");
        assert!(is_peer_query(&query, ours, 8));
        assert!(!is_peer_query(&query, ours, 7), "its own");
        assert!(!is_peer_query(&query, theirs, 8));
        let v4 = IpAddr::from([192, 0, 2, 7]);
        let v6 = "fe80::7".parse().unwrap();
        assert!(parse_response(&query, ours, v4).is_empty());
        let node = NodeId::from("n0de");
        let addrs = ["fd00::7".parse().unwrap()];
        let response = build_response(ours, &node, 2377, &addrs).expect("builds");
        for (from, at) in [(v4, "192.0.2.7:2377"), (v6, "[fd00::7]:2377")] {
            let at = (node.clone(), at.parse().unwrap());
            assert_eq!(parse_response(&response, ours, from), [at]);
        }
        let without = build_response(ours, &node, 2377, &[]).expect("builds");
        assert!(
            parse_response(&without, ours, v6).is_empty(),
            "the response lists no address"
        );
        assert!(parse_response(&response, theirs, v4).is_empty());
        assert!(!is_peer_query(&response, ours, 8));
        for cut in 0..response.len() {
            parse_response(&response[..cut], ours, v6);
            is_peer_query(&response[..cut], ours, 8);
        }
    }

    #[test]
    fn headers_with_inflated_record_counts_are_rejected() {
        let ours = "c1";
        let node = NodeId::from("n0de");
        let good = build_response(ours, &node, 2377, &[]).expect("builds");
        assert!(parse(&good).is_some());
        for at in [4, 6, 8, 10] {
            let mut header = [0; 12];
            header[at..at + 2].fill(0xff);
            assert!(parse(&header).is_none(), "{at}");
        }
    }

    #[test]
    fn corrupted_packets_do_not_cause_a_panic() {
        let ours = "c1";
        let from = IpAddr::from([192, 0, 2, 7]);
        let node = NodeId::from("n0de");
        let addrs = ["fd00::7".parse().unwrap()];
        let good = build_response(ours, &node, 2377, &addrs).expect("builds");
        let mut seed = 0x9e37_79b9_7f4a_7c15u64;
        let mut random = move || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as usize
        };
        for _ in 0..50_000 {
            let mut bytes = good.clone();
            for _ in 0..random() % 8 {
                let at = random() % bytes.len();
                bytes[at] = random() as u8;
            }
            bytes.truncate(random() % (2 * good.len()));
            parse_response(&bytes, ours, from);
            is_peer_query(&bytes, ours, 8);
        }
    }

    #[test]
    fn loopback_and_container_interfaces_are_skipped() {
        let text = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n\
            1\tlo        :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
            4\teth0      :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
            9\tvethab    :     1      V3\n12\tbr-3f     :     1      V3\n";
        assert_eq!(parse_interfaces(text), [4]);
    }

    #[test]
    fn only_global_addresses_are_advertised() {
        let text = "fe8000000000000000fc00fffe000001 04 40 20 80     eth0\n\
            fd000000000000000000000000000002 04 40 00 82     eth0\n\
            fd000000000000000000000000000009 0a 40 00 82     eth1\n\
            00000000000000000000000000000001 01 80 10 80       lo\n";
        assert_eq!(
            parse_if_inet6(text, 4),
            ["fd00::2".parse::<Ipv6Addr>().unwrap()]
        );
        assert!(parse_if_inet6(text, 1).is_empty());
    }
}
