//! The return path of published ports, for containers that also have a macvlan interface. No I/O.
//!
//! A reply that leaves through that interface bypasses the node, which must undo its DNAT. Clients
//! that the container routes there are therefore masqueraded. All others keep their address.

use super::reconcile::parent_of;
use crate::firewall::POSTROUTING_CHAIN;
use crate::kernel::nft::Expression::{self, Destination, Dnated, Masquerade, Source};
use crate::kernel::nft::{Family, Rule, Ruleset};
use crate::sandbox::containers::{AttachedContainer, Containers};
use crate::sandbox::endpoint::{addresses, by_priority, gateways};
use crate::store::Catalog;
use std::net::IpAddr;

/// Extends the host's table.
pub(crate) fn masquerade_clients(
    ruleset: &mut Ruleset,
    catalog: &Catalog,
    containers: &Containers,
) {
    let Some(chain) = ruleset
        .chains
        .iter_mut()
        .find(|it| it.name == POSTROUTING_CHAIN)
    else {
        return;
    };
    for attached in containers
        .values()
        .filter(|it| it.sandbox.publishes_ports())
    {
        let sandbox = super::without_macvlan(catalog, &attached.sandbox);
        let target = crate::ports::target_endpoint(&sandbox, &attached.request.mode);
        for address in target.into_iter().flat_map(|(_, it)| addresses(it)) {
            chain
                .rules
                .splice(0..0, rules(catalog, attached, address.addr()));
        }
    }
}

fn rules(catalog: &Catalog, attached: &AttachedContainer, target: IpAddr) -> Vec<Rule> {
    let rule = |source: Option<Expression>| -> Rule {
        let matches = [
            Expression::Family(Family::of(target)),
            Destination(target.into()),
            Dnated,
        ];
        matches
            .into_iter()
            .chain(source)
            .chain([Masquerade])
            .collect()
    };
    let is_same_family = |ip: IpAddr| ip.is_ipv4() == target.is_ipv4();
    let ordered = by_priority(&attached.sandbox.endpoints, &attached.request.mode);
    let default = ordered
        .iter()
        .find(|(_, it)| gateways(it).into_iter().any(is_same_family));
    if default.is_some_and(|(_, it)| parent_of(catalog, it).is_some()) {
        return vec![rule(None)];
    }
    let macvlans = ordered
        .iter()
        .filter(|(_, it)| parent_of(catalog, it).is_some());
    macvlans
        .flat_map(|(_, it)| addresses(it))
        .filter(|own| is_same_family(own.addr()))
        .map(|own| rule(Some(Source(own.trunc()))))
        .collect()
}
