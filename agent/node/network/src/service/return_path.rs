//! Return path for ingress traffic. No I/O.
//!
//! The ingress node applies DNAT without SNAT, so the task sees the client's address. Replies must
//! pass through the same node, which holds the conntrack entry. In the task's namespace, each flow
//! is marked by the ingress node's MAC address, and a policy route sends packets of marked flows
//! back to that node.
//!
//! Invariant: a mark depends only on the node's address. It therefore survives restarts, and no
//! nftables rule changes when nodes join or leave.

use super::OpenPorts;
use crate::firewall::{PRIORITY_DESTINATION_NAT, base_chain};
use crate::kernel::fib_rules::{InstalledRoutes, ReturnRoute, RouteKey, RouteOp};
use crate::kernel::nft::{ChainType, Expression, Family, Hook, Protocol, Rule, Ruleset};
use ipnet::IpNet;
use skep_control::discovery::{NodeRoute, mac_on_network};
use skep_model::NetworkId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// nft's `mangle` priority, which runs after conntrack and before NAT.
const PRIORITY_MANGLE: i32 = -150;

/// Routing table numbers below this are left to the kernel.
const RESERVED_TABLES: u32 = 256;

/// Returns the return routes through every node on the ingress network `network`.
pub(super) fn return_routes(nodes: &[NodeRoute], network: &NetworkId) -> BTreeSet<ReturnRoute> {
    let mut routes = BTreeSet::new();
    for node in nodes {
        let Some([_, _, tail @ ..]) = mac_on_network(&node.addresses, network) else {
            continue;
        };
        // The mark is in native byte order, which is how the kernel reads the register.
        let mark = u32::from_ne_bytes(tail);
        if mark >= RESERVED_TABLES {
            let addresses = node
                .addresses
                .iter()
                .filter(|address| address.network == *network);
            routes.extend(addresses.map(|address| ReturnRoute {
                mark,
                gateway: address.ip,
            }));
        }
    }
    routes
}

/// Builds the table that marks flows arriving on `interface`. `own` holds the task's addresses
/// there, `open` its allowed ports, and `default_sources` the source addresses of its default
/// routes.
pub(super) fn ruleset(
    interface: &str,
    own: &[IpNet],
    default_sources: &[IpAddr],
    open: &OpenPorts,
) -> Ruleset {
    let mark = vec![
        Expression::InputIs(interface.into()),
        Expression::MarkFlowBySender,
    ];
    let mut arriving = vec![mark];
    arriving.extend(admission_rules(interface, open));
    Ruleset {
        chains: vec![
            base_chain(
                "arriving",
                ChainType::Filter,
                Hook::Prerouting,
                PRIORITY_MANGLE,
                arriving,
            ),
            base_chain(
                "datagrams",
                ChainType::Nat,
                Hook::Prerouting,
                PRIORITY_DESTINATION_NAT,
                udp_dnat_rules(interface, own, default_sources),
            ),
            base_chain(
                "answering",
                ChainType::Route,
                Hook::Output,
                PRIORITY_MANGLE,
                reply_rules(interface, own, default_sources),
            ),
        ],
    }
}

/// Returns rules that admit only the published ports from the ingress network. This also applies to
/// other containers on it, which can reach other ports only over a network that both have
/// explicitly joined.
fn admission_rules(interface: &str, open: &OpenPorts) -> Vec<Rule> {
    let Some(open) = open else {
        return Vec::new();
    };
    let on_interface = || Expression::InputIs(interface.into());
    let mut rules = vec![vec![
        on_interface(),
        Expression::Established,
        Expression::Accept,
    ]];
    rules.extend(open.iter().map(|(protocol, port)| {
        vec![
            on_interface(),
            Expression::Protocol(*protocol),
            Expression::DestinationPort(*port),
            Expression::Accept,
        ]
    }));
    let closed = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    let closed = closed.map(|protocol| {
        let protocol = Expression::Protocol(protocol);
        vec![on_interface(), protocol, Expression::Drop]
    });
    rules.extend(closed);
    rules
}

/// Returns rules that route replies by their flow's mark. A container without a default route gets
/// one on the ingress interface so that it can reply, and these rules reject its other traffic on
/// that route.
fn reply_rules(interface: &str, own: &[IpNet], default_sources: &[IpAddr]) -> Vec<Rule> {
    let unrouted = own
        .iter()
        .filter(|own| lacks_default_route(own.addr(), default_sources));
    let unrouted: Vec<&IpNet> = unrouted.collect();
    if unrouted.is_empty() {
        return vec![vec![Expression::RestoreMark]];
    }
    let mut rules = vec![vec![Expression::RestoreMark, Expression::Accept]];
    for prefix in unrouted {
        let family = || Expression::Family(Family::of(prefix.addr()));
        rules.push(vec![
            family(),
            Expression::Destination(prefix.trunc()),
            Expression::Accept,
        ]);
        // The node would drop this traffic anyway. Rejecting it here makes it fail immediately.
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            rules.push(vec![
                family(),
                Expression::OutputIs(interface.into()),
                Expression::Protocol(protocol),
                Expression::RejectUnreachable,
            ]);
        }
    }
    rules
}

/// Returns whether the container has no default route for this address's IP family.
pub(super) fn lacks_default_route(own: IpAddr, default_sources: &[IpAddr]) -> bool {
    default_sources
        .iter()
        .all(|default_sources| default_sources.is_ipv4() != own.is_ipv4())
}

