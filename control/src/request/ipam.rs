//! Allocates the subnets of cluster networks. Validates requested subnets with Docker's error
//! messages, and takes missing ones from the cluster's address pools.

use super::*;
use crate::subnet::{Subnet, number};
use std::net::IpAddr;

/// Docker's default address pool.
const POOL: &str = "10.0.0.0/8";

/// Maximum subnets per network. Every address allocation scans all of them.
const SUBNETS_MAX: usize = 64;

/// Assumed prefix length of a node's LAN, since nodes do not report it.
const LAN_BITS: u32 = 24;

/// Validates a cluster's address pools and subnet prefix length, and returns them with defaults
/// filled in.
pub(super) fn check_pools(pools: &[String], asked: u32) -> Result<(Vec<String>, u32), Refusal> {
    let size = swarm::subnet_size(asked);
    let mut blocks: Vec<Subnet> = Vec::new();
    for pool in pools {
        let Some(block) = Subnet::parse(pool) else {
            return Err(Refusal::invalid(format!("invalid CIDR address: {pool}")));
        };
        if block.bits() > size || size > 30 {
            let message =
                format!("invalid CIDR: {pool:?}. Subnet size is too small for pool: {size}");
            return Err(Refusal::invalid(message));
        }
        if blocks.iter().any(|other| other.overlaps(block)) {
            let message = format!("default-address-pool {pool} overlaps with another one");
            return Err(Refusal::invalid(message));
        }
        blocks.push(block);
    }
    let pools = if pools.is_empty() {
        vec![POOL.to_owned()]
    } else {
        pools.to_vec()
    };
    Ok((pools, size))
}

/// Returns the assumed IPv4 LANs of these node addresses. An overlay that overlaps a LAN would cut
/// its nodes off. IPv6 needs no such check, because its subnets are random unique local prefixes.
pub(super) fn lans(ips: impl Iterator<Item = IpAddr>) -> Vec<Subnet> {
    let ips = ips.map(|ip| ip.to_canonical()).filter(IpAddr::is_ipv4);
    ips.filter_map(|ip| Subnet::new(ip, LAN_BITS)).collect()
}

/// Validates and completes the IPAM configuration of a new network. Automatically chosen subnets
/// avoid the nodes' `lans`.
///
/// # Errors
/// The request is inconsistent or conflicts with another network, or the pools are exhausted.
pub(super) fn decide(
    state: &State,
    cluster: &Cluster,
    lans: &[Subnet],
    spec: &mut NetworkSpec,
    random: &mut Random,
) -> Result<(), Refusal> {
    check_ipam(&spec.ipam)?;
    if spec.ipam.driver.is_empty() {
        spec.ipam.driver = "default".into();
    }
    let configs = &mut spec.ipam.config;
    if configs.len() > SUBNETS_MAX {
        let message = format!("a network cannot have more than {SUBNETS_MAX} subnets");
        return Err(Refusal::invalid(message));
    }
    let taken = state
        .networks()
        .flat_map(|network| &network.spec.ipam.config);
    let mut taken: Vec<Subnet> = taken.filter_map(|of| Subnet::parse(&of.subnet)).collect();
    claim(configs, &mut taken)?;
    let wants_v4 = spec.enable_ipv4 != Some(false);
    let wants_v6 = spec.enable_ipv6 == Some(true);
    let has = |configs: &[IpamConfig], is_v6: bool| {
        let mut subnets = configs.iter().filter_map(|of| Subnet::parse(&of.subnet));
        subnets.any(|of| of.is_v6() == is_v6)
    };
    // A gateway or range without a subnet was already rejected, so these entries can be dropped.
    configs.retain(|config| !config.subnet.is_empty());
    if !wants_v6 && has(configs, true) {
        return Err(Refusal::invalid(
            "invalid network config:\ninvalid subnet: IPv6 is not enabled for this network: give --ipv6 with an IPv6 subnet",
        ));
    }
    if wants_v4 && !has(configs, false) {
        taken.extend(lans);
        let Some(free) = free_block(cluster, &taken) else {
            return Err(Refusal::invalid(
                "all predefined address pools have been fully subnetted",
            ));
        };
        configs.push(config(free));
    }
    if wants_v6 && !has(configs, true) {
        configs.push(config(unique_local(random)));
    }
    for config in configs {
        if config.gateway.is_empty()
            && let Some(subnet) = Subnet::parse(&config.subnet)
        {
            config.gateway = subnet.gateway().to_string();
        }
        // Docker's client may send the gateway with a prefix length.
        if let Some((gateway, _)) = config.gateway.split_once('/') {
            config.gateway = gateway.to_owned();
        }
    }
    check_reserved(&spec.ipam.config)
}

