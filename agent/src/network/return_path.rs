//! Return path for ingress traffic. No I/O.
//!
//! The ingress node applies DNAT without SNAT, so the task sees the client's address. Replies must
//! pass through the same node, which holds the conntrack entry. In the task's namespace, each flow
//! is marked by the ingress node's MAC address, and a policy route sends packets of marked flows
//! back to that node.
//!
//! Invariant: a mark depends only on the node's address. It therefore survives restarts, and no
//! nftables rule changes when nodes join or leave.

use super::nft::{ChainType, Expression, Family, Hook, Prefix, Protocol, Rule, Ruleset};
use super::rules::{PRIORITY_DESTINATION_NAT, base, single};
use super::services::OpenPorts;
use serde::{Deserialize, Serialize};
use skep_control::model::NetworkId;
use skep_control::routes::{NodePlace, mac_on};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// nft's `mangle` priority, which runs after conntrack and before NAT.
const PRIORITY_MANGLE: i32 = -150;

/// Routing table numbers below this are left to the kernel.
const TABLES_OF_THE_KERNEL: u32 = 256;

/// A return route: flows with `mark` are routed through `gateway`, an ingress node's address. The
/// mark is also the number of the routing table, which holds one route per IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Way {
    pub(super) mark: u32,
    pub(super) gateway: IpAddr,
}

/// Identifies a return route's policy rule and routing table in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) is_v4: bool,
    pub(super) mark: u32,
}

/// The return rules and routes of skep that exist in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FoundWays {
    pub(super) rules: BTreeSet<Key>,
    /// Each route's gateway and outgoing link index.
    pub(super) routes: BTreeMap<Key, (IpAddr, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Replaces the table's route.
    SetRoute(Way),
    RemoveRoute(Key),
    AddRule(Key),
    RemoveRule(Key),
}

impl Way {
    pub(super) fn key(self) -> Key {
        Key {
            is_v4: self.gateway.is_ipv4(),
            mark: self.mark,
        }
    }
}

/// Returns the return routes through every node on the ingress network `network`.
pub(super) fn ways(nodes: &[NodePlace], network: &NetworkId) -> BTreeSet<Way> {
    let mut ways = BTreeSet::new();
    for node in nodes {
        let Some([_, _, tail @ ..]) = mac_on(&node.addresses, network) else {
            continue;
        };
        // The mark is in native byte order, which is how the kernel reads the register.
        let mark = u32::from_ne_bytes(tail);
        if mark >= TABLES_OF_THE_KERNEL {
            let here = node.addresses.iter().filter(|of| of.network == *network);
            ways.extend(here.map(|of| Way {
                mark,
                gateway: of.ip,
            }));
        }
    }
    ways
}

/// Builds the table that marks flows arriving on `interface`. `own` holds the task's addresses
/// there, `open` its allowed ports, and `out` the source addresses of its default routes.
pub(super) fn ruleset(
    interface: &str,
    own: &[Prefix],
    out: &[IpAddr],
    open: &OpenPorts,
) -> Ruleset {
    let mark = vec![
        Expression::InputIs(interface.into()),
        Expression::MarkFlowBySender,
    ];
    let mut arriving = vec![mark];
    arriving.extend(admitted(interface, open));
    Ruleset {
        chains: vec![
            base(
                "arriving",
                ChainType::Filter,
                Hook::Prerouting,
                PRIORITY_MANGLE,
                arriving,
            ),
            base(
                "datagrams",
                ChainType::Nat,
                Hook::Prerouting,
                PRIORITY_DESTINATION_NAT,
                datagrams(interface, own, out),
            ),
            base(
                "answering",
                ChainType::Route,
                Hook::Output,
                PRIORITY_MANGLE,
                answering(interface, own, out),
            ),
        ],
    }
}

/// Returns rules that admit only the published ports from the ingress network. This also applies to
/// other containers on it, which can reach other ports only over a network that both have
/// explicitly joined.
fn admitted(interface: &str, open: &OpenPorts) -> Vec<Rule> {
    let Some(open) = open else {
        return Vec::new();
    };
    let here = || Expression::InputIs(interface.into());
    let mut rules = vec![vec![here(), Expression::Established, Expression::Accept]];
    rules.extend(open.iter().map(|(protocol, port)| {
        vec![
            here(),
            Expression::Protocol(*protocol),
            Expression::DestinationPort(*port),
            Expression::Accept,
        ]
    }));
    let closed = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    let closed = closed.map(|protocol| {
        let protocol = Expression::Protocol(protocol);
        vec![here(), protocol, Expression::Drop]
    });
    rules.extend(closed);
    rules
}

/// Returns rules that route replies by their flow's mark. A container without a default route gets
/// one on the ingress interface so that it can reply, and these rules reject its other traffic on
/// that route.
fn answering(interface: &str, own: &[Prefix], out: &[IpAddr]) -> Vec<Rule> {
    let closed = own.iter().filter(|own| is_closed(own.address, out));
    let closed: Vec<&Prefix> = closed.collect();
    if closed.is_empty() {
        return vec![vec![Expression::RestoreMark]];
    }
    let mut rules = vec![vec![Expression::RestoreMark, Expression::Accept]];
    for prefix in closed {
        let family = || Expression::Family(Family::of(prefix.address));
        rules.push(vec![
            family(),
            Expression::Destination(prefix.block()),
            Expression::Accept,
        ]);
        // The node would drop this traffic anyway. Rejecting it here makes it fail immediately.
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            rules.push(vec![
                family(),
                Expression::OutputIs(interface.into()),
                Expression::Protocol(protocol),
                Expression::Unreachable,
            ]);
        }
    }
    rules
}

