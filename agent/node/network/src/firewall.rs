//! Builds the nftables rules for bridges and published ports. No I/O.
//!
//! Invariants:
//! - The client's source address is preserved, unless the reply would not return through this node
//!   (hairpin traffic from the same bridge, and loopback).
//! - Only replies and traffic to published ports enter a bridge from outside.
//! - Nothing leaves an internal bridge.
//! - No container can send VXLAN packets to a node.

use crate::kernel::nft::{
    BaseChain, Chain, ChainType, Expression, Family, Hook, Protocol, Ruleset,
};
use crate::store::config::{DriverKind, NetworkConfig};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The address of Docker's embedded resolver, which users hard-code.
pub(crate) const RESOLVER_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const DNS_PORT: u16 = 53;

/// The standard nft priorities `raw`, `dstnat`, `filter` and `srcnat`.
const PRIORITY_RAW: i32 = -300;
pub(crate) const PRIORITY_DESTINATION_NAT: i32 = -100;
pub(crate) const PRIORITY_FILTER: i32 = 0;
const PRIORITY_SOURCE_NAT: i32 = 100;

/// Name of the chain with all published ports.
pub(crate) const PUBLISHED_CHAIN: &str = "published";
pub(crate) const GUARD_CHAIN: &str = "guard";
pub(crate) const PREROUTING_CHAIN: &str = "prerouting";
pub(crate) const POSTROUTING_CHAIN: &str = "postrouting";
pub(crate) const FORWARD_CHAIN: &str = "forward";

/// A published host port and its backends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PublishedPort {
    /// The unspecified address stands for all of the node's addresses of that IP family.
    pub(crate) host: IpAddr,
    pub(crate) port: u16,
    pub(crate) protocol: Protocol,
    /// The backends, chosen at random per flow. May be empty. They are of the same IP family as
    /// `host`, except that an IPv6 port without IPv6 backends has IPv4 ones. Its clients are then
    /// proxied (see [`crate::ports::userland_proxy`]) instead of DNATed.
    pub(crate) targets: Vec<(IpAddr, u16)>,
}

/// Builds the table for the host namespace. `vxlan_port` is the VXLAN UDP port, if the node is in a
/// swarm.
pub(crate) fn host_ruleset(
    configs: &[&NetworkConfig],
    published: &[PublishedPort],
    vxlan_port: Option<u16>,
) -> Ruleset {
    let bridges: Vec<&NetworkConfig> = configs
        .iter()
        .copied()
        .filter(|config| config.driver == DriverKind::Bridge)
        .collect();
    Ruleset {
        chains: vec![
            Chain {
                name: PUBLISHED_CHAIN.into(),
                base: None,
                rules: published_rules(published),
            },
            base_chain(
                GUARD_CHAIN,
                ChainType::Filter,
                Hook::Prerouting,
                PRIORITY_RAW,
                loopback_guard_rules(&bridges),
            ),
            base_chain(
                PREROUTING_CHAIN,
                ChainType::Nat,
                Hook::Prerouting,
                PRIORITY_DESTINATION_NAT,
                vec![skip_loopback(), jump_to_published()],
            ),
            base_chain(
                "output",
                ChainType::Nat,
                Hook::Output,
                PRIORITY_DESTINATION_NAT,
                vec![jump_to_published()],
            ),
            base_chain(
                POSTROUTING_CHAIN,
                ChainType::Nat,
                Hook::Postrouting,
                PRIORITY_SOURCE_NAT,
                postrouting_rules(&bridges),
            ),
            base_chain(
                FORWARD_CHAIN,
                ChainType::Filter,
                Hook::Forward,
                PRIORITY_FILTER,
                forward_rules(&bridges, vxlan_port),
            ),
            base_chain(
                "input",
                ChainType::Filter,
                Hook::Input,
                PRIORITY_FILTER,
                vxlan_guard_rules(&bridges, vxlan_port, false),
            ),
        ],
    }
}

