//! Adds, renews and removes a floating address.
//!
//! Invariants: it expires unless it is renewed. It has a full-length prefix and is deprecated, so
//! the kernel does not choose it as a source, and Avahi does not publish it for the host's name.

use super::fdb::octets;
use super::links::Links;
use super::netlink::{Attributes, Message, flag};
use skep_base::error::Result;
use skep_base::floating::{IFA_RT_PRIORITY, METRIC};
use std::net::IpAddr;

/// `valid_lft`, in seconds.
pub(crate) const LIFETIME_SECS: u32 = 6;
/// The index of `lo` in every network namespace.
pub(crate) const LOOPBACK: u32 = 1;
const IFA_FLAGS: u16 = 8;
/// `IFA_F_NODAD` and `IFA_F_NOPREFIXROUTE`.
const FLAGS: u32 = 0x2 | 0x200;

impl Links {
    pub(crate) fn renew_floating(&mut self, link: u32, address: IpAddr) -> Result<()> {
        self.send(&[message(
            libc::RTM_NEWADDR,
            flag::CREATE | flag::REPLACE,
            link,
            address,
        )])
    }

    pub(crate) fn remove_floating(&mut self, link: u32, address: IpAddr) -> Result<()> {
        self.send(&[message(libc::RTM_DELADDR, 0, link, address)])
    }
}

fn message(kind: u16, flags: u16, link: u32, address: IpAddr) -> Message {
    let (family, length) = match address {
        IpAddr::V4(_) => (libc::AF_INET, 32),
        IpAddr::V6(_) => (libc::AF_INET6, 128),
    };
    let lifetimes = [0, LIFETIME_SECS, 0, 0].map(u32::to_ne_bytes);
    let attributes = Attributes::default()
        .bytes(libc::IFA_LOCAL, &octets(address))
        .bytes(libc::IFA_ADDRESS, &octets(address))
        .bytes(libc::IFA_CACHEINFO, lifetimes.as_flattened())
        .bytes(IFA_FLAGS, &FLAGS.to_ne_bytes())
        .bytes(IFA_RT_PRIORITY, &METRIC.to_ne_bytes());
    // IPv4 borrows a global address of `lo` as the source on links that have none.
    let scope = match link {
        LOOPBACK => libc::RT_SCOPE_HOST,
        _ => libc::RT_SCOPE_UNIVERSE,
    };
    let mut payload = vec![family as u8, length, 0, scope];
    payload.extend(link.to_ne_bytes());
    payload.extend(attributes.into_bytes());
    Message {
        kind,
        flags,
        payload,
    }
}
