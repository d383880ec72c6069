//! Builds the nftables rules that load-balance service VIPs to tasks inside a container's network
//! namespace. No I/O.
//!
//! Invariants:
//! - There is one table per network, identical for every container on it, except for
//!   [`with_own_task`].
//! - The rules apply only to the container's outgoing flows (hook `output`). They match on address
//!   alone, so every protocol works, including `ping`.
//! - Connections to a VIP without backends are rejected immediately.
//!
//! A task that is balanced to itself needs no hairpin rule: its packets stay on loopback and come
//! from its own address.

use super::ServiceAttachment;
use crate::firewall::{PRIORITY_DESTINATION_NAT, PRIORITY_FILTER, base_chain};
use crate::kernel::conntrack_flush::VipBackends;
use crate::kernel::nft::{Chain, ChainType, Expression, Family, Hook, Protocol, Ruleset, TABLE};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The length of the network ID prefix in a table name, enough to be unique.
const ID_LENGTH: usize = 12;

/// The chain that rejects the packets to a VIP without backends.
const UNSERVED_CHAIN: &str = "unserved";

/// Prefix of the tables' names.
pub(super) const TABLE_PREFIX: &str = "to-";

/// Returns the VIP backends by network ID. Addresses in `gone` are excluded. `local` holds the
/// addresses of this node's containers.
pub(crate) fn backends_by_network(
    services: &[ServiceAttachment],
    gone: &BTreeSet<IpAddr>,
    local: &BTreeSet<IpAddr>,
) -> BTreeMap<String, VipBackends> {
    let mut networks: BTreeMap<String, VipBackends> = BTreeMap::new();
    for service in services {
        for virtual_ip in &service.virtual_ips {
            let addresses = service.tasks.iter().flat_map(|task| &task.addresses);
            let backends: Vec<IpAddr> = addresses
                .filter(|address| address.is_ipv4() == virtual_ip.is_ipv4())
                .filter(|address| !gone.contains(address))
                .copied()
                .collect();
            let local_backends = backends.iter().filter(|address| local.contains(address));
            let local_backends: Vec<IpAddr> = local_backends.copied().collect();
            let vips = networks.entry(service.network.clone()).or_default();
            let use_local = service.prefers_local && !local_backends.is_empty();
            vips.insert(
                *virtual_ip,
                if use_local { local_backends } else { backends },
            );
        }
    }
    networks
}

/// Returns a network's backends for a task whose service has no healthy one, or else `None`. The
/// service's VIPs then lead to the task itself, because its health check may use them.
pub(super) fn with_own_task(
    vips: &VipBackends,
    own_vips: &[IpAddr],
    addresses: impl Iterator<Item = IpAddr>,
) -> Option<VipBackends> {
    let mut changed = None;
    for address in addresses {
        let own = own_vips.iter().find(|it| it.is_ipv4() == address.is_ipv4());
        if let Some(own) = own.filter(|it| vips.get(it).is_some_and(Vec::is_empty)) {
            changed
                .get_or_insert_with(|| vips.clone())
                .insert(*own, vec![address]);
        }
    }
    changed
}

/// Returns whether `new` only adds backends to VIPs that have some. Every flow that is valid under
/// `old` then stays valid. A changed order counts as another change.
pub(super) fn only_adds_backends(old: &VipBackends, new: &VipBackends) -> bool {
    let keeps = |(old, new): (&Vec<IpAddr>, &Vec<IpAddr>)| {
        let mut rest = new.iter();
        old.is_empty() == new.is_empty() && old.iter().all(|old| rest.any(|new| new == old))
    };
    old.keys().eq(new.keys()) && old.values().zip(new.values()).all(keeps)
}

pub(crate) fn table_name(network: &str) -> String {
    let id = network.get(..ID_LENGTH).unwrap_or(network);
    format!("{TABLE}-{TABLE_PREFIX}{id}")
}

