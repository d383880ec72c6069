//! Fixed addresses of services (`ipv4_address` and `ipv6_address`).
//!
//! Docker's client parses these fields but never sends them to the engine. Files that work with
//! Docker must work here too, so an address that cannot be assigned is ignored.
//!
//! Invariant: a requested address lies outside the cluster's automatic allocation range. Otherwise
//! another task could take it first.

use crate::compose::model::{Attachment, Deploy, Network, Service, Stack};
use crate::ipam::subnet::Subnet;
use crate::model::ADDRESS_OPTION;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of bits by which a generated range's prefix is longer than its subnet's.
const EXTRA_PREFIX_BITS_MAX: u32 = 4;

/// Returns the stack's networks. Subnets with requested addresses and no `ip_range` get a range
/// that excludes those addresses. External networks keep their own range.
pub(super) fn networks_with_ranges(stack: &Stack) -> BTreeMap<String, Network> {
    let mut networks = stack.networks.clone();
    for (name, network) in &mut networks {
        let requested: Vec<IpAddr> = stack
            .services
            .values()
            .filter_map(|service| requested_addresses(service, name))
            .flatten()
            .collect();
        for pool in &mut network.ipam.config {
            let Some(subnet) = Subnet::parse(&pool.subnet) else {
                continue;
            };
            let within: Vec<IpAddr> = requested
                .iter()
                .copied()
                .filter(|ip| subnet.contains(*ip))
                .collect();
            if pool.ip_range.is_empty() && !within.is_empty() {
                let range = largest_free_block(subnet, &within);
                pool.ip_range = range.map_or_else(String::new, |range| range.to_string());
            }
        }
    }
    networks
}

/// Returns the addresses that a service requests on a network, if it runs only one task at a time.
fn requested_addresses(service: &Service, network: &str) -> Option<Vec<IpAddr>> {
    let attachment = service.networks.0.get(network)?.as_ref()?;
    is_single_task(&service.deploy).then(|| {
        address_strings(attachment)
            .filter_map(|text| text.parse().ok())
            .collect()
    })
}

fn address_strings(attachment: &Attachment) -> impl Iterator<Item = &str> {
    let both = [&attachment.ipv4_address, &attachment.ipv6_address];
    both.into_iter().map(String::as_str)
}

fn is_single_task(deploy: &Deploy) -> bool {
    matches!(deploy.mode.as_str(), "" | "replicated")
        && deploy.replicas.unwrap_or(1) <= 1
        && !matches!(&deploy.update_config, Some(update) if update.order == "start-first")
}

/// Returns the largest block of a subnet that contains none of `requested`. Of equal blocks,
/// returns the last.
fn largest_free_block(subnet: Subnet, requested: &[IpAddr]) -> Option<Subnet> {
    (1..=EXTRA_PREFIX_BITS_MAX).find_map(|extra_bits| {
        let first = Subnet::new(subnet.base(), subnet.prefix_len() + extra_bits)?;
        let blocks = std::iter::successors(Some(first), |block| block.next_block());
        let blocks = blocks.take_while(|block| subnet.contains_subnet(*block));
        blocks
            .filter(|block| !requested.iter().any(|ip| block.contains(*ip)))
            .last()
    })
}

/// Returns warnings for fixed addresses on external networks. They are ignored, because only the
/// operator knows whether the address could be allocated to another task.
pub(crate) fn ignored_address_warnings(stack: &Stack) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, service) in &stack.services {
        for (network_name, attachment) in &service.networks.0 {
            let network = stack.networks.get(network_name);
            let is_external = network.is_some_and(|network| network.external.is_external);
            let Some(attachment) = attachment else {
                continue;
            };
            let has_option = attachment.driver_opts.0.contains_key(ADDRESS_OPTION);
            let requested = address_strings(attachment).filter(|text| !text.is_empty());
            let requested = requested.collect::<Vec<_>>().join(",");
            if is_external
                && !has_option
                && !requested.is_empty()
                && is_single_task(&service.deploy)
            {
                warnings.push(format!(
                    "services.{name}.networks.{network_name}: address {requested} is ignored because the network is external; to use it, set driver_opts {ADDRESS_OPTION}: {requested}"
                ));
            }
        }
    }
    warnings
}

/// Returns the value for [`ADDRESS_OPTION`], or `None` if the service gets no fixed address on this
/// network.
pub(super) fn fixed_addresses(
    attachment: &Attachment,
    network: Option<&Network>,
    deploy: &Deploy,
) -> Option<String> {
    let is_eligible = |network: &&Network| is_single_task(deploy) && !network.external.is_external;
    let network = network.filter(is_eligible)?;
    let is_assignable = |ip: IpAddr| {
        network.ipam.config.iter().any(|pool| {
            let contains = |text: &str| Subnet::parse(text).map(|subnet| subnet.contains(ip));
            contains(&pool.subnet) == Some(true) && contains(&pool.ip_range) == Some(false)
        })
    };
    let requested: Vec<&str> = address_strings(attachment)
        .filter(|text| text.parse().is_ok_and(is_assignable))
        .collect();
    (!requested.is_empty()).then(|| requested.join(","))
}
