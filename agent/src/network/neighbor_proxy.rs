//! Proxy ARP and NDP for containers on other nodes, as a VXLAN device does in the kernel. Parses
//! requests and builds replies. No I/O.
//!
//! Invariant: ARP and NDP packets never leave the node and are never accepted from another node.
//! Only the cluster's routes determine which MAC address an IP address has.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The Ethernet header size: two MAC addresses and the EtherType.
pub(super) const ETHERNET: usize = 14;
const KIND_ARP: [u8; 2] = [0x08, 0x06];
const KIND_V6: [u8; 2] = [0x86, 0xdd];

/// The fixed start of an ARP packet: Ethernet, IPv4 and their address lengths. The opcode follows.
const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];

/// Bytes of an IPv6 header.
const V6: usize = 40;
const V6_ICMP: u8 = 58;
/// The hop limit of a packet that has not crossed a router.
const HOPS_NEAR: u8 = 255;
/// The ICMPv6 types of NDP: router and neighbour solicitation and advertisement, and redirect.
const NEIGHBOURS: std::ops::RangeInclusive<u8> = 133..=137;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The Solicited and Override flags of a neighbour advertisement.
const SOLICITED_OVERRIDE: u8 = 0x60;
/// The type and length of the Target Link-Layer Address option.
const TARGET_ADDRESS: [u8; 2] = [2, 1];
/// The size in bytes of a solicitation without options, and of an advertisement with one option.
const SOLICITED: usize = 24;
const ADVERTISED: usize = 32;

/// An ARP or NDP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Talk<'a> {
    /// An ARP request or neighbour solicitation.
    Question(Question<'a>),
    /// Any other ARP or NDP packet.
    Other,
}

/// A request for the MAC address of `wanted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Question<'a> {
    pub(super) wanted: IpAddr,
    /// The sender's IP address, as given in the request.
    ip: IpAddr,
    mac: &'a [u8],
}

/// Parses an ARP or NDP frame. Returns `None` for any other frame.
pub(super) fn read(frame: &[u8]) -> Option<Talk<'_>> {
    let kind = frame.get(12..ETHERNET)?;
    let mac = frame.get(6..12)?;
    let rest = frame.get(ETHERNET..)?;
    if kind == KIND_ARP {
        return Some(arp(rest).map_or(Talk::Other, Talk::Question));
    }
    if kind != KIND_V6 || *rest.get(6)? != V6_ICMP {
        return None;
    }
    let message = rest.get(V6..)?;
    if !NEIGHBOURS.contains(message.first()?) {
        return None;
    }
    Some(solicitation(rest, message, mac).map_or(Talk::Other, Talk::Question))
}

fn arp(packet: &[u8]) -> Option<Question<'_>> {
    let is_request = packet.get(..6)? == ARP && packet.get(6..8)? == ARP_REQUEST;
    Some(Question {
        mac: packet.get(8..14)?,
        ip: v4(packet.get(14..18)?)?,
        wanted: v4(packet.get(24..28)?)?,
    })
    .filter(|_| is_request)
}

fn solicitation<'a>(packet: &[u8], message: &[u8], mac: &'a [u8]) -> Option<Question<'a>> {
    let is_near = *packet.get(7)? == HOPS_NEAR;
    let is_asked = *message.first()? == SOLICITATION && *message.get(1)? == 0;
    let ip = v6(packet.get(8..24)?)?;
    // An unspecified source address means duplicate address detection.
    let is_somebody = !ip.is_unspecified();
    Some(Question {
        wanted: v6(message.get(8..SOLICITED)?)?,
        ip,
        mac,
    })
    .filter(|_| is_near && is_asked && is_somebody)
}

impl Question<'_> {
    /// Builds the reply frame that maps the requested address to `mac`.
    pub(super) fn answer(&self, mac: [u8; 6]) -> Vec<u8> {
        let mut frame = Vec::with_capacity(ETHERNET + V6 + ADVERTISED);
        frame.extend(self.mac);
        frame.extend(mac);
        match (self.wanted, self.ip) {
            (IpAddr::V4(wanted), IpAddr::V4(ip)) => {
                frame.extend(KIND_ARP);
                frame.extend(ARP);
                frame.extend(ARP_REPLY);
                frame.extend(mac);
                frame.extend(wanted.octets());
                frame.extend(self.mac);
                frame.extend(ip.octets());
            }
            (IpAddr::V6(wanted), IpAddr::V6(ip)) => {
                frame.extend(KIND_V6);
                frame.extend(advertisement(wanted, ip, mac));
            }
            // Both addresses of a request are always of the same family.
            _ => frame.clear(),
        }
        frame
    }
}