/// Returns whether the container has no default route for this address's IP family.
pub(super) fn is_closed(own: IpAddr, out: &[IpAddr]) -> bool {
    out.iter().all(|out| out.is_ipv4() != own.is_ipv4())
}

/// Returns rules that DNAT external clients' UDP datagrams to the source address of the container's
/// default route. A wildcard-bound socket replies from that address, because it is chosen before
/// any mark applies.
fn datagrams(interface: &str, own: &[Prefix], out: &[IpAddr]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for prefix in own {
        let is_v4 = prefix.address.is_ipv4();
        let Some(out) = out.iter().find(|out| out.is_ipv4() == is_v4) else {
            continue;
        };
        rules.push(vec![
            Expression::InputIs(interface.into()),
            Expression::Family(Family::of(prefix.address)),
            Expression::SourceNot(prefix.block()),
            Expression::Destination(single(prefix.address)),
            Expression::Protocol(Protocol::Udp),
            Expression::LeadTo(*out),
        ]);
    }
    rules
}

/// Returns the steps that reconcile the kernel's return routes with `ways`, using the link with
/// index `link`.
pub(super) fn plan(ways: &BTreeSet<Way>, link: u32, found: &FoundWays) -> Vec<Step> {
    let wanted: BTreeMap<Key, Way> = ways.iter().map(|way| (way.key(), *way)).collect();
    let mut steps = Vec::new();
    for (key, way) in &wanted {
        if found.routes.get(key) != Some(&(way.gateway, link)) {
            steps.push(Step::SetRoute(*way));
        }
        // Add the rule after its route, so that it never points to an empty table.
        if !found.rules.contains(key) {
            steps.push(Step::AddRule(*key));
        }
    }
    let rules = found.rules.iter().filter(|key| !wanted.contains_key(key));
    steps.extend(rules.map(|key| Step::RemoveRule(*key)));
    let routes = found.routes.keys().filter(|key| !wanted.contains_key(key));
    steps.extend(routes.map(|key| Step::RemoveRoute(*key)));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::Address;

    #[test]
    fn container_without_default_route_may_only_send_replies() {
        let own = [Prefix::parse("10.0.0.5/24").unwrap()];
        let last = |out: &[IpAddr]| {
            let rules = answering("eth0", &own, out);
            (
                rules.len(),
                rules.last().and_then(|rule| rule.last()).cloned(),
            )
        };
        let outside: IpAddr = "10.0.1.5".parse().unwrap();
        assert_eq!(last(&[outside]), (1, Some(Expression::RestoreMark)));
        assert_eq!(last(&[]), (4, Some(Expression::Unreachable)));
    }

    fn node(name: &str, addresses: &[&str]) -> NodePlace {
        let address = |text: &&str| Address {
            network: "ingress".into(),
            ip: text.parse().unwrap(),
            prefix_len: 24,
        };
        NodePlace {
            node: name.into(),
            data_path: "192.0.2.1".parse().unwrap(),
            port: 2377,
            lacks_vxlan: false,
            link_mtu: None,
            addresses: addresses.iter().map(address).collect(),
        }
    }

    /// Simulates a step's effect on the kernel.
    fn apply(found: &mut FoundWays, step: Step, link: u32) {
        match step {
            Step::SetRoute(way) => drop(found.routes.insert(way.key(), (way.gateway, link))),
            Step::RemoveRoute(key) => drop(found.routes.remove(&key)),
            Step::AddRule(key) => drop(found.rules.insert(key)),
            Step::RemoveRule(key) => drop(found.rules.remove(&key)),
        }
    }

    #[test]
    fn each_node_has_one_mark_and_one_route_per_family() {
        let nodes = [
            node("a", &["fd00::2", "10.0.0.2"]),
            node("b", &["10.0.0.3"]),
            node("c", &[]),
        ];
        let ways = ways(&nodes, &"ingress".into());
        assert_eq!(ways.len(), 3);
        let marks: BTreeSet<u32> = ways.iter().map(|way| way.mark).collect();
        assert_eq!(
            marks,
            [[10, 0, 0, 2], [10, 0, 0, 3]]
                .map(u32::from_ne_bytes)
                .into()
        );
        assert!(super::ways(&nodes, &"other".into()).is_empty());
    }

    #[test]
    fn plan_is_idempotent_and_leaves_unchanged_routes_alone() {
        let nodes = |last: &[&str]| {
            let nodes: Vec<NodePlace> = last.iter().map(|last| node(last, &[last])).collect();
            ways(&nodes, &"ingress".into())
        };
        let mut found = FoundWays::default();
        for wanted in [
            nodes(&["10.0.0.2", "10.0.0.3"]),
            nodes(&["10.0.0.3", "10.0.0.4"]),
        ] {
            for step in plan(&wanted, 7, &found) {
                apply(&mut found, step, 7);
            }
            assert_eq!(plan(&wanted, 7, &found), []);
        }
        let stays = nodes(&["10.0.0.3"]);
        let steps = plan(&stays, 7, &found);
        assert_eq!(steps.len(), 2, "one rule and one route go: {steps:?}");
        let moved = plan(&nodes(&["10.0.0.3", "10.0.0.4"]), 8, &found);
        assert!(moved.iter().all(|step| matches!(step, Step::SetRoute(_))));
    }
}
