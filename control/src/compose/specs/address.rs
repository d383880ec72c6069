//! Fixed addresses of services (`ipv4_address` and `ipv6_address`).
//!
//! Docker's client parses these fields but never sends them to the engine. Files that work with
//! Docker must work here too, so an address that cannot be assigned is ignored.
//!
//! Invariant: a requested address lies outside the cluster's automatic allocation range. Otherwise
//! another task could take it first.

use super::super::model::{Attachment, Deploy, Network, Service, Stack};
use crate::model::ADDRESS_OPTION;
use crate::subnet::Subnet;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of bits by which a generated range's prefix is longer than its subnet's.
const NARROWER_MAX: u32 = 4;

/// Returns the stack's networks. Subnets with requested addresses and no `ip_range` get a range
/// that excludes those addresses. External networks keep their own range.
pub(super) fn networks(stack: &Stack) -> BTreeMap<String, Network> {
    let mut networks = stack.networks.clone();
    for (name, network) in &mut networks {
        let asked: Vec<IpAddr> = stack
            .services
            .values()
            .filter_map(|service| asked(service, name))
            .flatten()
            .collect();
        for pool in &mut network.ipam.config {
            let Some(subnet) = Subnet::parse(&pool.subnet) else {
                continue;
            };
            let within: Vec<IpAddr> = asked
                .iter()
                .copied()
                .filter(|ip| subnet.contains(*ip))
                .collect();
            if pool.ip_range.is_empty() && !within.is_empty() {
                let range = apart(subnet, &within);
                pool.ip_range = range.map_or_else(String::new, |range| range.to_string());
            }
        }
    }
    networks
}

/// Returns the addresses that a service requests on a network, if it runs only one task at a time.
fn asked(service: &Service, network: &str) -> Option<Vec<IpAddr>> {
    let attachment = service.networks.0.get(network)?.as_ref()?;
    is_one(&service.deploy).then(|| {
        texts(attachment)
            .filter_map(|text| text.parse().ok())
            .collect()
    })
}

fn texts(attachment: &Attachment) -> impl Iterator<Item = &str> {
    let both = [&attachment.ipv4_address, &attachment.ipv6_address];
    both.into_iter().map(String::as_str)
}

fn is_one(deploy: &Deploy) -> bool {
    matches!(deploy.mode.as_str(), "" | "replicated")
        && deploy.replicas.unwrap_or(1) <= 1
        && !matches!(&deploy.update_config, Some(update) if update.order == "start-first")
}

/// Returns the largest block of a subnet that contains none of `asked`. Of equal blocks, returns
/// the last.
fn apart(subnet: Subnet, asked: &[IpAddr]) -> Option<Subnet> {
    (1..=NARROWER_MAX).find_map(|narrower| {
        let first = Subnet::new(subnet.base(), subnet.bits() + narrower)?;
        let blocks = std::iter::successors(Some(first), |block| block.next());
        let blocks = blocks.take_while(|block| subnet.holds(*block));
        blocks
            .filter(|block| !asked.iter().any(|ip| block.contains(*ip)))
            .last()
    })
}

/// Returns warnings for fixed addresses on external networks. They are ignored, because only the
/// operator knows whether the address could be allocated to another task.
pub(in crate::compose) fn passed_over(stack: &Stack) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, service) in &stack.services {
        for (on, attachment) in &service.networks.0 {
            let network = stack.networks.get(on);
            let is_external = network.is_some_and(|network| network.external.is_external);
            let Some(attachment) = attachment else {
                continue;
            };
            let is_chosen = attachment.driver_opts.0.contains_key(ADDRESS_OPTION);
            let asked = texts(attachment).filter(|text| !text.is_empty());
            let asked = asked.collect::<Vec<_>>().join(",");
            if is_external && !is_chosen && !asked.is_empty() && is_one(&service.deploy) {
                warnings.push(format!(
                    "services.{name}.networks.{on}: address {asked} is passed over, for the network is external; to have it there, give driver_opts {ADDRESS_OPTION}: {asked}"
                ));
            }
        }
    }
    warnings
}

/// Returns the value for [`ADDRESS_OPTION`], or `None` if the service gets no fixed address on this
/// network.
pub(super) fn fixed(
    attachment: &Attachment,
    network: Option<&Network>,
    deploy: &Deploy,
) -> Option<String> {
    let is_ours = |network: &&Network| is_one(deploy) && !network.external.is_external;
    let network = network.filter(is_ours)?;
    let has = |ip: IpAddr| {
        network.ipam.config.iter().any(|pool| {
            let holds = |text: &str| Subnet::parse(text).map(|of| of.contains(ip));
            holds(&pool.subnet) == Some(true) && holds(&pool.ip_range) == Some(false)
        })
    };
    let asked: Vec<&str> = texts(attachment)
        .filter(|text| text.parse().is_ok_and(has))
        .collect();
    (!asked.is_empty()).then(|| asked.join(","))
}
