//! Finds cluster members by mDNS (RFC 6762, 6763) after all their addresses have changed,
//! for example when the whole cluster was moved to another network.
//!
//! A node that cannot reach a member sends a query for its cluster, and members respond with
//! their ID and port. Over IPv4 the response's source address is used. Over IPv6 the source
//! is link-local and cannot be shared with other nodes, so the response lists global
//! addresses. Nothing is sent while all members are reachable.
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

use super::{Shared, limits, spread};
use crate::mdns::{PACKET_MAX, PORT, join, open, parse, send};
use simple_dns::rdata::{AAAA, PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, ResourceRecord, TYPE};
use skep_control::model::{ClusterId, NodeId};
use smol::Timer;
use smol::channel::Receiver;
use smol::future::or;
use smol::net::UdpSocket;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// TTL of the records in a response, in seconds.
const KEPT: u32 = 120;
/// Maximum number of members read from one packet.
const FOUND_MAX: usize = 16;
/// Maximum number of addresses listed in a response.
const NAMED_MAX: usize = 4;
/// Minimum interval between this node's queries.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Minimum interval between this node's responses.
const ANSWER_EVERY: Duration = Duration::from_secs(1);
/// Delay before reopening the socket after a failure.
const RETRY: Duration = Duration::from_secs(60);

/// An event of the mDNS loop.
enum Next {
    Heard(usize, SocketAddr),
    Lost,
    Failed(io::Error),
    Ended,
}

/// Sends a query whenever `lost` is signalled, and responds to queries, until the transport is
/// dropped.
pub(super) async fn run(shared: Weak<Shared>, lost: Receiver<()>, interfaces: fn() -> Vec<u32>) {
    loop {
        let error = match open(PORT) {
            Ok(socket) => match speak(&shared, &lost, &socket, interfaces).await {
                Some(error) => error,
                None => return,
            },
            Err(error) => error,
        };
        log::debug!("mDNS discovery of cluster members failed: {error}");
        Timer::after(RETRY).await;
        if lost.is_closed() {
            return;
        }
    }
}

/// Runs the mDNS loop. Returns the error if the socket fails, or `None` when the transport is
/// dropped.
async fn speak(
    shared: &Weak<Shared>,
    lost: &Receiver<()>,
    socket: &UdpSocket,
    interfaces: fn() -> Vec<u32>,
) -> Option<io::Error> {
    // A random query ID lets this node ignore its own queries.
    let id = u16::from_le_bytes([spread(), spread()]);
    let mut packet = [0; PACKET_MAX];
    let (mut asked, mut answered) = (None, None);
    join(socket, &interfaces());
    loop {
        let heard = async {
            match socket.recv_from(&mut packet).await {
                Ok((length, from)) => Next::Heard(length, from),
                Err(error) => Next::Failed(error),
            }
        };
        let told = async { lost.recv().await.map_or(Next::Ended, |()| Next::Lost) };
        let next = or(heard, told).await;
        let shared = shared.upgrade()?;
        let Some(cluster) = shared.standing().map(|it| it.cluster.clone()) else {
            continue;
        };
        match next {
            Next::Ended => return None,
            Next::Failed(error) => return Some(error),
            Next::Lost if is_due(&mut asked, ASK_EVERY) => {
                log::debug!("sending an mDNS query for cluster members");
                let question = question(&cluster, id);
                send(socket, &interfaces(), |_| question.clone()).await;
            }
            Next::Lost => {}
            Next::Heard(length, from) => {
                let bytes = packet.get(..length).unwrap_or_default();
                for (node, addr) in found(bytes, &cluster, from.ip().to_canonical()) {
                    shared.nearby(&node, addr);
                }
                if asks(bytes, &cluster, id) && is_due(&mut answered, ANSWER_EVERY) {
                    let port = shared.endpoint.local_addr().map_or(0, |addr| addr.port());
                    let answer = |index| answer(&cluster, &shared.node, port, &named(index));
                    send(socket, &interfaces(), answer).await;
                }
            }
        }
    }
}