/// Returns rules that DNAT external clients' UDP datagrams to the source address of the container's
/// default route. A wildcard-bound socket replies from that address, because it is chosen before
/// any mark applies.
fn udp_dnat_rules(interface: &str, own: &[IpNet], default_sources: &[IpAddr]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for prefix in own {
        let is_v4 = prefix.addr().is_ipv4();
        let Some(default_sources) = default_sources
            .iter()
            .find(|default_sources| default_sources.is_ipv4() == is_v4)
        else {
            continue;
        };
        rules.push(vec![
            Expression::InputIs(interface.into()),
            Expression::Family(Family::of(prefix.addr())),
            Expression::SourceNot(prefix.trunc()),
            Expression::Destination(IpNet::from(prefix.addr())),
            Expression::Protocol(Protocol::Udp),
            Expression::DnatAddress(*default_sources),
        ]);
    }
    rules
}

/// Returns the steps that reconcile the kernel's return routes with `desired`, using the link with
/// index `link`.
pub(super) fn plan(
    desired: &BTreeSet<ReturnRoute>,
    link: u32,
    installed: &InstalledRoutes,
) -> Vec<RouteOp> {
    let by_key: BTreeMap<RouteKey, ReturnRoute> =
        desired.iter().map(|route| (route.key(), *route)).collect();
    let mut steps = Vec::new();
    for (key, route) in &by_key {
        if installed.routes.get(key) != Some(&(route.gateway, link)) {
            steps.push(RouteOp::SetRoute(*route));
        }
        // Add the rule after its route, so that it never points to an empty table.
        if !installed.rules.contains(key) {
            steps.push(RouteOp::AddRule(*key));
        }
    }
    let rules = installed
        .rules
        .iter()
        .filter(|key| !by_key.contains_key(key));
    steps.extend(rules.map(|key| RouteOp::RemoveRule(*key)));
    let routes = installed
        .routes
        .keys()
        .filter(|key| !by_key.contains_key(key));
    steps.extend(routes.map(|key| RouteOp::RemoveRoute(*key)));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Address;

    #[test]
    fn container_without_default_route_may_only_send_replies() {
        let own = [crate::cidr::parse("10.0.0.5/24").unwrap()];
        let last = |default_sources: &[IpAddr]| {
            let rules = reply_rules("eth0", &own, default_sources);
            (
                rules.len(),
                rules.last().and_then(|rule| rule.last()).cloned(),
            )
        };
        let outside: IpAddr = "10.0.1.5".parse().unwrap();
        assert_eq!(last(&[outside]), (1, Some(Expression::RestoreMark)));
        assert_eq!(last(&[]), (4, Some(Expression::RejectUnreachable)));
    }

    fn node(name: &str, addresses: &[&str]) -> NodeRoute {
        let address = |text: &&str| Address {
            network: "ingress".into(),
            ip: text.parse().unwrap(),
            prefix_len: 24,
        };
        NodeRoute {
            node: name.into(),
            data_path: "192.0.2.1".parse().unwrap(),
            port: 2377,
            lacks_vxlan: false,
            link_mtu: None,
            addresses: addresses.iter().map(address).collect(),
        }
    }

    /// Simulates a step's effect on the kernel.
    fn apply(installed: &mut InstalledRoutes, step: RouteOp, link: u32) {
        match step {
            RouteOp::SetRoute(route) => {
                installed.routes.insert(route.key(), (route.gateway, link));
            }
            RouteOp::RemoveRoute(key) => drop(installed.routes.remove(&key)),
            RouteOp::AddRule(key) => drop(installed.rules.insert(key)),
            RouteOp::RemoveRule(key) => drop(installed.rules.remove(&key)),
        }
    }

    #[test]
    fn each_node_has_one_mark_and_one_route_per_family() {
        let nodes = [
            node("a", &["fd00::2", "10.0.0.2"]),
            node("b", &["10.0.0.3"]),
            node("c", &[]),
        ];
        let routes = return_routes(&nodes, &"ingress".into());
        assert_eq!(routes.len(), 3);
        let marks: BTreeSet<u32> = routes.iter().map(|route| route.mark).collect();
        assert_eq!(
            marks,
            [[10, 0, 0, 2], [10, 0, 0, 3]]
                .map(u32::from_ne_bytes)
                .into()
        );
        assert!(super::return_routes(&nodes, &"other".into()).is_empty());
    }

    #[test]
    fn plan_is_idempotent_and_leaves_unchanged_routes_alone() {
        let nodes = |last: &[&str]| {
            let nodes: Vec<NodeRoute> = last.iter().map(|last| node(last, &[last])).collect();
            return_routes(&nodes, &"ingress".into())
        };
        let mut installed = InstalledRoutes::default();
        for by_key in [
            nodes(&["10.0.0.2", "10.0.0.3"]),
            nodes(&["10.0.0.3", "10.0.0.4"]),
        ] {
            for step in plan(&by_key, 7, &installed) {
                apply(&mut installed, step, 7);
            }
            assert_eq!(plan(&by_key, 7, &installed), []);
        }
        let remaining = nodes(&["10.0.0.3"]);
        let steps = plan(&remaining, 7, &installed);
        assert_eq!(steps.len(), 2, "one rule and one route go: {steps:?}");
        let moved = plan(&nodes(&["10.0.0.3", "10.0.0.4"]), 8, &installed);
        assert!(
            moved
                .iter()
                .all(|step| matches!(step, RouteOp::SetRoute(_)))
        );
    }
}