/// Leaves these ports at 127.0.0.0/8 to the host's own listeners.
pub(crate) fn exempt_loopback(ruleset: &mut Ruleset, ports: impl Iterator<Item = (Protocol, u16)>) {
    let rules = ports.map(|(protocol, port)| {
        vec![
            Expression::Family(Family::V4),
            Expression::Destination(loopback_prefix()),
            Expression::Protocol(protocol),
            Expression::DestinationPort(port),
            Expression::Return,
        ]
    });
    if let Some(chain) = ruleset
        .chains
        .iter_mut()
        .find(|candidate| candidate.name == PUBLISHED_CHAIN)
    {
        chain.rules.splice(0..0, rules);
    }
}

/// Builds the table for a container's namespace. It redirects port 53 of the resolver's address to
/// the resolver's real ports, so that the container can serve DNS itself.
pub(crate) fn container_ruleset(udp_port: u16, tcp_port: u16) -> Ruleset {
    let to_resolver = |protocol, port| {
        vec![
            Expression::Family(Family::V4),
            Expression::Destination(IpNet::from(IpAddr::V4(RESOLVER_IP))),
            Expression::Protocol(protocol),
            Expression::DestinationPort(DNS_PORT),
            Expression::DnatTo(IpAddr::V4(RESOLVER_IP), port),
        ]
    };
    Ruleset {
        chains: vec![base_chain(
            "output",
            ChainType::Nat,
            Hook::Output,
            PRIORITY_DESTINATION_NAT,
            vec![
                to_resolver(Protocol::Udp, udp_port),
                to_resolver(Protocol::Tcp, tcp_port),
            ],
        )],
    }
}

pub(crate) fn base_chain(
    name: &str,
    kind: ChainType,
    hook: Hook,
    priority: i32,
    rules: Vec<Vec<Expression>>,
) -> Chain {
    Chain {
        name: name.into(),
        base: Some(BaseChain {
            kind,
            hook,
            priority,
        }),
        rules,
    }
}

pub(crate) fn loopback_prefix() -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8)
}

fn jump_to_published() -> Vec<Expression> {
    vec![
        Expression::ToLocal,
        Expression::Jump(PUBLISHED_CHAIN.into()),
    ]
}

/// Returns a rule that skips DNAT for external packets addressed to 127.0.0.0/8. The kernel drops
/// them as martians, unless DNAT rewrites them first.
fn skip_loopback() -> Vec<Expression> {
    vec![
        Expression::Family(Family::V4),
        Expression::Destination(loopback_prefix()),
        Expression::Return,
    ]
}

fn published_rules(published: &[PublishedPort]) -> Vec<Vec<Expression>> {
    let mut rules = Vec::new();
    if published.iter().any(|p| p.host.is_ipv6()) {
        // IPv6 cannot route replies back to loopback, so those clients are proxied.
        rules.push(vec![
            Expression::Family(Family::V6),
            Expression::Destination(IpNet::from(IpAddr::V6(Ipv6Addr::LOCALHOST))),
            Expression::Return,
        ]);
    }
    // Put specific addresses before wildcards, so that the narrower binding wins.
    let sorted: BTreeSet<(bool, &PublishedPort)> = published
        .iter()
        .map(|p| (p.host.is_unspecified(), p))
        .collect();
    for (_, port) in sorted {
        let Some((first, more)) = port.targets.split_first() else {
            continue;
        };
        if first.0.is_ipv4() != port.host.is_ipv4() {
            continue;
        }
        let mut rule = vec![Expression::Family(Family::of(port.host))];
        if !port.host.is_unspecified() {
            rule.push(Expression::Destination(IpNet::from(port.host)));
        }
        rule.push(Expression::Protocol(port.protocol));
        rule.push(Expression::DestinationPort(port.port));
        rule.push(if more.is_empty() {
            Expression::DnatTo(first.0, first.1)
        } else {
            Expression::DnatToAny(port.targets.clone())
        });
        rules.push(rule);
    }
    rules
}

