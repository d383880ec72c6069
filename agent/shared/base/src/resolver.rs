//! Resolves host names, including `NAME.local` by multicast DNS.
//!
//! The static binary's musl has no NSS, so it cannot ask avahi. This module sends
//! one-shot queries instead (RFC 6762, section 5.1), in the order of Debian's
//! `nsswitch.conf`: `/etc/hosts`, then mDNS, then unicast DNS.

use crate::mdns;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use skep_http::{is_in_hosts_file, lookup_by_system};
use smol::Timer;
use smol::future::FutureExt as _;
use smol::net::UdpSocket;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

/// The number of attempts per name. Multicast over Wi-Fi is not retransmitted.
const ATTEMPTS: usize = 4;
/// The response timeout of each attempt.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(450);

/// Resolves `HOST:PORT`. Blocks.
pub fn resolve_address(text: &str) -> io::Result<Vec<SocketAddr>> {
    let split = text.rsplit_once(':').filter(|_| !text.starts_with('['));
    match split.and_then(|(name, port)| Some((name, port.parse().ok()?))) {
        Some((name, port)) => resolve_host(name, port),
        None => text.to_socket_addrs().map(Vec::from_iter),
    }
}

/// Resolves a host name or an IP address. Blocks.
pub fn resolve_host(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let by_system = || lookup_by_system(name, port);
    let name = name.trim_end_matches('.');
    if !is_mdns_name(name) || is_in_hosts_file(name) {
        return by_system();
    }
    match smol::block_on(query_mdns(name)) {
        Ok(found) if !found.is_empty() => {
            Ok(found.into_iter().map(|ip| (ip, port).into()).collect())
        }
        _ => by_system().map_err(|_| {
            let message = format!("cannot resolve {name} by mDNS or DNS");
            io::Error::new(io::ErrorKind::NotFound, message)
        }),
    }
}

/// Names with more labels, such as `nas.corp.local`, belong to unicast DNS.
pub fn is_mdns_name(name: &str) -> bool {
    let labels = name.trim_end_matches('.').split_once('.');
    labels.is_some_and(|(first, rest)| !first.is_empty() && rest.eq_ignore_ascii_case("local"))
}

/// Returns the addresses of `NAME.local`, or none if no host answers within two seconds.
pub async fn query_mdns(name: &str) -> io::Result<Vec<IpAddr>> {
    // From a port other than 5353, so that responders answer by unicast.
    let socket = mdns::open(0)?;
    for _ in 0..ATTEMPTS {
        // Send one question per packet, since some responders read only the first.
        for kind in [TYPE::A, TYPE::AAAA] {
            let query = build_query(name, kind);
            mdns::multicast(&socket, mdns::interfaces(), move |_| query.clone()).await;
        }
        let mut found = Vec::new();
        let timeout = async {
            Timer::after(RESPONSE_TIMEOUT).await;
            Ok(())
        };
        collect_addresses(&socket, name, &mut found)
            .or(timeout)
            .await?;
        if !found.is_empty() {
            found.sort_by_key(IpAddr::is_ipv6);
            return Ok(found);
        }
    }
    Ok(Vec::new())
}

/// Collects addresses until an IPv4 address arrives.
async fn collect_addresses(
    socket: &UdpSocket,
    name: &str,
    found: &mut Vec<IpAddr>,
) -> io::Result<()> {
    let mut packet = [0; mdns::PACKET_MAX];
    while !found.iter().any(IpAddr::is_ipv4) {
        let (length, _) = socket.recv_from(&mut packet).await?;
        for ip in parse_answers(packet.get(..length).unwrap_or_default(), name) {
            if !found.contains(&ip) {
                found.push(ip);
            }
        }
    }
    Ok(())
}

fn build_query(name: &str, kind: TYPE) -> Option<Vec<u8>> {
    let mut packet = Packet::new_query(0);
    let question = Question::new(Name::new(name).ok()?, kind.into(), CLASS::IN.into(), false);
    packet.questions.push(question);
    packet.build_bytes_vec().ok()
}

/// Returns the addresses of `name` in a response. Omits link-local IPv6 addresses, which are
/// unusable without their interface.
pub fn parse_answers(bytes: &[u8], name: &str) -> Vec<IpAddr> {
    let Some(packet) = mdns::parse(bytes).filter(|parsed| parsed.has_flags(PacketFlag::RESPONSE))
    else {
        return Vec::new();
    };
    let records = packet.answers.iter().chain(&packet.additional_records);
    let records = records.filter(|record| record.name.to_string().eq_ignore_ascii_case(name));
    let addresses = records.filter_map(|record| match &record.rdata {
        RData::A(a) => Some(Ipv4Addr::from_bits(a.address).into()),
        RData::AAAA(aaaa) => Some(Ipv6Addr::from_bits(aaaa.address))
            .filter(|ip| !ip.is_unicast_link_local())
            .map(IpAddr::V6),
        _ => None,
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simple_dns::ResourceRecord;

    #[test]
    fn only_single_labels_under_local_use_mdns() {
        assert!(is_mdns_name("pi1.local") && is_mdns_name("Pi1.LOCAL."));
        assert!(
            !is_mdns_name("nas.corp.local") && !is_mdns_name(".local") && !is_mdns_name("local")
        );
    }

    #[test]
    fn answers_for_other_names_and_link_local_addresses_are_ignored() {
        let mut packet = Packet::new_reply(0);
        for (name, ip) in [
            ("PI.local", "192.0.2.1"),
            ("nas.local", "192.0.2.2"),
            ("pi.local", "fe80::1"),
        ] {
            let data = match ip.parse().unwrap() {
                IpAddr::V4(ip) => RData::A(ip.into()),
                IpAddr::V6(ip) => RData::AAAA(ip.into()),
            };
            packet.answers.push(ResourceRecord::new(
                Name::new(name).unwrap(),
                CLASS::IN,
                10,
                data,
            ));
        }
        let found = parse_answers(&packet.build_bytes_vec().unwrap(), "pi.local");
        assert_eq!(found, [IpAddr::from([192, 0, 2, 1])]);
    }
}