/// Checks that the requested subnets overlap none in `taken`, and adds them to it.
fn claim(configs: &mut [IpamConfig], taken: &mut Vec<Subnet>) -> Result<(), Refusal> {
    for config in configs {
        let Some(subnet) = Subnet::parse(&config.subnet) else {
            continue;
        };
        if taken.iter().any(|other| other.overlaps(subnet)) {
            return Err(Refusal::invalid(
                "invalid pool request: Pool overlaps with other one on this address space",
            ));
        }
        taken.push(subnet);
        config.subnet = subnet.to_string();
    }
    Ok(())
}

fn config(subnet: Subnet) -> IpamConfig {
    IpamConfig {
        subnet: subnet.to_string(),
        ..IpamConfig::default()
    }
}

/// Runs Docker's checks on a new network's addresses and reports all errors at once. Also used for
/// node-local networks.
///
/// # Errors
/// The IPAM driver is unsupported, a block is not valid CIDR or has host bits set, or an address or
/// range is outside its subnet.
pub fn check_ipam(ipam: &Ipam) -> Result<(), Refusal> {
    match ipam.driver.as_str() {
        "" | "default" => {}
        "null" => return Err(Refusal::invalid("ipv4 pool is empty")),
        other => {
            let message = format!("plugin \"{other}\" not found");
            return Err(Refusal::not_found(message));
        }
    }
    let mut complaints = Vec::new();
    for config in &ipam.config {
        if config.subnet.is_empty() {
            if !config.gateway.is_empty() || !config.ip_range.is_empty() {
                complaints.push(
                    "invalid subnet : a subnet is needed for a gateway or an ip-range".into(),
                );
            }
            continue;
        }
        let Some(subnet) = block("subnet", &config.subnet, &mut complaints) else {
            continue;
        };
        if !config.ip_range.is_empty() {
            check_range(subnet, &config.ip_range, &mut complaints);
        }
        let others = config.aux_addresses.iter();
        let others = others.map(|(name, address)| ("auxiliary address", name, address));
        let gateway = (!config.gateway.is_empty()).then_some(&config.gateway);
        let gateway = gateway.map(|gateway| ("gateway", gateway, gateway));
        for (what, name, text) in gateway.into_iter().chain(others) {
            if let Some(complaint) = misplaced(subnet, text) {
                complaints.push(format!("invalid {what} {name}: {complaint}"));
            }
        }
    }
    if complaints.is_empty() {
        return Ok(());
    }
    let complaints = complaints.join("\n");
    Err(Refusal::invalid(format!(
        "invalid network config:\n{complaints}"
    )))
}

/// Checks the gateways and auxiliary addresses of a network whose gateways are filled in.
///
/// # Errors
/// An address is used twice or is not a host address of its subnet.
pub fn check_reserved(configs: &[IpamConfig]) -> Result<(), Refusal> {
    for config in configs {
        let Some(subnet) = Subnet::parse(&config.subnet) else {
            continue;
        };
        let (first, last) = subnet.hosts();
        let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
        let mut free = |text: &str| {
            let plain = text.split('/').next().unwrap_or_default();
            let ip = plain.parse().ok();
            ip.is_none_or(|ip| (first..=last).contains(&number(ip)) && taken.insert(ip))
        };
        if !free(&config.gateway) {
            let gateway = &config.gateway;
            let message = format!("failed to allocate gateway ({gateway}): Address already in use");
            return Err(Refusal::internal(message));
        }
        for (name, address) in &config.aux_addresses {
            if !free(address) {
                let message = format!(
                    "failed to allocate secondary ip address ({name}:{address}): Address already in use"
                );
                return Err(Refusal::internal(message));
            }
        }
    }
    Ok(())
}

fn check_range(subnet: Subnet, text: &str, complaints: &mut Vec<String>) {
    let Some(range) = block("ip-range", text, complaints) else {
        return;
    };
    let mut complain = |what: String| complaints.push(format!("invalid ip-range {text}: {what}"));
    if range.is_v6() != subnet.is_v6() {
        complain(format!("parent subnet is an {} block", family(subnet)));
        return;
    }
    if range.bits() < subnet.bits() {
        complain(format!(
            "CIDR block is bigger than its parent subnet {subnet}"
        ));
    }
    if !subnet.overlaps(range) {
        complain(format!("parent subnet {subnet} doesn't contain ip-range"));
    }
}

