//! The checks of the fuzz targets `arp`, `ndp` and `mdns`. Each panics if an invariant is broken,
//! and returns what the node makes of the packet, so that the tests can tell that the seeds are valid.

#![cfg_attr(not(feature = "fuzz"), allow(unreachable_pub))]

use super::name::{Answers, FIXED_TTL, Name};
use super::neighbour::{Outgoing, reply_to, user_of};
use simple_dns::PacketFlag;
use skep_base::datagram::Arrival;
use skep_base::mdns;
use skep_control::floating::Duty;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const OWN_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));
const OWN_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x10));
const NEIGHBOUR_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7);
const INTERFACE: u32 = 2;

/// What a packet from the LAN causes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reaction {
    /// The packet says that a station uses the address or the name.
    pub sees_rival: bool,
    pub replies: bool,
}

/// Reads an Ethernet frame as the holder of a floating IPv4 address does.
pub fn arp_frame(frame: &[u8]) -> Reaction {
    let reply = reply_to(OWN_V4, OWN_MAC, frame, None);
    if let Some(reply) = &reply {
        let Outgoing::Arp(reply) = reply else {
            panic!("the reply to ARP is not ARP");
        };
        assert_eq!(reply[..6], frame[22..28], "it goes to the requester");
        assert!(reply.len() <= frame.len(), "it amplifies the request");
        check_reply(OWN_V4, reply);
    }
    Reaction {
        sees_rival: user_of(OWN_V4, frame).is_some(),
        replies: reply.is_some(),
    }
}

/// Reads an ICMPv6 message as the holder of a floating IPv6 address does.
pub fn ndp_message(message: &[u8]) -> Reaction {
    let mut reaction = Reaction {
        sees_rival: user_of(OWN_V6, message).is_some(),
        replies: false,
    };
    // Duplicate address detection sends from the unspecified address.
    for from in [NEIGHBOUR_V6, Ipv6Addr::UNSPECIFIED] {
        let Some(reply) = reply_to(OWN_V6, OWN_MAC, message, Some(from)) else {
            continue;
        };
        let Outgoing::Icmp { to, message: reply } = reply else {
            panic!("the reply to ICMPv6 is not ICMPv6");
        };
        assert!(if from.is_unspecified() {
            to.is_multicast()
        } else {
            to == from
        });
        assert!(!reaction.sees_rival, "a solicitation is no advertisement");
        check_reply(OWN_V6, &reply);
        reaction.replies = true;
    }
    reaction
}

fn check_reply(ip: IpAddr, reply: &[u8]) {
    let user = user_of(ip, reply).map(|(mac, _)| mac);
    assert_eq!(user, Some(OWN_MAC), "the reply does not claim the address");
    let again = reply_to(ip, OWN_MAC, reply, Some(NEIGHBOUR_V6));
    assert!(again.is_none(), "two nodes would answer each other forever");
}

/// Reads a packet as a node does that probes for `board.local`, and as one that holds that name.
pub fn mdns_packet(bytes: &[u8]) -> Reaction {
    let mut reaction = Reaction::default();
    let Some(packet) = mdns::parse(bytes) else {
        return reaction;
    };
    let hold = Duty::Hold {
        series: 1,
        is_split: false,
    };
    let now = Instant::now();
    for own in [OWN_V4, OWN_V6] {
        // A query from another port is that of a plain DNS client.
        for (duty, port) in [
            (Duty::Probe, mdns::PORT),
            (hold, mdns::PORT),
            (hold, 40_000),
        ] {
            let answers = Answers::from([(INTERFACE, own)]);
            let mut name = Name::new("board.local".to_owned(), answers, FIXED_TTL, now);
            name.perform(duty, now);
            let arrival = Arrival {
                from: (NEIGHBOUR_V6, port).into(),
                to: own,
                interface: INTERFACE,
            };
            if let Some(rival) = name.rival_in(&packet, &arrival) {
                assert!(rival != own && rival.is_ipv4() == own.is_ipv4());
                reaction.sees_rival = true;
            }
            if let Some(answer) = name.answer(&packet, &arrival, now) {
                assert!(name.series.is_some(), "it answers while it probes");
                assert!(
                    !packet.has_flags(PacketFlag::RESPONSE),
                    "it answers a response"
                );
                assert!(answer.len() <= mdns::PACKET_MAX);
                let answer = mdns::parse(&answer).expect("the answer parses");
                assert!(answer.has_flags(PacketFlag::RESPONSE));
                assert_eq!(name.rival_in(&answer, &arrival), None);
                reaction.replies = true;
            }
        }
    }
    reaction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_valid_messages() {
        let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fuzz/seeds");
        let arp: fn(&[u8]) -> Reaction = arp_frame;
        for (name, check, sees_rival, replies) in [
            ("arp/request", arp, false, true),
            ("arp/announcement", arp, true, true),
            ("arp/reply", arp, true, false),
            ("ndp/solicitation", ndp_message, false, true),
            ("ndp/advertisement", ndp_message, true, false),
            ("mdns/query", mdns_packet, false, true),
            ("mdns/probe", mdns_packet, true, true),
            ("mdns/rival", mdns_packet, true, false),
        ] {
            let packet = std::fs::read(format!("{seeds}/{name}")).expect(name);
            assert_eq!(
                check(&packet),
                Reaction {
                    sees_rival,
                    replies
                },
                "{name}"
            );
        }
    }
}
