//! The mDNS queries for a swarm's nodes, and what a response says. Agents and clients share them.

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, ResourceRecord, TYPE};
use skep_base::mdns::parse;
use skep_model::NodeId;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// In place of a cluster, asks for the managers of all swarms. A client cannot name its swarm, which
/// may be younger than its key and may have replaced its CA.
pub const ANY_MANAGER: &str = "managers";
/// Maximum number of members read from one packet.
pub(crate) const MEMBERS_MAX: usize = 16;

pub fn service_name(cluster: &str) -> String {
    format!("{cluster}._sub.{SERVICE}")
}
pub const SERVICE: &str = "_skep._udp.local";

pub fn build_query(cluster: &str, id: u16) -> Option<Vec<u8>> {
    let name = service_name(cluster);
    let kind = QTYPE::TYPE(TYPE::PTR);
    let class = QCLASS::CLASS(CLASS::IN);
    let mut packet = Packet::new_query(id);
    let question = Question::new(Name::new(&name).ok()?, kind, class, false);
    packet.questions.push(question);
    packet.build_bytes_vec().ok()
}

/// Returns true if the packet is another node's query for this cluster.
pub fn is_peer_query(bytes: &[u8], cluster: &str, own_id: u16) -> bool {
    let Some(packet) = parse(bytes) else {
        return false;
    };
    let service = service_name(cluster);
    let matches_service = |question: &Question<'_>| is_name(&question.qname, &service);
    !packet.has_flags(PacketFlag::RESPONSE)
        && packet.id() != own_id
        && packet.questions.iter().any(matches_service)
}

/// Returns the node IDs and unverified addresses in a response for this cluster.
pub fn parse_response(bytes: &[u8], cluster: &str, from: IpAddr) -> Vec<(NodeId, SocketAddr)> {
    let Some(packet) = parse(bytes) else {
        return Vec::new();
    };
    let service = service_name(cluster);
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
    let members = packet.answers.iter().filter_map(place);
    members.take(MEMBERS_MAX).collect()
}

fn is_name(name: &Name<'_>, text: &str) -> bool {
    name.to_string().eq_ignore_ascii_case(text)
}