/// Returns rules that drop packets arriving on a bridge for 127.0.0.0/8. Bridges have
/// `route_localnet` set for ports published at 127.0.0.1, so the kernel would accept such forged
/// packets.
fn loopback_guard_rules(bridges: &[&NetworkConfig]) -> Vec<Vec<Expression>> {
    let forged = |config: &&NetworkConfig| {
        vec![
            Expression::InputIs(config.bridge.clone()),
            Expression::Family(Family::V4),
            Expression::Destination(loopback_prefix()),
            Expression::Drop,
        ]
    };
    bridges.iter().map(forged).collect()
}

fn postrouting_rules(bridges: &[&NetworkConfig]) -> Vec<Vec<Expression>> {
    let mut rules = Vec::new();
    for config in bridges {
        let out = || Expression::OutputIs(config.bridge.clone());
        for subnet in &config.subnets {
            // Hairpin NAT: without SNAT, the reply would go straight to the client, from an address
            // that the client never contacted.
            rules.push(vec![
                Expression::Family(Family::of(subnet.prefix.addr())),
                Expression::Source(subnet.prefix),
                out(),
                Expression::Dnated,
                Expression::Masquerade,
            ]);
        }
        rules.push(vec![
            Expression::Family(Family::V4),
            Expression::Source(loopback_prefix()),
            out(),
            Expression::Masquerade,
        ]);
    }
    rules.extend(ingress_snat_rules(bridges));
    for config in bridges {
        rules.push(vec![
            Expression::OutputIs(config.bridge.clone()),
            Expression::Dnated,
            Expression::Accept,
        ]);
    }
    for config in bridges.iter().filter(|s| s.masquerade && !s.internal) {
        for subnet in &config.subnets {
            rules.push(vec![
                Expression::Family(Family::of(subnet.prefix.addr())),
                Expression::Source(subnet.prefix),
                Expression::OutputIsNot(config.bridge.clone()),
                Expression::Masquerade,
            ]);
        }
    }
    rules
}

/// Returns rules that masquerade local containers' traffic to a published port over the ingress
/// network. The task could not reply otherwise: on its node, the client's address is unroutable or
/// belongs to a container there.
fn ingress_snat_rules(bridges: &[&NetworkConfig]) -> Vec<Vec<Expression>> {
    let Some(ingress) = bridges.iter().find(|config| config.is_ingress) else {
        return Vec::new();
    };
    let others = bridges.iter().filter(|config| !config.is_ingress);
    let subnets = others.flat_map(|config| &config.subnets);
    let rule = |prefix: IpNet| {
        vec![
            Expression::Family(Family::of(prefix.addr())),
            Expression::Source(prefix),
            Expression::OutputIs(ingress.bridge.clone()),
            Expression::Dnated,
            Expression::Masquerade,
        ]
    };
    subnets.map(|subnet| rule(subnet.prefix)).collect()
}

/// Returns rules that drop containers' packets to the VXLAN port. VXLAN accepts any sender at any
/// node address, so a container could inject frames into networks that it has not joined. An
/// operator's own bridge is exempt, since real nodes' packets may arrive over it.
fn vxlan_guard_rules(
    bridges: &[&NetworkConfig],
    port: Option<u16>,
    outbound_only: bool,
) -> Vec<Vec<Expression>> {
    let rule = |config: &&NetworkConfig| {
        let mut rule = vec![
            Expression::Protocol(Protocol::Udp),
            Expression::DestinationPort(port.filter(|_| !config.is_foreign)?),
            Expression::InputIs(config.bridge.clone()),
        ];
        rule.extend(outbound_only.then(|| Expression::OutputIsNot(config.bridge.clone())));
        rule.push(Expression::Drop);
        Some(rule)
    };
    bridges.iter().filter_map(rule).collect()
}

