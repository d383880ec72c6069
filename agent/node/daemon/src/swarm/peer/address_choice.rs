//! Chooses the address by which the other nodes reach this one. Does no I/O.
//!
//! Invariant: a node that has peers moves to another interface only if it reaches a peer through
//! that one, or a member is in its subnet. A VPN or a modem does not stand in for a lost lease.

use crate::host::addresses::is_container_interface;
use serde::{Deserialize, Serialize};
use skep_base::interfaces::{HostAddress, is_self_assigned};
use std::net::IpAddr;

/// The interface and the address family to which a node returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Home {
    pub(super) interface: String,
    pub(super) is_v6: bool,
}

impl Home {
    pub(super) fn of(ip: IpAddr, own: &[HostAddress]) -> Option<Self> {
        let address = own.iter().find(|it| it.ip == ip && !ip.is_loopback())?;
        Some(Self {
            interface: address.interface.clone(),
            is_v6: ip.is_ipv6(),
        })
    }
}

/// What a node sees of its network.
#[derive(Default)]
pub(super) struct Surroundings {
    pub(super) own: Vec<HostAddress>,
    /// The source addresses of the default routes.
    pub(super) default_sources: Vec<IpAddr>,
    /// The source addresses of the routes to connected peers.
    pub(super) peer_sources: Vec<IpAddr>,
    /// The addresses that the other members advertise.
    pub(super) members: Vec<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) ip: IpAddr,
    /// A late lease or a dying connection could explain this choice, so it must last for a while.
    pub(super) is_tentative: bool,
}

impl Surroundings {
    /// Returns the best address, or `None` if the node should wait for one. `named` is the
    /// interface that the user chose.
    pub(super) fn choose(
        &self,
        current: IpAddr,
        home: Option<&Home>,
        named: Option<&str>,
    ) -> Option<Choice> {
        let home_interface = named.or(home.map(|it| it.interface.as_str()));
        let is_home = |it: &HostAddress| home_interface == Some(&it.interface);
        let is_v4_lan =
            |it: &HostAddress| it.ip.is_ipv4() && !is_self_assigned(it.ip) && self.has_member(it);
        let wants_v6 =
            home.map_or(current.is_ipv6(), |it| it.is_v6) && !self.own.iter().any(is_v4_lan);
        let reaches_peers = |it| {
            self.on_link(it)
                .any(|it| self.peer_sources.contains(&it.ip))
        };
        let has_members = |it| self.on_link(it).any(|it| self.has_member(it));
        let candidates = self.own.iter().filter(|it| match named {
            Some(_) => is_home(it),
            None if it.ip == current => true,
            None => {
                self.is_uplink(it)
                    && (is_home(it)
                        || reaches_peers(it)
                        || has_members(it)
                        || self.members.is_empty())
            }
        });
        // Reversed, so that the first of equals wins.
        let best = candidates.rev().max_by_key(|it| {
            let link = (
                reaches_peers(it),
                has_members(it),
                is_home(it),
                !it.ip.is_loopback(),
            );
            let kind = (it.ip.is_ipv6() == wants_v6, !is_self_assigned(it.ip));
            (
                link,
                kind,
                self.has_member(it),
                it.ip == current,
                self.is_source(it),
            )
        })?;
        let leaves_members = self
            .own
            .iter()
            .any(|it| it.ip == current && it.interface != best.interface && has_members(it));
        let is_expected = is_home(best)
            || (home.is_none()
                && self.default_sources.contains(&best.ip)
                && self.members.is_empty());
        let is_lease = is_expected && best.ip.is_ipv6() == wants_v6 && !is_self_assigned(best.ip);
        let is_certain =
            best.ip == current || (!leaves_members && (is_lease || self.has_member(best)));
        Some(Choice {
            ip: best.ip,
            is_tentative: !is_certain,
        })
    }

    /// Returns the address of `interface` that takes the place of `current`, which may be the same.
    pub(super) fn successor(&self, current: IpAddr, interface: &str) -> IpAddr {
        let own = self.own.iter().filter(|it| it.interface == interface);
        let same_family = own
            .map(|it| it.ip)
            .filter(|ip| ip.is_ipv6() == current.is_ipv6());
        same_family
            .min_by_key(|ip| (is_self_assigned(*ip), *ip != current))
            .unwrap_or(current)
    }

    fn on_link<'a>(&'a self, of: &'a HostAddress) -> impl Iterator<Item = &'a HostAddress> {
        self.own.iter().filter(|it| it.interface == of.interface)
    }

