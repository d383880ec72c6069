//! Tells a service's floating address from the host's own, also one that an earlier agent added.

use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use std::net::IpAddr;

/// The route metric that marks a floating address. It has no route that would use it.
pub const METRIC: u32 = 2377;
/// The attribute of an address that holds its metric.
pub const IFA_RT_PRIORITY: u16 = 9;
/// Enough for a notification about one address.
pub const NOTIFICATION_BYTES: usize = 256;
/// The size of `nlmsghdr` and `ifaddrmsg`.
const HEADERS_BYTES: usize = 24;
/// The kernel fits the parts of a dump into this size.
const DUMP_BYTES: usize = 8192;

/// Lists the floating addresses that are in the kernel.
pub fn addresses() -> Vec<IpAddr> {
    let mut request = (HEADERS_BYTES as u32).to_ne_bytes().to_vec();
    request.extend(libc::RTM_GETADDR.to_ne_bytes());
    request.extend(((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    request.resize(HEADERS_BYTES, 0);
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    );
    let Some(socket) = socket
        .ok()
        .filter(|it| rustix::io::write(it, &request).is_ok())
    else {
        return Vec::new();
    };
    let mut found = Vec::new();
    let mut buffer = vec![0; DUMP_BYTES];
    while let Ok((length @ 1.., _)) =
        rustix::net::recv(&socket, &mut buffer[..], RecvFlags::DONTWAIT)
    {
        let mut rest = &buffer[..length];
        while let Some(length) = rest
            .first_chunk()
            .map(|it| u32::from_ne_bytes(*it) as usize)
            && let Some((message, next)) = rest.split_at_checked(length.max(HEADERS_BYTES))
        {
            found.extend(address_in(message));
            rest = next;
        }
    }
    found
}

/// Returns the floating address that a netlink message is about.
pub fn address_in(message: &[u8]) -> Option<IpAddr> {
    attribute(message, IFA_RT_PRIORITY).filter(|it| **it == METRIC.to_ne_bytes())?;
    let octets = attribute(message, libc::IFA_ADDRESS)?;
    // The prefix length follows `nlmsghdr` and the family.
    match message.get(17)? {
        32 => <[u8; 4]>::try_from(octets).ok().map(IpAddr::from),
        128 => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
        _ => None,
    }
}

/// Returns whether a notification only extends the lifetime of a floating address.
pub fn is_renewal(message: &[u8]) -> bool {
    // `ifa_cacheinfo` ends with the times of creation and of the last update.
    let is_updated = |times: &[u8]| times.get(8..12) != times.get(12..16);
    address_in(message).is_some()
        && message.get(4..6) == Some(&libc::RTM_NEWADDR.to_ne_bytes())
        && attribute(message, libc::IFA_CACHEINFO).is_some_and(is_updated)
}

fn attribute(message: &[u8], kind: u16) -> Option<&[u8]> {
    let mut rest = message.get(HEADERS_BYTES..)?;
    loop {
        let [a, b, c, d] = *rest.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes([c, d]) == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}