/// Builds the ruleset for one network's table. Each change rewrites it in every container, so only
/// a VIP with several backends has a rule of its own.
pub(crate) fn table(vips: &VipBackends) -> Ruleset {
    let mut dnat_rules = Vec::new();
    let mut reject_rules = Vec::new();
    for family in [Family::V4, Family::V6] {
        let rule = |steps: &[Expression]| [&[Expression::Family(family)], steps].concat();
        let mut unserved = Vec::new();
        let mut only_backends = Vec::new();
        let of_family = vips.iter().filter(|(vip, _)| Family::of(**vip) == family);
        for (vip, backends) in of_family {
            match backends.as_slice() {
                [] => unserved.push(*vip),
                [only] => only_backends.push((*vip, *only)),
                _ => dnat_rules.push(rule(&[
                    Expression::Destination(IpNet::from(*vip)),
                    Expression::DnatAddressAny(backends.clone()),
                ])),
            }
        }
        if !only_backends.is_empty() {
            dnat_rules.push(rule(&[Expression::DnatByDestination(only_backends)]));
        }
        if !unserved.is_empty() {
            reject_rules.push(rule(&[
                Expression::DestinationIn(unserved),
                Expression::Jump(UNSERVED_CHAIN.into()),
            ]));
        }
    }
    let dnat_chain = base_chain(
        "lead",
        ChainType::Nat,
        Hook::Output,
        PRIORITY_DESTINATION_NAT,
        dnat_rules,
    );
    let mut chains: Vec<Chain> = vec![dnat_chain];
    if !reject_rules.is_empty() {
        // Every packet traverses this chain, so accept established flows first.
        reject_rules.insert(0, vec![Expression::Established, Expression::Accept]);
        chains.push(base_chain(
            "refuse",
            ChainType::Filter,
            Hook::Output,
            PRIORITY_FILTER,
            reject_rules,
        ));
        chains.push(Chain {
            name: UNSERVED_CHAIN.into(),
            base: None,
            rules: vec![
                vec![Expression::Protocol(Protocol::Tcp), Expression::RejectReset],
                vec![Expression::RejectUnreachable],
            ],
        });
    }
    Ruleset { chains }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::TaskAddresses;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn service_endpoint(prefers_local: bool) -> ServiceAttachment {
        let task = |addresses: [&str; 2]| TaskAddresses {
            addresses: addresses.map(ip).to_vec(),
            ..TaskAddresses::default()
        };
        ServiceAttachment {
            network: "0123456789abcdef".into(),
            virtual_ips: vec![ip("10.0.0.2"), ip("fd00::2")],
            tasks: vec![
                task(["10.0.0.5", "fd00::5"]),
                task(["10.0.0.6", "fd00::6"]),
                task(["10.0.0.7", "fd00::7"]),
            ],
            prefers_local,
            ..ServiceAttachment::default()
        }
    }

    #[test]
    fn vip_backends_match_its_family_and_exclude_gone_tasks() {
        let gone = BTreeSet::from([ip("10.0.0.7")]);
        let local = BTreeSet::from([ip("10.0.0.5"), ip("10.0.0.7")]);
        let all = backends_by_network(&[service_endpoint(false)], &gone, &local);
        let all = &all["0123456789abcdef"];
        assert_eq!(all[&ip("10.0.0.2")], [ip("10.0.0.5"), ip("10.0.0.6")]);
        assert_eq!(all[&ip("fd00::2")].len(), 3);
        let local_backends = backends_by_network(&[service_endpoint(true)], &gone, &local);
        let local_backends = &local_backends["0123456789abcdef"];
        assert_eq!(local_backends[&ip("10.0.0.2")], [ip("10.0.0.5")]);
        assert_eq!(
            local_backends[&ip("fd00::2")].len(),
            3,
            "no backend is local"
        );
    }

    #[test]
    fn only_further_backends_of_a_served_vip_are_additions() {
        let address = |last: &u8| IpAddr::from([10, 0, 0, *last]);
        let vip = |last: u8, backends: &[u8]| {
            VipBackends::from([(address(&last), backends.iter().map(address).collect())])
        };
        for (old, new, expected) in [
            (vip(2, &[5, 7]), vip(2, &[4, 5, 6, 7]), true),
            (vip(2, &[]), vip(2, &[]), true),
            (vip(2, &[]), vip(2, &[5]), false),
            (vip(2, &[5, 7]), vip(2, &[5, 6, 8]), false),
            (vip(2, &[5]), vip(2, &[]), false),
            (vip(2, &[5]), vip(3, &[5]), false),
            (VipBackends::new(), vip(2, &[5]), false),
        ] {
            assert_eq!(only_adds_backends(&old, &new), expected, "{old:?} {new:?}");
        }
    }

    #[test]
    fn vip_without_backends_is_rejected() {
        let vips = VipBackends::from([
            (ip("10.0.0.2"), vec![ip("10.0.0.5")]),
            (ip("10.0.0.3"), vec![ip("10.0.0.6"), ip("10.0.0.7")]),
        ]);
        let ruleset = table(&vips);
        assert_eq!(table_name("0123456789abcdef"), "skep-to-0123456789ab");
        assert_eq!(ruleset.chains.len(), 1, "no per-packet filter chain");
        assert_eq!(ruleset.chains[0].rules.len(), 2);
        let empty = VipBackends::from([(ip("fd00::2"), Vec::new())]);
        let reject_rules = table(&empty);
        assert!(reject_rules.chains[0].rules.is_empty());
        assert_eq!(reject_rules.chains[1].rules.len(), 2);
    }

    #[test]
    fn the_rules_do_not_grow_with_the_services_that_have_at_most_one_task() {
        let count_rules = |services: u8| -> usize {
            let vips = (0..services).map(|number| {
                let backends = vec![IpAddr::from([10, 0, 1, number]); usize::from(number % 2)];
                (IpAddr::from([10, 0, 0, number]), backends)
            });
            let chains = table(&vips.collect()).chains;
            chains.iter().map(|chain| chain.rules.len()).sum()
        };
        assert_eq!(count_rules(200), count_rules(2));
    }
}