/// Rate limiter: returns true and updates `last` if `every` has elapsed since then.
fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= every);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Returns the global-scope IPv6 addresses of an interface.
fn named(index: u32) -> Vec<Ipv6Addr> {
    let text = std::fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    addresses(&text, index)
}

fn addresses(text: &str, index: u32) -> Vec<Ipv6Addr> {
    // Address, index, length, scope, flags, name; all but the name hexadecimal.
    let of_line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [address, on, _, scope, ..] = words[..] else {
            return None;
        };
        let is_told = u32::from_str_radix(on, 16) == Ok(index) && scope == "00";
        let address = u128::from_str_radix(address, 16).ok()?;
        is_told.then_some(Ipv6Addr::from_bits(address))
    };
    text.lines().filter_map(of_line).take(NAMED_MAX).collect()
}

fn service(cluster: &ClusterId) -> String {
    format!("{cluster}._sub.{SERVICE}")
}
const SERVICE: &str = "_skep._udp.local";

fn question(cluster: &ClusterId, id: u16) -> Option<Vec<u8>> {
    let name = service(cluster);
    let (kind, class) = (QTYPE::TYPE(TYPE::PTR), QCLASS::CLASS(CLASS::IN));
    let mut packet = Packet::new_query(id);
    let question = Question::new(Name::new(&name).ok()?, kind, class, false);
    packet.questions.push(question);
    packet.build_bytes_vec().ok()
}

fn answer(
    cluster: &ClusterId,
    node: &NodeId,
    port: u16,
    addresses: &[Ipv6Addr],
) -> Option<Vec<u8>> {
    let (service, instance) = (service(cluster), format!("{node}.{SERVICE}"));
    let service = Name::new(&service).ok()?;
    let instance = Name::new(&instance).ok()?;
    let mut packet = Packet::new_reply(0);
    packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    let pointer = RData::PTR(PTR(instance.clone()));
    let place = RData::SRV(SRV {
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
    let said = [(service, pointer), (instance, place)];
    for (name, data) in said.into_iter().chain(addresses) {
        let record = ResourceRecord::new(name, CLASS::IN, KEPT, data);
        packet.answers.push(record);
    }
    packet.build_bytes_vec_compressed().ok()
}

/// Returns true if the packet is another node's query for this cluster.
fn asks(bytes: &[u8], cluster: &ClusterId, own: u16) -> bool {
    let Some(packet) = parse(bytes) else {
        return false;
    };
    let service = service(cluster);
    let is_it = |question: &Question<'_>| is_name(&question.qname, &service);
    !packet.has_flags(PacketFlag::RESPONSE)
        && packet.id() != own
        && packet.questions.iter().any(is_it)
}

/// Returns the node IDs and unverified addresses in a response for this cluster.
fn found(bytes: &[u8], cluster: &ClusterId, from: IpAddr) -> Vec<(NodeId, SocketAddr)> {
    let Some(packet) = parse(bytes) else {
        return Vec::new();
    };
    let service = service(cluster);
    let is_ours = packet
        .answers
        .iter()
        .any(|record| matches!(record.rdata, RData::PTR(_)) && is_name(&record.name, &service));
    if !is_ours || !packet.has_flags(PacketFlag::RESPONSE) {
        return Vec::new();
    }
    let of = |name: &Name<'_>| {
        let mut answers = packet.answers.iter().filter(|record| record.name == *name);
        answers.find_map(|record| match &record.rdata {
            RData::AAAA(of) => Some(IpAddr::from(Ipv6Addr::from_bits(of.address))),
            _ => None,
        })
    };
    let place = |record: &ResourceRecord<'_>| match &record.rdata {
        RData::SRV(place) => {
            let name = record.name.to_string();
            let node = name.strip_suffix(SERVICE)?.strip_suffix('.')?;
            let ip = if from.is_ipv4() {
                Some(from)
            } else {
                of(&record.name)
            };
            // An interface without an address sends from the unspecified address.
            let ip = ip.filter(|ip| !ip.is_unspecified())?;
            Some((NodeId::from(node), (ip, place.port).into()))
        }
        _ => None,
    };
    let places = packet.answers.iter().filter_map(place);
    places.take(FOUND_MAX).collect()
}