fn advertisement(wanted: Ipv6Addr, to: Ipv6Addr, mac: [u8; 6]) -> Vec<u8> {
    let mut packet = vec![0x60, 0, 0, 0, 0, ADVERTISED as u8, V6_ICMP, HOPS_NEAR];
    packet.extend(wanted.octets());
    packet.extend(to.octets());
    let mut message = vec![ADVERTISEMENT, 0, 0, 0, SOLICITED_OVERRIDE, 0, 0, 0];
    message.extend(wanted.octets());
    message.extend(TARGET_ADDRESS);
    message.extend(mac);
    // The checksum covers the pseudo-header: both addresses, length and next header.
    let counted = packet.iter().skip(8).chain(&message);
    let sum = sum(counted.copied()) + ADVERTISED as u32 + u32::from(V6_ICMP);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    message.splice(2..4, sum.to_be_bytes());
    packet.extend(message);
    packet
}

/// Sums big-endian 16-bit words. One packet cannot overflow the result.
fn sum(bytes: impl Iterator<Item = u8>) -> u32 {
    let shifted = bytes.enumerate().map(|(at, byte)| match at % 2 {
        0 => u32::from(byte) << 8,
        _ => u32::from(byte),
    });
    shifted.sum()
}

fn v4(bytes: &[u8]) -> Option<IpAddr> {
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into())
}

fn v6(bytes: &[u8]) -> Option<IpAddr> {
    Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: [u8; 6] = [2, 0x42, 10, 0, 1, 5];
    const WANTED: [u8; 6] = [2, 0x42, 10, 0, 1, 6];

    fn request() -> Vec<u8> {
        let mut frame = vec![0xff; 6];
        frame.extend(ASKER);
        frame.extend([8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
        frame.extend(ASKER);
        frame.extend([10, 0, 1, 5, 0, 0, 0, 0, 0, 0, 10, 0, 1, 6]);
        frame
    }

    /// A solicitation as sent by Linux, from fd00:6::5 for fd00:6::6.
    fn solicited() -> Vec<u8> {
        let mut frame = vec![0x33, 0x33, 0xff, 0, 0, 6];
        frame.extend(ASKER);
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 32, 58, 255]);
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap().octets();
        frame.extend(ip("fd00:6::5"));
        frame.extend(ip("ff02::1:ff00:6"));
        frame.extend([135, 0, 0, 0, 0, 0, 0, 0]);
        frame.extend(ip("fd00:6::6"));
        frame.extend([1, 1]);
        frame.extend(ASKER);
        frame
    }

    fn question(frame: &[u8]) -> Question<'_> {
        match read(frame) {
            Some(Talk::Question(question)) => question,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn replies_to_an_arp_request() {
        let frame = request();
        let asked = question(&frame);
        assert_eq!(asked.wanted, IpAddr::from([10, 0, 1, 6]));
        let answer = asked.answer(WANTED);
        assert_eq!(answer[..6], ASKER);
        assert_eq!(answer[6..12], WANTED);
        assert_eq!(answer[20..22], ARP_REPLY);
        assert_eq!(answer[22..28], WANTED);
        assert_eq!(answer[28..32], [10, 0, 1, 6]);
        assert_eq!(answer[38..], [10, 0, 1, 5]);
        assert_eq!(read(&answer), Some(Talk::Other));
    }

    #[test]
    fn replies_to_a_neighbour_solicitation() {
        let frame = solicited();
        let asked = question(&frame);
        assert_eq!(asked.wanted, "fd00:6::6".parse::<IpAddr>().unwrap());
        let answer = asked.answer(WANTED);
        assert_eq!(answer.len(), ETHERNET + V6 + ADVERTISED);
        assert_eq!(read(&answer), Some(Talk::Other));
        // With a correct checksum, the one's complement sum is all ones.
        let whole = sum(answer[ETHERNET + 8..].iter().copied()) + 32 + 58;
        let whole = (whole & 0xffff) + (whole >> 16);
        assert_eq!((whole & 0xffff) + (whole >> 16), 0xffff);
        let mut doubting = solicited();
        doubting[ETHERNET + 8..ETHERNET + 24].fill(0);
        assert_eq!(read(&doubting), Some(Talk::Other), "has no address yet");
    }

    #[test]
    fn ignores_other_and_truncated_frames() {
        for whole in [request(), solicited()] {
            for end in 0..whole.len() {
                // A truncated frame that still parses must yield the same request.
                if let Some(Talk::Question(asked)) = read(&whole[..end]) {
                    assert_eq!(asked, question(&whole));
                }
            }
            let mut data = whole.clone();
            data[12..14].copy_from_slice(&[8, 0]);
            assert_eq!(read(&data), None);
        }
        let mut ping = solicited();
        ping[ETHERNET + V6] = 128;
        assert_eq!(read(&ping), None);
    }
}
