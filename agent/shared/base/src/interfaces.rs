//! The addresses of the host's interfaces, which come and go while the agent runs.

use crate::floating;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use smol::{Async, Timer};
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Maximum number of addresses to list. A node with more has a bridge per container.
const ADDRESSES_MAX: usize = 4096;
/// Maximum number of queued notifications that count as one change.
const BATCH_MAX: usize = 64;
/// The backlog that the standard library uses.
const BACKLOG: i32 = 128;
/// How often a change is assumed if the kernel cannot report them.
const FALLBACK_INTERVAL: Duration = Duration::from_secs(5);

/// An address of one of the host's interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub interface: String,
    pub ip: IpAddr,
    pub netmask: IpAddr,
}

impl HostAddress {
    /// Returns whether `other` is in this address's subnet.
    pub fn is_neighbour(&self, other: IpAddr) -> bool {
        match (self.ip, self.netmask, other) {
            (IpAddr::V4(own), IpAddr::V4(mask), IpAddr::V4(other)) => own & mask == other & mask,
            (IpAddr::V6(own), IpAddr::V6(mask), IpAddr::V6(other)) => own & mask == other & mask,
            _ => false,
        }
    }
}

/// Returns whether `ip` is in 169.254.0.0/16, where a host takes an address without DHCP.
pub fn is_self_assigned(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if ip.is_link_local())
}

/// Lists the host's addresses, except IPv6 link-local ones and services' floating ones.
pub fn addresses() -> Vec<HostAddress> {
    let mut addrs = Vec::new();
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: `list` is valid for the call to write a pointer to.
    if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
        return addrs;
    }
    let mut next = list;
    while !next.is_null() && addrs.len() < ADDRESSES_MAX {
        // SAFETY: the list's entries are valid until it is freed below, and `next` is one of them.
        let entry = unsafe { &*next };
        next = entry.ifa_next;
        // SAFETY: `getifaddrs` sets both to null or to a complete socket address.
        let (ip, netmask) = unsafe { (read_ip(entry.ifa_addr), read_ip(entry.ifa_netmask)) };
        let Some(ip) = ip else {
            continue;
        };
        let Some(netmask) = netmask else {
            continue;
        };
        if entry.ifa_name.is_null() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            continue;
        }
        // SAFETY: the name is not null, is NUL-terminated, and is valid until the list is freed.
        let name = unsafe { CStr::from_ptr(entry.ifa_name) };
        let interface = name.to_string_lossy().into_owned();
        addrs.push(HostAddress {
            interface,
            ip,
            netmask,
        });
    }
    // SAFETY: `list` came from `getifaddrs`, and no reference into it remains.
    unsafe { libc::freeifaddrs(list) };
    let full: [IpAddr; 2] = [[0xff_u8; 4].into(), [0xff_u8; 16].into()];
    let may_float = |it: &HostAddress| full.contains(&it.netmask) && !it.ip.is_loopback();
    if addrs.iter().any(may_float) {
        let floating = floating::addresses();
        addrs.retain(|it| !may_float(it) || !floating.contains(&it.ip));
    }
    addrs
}

/// # Safety
/// `address` is null, or points to a complete socket address of the family in its first field.
unsafe fn read_ip(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: as the caller guarantees.
    unsafe {
        match i32::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let address = address.cast::<libc::sockaddr_in>().read_unaligned();
                Some(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into())
            }
            libc::AF_INET6 => {
                let address = address.cast::<libc::sockaddr_in6>().read_unaligned();
                Some(address.sin6_addr.s6_addr.into())
            }
            _ => None,
        }
    }
}

/// Listens at `address`, also if the host gets it only later. `flag` names its origin for the log.
pub fn listen_tcp(flag: &str, address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
        bound => return bound,
    }
    log::warn!(
        "{flag} {address}: this host lacks that address, and will answer there once it has it"
    );
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // It applies to IPv6 too.
    sockopt::set_ip_freebind(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// A subscription to the addresses that the host gains and loses.
pub struct AddressChanges {
    socket: Option<Async<OwnedFd>>,
}

impl AddressChanges {
    pub fn subscribe() -> Self {
        let open = || -> io::Result<_> {
            let family = AddressFamily::NETLINK;
            let flags = SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(family, SocketType::RAW, flags, None)?;
            let groups = libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
            rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups.cast_unsigned()))?;
            Async::new(socket)
        };
        let socket =
            open().inspect_err(|e| log::warn!("polling for address changes: netlink: {e}"));
        Self {
            socket: socket.ok(),
        }
    }

    /// Waits for a change since the last call that completed.
    pub async fn next(&self) {
        let Some(socket) = &self.socket else {
            Timer::after(FALLBACK_INTERVAL).await;
            return;
        };
        let discard = |fd: &OwnedFd| -> io::Result<_> {
            let mut message = [0; floating::NOTIFICATION_BYTES];
            rustix::io::read(fd, &mut message)?;
            Ok(floating::address_in(&message))
        };
        // An error means that the queue overflowed, which is a change too.
        while let Ok(Some(_floating)) = socket.read_with(discard).await {}
        let _ = (0..BATCH_MAX).try_for_each(|_| discard(socket.get_ref()).map(drop));
    }
}