fn is_name(name: &Name<'_>, text: &str) -> bool {
    name.to_string().eq_ignore_ascii_case(text)
}

impl Shared {
    /// Records an address found by mDNS as a dial candidate for a known member.
    fn nearby(&self, node: &NodeId, addr: SocketAddr) {
        let slot = self.members().slots.get(node).cloned();
        if let Some(slot) = slot {
            slot.state().dial.nearby = Some(addr);
            log::debug!("node {node} says on the local link that it is at {addr}");
        }
    }

    /// Triggers an mDNS query once enough dials to a member have failed.
    pub(super) fn search(&self, failures: u32) {
        if failures >= limits::SEARCH_AFTER {
            let _ = self.lost.try_send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mdns::listed;

    #[test]
    fn queries_and_responses_match_only_their_own_cluster() {
        let (ours, theirs) = (ClusterId::from("c1"), ClusterId::from("c2"));
        let asked = question(&ours, 7).expect("builds");
        assert!(asks(&asked, &ours, 8));
        assert!(!asks(&asked, &ours, 7), "its own");
        assert!(!asks(&asked, &theirs, 8));
        let (v4, v6) = (IpAddr::from([192, 0, 2, 7]), "fe80::7".parse().unwrap());
        assert!(found(&asked, &ours, v4).is_empty());
        let (node, named) = (NodeId::from("n0de"), ["fd00::7".parse().unwrap()]);
        let answered = answer(&ours, &node, 2377, &named).expect("builds");
        for (from, at) in [(v4, "192.0.2.7:2377"), (v6, "[fd00::7]:2377")] {
            let at = (node.clone(), at.parse().unwrap());
            assert_eq!(found(&answered, &ours, from), [at]);
        }
        let without = answer(&ours, &node, 2377, &[]).expect("builds");
        assert!(found(&without, &ours, v6).is_empty(), "no place to tell");
        assert!(found(&answered, &theirs, v4).is_empty());
        assert!(!asks(&answered, &ours, 8));
        for cut in 0..answered.len() {
            found(&answered[..cut], &ours, v6);
            asks(&answered[..cut], &ours, 8);
        }
    }

    #[test]
    fn headers_with_inflated_record_counts_are_rejected() {
        let (ours, node) = (ClusterId::from("c1"), NodeId::from("n0de"));
        let good = answer(&ours, &node, 2377, &[]).expect("builds");
        assert!(parse(&good).is_some());
        for at in [4, 6, 8, 10] {
            let mut header = [0; 12];
            header[at..at + 2].fill(0xff);
            assert!(parse(&header).is_none(), "{at}");
        }
    }

    #[test]
    fn corrupted_packets_do_not_cause_a_panic() {
        let (ours, from) = (ClusterId::from("c1"), IpAddr::from([192, 0, 2, 7]));
        let (node, named) = (NodeId::from("n0de"), ["fd00::7".parse().unwrap()]);
        let good = answer(&ours, &node, 2377, &named).expect("builds");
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
            found(&bytes, &ours, from);
            asks(&bytes, &ours, 8);
        }
    }

    #[test]
    fn loopback_and_container_interfaces_are_skipped() {
        let text = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n\
            1\tlo        :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
            4\teth0      :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
            9\tvethab    :     1      V3\n12\tbr-3f     :     1      V3\n";
        assert_eq!(listed(text), [4]);
    }

    #[test]
    fn only_global_addresses_are_advertised() {
        let text = "fe8000000000000000fc00fffe000001 04 40 20 80     eth0\n\
            fd000000000000000000000000000002 04 40 00 82     eth0\n\
            fd000000000000000000000000000009 0a 40 00 82     eth1\n\
            00000000000000000000000000000001 01 80 10 80       lo\n";
        assert_eq!(addresses(text, 4), ["fd00::2".parse::<Ipv6Addr>().unwrap()]);
        assert!(addresses(text, 1).is_empty());
    }
}
