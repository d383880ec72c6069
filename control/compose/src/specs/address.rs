//! Fixed addresses of services (`ipv4_address` and `ipv6_address`).
//!
//! Docker's client parses these fields but never sends them to the engine. Files that work with
//! Docker must work here too, so an address that cannot be assigned is ignored with a warning. On a
//! macvlan network it is refused, because other hosts rely on it.

use super::{DEFAULT_NETWORK, host_namespaces, invalid};
use crate::error::ComposeError;
use crate::model::{Attachment, Deploy, Network, Pool, Service, Stack};
use skep_model::ADDRESS_OPTION;
use skep_model::subnet::{Subnet, ip_to_bits};
use std::collections::BTreeMap;
use std::net::IpAddr;

const KEYS: [&str; 2] = ["ipv4_address", "ipv6_address"];
/// Maximum number of bits by which a generated range's prefix is longer than its subnet's.
const EXTRA_PREFIX_BITS_MAX: u32 = 4;

/// Returns the stack's networks. Subnets with requested addresses and no `ip_range` get a range
/// that excludes those addresses. External and macvlan networks keep their own range.
pub(super) fn networks_with_ranges(stack: &Stack) -> BTreeMap<String, Network> {
    let mut networks = stack.networks.clone();
    for (name, network) in networks.iter_mut().filter(|(_, it)| !is_macvlan(it)) {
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

fn is_macvlan(network: &Network) -> bool {
    network.driver == "macvlan" && !network.external.is_external
}

/// Parses an address, or returns why the service cannot have it.
fn assignable(text: &str, network: Option<&Network>, deploy: &Deploy) -> Result<IpAddr, String> {
    let ip: IpAddr = text.parse().map_err(|_| "it is not an IP address")?;
    if !is_single_task(deploy) {
        return Err(
            "tasks cannot share it: use one replica and the update order stop-first".into(),
        );
    }
    // Only the operator knows whether another task could get the address.
    if network.is_some_and(|it| it.external.is_external) {
        return Err(format!(
            "the network is external; to use it, set driver_opts {ADDRESS_OPTION}: {text}"
        ));
    }
    let pools = network.iter().flat_map(|it| &it.ipam.config);
    let (pool, subnet) = pools
        .filter_map(|pool| Some((pool, Subnet::parse(&pool.subnet)?)))
        .find(|(_, subnet)| subnet.contains(ip))
        .ok_or("no subnet in the network's ipam.config contains it")?;
    let (first, last) = subnet.host_range();
    let gateway = pool
        .gateway
        .split('/')
        .next()
        .and_then(|it| it.parse().ok());
    let is_reserved = !(first..=last).contains(&ip_to_bits(ip))
        || ip == gateway.unwrap_or(subnet.gateway())
        || pool.aux_addresses.0.values().any(|it| it.parse() == Ok(ip));
    if is_reserved {
        Err("it is the gateway, in aux_addresses, or no host's address".into())
    } else {
        Ok(ip)
    }
}

/// An address that a service requests and cannot rely on.
struct Problem<'a> {
    service: &'a str,
    network: &'a str,
    key: &'a str,
    address: &'a str,
    outcome: &'a str,
    reason: String,
}

fn problems(stack: &Stack) -> Vec<Problem<'_>> {
    let mut problems = Vec::new();
    let mut owners = BTreeMap::new();
    for (name, service) in &stack.services {
        let has_mode = has_network_mode(stack, service);
        for (network, attachment) in &service.networks.0 {
            let Some(attachment) = attachment else {
                continue;
            };
            let option = attachment.driver_opts.0.get(ADDRESS_OPTION);
            let requested = KEYS.into_iter().zip(address_strings(attachment));
            for (key, address) in requested.filter(|(_, text)| !text.is_empty()) {
                let ip = match option {
                    _ if has_mode => Err("the service has a network_mode".to_owned()),
                    Some(all) if all.split(',').any(|it| it.trim() == address) => continue,
                    Some(_) => Err(format!("driver_opts {ADDRESS_OPTION} replaces it")),
                    None => assignable(address, stack.networks.get(network), &service.deploy),
                };
                let (outcome, reason) = match ip {
                    Err(reason) => ("is ignored", reason),
                    Ok(_) if service.deploy.replicas == Some(0) => continue,
                    Ok(ip) => match owners.insert((network, ip), name) {
                        Some(other) => ("may be taken", format!("service {other} has it too")),
                        None => continue,
                    },
                };
                problems.push(Problem {
                    service: name,
                    network,
                    key,
                    address,
                    outcome,
                    reason,
                });
            }
        }
    }
    problems
}

fn has_network_mode(stack: &Stack, service: &Service) -> bool {
    host_namespaces::uses_host_network(service)
        || stack.is_compose() && !service.network_mode.is_empty()
}

/// Returns a warning for each address that has no effect, unless [`check_macvlan`] refuses it.
pub(crate) fn ignored_address_warnings(stack: &Stack) -> Vec<String> {
    let all = problems(stack).into_iter();
    all.filter(|it| !stack.networks.get(it.network).is_some_and(is_macvlan))
        .map(|it| {
            format!(
                "services.{}.networks.{}.{}: address {} {} because {}",
                it.service, it.network, it.key, it.address, it.outcome, it.reason
            )
        })
        .collect()
}

/// Checks that each service on a macvlan network gets an address that the file chose.
pub(super) fn check_macvlan(stack: &Stack) -> Result<(), ComposeError> {
    let macvlan = |name: &str| stack.networks.get(name).filter(|it| is_macvlan(it));
    let locate = |error: ComposeError, service: &str, network: &str| {
        error
            .within(network)
            .within("networks")
            .within(service)
            .within("services")
    };
    if let Some(it) = problems(stack)
        .iter()
        .find(|it| macvlan(it.network).is_some())
    {
        let error = invalid(format!("cannot be {} because {}", it.address, it.reason));
        return Err(locate(error.within(it.key), it.service, it.network));
    }
    let lacks_range = |pool: &Pool| {
        pool.ip_range.is_empty() && Subnet::parse(&pool.subnet).is_some_and(|it| !it.is_v6())
    };
    let is_fixed = |it: &Attachment| {
        !it.ipv4_address.is_empty() || it.driver_opts.0.contains_key(ADDRESS_OPTION)
    };
    for (name, service) in stack
        .services
        .iter()
        .filter(|(_, it)| !has_network_mode(stack, it))
    {
        let all = &service.networks.0;
        let dynamic = all
            .iter()
            .filter(|(_, it)| !it.as_ref().is_some_and(is_fixed));
        let default = all.is_empty().then_some(DEFAULT_NETWORK);
        for network in dynamic.map(|(name, _)| name.as_str()).chain(default) {
            if macvlan(network).is_some_and(|it| it.ipam.config.iter().any(lacks_range)) {
                let error = invalid(
                    "needs an ipv4_address, or the macvlan network an ip_range that the LAN's other hosts leave free",
                );
                return Err(locate(error, name, network));
            }
        }
    }
    Ok(())
}

/// Returns the value for [`ADDRESS_OPTION`], or `None` if the service gets no fixed address on this
/// network.
pub(super) fn fixed_addresses(
    attachment: &Attachment,
    network: Option<&Network>,
    deploy: &Deploy,
) -> Option<String> {
    let requested: Vec<&str> = address_strings(attachment)
        .filter(|text| assignable(text, network, deploy).is_ok())
        .collect();
    (!requested.is_empty()).then(|| requested.join(","))
}
