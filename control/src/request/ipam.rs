//! Allocates the subnets of cluster networks. Validates requested subnets with Docker's error
//! messages, and takes missing ones from the cluster's address pools.

use super::*;
use skep_model::subnet::{Subnet, ip_to_bits};
use std::net::IpAddr;

/// Docker's default address pool.
const DEFAULT_POOL: &str = "10.0.0.0/8";

/// Maximum subnets per network. Every address allocation scans all of them.
const SUBNETS_MAX: usize = 64;

/// Assumed prefix length of a node's LAN, since nodes do not report it.
const LAN_BITS: u32 = 24;

/// Validates a cluster's address pools and subnet prefix length, and returns them with defaults
/// filled in.
pub(super) fn check_pools(
    pools: &[String],
    requested: u32,
) -> Result<(Vec<String>, u32), ApiError> {
    let size = super::swarm::subnet_size(requested);
    let mut blocks: Vec<Subnet> = Vec::new();
    for pool in pools {
        let Some(block) = Subnet::parse(pool) else {
            return Err(ApiError::invalid(format!("invalid CIDR address: {pool}")));
        };
        if block.prefix_len() > size || size > 30 {
            let message =
                format!("invalid CIDR: {pool:?}. Subnet size is too small for pool: {size}");
            return Err(ApiError::invalid(message));
        }
        if blocks.iter().any(|other| other.overlaps(block)) {
            let message = format!("default-address-pool {pool} overlaps with another one");
            return Err(ApiError::invalid(message));
        }
        blocks.push(block);
    }
    let pools = if pools.is_empty() {
        vec![DEFAULT_POOL.to_owned()]
    } else {
        pools.to_vec()
    };
    Ok((pools, size))
}

/// Returns the assumed IPv4 LANs of these node addresses. An overlay that overlaps a LAN hides it
/// from its tasks. IPv6 needs no such check, because its subnets are random unique local prefixes.
pub(super) fn lans(ips: impl Iterator<Item = IpAddr>) -> Vec<Subnet> {
    let ips = ips.map(|ip| ip.to_canonical()).filter(IpAddr::is_ipv4);
    ips.filter_map(|ip| Subnet::new(ip, LAN_BITS)).collect()
}

