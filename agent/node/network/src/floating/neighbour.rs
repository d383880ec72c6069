//! Probes for an address, announces it and answers for it, by ARP (RFC 826, RFC 5227) or neighbour
//! discovery (RFC 4861).

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use skep_base::socket_options::{Field, accept_only, set_int};
use smol::Async;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::task::{Context, Poll};

/// The Ethernet type, and ARP's header for IPv4 over Ethernet up to the operation's low byte.
const ARP_HEADER: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The type and length of the options that hold the sender's and the target's MAC address.
const SOURCE_MAC: [u8; 2] = [1, 1];
const TARGET_MAC: [u8; 2] = [2, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
/// Neighbours send and accept only this hop limit, which shows that a packet has crossed no router.
const HOP_LIMIT: u8 = 255;
const HOP_LIMIT_OFFSET: i32 = libc::SKF_NET_OFF + 7;
/// The most packets that one call reads.
const READS_MAX: usize = 64;

/// A socket for one address on one link.
pub(super) struct NeighbourSocket {
    socket: Async<OwnedFd>,
    ip: IpAddr,
    pub(super) link: u32,
    pub(super) mac: [u8; 6],
}

/// A packet to send.
pub(super) enum Outgoing {
    /// An Ethernet frame.
    Arp(Vec<u8>),
    /// An ICMPv6 message, whose checksum the kernel fills in.
    Icmp { to: Ipv6Addr, message: Vec<u8> },
}

impl NeighbourSocket {
    pub(super) fn open(ip: IpAddr, link: u32, mac: [u8; 6]) -> io::Result<Self> {
        let (family, protocol) = match ip {
            IpAddr::V4(_) => (AddressFamily::PACKET, None),
            IpAddr::V6(_) => (AddressFamily::INET6, Some(ipproto::ICMPV6)),
        };
        let socket =
            rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        match ip {
            IpAddr::V4(_) => bind_to_arp(&socket, link)?,
            IpAddr::V6(ip) => join_discovery(&socket, link, ip)?,
        }
        Ok(Self {
            socket: Async::new(socket)?,
            ip,
            link,
            mac,
        })
    }

    /// Asks who has the address, and changes no cache entry for it.
    pub(super) fn probe(&self) -> io::Result<()> {
        self.send(match self.ip {
            IpAddr::V4(ip) => arp(self.mac, Ipv4Addr::UNSPECIFIED, ip, None),
            IpAddr::V6(ip) => icmp(self.mac, group_of(ip), [SOLICITATION, 0], ip, SOURCE_MAC),
        })
    }

    /// Points the neighbours' caches at this node.
    pub(super) fn announce(&self) -> io::Result<()> {
        self.send(announcement(self.ip, self.mac))
    }

    fn send(&self, packet: Outgoing) -> io::Result<()> {
        match packet {
            Outgoing::Arp(frame) => rustix::io::write(&self.socket, &frame)?,
            Outgoing::Icmp { to, message } => {
                let to = SocketAddrV6::new(to, 0, 0, self.link);
                rustix::net::sendto(&self.socket, &message, SendFlags::empty(), &to)?
            }
        };
        Ok(())
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_readable(context)
    }

    /// Returns a MAC address that has used the address, and whether that was an announcement.
    /// With `answers`, it replies to the requests that it reads meanwhile.
    pub(super) fn receive(&self, answers: bool) -> Option<([u8; 6], bool)> {
        let mut packet = [0; 64];
        for _ in 0..READS_MAX {
            let (length, _, from) =
                rustix::net::recvfrom(&self.socket, &mut packet[..], RecvFlags::empty()).ok()?;
            if let Some(user) = user_of(self.ip, &packet[..length]) {
                return Some(user);
            }
            let from = from.and_then(|address| SocketAddrV6::try_from(address).ok());
            let from = from.map(|address| *address.ip());
            if answers && let Some(reply) = reply_to(self.ip, self.mac, &packet[..length], from) {
                // If this fails, the requester retransmits.
                let _ = self.send(reply);
            }
        }
        None
    }
}

fn announcement(ip: IpAddr, mac: [u8; 6]) -> Outgoing {
    match ip {
        IpAddr::V4(ip) => arp(mac, ip, ip, None),
        IpAddr::V6(ip) => icmp(mac, ALL_NODES, [ADVERTISEMENT, OVERRIDE], ip, TARGET_MAC),
    }
}

/// Returns the reply to an ARP request or neighbour solicitation for `ip`. `from` is the source of a
/// solicitation.
pub(super) fn reply_to(
    ip: IpAddr,
    mac: [u8; 6],
    packet: &[u8],
    from: Option<Ipv6Addr>,
) -> Option<Outgoing> {
    let has = |at, bytes: &[u8]| has(packet, at, bytes);
    match ip {
        IpAddr::V4(ip)
            if has(12, &ARP_HEADER) && has(21, &[ARP_REQUEST]) && has(38, &ip.octets()) =>
        {
            let requester_ip = Ipv4Addr::from(field::<4>(packet, 28)?);
            Some(arp(mac, ip, requester_ip, field(packet, 22)))
        }
        IpAddr::V6(ip) if has(0, &[SOLICITATION, 0]) && has(8, &ip.octets()) => Some(match from? {
            // Duplicate address detection.
            Ipv6Addr::UNSPECIFIED => announcement(ip.into(), mac),
            to => icmp(
                mac,
                to,
                [ADVERTISEMENT, SOLICITED | OVERRIDE],
                ip,
                TARGET_MAC,
            ),
        }),
        _ => None,
    }
}

/// Builds a reply to `requester`, or a request to all.
fn arp(mac: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr, requester: Option<[u8; 6]>) -> Outgoing {
    let frame = [
        &requester.unwrap_or([0xff; 6])[..],
        &mac,
        &ARP_HEADER,
        &[requester.map_or(ARP_REQUEST, |_| ARP_REPLY)],
        &mac,
        &sender.octets(),
        &requester.unwrap_or_default(),
        &target.octets(),
    ];
    Outgoing::Arp(frame.concat())
}

fn icmp(
    mac: [u8; 6],
    to: Ipv6Addr,
    [kind, flags]: [u8; 2],
    ip: Ipv6Addr,
    option: [u8; 2],
) -> Outgoing {
    let header = [kind, 0, 0, 0, flags, 0, 0, 0];
    let message = [&header[..], &ip.octets(), &option, &mac].concat();
    Outgoing::Icmp { to, message }
}

fn has(packet: &[u8], at: usize, bytes: &[u8]) -> bool {
    packet.get(at..at + bytes.len()) == Some(bytes)
}

fn field<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

/// Returns the MAC address that uses `ip` in a packet, and whether the packet is an announcement.
pub(super) fn user_of(ip: IpAddr, packet: &[u8]) -> Option<([u8; 6], bool)> {
    let has = |at, bytes: &[u8]| has(packet, at, bytes);
    match ip {
        IpAddr::V4(ip) if has(12, &ARP_HEADER) && has(28, &ip.octets()) => {
            Some((field(packet, 22)?, has(38, &ip.octets())))
        }
        IpAddr::V6(ip)
            if has(0, &[ADVERTISEMENT]) && has(8, &ip.octets()) && has(24, &TARGET_MAC) =>
        {
            Some((field(packet, 26)?, packet.get(4)? & SOLICITED == 0))
        }
        _ => None,
    }
}

fn bind_to_arp(socket: &OwnedFd, link: u32) -> io::Result<()> {
    // SAFETY: zeros are a valid `sockaddr_ll`, which is passed with its size.
    let result = unsafe {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
            sll_ifindex: link.cast_signed(),
            ..std::mem::zeroed()
        };
        libc::bind(
            socket.as_raw_fd(),
            (&raw const address).cast(),
            size_of_val(&address) as _,
        )
    };
    (result == 0)
        .then_some(())
        .ok_or_else(io::Error::last_os_error)
}

/// Returns the solicited-node multicast group of `ip`.
fn group_of(ip: Ipv6Addr) -> Ipv6Addr {
    SOLICITED_NODES | Ipv6Addr::from_bits(ip.to_bits() & 0xff_ffff)
}

/// Makes `socket` receive the solicitations for `ip`, and nothing from beyond `link`.
fn join_discovery(socket: &OwnedFd, link: u32, ip: Ipv6Addr) -> io::Result<()> {
    let on_link = Field::Word(libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX, link);
    accept_only(socket, &[on_link, Field::Byte(HOP_LIMIT_OFFSET, HOP_LIMIT)])?;
    for option in [libc::IPV6_MULTICAST_HOPS, libc::IPV6_UNICAST_HOPS] {
        set_int(socket, libc::IPPROTO_IPV6, option, HOP_LIMIT.into())?;
    }
    sockopt::set_ipv6_multicast_loop(socket, false)?;
    Ok(sockopt::set_ipv6_add_membership(
        socket,
        &group_of(ip),
        link,
    )?)
}
