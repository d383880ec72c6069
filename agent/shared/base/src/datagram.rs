//! UDP on a wildcard socket with `IP_PKTINFO`: where a datagram arrived, and replies from there.

use rustix::net::SocketAddrAny;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

/// Room for one control message, with its alignment.
type Control = [u64; 8];

/// The two ends of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    pub from: SocketAddr,
    /// Its destination. Unspecified without [`report_arrivals`].
    pub to: IpAddr,
    pub interface: u32,
}

/// Makes [`receive`] report each datagram's destination and interface.
pub fn report_arrivals(socket: &UdpSocket) -> io::Result<()> {
    let (level, option) = match socket.local_addr()? {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    };
    crate::socket_options::set_int(socket, level, option, 1)
}

pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Arrival)> {
    let mut data = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    let mut control = Control::default();
    // SAFETY: zeros are valid for both structs, and the header points to live buffers of the stated
    // sizes. The kernel fills in the address, and a control message of the type that it names.
    unsafe {
        let mut name: libc::sockaddr_storage = std::mem::zeroed();
        let mut header: libc::msghdr = std::mem::zeroed();
        header.msg_name = (&raw mut name).cast();
        header.msg_namelen = size_of_val(&name) as _;
        header.msg_iov = &raw mut data;
        header.msg_iovlen = 1;
        header.msg_control = (&raw mut control).cast();
        header.msg_controllen = size_of::<Control>() as _;
        let length = checked(libc::recvmsg(socket.as_raw_fd(), &raw mut header, 0))?;
        if header.msg_namelen == 0 {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let from = SocketAddrAny::read((&raw const name).cast(), header.msg_namelen).try_into()?;
        let first = libc::CMSG_FIRSTHDR(&raw const header);
        let (to, interface): (IpAddr, u32) =
            match first.as_ref().map(|it| (it.cmsg_level, it.cmsg_type)) {
                Some((libc::IPPROTO_IPV6, libc::IPV6_PKTINFO)) => {
                    let info = libc::CMSG_DATA(first)
                        .cast::<libc::in6_pktinfo>()
                        .read_unaligned();
                    (info.ipi6_addr.s6_addr.into(), info.ipi6_ifindex)
                }
                Some((libc::IPPROTO_IP, libc::IP_PKTINFO)) => {
                    let info = libc::CMSG_DATA(first)
                        .cast::<libc::in_pktinfo>()
                        .read_unaligned();
                    (
                        info.ipi_addr.s_addr.to_ne_bytes().into(),
                        info.ipi_ifindex as u32,
                    )
                }
                _ => (Ipv4Addr::UNSPECIFIED.into(), 0),
            };
        Ok((
            length,
            Arrival {
                from,
                to,
                interface,
            },
        ))
    }
}

/// Answers a datagram. On an IPv6 socket, the source is the unicast address that it was sent to.
pub fn reply(socket: &UdpSocket, bytes: &[u8], arrival: &Arrival) -> io::Result<usize> {
    let source = match arrival.to {
        IpAddr::V6(ip) if !ip.to_canonical().is_multicast() => ip,
        _ => return socket.send_to(bytes, arrival.from),
    };
    let info = libc::in6_pktinfo {
        ipi6_addr: libc::in6_addr {
            s6_addr: source.octets(),
        },
        ipi6_ifindex: if source.is_unicast_link_local() {
            arrival.interface
        } else {
            0
        },
    };
    let mut data = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    let mut name = SocketAddrAny::from(arrival.from);
    let mut control = Control::default();
    // SAFETY: zeros are a valid header. It points to live buffers of the stated sizes, which the
    // kernel only reads, and `control` has room for the message.
    unsafe {
        let mut header: libc::msghdr = std::mem::zeroed();
        let size = size_of_val(&info) as u32;
        header.msg_namelen = name.addr_len();
        header.msg_name = name.as_mut_ptr().cast();
        header.msg_iov = &raw mut data;
        header.msg_iovlen = 1;
        header.msg_control = (&raw mut control).cast();
        header.msg_controllen = libc::CMSG_SPACE(size) as _;
        let first = libc::CMSG_FIRSTHDR(&raw const header);
        (*first).cmsg_level = libc::IPPROTO_IPV6;
        (*first).cmsg_type = libc::IPV6_PKTINFO;
        (*first).cmsg_len = libc::CMSG_LEN(size) as _;
        libc::CMSG_DATA(first)
            .cast::<libc::in6_pktinfo>()
            .write_unaligned(info);
        checked(libc::sendmsg(socket.as_raw_fd(), &raw const header, 0))
    }
}

fn checked(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
