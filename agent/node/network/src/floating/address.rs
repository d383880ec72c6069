//! Performs the duty for one floating address.
//!
//! Invariant: the address is never on a wired uplink. NetworkManager treats a disconnected interface
//! that has any address as externally configured, and does not restart DHCP on it. It does not do
//! that on Wi-Fi, where a Pi's firmware replies to ARP only for the interface's own addresses.

use super::neighbour::NeighbourSocket;
use super::uplinks::Uplink;
use crate::kernel::floating::{LIFETIME_SECS, LOOPBACK};
use crate::kernel::links::Links;
use skep_base::error::Result;
use skep_control::floating::{Duty, Link};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Interval of probes, announcements and renewals.
const TICK: Duration = Duration::from_secs(1);
/// A series lasts until the previous holder's address has expired.
const ANNOUNCEMENTS: u32 = LIFETIME_SECS + 2;
/// A holder probes once in this many ticks, to find a machine that took the address silently.
const CHECK_TICKS: u64 = 10;

pub(super) struct Address {
    ip: IpAddr,
    /// The interface that gets the address.
    link: u32,
    pub(super) socket: NeighbourSocket,
    pub(super) due: Instant,
    /// The current series of announcements. `None` while the address is not in the kernel.
    series: Option<u32>,
    announcements_left: u32,
    ticks: u64,
}

impl Address {
    pub(super) fn open(ip: IpAddr, uplink: &Uplink, now: Instant) -> Result<Self> {
        let socket = NeighbourSocket::open(ip, uplink.index, uplink.mac)?;
        Ok(Self {
            ip,
            link: match uplink.kind {
                Link::Wireless => uplink.index,
                _ => LOOPBACK,
            },
            socket,
            due: now,
            series: None,
            announcements_left: 0,
            ticks: 0,
        })
    }

    pub(super) fn perform(&mut self, links: &mut Links, duty: Duty, now: Instant) -> Result<()> {
        let Duty::Hold { series, is_split } = duty else {
            self.release(links);
            if self.tick(now) {
                self.socket.probe()?;
            }
            return Ok(());
        };
        if self.series.replace(series) != Some(series) {
            self.announcements_left = if series == 0 { 0 } else { ANNOUNCEMENTS };
            self.due = now;
            self.ticks = 0;
        }
        if !self.tick(now) {
            return Ok(());
        }
        links.renew_floating(self.link, self.ip)?;
        // A stalled link refuses packets, which is no reason to give the address up.
        if (self.announcements_left > 0 || is_split && series > 0) && self.socket.announce().is_ok()
        {
            self.announcements_left = self.announcements_left.saturating_sub(1);
        }
        if self.ticks.is_multiple_of(CHECK_TICKS) {
            let _ = self.socket.probe();
        }
        Ok(())
    }

    /// Returns whether the agent must answer the neighbours' requests. For an address of another
    /// interface the kernel answers no solicitation, and with `arp_ignore` no ARP request.
    pub(super) fn needs_answers(&self) -> bool {
        self.series.is_some() && self.link != self.socket.link
    }

    fn tick(&mut self, now: Instant) -> bool {
        let is_due = self.due <= now;
        if is_due {
            self.due = now + TICK;
            self.ticks += 1;
        }
        is_due
    }

    pub(super) fn release(&mut self, links: &mut Links) {
        if self.series.take().is_some()
            && let Err(error) = links.remove_floating(self.link, self.ip)
        {
            log::debug!(
                "network: {} is gone already, or will expire: {error}",
                self.ip
            );
        }
    }
}
