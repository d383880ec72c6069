//! Asks the network of one interface in Ethernet frames. That needs no address, so a board can tell
//! whether another profile would work while its own stays up.

use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use skep_base::socket_options::{Field, accept_only};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};
use std::{fs, io};

const ARP: u16 = 0x0806;
const IPV4: u16 = 0x0800;
const ETHERNET_HEADER_BYTES: usize = 14;
/// ARP's header for IPv4 over Ethernet, up to the low byte of the operation.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_TIMEOUT: Duration = Duration::from_secs(1);
/// A DHCP server may first ping the address that it wants to offer, for three seconds.
const DHCP_TIMEOUT: Duration = Duration::from_secs(3);
const DHCP_ATTEMPTS: u32 = 2;
/// The ports of a client and of a server.
const DHCP_PORTS: [u8; 4] = [0, 68, 0, 67];
/// The frames of UDP to a client's port. The socket would otherwise get all of the board's traffic.
const TO_DHCP_CLIENT: [Field; 3] = [Field::Byte(23, 17), Field::Byte(36, 0), Field::Byte(37, 68)];
const DHCP_COOKIE: [u8; 4] = [99, 130, 83, 99];
const DHCP_COOKIE_OFFSET: usize = 236;
/// Some servers ignore a shorter message.
const DHCP_BYTES: usize = 300;
const OPTION_ROUTER: u8 = 3;

/// What a DHCP server would give the board. Asking takes no lease.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) address: Ipv4Addr,
    pub(crate) router: Ipv4Addr,
}

struct Wire {
    socket: OwnedFd,
    mac: Vec<u8>,
    protocol: u16,
}

pub(crate) fn attribute(device: &str, name: &str) -> io::Result<String> {
    let text = fs::read_to_string(format!("/sys/class/net/{device}/{name}"))?;
    Ok(text.trim().to_owned())
}

impl Wire {
    fn open(device: &str, protocol: u16) -> io::Result<Self> {
        let index = attribute(device, "ifindex")?
            .parse()
            .map_err(io::Error::other)?;
        let address = attribute(device, "address")?;
        let mac: Vec<_> = address
            .split(':')
            .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect();
        if mac.len() != 6 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let socket = rustix::net::socket_with(
            AddressFamily::PACKET,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            None,
        )?;
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(ARP_TIMEOUT / 4))?;
        sockopt::set_socket_timeout(&socket, Timeout::Send, Some(ARP_TIMEOUT))?;
        // SAFETY: zeros are a valid `sockaddr_ll`, which is passed with its size.
        let result = unsafe {
            let address = libc::sockaddr_ll {
                sll_family: libc::AF_PACKET as u16,
                sll_protocol: protocol.to_be(),
                sll_ifindex: index,
                ..std::mem::zeroed()
            };
            libc::bind(
                socket.as_raw_fd(),
                (&raw const address).cast(),
                size_of_val(&address) as _,
            )
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self {
            socket,
            mac,
            protocol,
        })
    }

    /// Broadcasts `packet`, and returns the first that `read` makes of the packets that follow.
    fn exchange<T>(
        &self,
        packet: &[u8],
        attempts: u32,
        timeout: Duration,
        mut read: impl FnMut(&[u8]) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let frame = [
            &[0xff; 6][..],
            &self.mac,
            &self.protocol.to_be_bytes(),
            packet,
        ]
        .concat();
        let mut buffer = [0; 1536];
        for _ in 0..attempts {
            rustix::io::write(&self.socket, &frame)?;
            let deadline = Instant::now() + timeout;
            while Instant::now() < deadline {
                let length = rustix::io::read(&self.socket, &mut buffer[..]).unwrap_or(0);
                if let Some(found) = buffer
                    .get(ETHERNET_HEADER_BYTES..length)
                    .and_then(&mut read)
                {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }
}

/// Returns whether `target` responds to ARP within as many seconds as `attempts`.
pub(crate) fn ask(
    device: &str,
    sender: Ipv4Addr,
    target: Ipv4Addr,
    attempts: u32,
) -> io::Result<bool> {
    let wire = Wire::open(device, ARP)?;
    let request = [
        &ARP_HEADER[..],
        &[1],
        &wire.mac,
        &sender.octets(),
        &[0; 6],
        &target.octets(),
    ];
    let read = |packet: &[u8]| {
        (packet.starts_with(&ARP_HEADER) && address_at(packet, 14)? == target).then_some(())
    };
    Ok(wire
        .exchange(&request.concat(), attempts, ARP_TIMEOUT, read)?
        .is_some())
}

pub(crate) fn offer(device: &str) -> io::Result<Option<Offer>> {
    let wire = Wire::open(device, IPV4)?;
    accept_only(&wire.socket, &TO_DHCP_CLIENT)?;
    let id = std::time::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .subsec_nanos()
        .to_be_bytes();
    let read = |packet: &[u8]| read_offer(packet, id, &wire.mac);
    wire.exchange(&discovery(id, &wire.mac), DHCP_ATTEMPTS, DHCP_TIMEOUT, read)
}

fn address_at(bytes: &[u8], offset: usize) -> Option<Ipv4Addr> {
    Some(Ipv4Addr::from(*bytes.get(offset..)?.first_chunk::<4>()?))
}

/// Returns the IP packet of a DHCPDISCOVER (RFC 2131) that asks for a router, and for a broadcast.
fn discovery(id: [u8; 4], mac: &[u8]) -> Vec<u8> {
    let mut message = [&[1, 1, 6, 0][..], &id, &[0, 0, 0x80, 0], &[0; 16], mac].concat();
    message.resize(DHCP_COOKIE_OFFSET, 0);
    message.extend(DHCP_COOKIE);
    // NetworkManager names itself so too, and a server then offers the board's own lease.
    message.extend(
        [
            &[53, 1, 1, 61, 7, 1][..],
            mac,
            &[55, 2, 1, OPTION_ROUTER, 255],
        ]
        .concat(),
    );
    message.resize(DHCP_BYTES, 0);
    let udp = [
        &DHCP_PORTS[..],
        &(DHCP_BYTES as u16 + 8).to_be_bytes(),
        &[0, 0],
    ]
    .concat();
    let length = (DHCP_BYTES as u16 + 28).to_be_bytes();
    let mut ip = [
        &[0x45, 0][..],
        &length,
        &[0, 0, 0, 0, 64, 17],
        &[0; 6],
        &[0xff; 4],
    ]
    .concat();
    let sum: u32 = ip
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]))
        .sum();
    ip[10..12].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    [ip, udp, message].concat()
}

