//! Builds the nftables rules that load-balance service VIPs to tasks inside a container's network
//! namespace. No I/O.
//!
//! Invariants:
//! - There is one table per network, identical for every container on it.
//! - The rules apply only to the container's outgoing flows (hook `output`). They match on address
//!   alone, so every protocol works, including `ping`.
//! - Connections to a VIP without backends are rejected immediately.
//!
//! A task that is balanced to itself needs no hairpin rule: its packets stay on loopback and come
//! from its own address.

use super::nft::{Chain, ChainType, Expression, Family, Hook, Protocol, Ruleset, TABLE};
use super::rules::{PRIORITY_DESTINATION_NAT, PRIORITY_FILTER, base, single};
use super::services::Place;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The length of the network ID prefix in a table name, enough to be unique.
const ID_LENGTH: usize = 12;

/// Prefix of the tables' names.
pub(super) const TABLE_PREFIX: &str = "to-";

/// The backends of each VIP. The list may be empty.
pub(super) type Led = BTreeMap<IpAddr, Vec<IpAddr>>;

/// Returns the VIP backends by network ID. Addresses in `gone` are excluded. `local` holds the
/// addresses of this node's containers.
pub(super) fn led(
    places: &[Place],
    gone: &BTreeSet<IpAddr>,
    local: &BTreeSet<IpAddr>,
) -> BTreeMap<String, Led> {
    let mut networks: BTreeMap<String, Led> = BTreeMap::new();
    for place in places {
        for virtual_ip in &place.virtual_ips {
            let addresses = place.tasks.iter().flat_map(|task| &task.addresses);
            let answers: Vec<IpAddr> = addresses
                .filter(|address| address.is_ipv4() == virtual_ip.is_ipv4())
                .filter(|address| !gone.contains(address))
                .copied()
                .collect();
            let near = answers.iter().filter(|address| local.contains(address));
            let near: Vec<IpAddr> = near.copied().collect();
            let led = networks.entry(place.network.clone()).or_default();
            let prefers_near = place.prefers_local && !near.is_empty();
            led.insert(*virtual_ip, if prefers_near { near } else { answers });
        }
    }
    networks
}

pub(super) fn table_name(network: &str) -> String {
    let id = network.get(..ID_LENGTH).unwrap_or(network);
    format!("{TABLE}-{TABLE_PREFIX}{id}")
}

/// Builds the ruleset for one network's table.
pub(super) fn table(led: &Led) -> Ruleset {
    let mut leading = Vec::new();
    let mut refusing = Vec::new();
    for (virtual_ip, answers) in led {
        let to_it = || {
            vec![
                Expression::Family(Family::of(*virtual_ip)),
                Expression::Destination(single(*virtual_ip)),
            ]
        };
        let then = |steps: &[Expression]| [to_it(), steps.to_vec()].concat();
        match answers.as_slice() {
            [] => {
                refusing.push(then(&[
                    Expression::Protocol(Protocol::Tcp),
                    Expression::Reset,
                ]));
                refusing.push(then(&[Expression::Unreachable]));
            }
            [only] => leading.push(then(&[Expression::LeadTo(*only)])),
            _ => leading.push(then(&[Expression::LeadToAny(answers.clone())])),
        }
    }
    let lead = base(
        "lead",
        ChainType::Nat,
        Hook::Output,
        PRIORITY_DESTINATION_NAT,
        leading,
    );
    let mut chains: Vec<Chain> = vec![lead];
    if !refusing.is_empty() {
        // Every packet traverses this chain, so accept established flows first.
        refusing.insert(0, vec![Expression::Established, Expression::Accept]);
        chains.push(base(
            "refuse",
            ChainType::Filter,
            Hook::Output,
            PRIORITY_FILTER,
            refusing,
        ));
    }
    Ruleset { chains }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::services::TaskPlace;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn place(prefers_local: bool) -> Place {
        let task = |addresses: [&str; 2]| TaskPlace {
            addresses: addresses.map(ip).to_vec(),
            ..TaskPlace::default()
        };
        Place {
            network: "0123456789abcdef".into(),
            virtual_ips: vec![ip("10.0.0.2"), ip("fd00::2")],
            tasks: vec![
                task(["10.0.0.5", "fd00::5"]),
                task(["10.0.0.6", "fd00::6"]),
                task(["10.0.0.7", "fd00::7"]),
            ],
            prefers_local,
            ..Place::default()
        }
    }

    #[test]
    fn vip_backends_match_its_family_and_exclude_gone_tasks() {
        let gone = BTreeSet::from([ip("10.0.0.7")]);
        let local = BTreeSet::from([ip("10.0.0.5"), ip("10.0.0.7")]);
        let all = led(&[place(false)], &gone, &local);
        let all = &all["0123456789abcdef"];
        assert_eq!(all[&ip("10.0.0.2")], [ip("10.0.0.5"), ip("10.0.0.6")]);
        assert_eq!(all[&ip("fd00::2")].len(), 3);
        let near = led(&[place(true)], &gone, &local);
        let near = &near["0123456789abcdef"];
        assert_eq!(near[&ip("10.0.0.2")], [ip("10.0.0.5")]);
        assert_eq!(near[&ip("fd00::2")].len(), 3, "none of them is here");
    }

    #[test]
    fn vip_without_backends_is_rejected() {
        let led = Led::from([
            (ip("10.0.0.2"), vec![ip("10.0.0.5")]),
            (ip("10.0.0.3"), vec![ip("10.0.0.6"), ip("10.0.0.7")]),
        ]);
        let quiet = table(&led);
        assert_eq!(table_name("0123456789abcdef"), "skep-to-0123456789ab");
        assert_eq!(quiet.chains.len(), 1, "nothing that each packet must pass");
        assert_eq!(quiet.chains[0].rules.len(), 2);
        let empty = Led::from([(ip("fd00::2"), Vec::new())]);
        let refusing = table(&empty);
        assert!(refusing.chains[0].rules.is_empty());
        assert_eq!(refusing.chains[1].rules.len(), 3);
    }
}