fn forward_rules(bridges: &[&NetworkConfig], vxlan_port: Option<u16>) -> Vec<Vec<Expression>> {
    let leaving = |config: &&NetworkConfig| {
        vec![
            Expression::InputIs(config.bridge.clone()),
            Expression::OutputIsNot(config.bridge.clone()),
            Expression::Drop,
        ]
    };
    let entering = |config: &&NetworkConfig| {
        vec![
            Expression::OutputIs(config.bridge.clone()),
            Expression::InputIsNot(config.bridge.clone()),
            Expression::Drop,
        ]
    };
    let internal = || bridges.iter().filter(|config| config.internal);
    let mut rules: Vec<Vec<Expression>> = internal().map(leaving).collect();
    rules.extend(internal().map(entering));
    // This must precede the established rule: a raw socket can forge the flow's first packet.
    rules.extend(vxlan_guard_rules(bridges, vxlan_port, true));
    rules.push(vec![Expression::Established, Expression::Accept]);
    rules.push(vec![Expression::Dnated, Expression::Accept]);
    // The ingress bridge only admits clients and allows no outbound connections.
    rules.extend(bridges.iter().filter(|s| s.is_ingress).map(leaving));
    rules.extend(bridges.iter().filter(|s| !s.internal).map(entering));
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::config::network_config;
    use skep_model::{IpamConfig, Network as NetworkRecord};

    fn bridge(id: &str, subnet: &str, internal: bool) -> NetworkConfig {
        let mut record = NetworkRecord {
            id: id.into(),
            ..NetworkRecord::default()
        };
        record.spec.driver = "bridge".into();
        record.spec.internal = internal;
        record.spec.ipam.config = vec![IpamConfig {
            subnet: subnet.into(),
            ..IpamConfig::default()
        }];
        network_config(&record)
    }

    fn chain<'a>(ruleset: &'a Ruleset, name: &str) -> &'a Chain {
        ruleset.chains.iter().find(|c| c.name == name).unwrap()
    }

    fn published(host: &str, targets: &[&str]) -> PublishedPort {
        PublishedPort {
            host: host.parse().unwrap(),
            port: 8000,
            protocol: Protocol::Tcp,
            targets: targets.iter().map(|t| (t.parse().unwrap(), 80)).collect(),
        }
    }

    #[test]
    fn internal_bridge_has_no_external_connectivity() {
        let configs = [bridge("aaaaaaaaaaaa", "10.0.0.0/24", true)];
        let ruleset = host_ruleset(&configs.iter().collect::<Vec<_>>(), &[], None);
        let forward = chain(&ruleset, "forward");
        assert_eq!(forward.rules[0].last(), Some(&Expression::Drop));
        assert_eq!(forward.rules[1].last(), Some(&Expression::Drop));
        let leaves = chain(&ruleset, "postrouting")
            .rules
            .iter()
            .any(|rule| rule.contains(&Expression::OutputIsNot("br-aaaaaaaaaaaa".into())));
        assert!(!leaves, "an internal network is never masqueraded");
    }

    #[test]
    fn specific_binding_comes_first_and_port_without_backends_has_no_rule() {
        let ports = [
            published("0.0.0.0", &["10.0.0.2"]),
            published("192.0.2.1", &["10.0.0.3"]),
            published("0.0.0.0", &[]),
            published("2001:db8::1", &["10.0.0.2"]),
        ];
        let ruleset = host_ruleset(&[], &ports, None);
        let rules = &chain(&ruleset, PUBLISHED_CHAIN).rules;
        assert_eq!(rules.len(), 3, "and one that leaves ::1 alone");
        assert_eq!(
            rules[1].last(),
            Some(&Expression::DnatTo("10.0.0.3".parse().unwrap(), 80))
        );
    }

    #[test]
    fn several_backends_are_balanced() {
        let ruleset = host_ruleset(
            &[],
            &[published("0.0.0.0", &["10.0.0.2", "10.0.0.3"])],
            None,
        );
        let rule = chain(&ruleset, PUBLISHED_CHAIN).rules[0].clone();
        assert!(matches!(rule.last(), Some(Expression::DnatToAny(t)) if t.len() == 2));
    }
}