fn read_offer(packet: &[u8], id: [u8; 4], mac: &[u8]) -> Option<Offer> {
    let message = packet.get(usize::from(packet.first()? & 0x0f) * 4 + 8..)?;
    if *message.first()? != 2 || message.get(4..8)? != id || message.get(28..34)? != mac {
        return None;
    }
    let mut options = message
        .get(DHCP_COOKIE_OFFSET..)?
        .strip_prefix(&DHCP_COOKIE)?;
    loop {
        options = match options {
            [0, rest @ ..] => rest,
            [OPTION_ROUTER, _, rest @ ..] => {
                return Some(Offer {
                    address: address_at(message, 16)?,
                    router: address_at(rest, 0)?,
                });
            }
            [..=254, length, rest @ ..] => rest.get(usize::from(*length)..)?,
            _ => return None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_offer_for_this_board_is_read() {
        let mac = [2, 0, 0, 0, 0, 1];
        let mut packet = discovery([7; 4], &mac);
        assert_eq!(packet[10..12], [0x79, 0xa6]);
        assert_eq!(read_offer(&packet, [7; 4], &mac), None);
        packet[28] = 2;
        packet[44..48].copy_from_slice(&[10, 0, 0, 9]);
        assert_eq!(read_offer(&packet, [7; 4], &mac), None);
        packet.truncate(28 + DHCP_COOKIE_OFFSET + 4);
        packet.extend([53, 1, 2, 0, OPTION_ROUTER, 4, 10, 0, 0, 1]);
        let offer = Offer {
            address: Ipv4Addr::new(10, 0, 0, 9),
            router: Ipv4Addr::new(10, 0, 0, 1),
        };
        assert_eq!(read_offer(&packet, [7; 4], &mac), Some(offer));
        assert_eq!(read_offer(&packet, [8; 4], &mac), None);
        assert!(
            (0..packet.len()).all(|length| read_offer(&packet[..length], [7; 4], &mac).is_none())
        );
    }
}
