//! The node's Ethernet and Wi-Fi interfaces, and which of them carries an address.

use crate::kernel::links::LinkSnapshot;
use ipnet::IpNet;
use skep_base::interfaces::is_self_assigned;
use skep_base::wifi;
use skep_control::floating::Link;
use std::net::IpAddr;

/// Each adds to the node's gossip record.
const UPLINKS_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Uplink {
    pub(super) index: u32,
    pub(super) mac: [u8; 6],
    pub(super) kind: Link,
    /// The node's own addresses, the preferred one first. Empty while the link is down.
    pub(super) addresses: Vec<IpNet>,
}

impl Uplink {
    pub(super) fn own_address(&self) -> Option<IpAddr> {
        self.addresses.first().map(IpNet::addr)
    }
}

/// Lists the uplinks, wired ones first.
pub(super) fn list(snapshot: &LinkSnapshot, floating: &[IpAddr]) -> Vec<Uplink> {
    let mut all = Vec::new();
    for link in &snapshot.links {
        let is_dockers = link.name.starts_with("docker")
            || link.name.starts_with("br-") && link.name.len() == 15;
        if link.mac == [0; 6] || link.owner().is_some() || link.controller.is_some() || is_dockers {
            continue;
        }
        let is_wireless = wifi::is_wireless(&link.name);
        // Wi-Fi loses its carrier when it roams. After a real loss, the lease goes too.
        let is_up = link.has_carrier || is_wireless && link.is_up;
        let is_own = |it: &IpNet| match it.addr() {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => it.prefix_len() < it.max_prefix_len() || !floating.contains(&ip),
        };
        let on_link = snapshot
            .addresses
            .iter()
            .filter(|it| is_up && it.0 == link.index);
        let mut addresses: Vec<IpNet> = on_link.map(|it| it.1).filter(is_own).collect();
        addresses.sort_by_key(|it| (it.addr().is_ipv6(), is_self_assigned(it.addr())));
        let kind = if is_wireless {
            Link::Wireless
        } else {
            Link::Wired
        };
        all.push(Uplink {
            index: link.index,
            mac: link.mac,
            kind,
            addresses,
        });
    }
    all.sort_by_key(|it| (it.addresses.is_empty(), it.kind != Link::Wired));
    all.truncate(UPLINKS_MAX);
    all
}

/// Returns the uplink in whose subnet `ip` is, or why there is none.
pub(super) fn carrier_of(uplinks: &[Uplink], ip: IpAddr) -> Result<&Uplink, Link> {
    for own in uplinks.iter().flat_map(|it| &it.addresses) {
        let problem = if own.addr() == ip {
            "an own address of that node".to_owned()
        } else if [own.network(), own.broadcast()].contains(&ip) {
            format!("not a host address in {}", own.trunc())
        } else {
            continue;
        };
        return Err(Link::Failed(format!(
            "it is {problem}: choose a free address"
        )));
    }
    let has_subnet = |it: &&Uplink| it.addresses.iter().any(|own| own.contains(&ip));
    uplinks.iter().find(has_subnet).ok_or(Link::Missing)
}
