//! Probes for an address and announces it, by ARP (RFC 5227) or neighbour discovery (RFC 4861).
//! The kernel answers the clients' own requests.

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use smol::Async;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::task::{Context, Poll};

/// The Ethernet type, and ARP's header for IPv4 over Ethernet up to the operation's low byte.
const ARP_HEADER: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The type and length of the options that hold the sender's and the target's MAC address.
const SOURCE_MAC: [u8; 2] = [1, 1];
const TARGET_MAC: [u8; 2] = [2, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
/// The most packets that one call reads.
const READS_MAX: usize = 64;

/// A socket for one address on one link.
pub(super) struct NeighbourSocket {
    socket: Async<OwnedFd>,
    ip: IpAddr,
    pub(super) link: u32,
    pub(super) mac: [u8; 6],
}

impl NeighbourSocket {
    pub(super) fn open(ip: IpAddr, link: u32, mac: [u8; 6]) -> io::Result<Self> {
        let (family, protocol) = match ip {
            IpAddr::V4(_) => (AddressFamily::PACKET, None),
            IpAddr::V6(_) => (AddressFamily::INET6, Some(ipproto::ICMPV6)),
        };
        let socket =
            rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        if ip.is_ipv4() {
            bind_to_arp(&socket, link)?;
        } else {
            set_hop_limit(&socket)?;
            sockopt::set_ipv6_multicast_loop(&socket, false)?;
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
        match self.ip {
            IpAddr::V4(ip) => self.send_arp(Ipv4Addr::UNSPECIFIED, ip),
            IpAddr::V6(ip) => {
                let group = SOLICITED_NODES | Ipv6Addr::from_bits(ip.to_bits() & 0xff_ffff);
                self.send_icmp(group, [SOLICITATION, 0], ip, SOURCE_MAC)
            }
        }
    }

    /// Points the neighbours' caches at this node.
    pub(super) fn announce(&self) -> io::Result<()> {
        match self.ip {
            IpAddr::V4(ip) => self.send_arp(ip, ip),
            IpAddr::V6(ip) => self.send_icmp(ALL_NODES, [ADVERTISEMENT, OVERRIDE], ip, TARGET_MAC),
        }
    }

    fn send_arp(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let (mac, sender, target) = (&self.mac[..], sender.octets(), target.octets());
        let frame = [
            &[0xff; 6],
            mac,
            &ARP_HEADER,
            &[ARP_REQUEST],
            mac,
            &sender,
            &[0; 6],
            &target,
        ];
        rustix::io::write(&self.socket, &frame.concat())?;
        Ok(())
    }

    fn send_icmp(
        &self,
        group: Ipv6Addr,
        [kind, flags]: [u8; 2],
        ip: Ipv6Addr,
        option: [u8; 2],
    ) -> io::Result<()> {
        let packet = [
            &[kind, 0, 0, 0, flags, 0, 0, 0][..],
            &ip.octets(),
            &option,
            &self.mac,
        ]
        .concat();
        let to = SocketAddrV6::new(group, 0, 0, self.link);
        rustix::net::sendto(&self.socket, &packet, SendFlags::empty(), &to)?;
        Ok(())
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_readable(context)
    }

    /// Returns a MAC address that has used the address, and whether that was an announcement.
    pub(super) fn receive(&self) -> Option<([u8; 6], bool)> {
        let mut packet = [0; 64];
        for _ in 0..READS_MAX {
            let length = rustix::io::read(&self.socket, &mut packet).ok()?;
            if let Some(user) = user_of(self.ip, &packet[..length]) {
                return Some(user);
            }
        }
        None
    }
}

fn user_of(ip: IpAddr, packet: &[u8]) -> Option<([u8; 6], bool)> {
    let has = |at: usize, bytes: &[u8]| packet.get(at..at + bytes.len()) == Some(bytes);
    let mac = |at: usize| packet.get(at..)?.first_chunk().copied();
    match ip {
        IpAddr::V4(ip) if has(12, &ARP_HEADER) && has(28, &ip.octets()) => {
            Some((mac(22)?, has(38, &ip.octets())))
        }
        IpAddr::V6(ip)
            if has(0, &[ADVERTISEMENT]) && has(8, &ip.octets()) && has(24, &TARGET_MAC) =>
        {
            Some((mac(26)?, packet.get(4)? & SOLICITED == 0))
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

/// Neighbours accept only 255, which shows that a packet has crossed no router.
fn set_hop_limit(socket: &OwnedFd) -> io::Result<()> {
    let (hops, option): (libc::c_int, _) = (255, libc::IPV6_MULTICAST_HOPS);
    // SAFETY: an int option of an open socket, passed with its size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IPV6,
            option,
            (&raw const hops).cast(),
            size_of_val(&hops) as _,
        )
    };
    (result == 0)
        .then_some(())
        .ok_or_else(io::Error::last_os_error)
}