/// Returns why `text` is not an address in `subnet`, or `None` if it is.
fn misplaced(subnet: Subnet, text: &str) -> Option<String> {
    // Some clients append a prefix length.
    let plain = text.split('/').next().unwrap_or_default();
    match plain.parse::<IpAddr>() {
        Err(_) => Some("invalid address".into()),
        Ok(ip) if ip.is_ipv6() != subnet.is_v6() => {
            Some(format!("parent subnet is an {} block", family(subnet)))
        }
        Ok(ip) if !subnet.contains(ip) => Some(format!(
            "parent subnet {subnet} doesn't contain this address"
        )),
        Ok(_) => None,
    }
}

fn family(subnet: Subnet) -> &'static str {
    if subnet.is_v6() { "IPv6" } else { "IPv4" }
}

fn block(what: &str, text: &str, complaints: &mut Vec<String>) -> Option<Subnet> {
    let Some(block) = Subnet::parse(text) else {
        complaints.push(format!(
            "invalid {what} {text}: invalid CIDR block notation"
        ));
        return None;
    };
    if block.to_string() != *text {
        let is_other = text
            .split_once('/')
            .and_then(|(ip, _)| ip.parse::<IpAddr>().ok());
        // An IPv6 block may be written in several ways.
        if is_other != Some(block.base()) {
            complaints.push(format!("invalid {what} {text}: it should be {block}"));
        }
    }
    Some(block)
}

/// Returns the first free block in the cluster's pools.
fn free_block(cluster: &Cluster, taken: &[Subnet]) -> Option<Subnet> {
    let bits = cluster.subnet_size.clamp(1, 30);
    let pools = cluster.default_addr_pool.iter();
    let mut taken: Vec<Subnet> = taken.iter().copied().filter(|of| !of.is_v6()).collect();
    taken.sort_by_key(|of| (of.ends().0, of.bits()));
    for pool in pools.filter_map(|pool| Subnet::parse(pool)) {
        let mut ahead = taken.iter().peekable();
        let mut block = Some(pool.first(bits)).filter(|_| !pool.is_v6());
        while let Some(candidate) = block.filter(|of| pool.holds(*of)) {
            while ahead
                .next_if(|of| of.ends().1 < candidate.ends().0)
                .is_some()
            {}
            match ahead.peek().filter(|other| other.overlaps(candidate)) {
                None => return Some(candidate),
                Some(other) if other.bits() < bits => block = other.next().map(|of| of.first(bits)),
                Some(_) => block = candidate.next(),
            }
        }
    }
    None
}

/// Returns a random unique local /64 prefix (RFC 4193).
fn unique_local(random: &mut Random) -> Subnet {
    let drawn = random.key();
    let mut octets = [0; 16];
    octets[..8].copy_from_slice(&drawn[..8]);
    octets[0] = 0xfd;
    Subnet::of_64(octets.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_are_allocated_in_order() {
        let cluster = Cluster {
            default_addr_pool: vec!["10.0.0.0/8".into()],
            subnet_size: 24,
            ..Cluster::default()
        };
        let mut taken = Vec::new();
        for wanted in ["10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/24"] {
            let block = free_block(&cluster, &taken).unwrap();
            assert_eq!(block.to_string(), wanted);
            taken.push(block);
        }
        taken[1] = Subnet::parse("10.0.0.0/16").unwrap();
        assert_eq!(
            free_block(&cluster, &taken).unwrap().to_string(),
            "10.1.0.0/24"
        );
    }

    #[test]
    fn allocated_subnets_avoid_node_lans() {
        let mut cluster = Cluster {
            default_addr_pool: vec!["10.0.0.0/8".into()],
            subnet_size: 24,
            ..Cluster::default()
        };
        let nodes = ["10.0.0.17", "::ffff:10.0.1.9", "fd00::1", "10.0.3.1"];
        let lans = lans(nodes.iter().map(|ip| ip.parse::<IpAddr>().unwrap()));
        let block = free_block(&cluster, &lans).unwrap();
        assert_eq!(block.to_string(), "10.0.2.0/24");
        cluster.subnet_size = 16;
        let block = free_block(&cluster, &lans).unwrap();
        assert_eq!(block.to_string(), "10.1.0.0/16");
    }

    #[test]
    fn an_exhausted_pool_yields_no_subnet() {
        let cluster = Cluster {
            default_addr_pool: vec!["192.168.0.0/24".into()],
            subnet_size: 24,
            ..Cluster::default()
        };
        let taken = [Subnet::parse("192.168.0.128/25").unwrap()];
        assert_eq!(free_block(&cluster, &taken), None);
    }
}
