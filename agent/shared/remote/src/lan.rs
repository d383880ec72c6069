//! Asks the LAN for managers, on every interface.
//!
//! The queries come from a free port (RFC 6762, 5.1), so the host's own mDNS responder is not in the
//! way. Managers answer to that port, and also to the group for hosts with a strict firewall.

use crate::mdns::{ANY_MANAGER, build_query, parse_response};
use crate::socket;
use rustix::net::{AddressFamily, SocketType, sockopt};
use skep_base::mdns::PACKET_MAX;
use smol::Async;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};

const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);

type Socket = Option<Async<UdpSocket>>;

/// Each socket is missing if the system refuses it, as Windows does with `group`.
pub(crate) struct Lan {
    v4: Socket,
    v6: Socket,
    group: Socket,
}

impl Lan {
    pub(crate) fn open() -> Self {
        Self {
            v4: socket::bind(true).ok(),
            v6: socket::bind(false).ok(),
            group: bind_group().ok(),
        }
    }

    /// Sends the query once. Returns false if no interface took it.
    pub(crate) fn ask(&self) -> bool {
        let query = build_query(ANY_MANAGER, 0).unwrap_or_default();
        let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        interfaces.retain(|interface| !interface.is_loopback());
        let sent = interfaces
            .iter()
            .filter_map(|interface| self.send(&query, interface));
        sent.count() > 0
    }

    fn send(&self, query: &[u8], interface: &if_addrs::Interface) -> Option<usize> {
        let IpAddr::V4(ip) = interface.ip() else {
            let socket = self.v6.as_ref()?.get_ref();
            let index = interface.index?;
            let _ = sockopt::set_ipv6_multicast_if(socket, index);
            let group = SocketAddrV6::new(GROUP_V6, GROUP.port(), 0, index);
            return socket.send_to(query, group).ok();
        };
        if let Some(group) = &self.group {
            let _ = group.get_ref().join_multicast_v4(GROUP.ip(), &ip);
        }
        let socket = self.v4.as_ref()?.get_ref();
        sockopt::set_ip_multicast_if(socket, &ip).ok()?;
        socket.send_to(query, GROUP).ok()
    }

    /// Returns the next address that claims to be a manager's.
    pub(crate) async fn next(&self) -> SocketAddr {
        use smol::future::race;
        race(
            receive(&self.v4),
            race(receive(&self.v6), receive(&self.group)),
        )
        .await
    }
}

/// Binds the group's address, so that this socket takes no packet that is meant for the responder.
fn bind_group() -> io::Result<Async<UdpSocket>> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &GROUP)?;
    // A child process does not inherit the copy.
    Async::new(UdpSocket::from(socket).try_clone()?)
}

async fn receive(socket: &Socket) -> SocketAddr {
    let mut bytes = [0; PACKET_MAX];
    while let Some(socket) = socket
        && let Ok((length, from)) = socket.recv_from(&mut bytes).await
    {
        if let Some((_, addr)) = parse_response(&bytes[..length], ANY_MANAGER, from.ip()).pop() {
            return addr;
        }
        smol::future::yield_now().await;
    }
    std::future::pending().await
}