/// Validates and completes the IPAM configuration of a new network. Automatically chosen subnets
/// avoid the nodes' `lans`.
///
/// # Errors
/// The request is inconsistent or conflicts with another network, or the pools are exhausted.
pub(super) fn allocate(
    state: &State,
    cluster: &Cluster,
    lans: &[Subnet],
    spec: &mut NetworkSpec,
    random: &mut Random,
) -> Result<(), ApiError> {
    check_ipam(&spec.ipam)?;
    if spec.ipam.driver.is_empty() {
        spec.ipam.driver = "default".into();
    }
    let configs = &mut spec.ipam.config;
    if configs.len() > SUBNETS_MAX {
        let message = format!("a network cannot have more than {SUBNETS_MAX} subnets");
        return Err(ApiError::invalid(message));
    }
    let mut used: Vec<Subnet> = state.subnets().map(Subnet::from).collect();
    reserve_subnets(configs, &mut used)?;
    let wants_v4 = spec.enable_ipv4 != Some(false);
    let wants_v6 = spec.enable_ipv6 == Some(true);
    let has_family = |configs: &[IpamConfig], is_v6: bool| {
        let mut subnets = configs.iter().filter_map(|it| Subnet::parse(&it.subnet));
        subnets.any(|it| it.is_v6() == is_v6)
    };
    // A gateway or range without a subnet was already rejected, so these entries can be dropped.
    configs.retain(|config| !config.subnet.is_empty());
    if !wants_v6 && has_family(configs, true) {
        return Err(ApiError::invalid(
            "invalid network config:\ninvalid subnet: IPv6 is not enabled for this network: give --ipv6 with an IPv6 subnet",
        ));
    }
    if wants_v4 && !has_family(configs, false) {
        used.extend(lans);
        let Some(free) = free_block(cluster, &used) else {
            return Err(ApiError::invalid(
                "all predefined address pools have been fully subnetted",
            ));
        };
        configs.push(subnet_config(free));
    }
    if wants_v6 && !has_family(configs, true) {
        configs.push(subnet_config(unique_local(random)));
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

/// Checks that the requested subnets overlap none in `used`, and adds them to it.
fn reserve_subnets(configs: &mut [IpamConfig], used: &mut Vec<Subnet>) -> Result<(), ApiError> {
    for config in configs {
        let Some(subnet) = Subnet::parse(&config.subnet) else {
            continue;
        };
        if used.iter().any(|other| other.overlaps(subnet)) {
            return Err(ApiError::invalid(
                "invalid pool request: Pool overlaps with other one on this address space",
            ));
        }
        used.push(subnet);
        config.subnet = subnet.to_string();
    }
    Ok(())
}

fn subnet_config(subnet: Subnet) -> IpamConfig {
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
pub fn check_ipam(ipam: &Ipam) -> Result<(), ApiError> {
    match ipam.driver.as_str() {
        "" | "default" => {}
        "null" => return Err(ApiError::invalid("ipv4 pool is empty")),
        other => {
            let message = format!("plugin \"{other}\" not found");
            return Err(ApiError::not_found(message));
        }
    }
    let mut errors = Vec::new();
    for config in &ipam.config {
        if config.subnet.is_empty() {
            if !config.gateway.is_empty() || !config.ip_range.is_empty() {
                errors.push(
                    "invalid subnet : a subnet is needed for a gateway or an ip-range".into(),
                );
            }
            continue;
        }
        let Some(subnet) = parse_block("subnet", &config.subnet, &mut errors) else {
            continue;
        };
        if !config.ip_range.is_empty() {
            check_range(subnet, &config.ip_range, &mut errors);
        }
        let others = config.aux_addresses.iter();
        let others = others.map(|(name, address)| ("auxiliary address", name, address));
        let gateway = (!config.gateway.is_empty()).then_some(&config.gateway);
        let gateway = gateway.map(|gateway| ("gateway", gateway, gateway));
        for (what, name, text) in gateway.into_iter().chain(others) {
            if let Some(error) = address_error(subnet, text) {
                errors.push(format!("invalid {what} {name}: {error}"));
            }
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let errors = errors.join("\n");
    Err(ApiError::invalid(format!(
        "invalid network config:\n{errors}"
    )))
}

/// Checks the gateways and auxiliary addresses of a network whose gateways are filled in.
///
/// # Errors
/// An address is used twice or is not a host address of its subnet.
pub fn check_reserved(configs: &[IpamConfig]) -> Result<(), ApiError> {
    for config in configs {
        let Some(subnet) = Subnet::parse(&config.subnet) else {
            continue;
        };
        let (first, last) = subnet.host_range();
        let mut used: BTreeSet<IpAddr> = BTreeSet::new();
        let mut reserve = |text: &str| {
            let plain = text.split('/').next().unwrap_or_default();
            let ip = plain.parse().ok();
            ip.is_none_or(|ip| (first..=last).contains(&ip_to_bits(ip)) && used.insert(ip))
        };
        if !reserve(&config.gateway) {
            let gateway = &config.gateway;
            let message = format!("failed to allocate gateway ({gateway}): Address already in use");
            return Err(ApiError::internal(message));
        }
        for (name, address) in &config.aux_addresses {
            if !reserve(address) {
                let message = format!(
                    "failed to allocate secondary ip address ({name}:{address}): Address already in use"
                );
                return Err(ApiError::internal(message));
            }
        }
    }
    Ok(())
}

fn check_range(subnet: Subnet, text: &str, errors: &mut Vec<String>) {
    let Some(range) = parse_block("ip-range", text, errors) else {
        return;
    };
    let mut add_error = |what: String| errors.push(format!("invalid ip-range {text}: {what}"));
    if range.is_v6() != subnet.is_v6() {
        add_error(format!("parent subnet is an {} block", family(subnet)));
        return;
    }
    if range.prefix_len() < subnet.prefix_len() {
        add_error(format!(
            "CIDR block is bigger than its parent subnet {subnet}"
        ));
    }
    if !subnet.overlaps(range) {
        add_error(format!("parent subnet {subnet} doesn't contain ip-range"));
    }
}

/// Returns why `text` is not an address in `subnet`, or `None` if it is.
fn address_error(subnet: Subnet, text: &str) -> Option<String> {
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

fn parse_block(what: &str, text: &str, errors: &mut Vec<String>) -> Option<Subnet> {
    let Some(block) = Subnet::parse(text) else {
        errors.push(format!(
            "invalid {what} {text}: invalid CIDR block notation"
        ));
        return None;
    };
    if block.to_string() != *text {
        let written_base = text
            .split_once('/')
            .and_then(|(ip, _)| ip.parse::<IpAddr>().ok());
        // An IPv6 block may be written in several ways.
        if written_base != Some(block.base()) {
            errors.push(format!("invalid {what} {text}: it should be {block}"));
        }
    }
    Some(block)
}

/// Returns the first free block in the cluster's pools.
fn free_block(cluster: &Cluster, used: &[Subnet]) -> Option<Subnet> {
    let bits = cluster.subnet_size.clamp(1, 30);
    let pools = cluster.default_addr_pool.iter();
    let used = used.iter().filter(|it| !it.is_v6());
    let mut used: Vec<(u128, u128)> = used.map(|it| it.bounds()).collect();
    used.sort();
    let size = 1 << (32 - bits);
    let pools = pools.filter_map(|pool| Subnet::parse(pool));
    for pool in pools.filter(|pool| !pool.is_v6()) {
        let (mut start, end) = pool.bounds();
        for (first, last) in &used {
            if *first >= start + size {
                break;
            }
            // Continue at the first block after this subnet.
            start = start.max((last | (size - 1)) + 1);
        }
        if start + size - 1 <= end {
            return Subnet::new(pool.address(start), bits);
        }
    }
    None
}

/// Returns a random unique local /64 prefix (RFC 4193).
fn unique_local(random: &mut Random) -> Subnet {
    let bytes = random.key();
    let mut octets = [0; 16];
    octets[..8].copy_from_slice(&bytes[..8]);
    octets[0] = 0xfd;
    Subnet::prefix_64(octets.into())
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
        let mut used = Vec::new();
        for expected in ["10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/24"] {
            let block = free_block(&cluster, &used).unwrap();
            assert_eq!(block.to_string(), expected);
            used.push(block);
        }
        used[1] = Subnet::parse("10.0.0.0/16").unwrap();
        assert_eq!(
            free_block(&cluster, &used).unwrap().to_string(),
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
        let used = [Subnet::parse("192.168.0.128/25").unwrap()];
        assert_eq!(free_block(&cluster, &used), None);
    }
}
