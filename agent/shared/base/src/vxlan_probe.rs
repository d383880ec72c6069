//! Tests whether VXLAN packets pass between two nodes, each of which runs one [`Probe`].
//!
//! A probe has VNI 0, which no network uses. A raw socket sees it after the firewall has let it in,
//! whether or not a VXLAN device has the port. As in VXLAN, no packet is a reply to another, so a
//! stateful firewall judges each direction by itself.

use crate::socket_options::{Field, accept_only};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;

const VXLAN_HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, 0];
/// The offset of the nonce from the start of the UDP header.
const NONCE_OFFSET: i32 = 16;
const IPV4_HEADER_BYTES: i32 = 20;
/// Maximum number of packets that one look reads. Some may have come before the filter.
const READS_MAX: usize = 256;

/// One end of a test. It sends its nonce, and expects the nonce's complement.
pub struct Probe {
    sender: UdpSocket,
    receiver: OwnedFd,
    to: SocketAddr,
    nonce: u32,
}

impl Probe {
    /// `from` and `to` are the two tunnel endpoints.
    pub fn open(from: IpAddr, to: SocketAddr, nonce: u32) -> io::Result<Self> {
        // Only an IPv4 raw socket gets the IP header.
        let (family, any, header): (_, IpAddr, _) = match to {
            SocketAddr::V4(_) => (
                AddressFamily::INET,
                Ipv4Addr::UNSPECIFIED.into(),
                IPV4_HEADER_BYTES,
            ),
            SocketAddr::V6(_) => (AddressFamily::INET6, Ipv6Addr::UNSPECIFIED.into(), 0),
        };
        // `from` is not local if a router forwards it.
        let sender = UdpSocket::bind((from, 0)).or_else(|_| UdpSocket::bind((any, 0)))?;
        sender.set_nonblocking(true)?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let receiver =
            rustix::net::socket_with(family, SocketType::RAW, flags, Some(ipproto::UDP))?;
        // Other traffic must not fill the socket.
        accept_only(&receiver, &[Field::Word(header + NONCE_OFFSET, !nonce)])?;
        Ok(Self {
            sender,
            receiver,
            to,
            nonce,
        })
    }

    /// Sends one packet. If that fails, the other end reports that none arrived.
    pub fn send(&self) {
        let _ = self.sender.send_to(&payload(self.nonce), self.to);
    }

    /// Returns whether a packet of the other end is waiting, and takes it.
    pub fn receive(&self) -> bool {
        let mut packet = [0_u8; 64];
        let expected = payload(!self.nonce);
        let matches = (0..READS_MAX).map_while(|_| {
            let length = rustix::io::read(&self.receiver, &mut packet).ok()?;
            Some(packet[..length].ends_with(&expected))
        });
        matches.into_iter().any(|is_match| is_match)
    }
}

fn payload(nonce: u32) -> Vec<u8> {
    [&VXLAN_HEADER[..], &nonce.to_be_bytes()].concat()
}
