//! Builds the nftables rules that distinguish a confined subnet from the LAN. No I/O.
//!
//! An address may exist on both, so the rules classify by flow. A packet is marked for the
//! confined routes if it goes to a published port's backend, answers a container, or goes from a
//! container to its gateway.
//!
//! Invariant: no packet leaves with the mark, since VXLAN would route its outer packet by it.

use super::Confined;
use crate::firewall::{
    FORWARD_CHAIN, GUARD_CHAIN, POSTROUTING_CHAIN, PREROUTING_CHAIN, PRIORITY_DESTINATION_NAT,
    PRIORITY_FILTER, PUBLISHED_CHAIN, base_chain, loopback_prefix,
};
use crate::kernel::host_routes::MARK_CONFINED;
use crate::kernel::nft::Expression::{
    self, Accept, ClearMark, Destination, DnatTo, DnatToAny, Dnated, Drop, FlowHasMark, InputIs,
    IsReply, Jump, MarkFlow, Masquerade, OutputIs, OutputIsNot, Return, SetMark, SnatAddress,
    Source,
};
use crate::kernel::nft::{Chain, ChainType, Family, Hook, Rule, Ruleset};
use ipnet::IpNet;

/// A bit of the conntrack mark: the flow's client is on a confined bridge.
const FROM_CONFINED: u32 = 0x1000_0000;
/// A bit of the conntrack mark: the flow goes to a published port. The DNAT status does not show
/// that if the backend has the node's own address and port.
const PUBLISHED: u32 = 0x0200_0000;

/// Extends the host's table. `overlapping` holds the subnets of all networks that overlap the LAN,
/// including those without a bridge on this node.
pub(crate) fn extend(ruleset: &mut Ruleset, confined: &[Confined], overlapping: &[IpNet]) {
    if overlapping.is_empty() {
        return;
    }
    for Chain { name, rules, .. } in &mut ruleset.chains {
        match name.as_str() {
            PUBLISHED_CHAIN => rules.iter_mut().for_each(mark_published),
            GUARD_CHAIN => rules.extend(confined.iter().map(drop_loopback_source)),
            PREROUTING_CHAIN => drop(rules.splice(0..0, confined.iter().flat_map(gateway_ports))),
            POSTROUTING_CHAIN => extend_source_nat(rules, confined, overlapping),
            FORWARD_CHAIN => {
                if let Some(at) = rules.iter().position(|rule| *rule == [Dnated, Accept]) {
                    rules.insert(at, vec![FlowHasMark(PUBLISHED), Accept]);
                }
            }
            _ => {}
        }
    }
    ruleset.chains.extend(marking_chains(confined));
}

/// Returns a rule for the IP family of `prefix`.
fn rule_for<const N: usize>(prefix: IpNet, steps: [Expression; N]) -> Rule {
    let family = Expression::Family(Family::of(prefix.addr()));
    std::iter::once(family).chain(steps).collect()
}

fn mark_published(rule: &mut Rule) {
    if matches!(rule.last(), Some(DnatTo(..) | DnatToAny(_))) {
        rule.insert(rule.len() - 1, MarkFlow(PUBLISHED));
    }
}

/// With `accept_local`, the kernel no longer drops a container's packets from 127.0.0.0/8.
fn drop_loopback_source(confined: &Confined) -> Rule {
    let from = InputIs(confined.bridge.clone());
    let loopback = loopback_prefix();
    rule_for(loopback, [from, Source(loopback), Drop])
}

/// Within a confined subnet, ports are published at the bridge's address and at no other.
fn gateway_ports(Confined { bridge, address }: &Confined) -> [Rule; 2] {
    let rule = |to, verdict| rule_for(to, [InputIs(bridge.clone()), Destination(to), verdict]);
    [
        rule(address.addr().into(), Jump(PUBLISHED_CHAIN.into())),
        rule(address.trunc(), Return),
    ]
}

fn extend_source_nat(rules: &mut Vec<Rule>, confined: &[Confined], overlapping: &[IpNet]) {
    // A task would take a client in one of its own subnets for a container, or for itself.
    let clients = || {
        let steps = |subnet| [Source(subnet), FlowHasMark(PUBLISHED), Masquerade];
        overlapping.iter().map(move |it| rule_for(*it, steps(*it)))
    };
    rules.splice(0..0, clients());
    for Confined { bridge, address } in confined {
        let to_bridge = OutputIs(bridge.clone());
        let leaves = OutputIsNot(bridge.clone());
        let source = Source(address.trunc());
        for rule in rules.iter_mut() {
            // LAN hosts in the subnet, and the node itself, are not containers.
            if rule.contains(&leaves) && rule.contains(&source) {
                rule.insert(0, FlowHasMark(FROM_CONFINED));
            }
        }
        if address.addr().is_ipv4() {
            continue;
        }
        // The bridge has no IPv6 address that masquerading could use.
        let entering = rules.iter().filter(|rule| rule.contains(&to_bridge));
        let entering = entering.cloned().chain(clients());
        let explicit = entering.filter_map(|mut rule| {
            let is_v6 = rule.contains(&Expression::Family(Family::V6));
            rule.pop_if(|last| is_v6 && *last == Masquerade)?;
            rule.extend([to_bridge.clone(), SnatAddress(address.addr())]);
            Some(rule)
        });
        let explicit: Vec<Rule> = explicit.collect();
        rules.splice(0..0, explicit);
    }
}

fn marking_chains(confined: &[Confined]) -> [Chain; 4] {
    let mark = || SetMark(MARK_CONFINED);
    let by_flow = vec![
        vec![IsReply, FlowHasMark(FROM_CONFINED), mark()],
        vec![IsReply, Accept],
        vec![FlowHasMark(PUBLISHED), mark()],
    ];
    let mut arriving = by_flow.clone();
    // DNAT routes a local packet again at once, and only a bridge takes one from loopback.
    let loopback = loopback_prefix();
    let mut local = vec![
        vec![IsReply, Accept],
        rule_for(loopback, [Destination(loopback), mark()]),
    ];
    for Confined { bridge, address } in confined {
        let own = IpNet::from(address.addr());
        let from = || InputIs(bridge.clone());
        let to = || OutputIs(bridge.clone());
        arriving.push(vec![from(), MarkFlow(FROM_CONFINED)]);
        arriving.push(rule_for(own, [from(), Destination(own), mark()]));
        // The userland proxy's sockets are marked, so they are routed to the bridge already.
        let subnet = Destination(address.trunc());
        local.push(rule_for(own, [to(), subnet, MarkFlow(PUBLISHED)]));
        local.push(rule_for(own, [to(), Source(own), MarkFlow(FROM_CONFINED)]));
    }
    let before = PRIORITY_DESTINATION_NAT - 10;
    let after = PRIORITY_DESTINATION_NAT + 10;
    let filter = ChainType::Filter;
    let clear = vec![vec![ClearMark(MARK_CONFINED)]];
    [
        base_chain("lan-prerouting", filter, Hook::Prerouting, after, arriving),
        base_chain("lan-local", filter, Hook::Output, before, local),
        base_chain("lan-output", ChainType::Route, Hook::Output, after, by_flow),
        base_chain(
            "lan-unmark",
            filter,
            Hook::Postrouting,
            PRIORITY_FILTER,
            clear,
        ),
    ]
}