    fn has_member(&self, address: &HostAddress) -> bool {
        self.members.iter().any(|ip| address.is_neighbour(*ip))
    }

    fn is_source(&self, address: &HostAddress) -> bool {
        self.peer_sources.contains(&address.ip) || self.default_sources.contains(&address.ip)
    }

    fn is_uplink(&self, address: &HostAddress) -> bool {
        // An agent that itself runs in a network namespace may have a veth as its uplink.
        let is_routed_veth = address.interface.starts_with("veth") && self.is_source(address);
        !address.ip.is_loopback() && (is_routed_veth || !is_container_interface(&address.interface))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Name, interface, address and netmask. `NAME+` is a neighbour of that address.
    const ADDRESSES: [[&str; 4]; 8] = [
        ["lan", "eth0", "10.1.0.2", "255.255.255.0"],
        ["new", "eth0", "10.2.0.2", "255.255.255.0"],
        ["auto", "eth0", "169.254.0.2", "255.255.0.0"],
        ["v6", "eth0", "fd00::2", "ffff::"],
        ["vpn", "tun0", "100.64.0.2", "255.255.255.255"],
        ["modem", "wwan0", "192.168.8.2", "255.255.255.0"],
        ["bridge", "skep0", "10.1.0.1", "255.255.0.0"],
        ["lo", "lo", "127.0.0.1", "255.0.0.0"],
    ];

    /// The last column is the choice, with `?` if it is tentative.
    const CASES: &str = "\
        case                 | has            | current | home  | reaches by | members |
        lost lease           | vpn modem      | lan     | lan   |            | lan+    |
        only a bridge        | bridge lo      | lan     | lan   | bridge     | lan+    |
        dying connection     | modem          | lan     | lan   | modem      | lan+    | modem?
        named interface      | modem          | lan     | named | modem      | modem+  |
        named, stored wrong  | vpn lan        | vpn     | named | vpn        | lan+    | lan
        lease is back        | modem lan      | modem   | lan   |            | lan+    | lan
        stored wrong         | vpn lan        | vpn     |       | lan        | lan+    | lan
        all stored wrong     | modem lan      | modem   |       | lan        | modem+  | lan?
        the peer is wrong    | modem lan      | lan     |       | lan        | modem+  | lan
        swarm over the VPN   | lan vpn        | vpn     |       | vpn        | vpn+    | vpn
        new network          | vpn new        | lan     | lan   |            | lan+    | new
        IPv4 is late         | v6             | lan     | lan   |            | lan+    | v6?
        stored IPv6          | v6 lan         | v6      |       | v6         | lan+    | lan
        IPv6 swarm           | auto lan v6    | v6      | v6    | v6         | v6+     | v6
        DHCP appears         | auto lan       | auto    | auto  | auto       | auto+   | lan
        DHCP is late         | auto           | lan     | lan   |            | lan+    | auto?
        alone                | vpn            | lan     | lan   |            |         | vpn?
        alone, lease is back | vpn lan        | vpn     | lan   |            |         | lan
        founded offline      | lo lan         | lo      |       |            |         | lan?";

    fn address(name: &str) -> HostAddress {
        let found = ADDRESSES
            .iter()
            .find(|it| it[0] == name.trim_end_matches(['+', '?']));
        let [_, interface, ip, netmask] = found.unwrap();
        let suffix = if name.ends_with('+') { "0" } else { "" };
        HostAddress {
            interface: (*interface).into(),
            ip: format!("{ip}{suffix}").parse().unwrap(),
            netmask: netmask.parse().unwrap(),
        }
    }

    #[test]
    fn a_node_advertises_the_address_that_its_peers_reach() {
        let ips =
            |names: &str| -> Vec<_> { names.split_whitespace().map(|it| address(it).ip).collect() };
        for row in CASES.lines().skip(1) {
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            let [case, own, current, home, sources, members, expected] = cells[..] else {
                panic!("{row}");
            };
            let seen = Surroundings {
                own: own.split(' ').map(address).collect(),
                default_sources: ips("modem"),
                peer_sources: ips(sources),
                members: ips(members),
            };
            let (home, named) = match home {
                "" => (None, None),
                "named" => (None, Some("eth0")),
                name => (Home::of(address(name).ip, &[address(name)]), None),
            };
            let is_tentative = expected.ends_with('?');
            let expected = ips(expected).pop().map(|ip| Choice { ip, is_tentative });
            assert_eq!(
                seen.choose(address(current).ip, home.as_ref(), named),
                expected,
                "{case}"
            );
        }
    }
}
