//! Validates, allocates and orders a container's network endpoints. No I/O. Only the address pools
//! are modified.

use super::AttachRequest;
use crate::ipam::Pool;
use crate::store::config::{NetworkConfig, default_mac, format_mac, parse_mac};
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_control::discovery::{endpoint_id, mac_for_ip};
use skep_model::{ContainerId, EndpointSettings, Network as NetworkRecord};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The length of the ID prefix in a veth name: `IFNAMSIZ` minus the NUL and `veth`.
const VETH_ID_LENGTH: usize = 11;

/// Returns the name of the host end of an endpoint's veth pair.
pub(crate) fn veth_name(endpoint: &EndpointSettings) -> String {
    let id = &endpoint.endpoint_id;
    format!("veth{}", id.get(..VETH_ID_LENGTH).unwrap_or(id))
}

/// Returns an endpoint's addresses with their prefix lengths.
pub(crate) fn addresses(endpoint: &EndpointSettings) -> Vec<IpNet> {
    let pairs = [
        (&endpoint.ip_address, endpoint.ip_prefix_len),
        (
            &endpoint.global_ipv6_address,
            endpoint.global_ipv6_prefix_len,
        ),
    ];
    pairs
        .into_iter()
        .filter_map(|(address, length)| IpNet::new(address.parse().ok()?, length).ok())
        .collect()
}

/// Returns the requested static addresses, skipping any that do not parse.
pub(crate) fn static_addresses(settings: &EndpointSettings) -> Vec<IpAddr> {
    let requested = settings.ipam_config.iter();
    requested
        .flat_map(|requested| [&requested.ipv4_address, &requested.ipv6_address])
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// Returns the endpoint's IPv4 and IPv6 gateways, where present.
pub(crate) fn gateways(endpoint: &EndpointSettings) -> Vec<IpAddr> {
    [&endpoint.gateway, &endpoint.ipv6_gateway]
        .into_iter()
        .filter_map(|gateway| gateway.parse().ok())
        .collect()
}

/// Returns a container's endpoints, starting with the one for the default route. Sorts by gateway
/// priority, then prefers endpoints with a gateway, then the network in `mode`, then sorts by name.
pub(crate) fn by_priority<'a>(
    endpoints: &'a BTreeMap<String, EndpointSettings>,
    mode: &str,
) -> Vec<(&'a String, &'a EndpointSettings)> {
    let mut ordered: Vec<_> = endpoints.iter().collect();
    ordered.sort_by_key(|(name, endpoint)| {
        (
            Reverse(endpoint.gw_priority),
            gateways(endpoint).is_empty(),
            *name != mode && endpoint.network_id != mode,
            *name,
        )
    });
    ordered
}

/// Allocates an endpoint's addresses. On error, nothing stays allocated.
pub(crate) fn allocate(
    attach: &AttachRequest,
    settings: &EndpointSettings,
    record: &NetworkRecord,
    config: &NetworkConfig,
    pools: &mut [Pool],
) -> Result<EndpointSettings> {
    let requested = settings.ipam_config.clone().unwrap_or_default();
    if !config.has_dns {
        check_default_bridge(settings)?;
    }
    let mut endpoint = EndpointSettings {
        ipam_config: settings.ipam_config.clone(),
        links: settings.links.clone(),
        aliases: settings.aliases.clone(),
        driver_opts: settings.driver_opts.clone(),
        gw_priority: settings.gw_priority,
        network_id: record.id.0.clone(),
        endpoint_id: match config.vni {
            0 => crate::random::random_hex::<32>(),
            _ => endpoint_id(&record.id, &ContainerId(attach.container.clone())),
        },
        ..EndpointSettings::default()
    };
    let custom_mac = requested_mac(&settings.mac_address)?;
    let address = if config.vni == 0 {
        allocate_from_pool
    } else {
        use_assigned
    };
    let v4 = address(pools, true, &requested.ipv4_address)?;
    let wants_v6 = record.spec.enable_ipv6 == Some(true) || !requested.ipv6_address.is_empty();
    let v6 = match wants_v6.then(|| address(pools, false, &requested.ipv6_address)) {
        None => None,
        Some(Ok(v6)) => v6,
        Some(Err(e)) => {
            release(pools, v4.as_ref());
            return Err(e);
        }
    };
    let gateway = |prefix: IpNet| {
        let subnet = config.subnets.iter().find(|s| s.prefix == prefix)?;
        (!config.internal && !config.is_ingress && !attach.is_isolated)
            .then_some(subnet.gateway?.to_string())
    };
    if let Some((address, prefix)) = v4 {
        endpoint.ip_address = address.to_string();
        endpoint.ip_prefix_len = prefix.prefix_len();
        endpoint.gateway = gateway(prefix).unwrap_or_default();
    }
    if let Some((address, prefix)) = v6 {
        endpoint.global_ipv6_address = address.to_string();
        endpoint.global_ipv6_prefix_len = prefix.prefix_len();
        endpoint.ipv6_gateway = gateway(prefix).unwrap_or_default();
    }
    let mac = match v4.or(v6) {
        // Other nodes derive an overlay endpoint's MAC address from its IP address.
        Some((address, _)) if config.vni != 0 => Some(mac_for_ip(address)),
        Some((address, _)) => custom_mac.or(Some(default_mac(address, &endpoint.endpoint_id))),
        None => custom_mac,
    };
    endpoint.mac_address = mac.map(format_mac).unwrap_or_default();
    if config.has_dns {
        endpoint.dns_names = dns_names(attach, &endpoint.aliases);
    }
    Ok(endpoint)
}

/// Rejects static addresses and aliases, which the default bridge does not support.
fn check_default_bridge(settings: &EndpointSettings) -> Result<()> {
    let requested = settings.ipam_config.as_ref();
    if requested.is_some_and(|ipam| !ipam.ipv4_address.is_empty() || !ipam.ipv6_address.is_empty())
    {
        return Err(Error::invalid(
            "user specified IP address is supported on user defined networks only",
        ));
    }
    if !settings.aliases.is_empty() {
        return Err(Error::invalid(
            "network-scoped aliases are only supported for user-defined networks",
        ));
    }
    Ok(())
}

fn requested_mac(text: &str) -> Result<Option<[u8; 6]>> {
    if text.is_empty() {
        return Ok(None);
    }
    let mac = parse_mac(text).ok_or_else(|| {
        Error::invalid(format!(
            "invalid MAC address: address {text}: invalid MAC address"
        ))
    })?;
    Ok(Some(mac))
}

/// The result of an allocation: the address and its subnet.
type Allocation = Result<Option<(IpAddr, IpNet)>>;

/// Takes the overlay address that the leader assigned, which is unique in the cluster. Never
/// allocates locally, since another node might use the same address.
fn use_assigned(pools: &mut [Pool], v4: bool, requested: &str) -> Allocation {
    if requested.is_empty() {
        return if pools.iter().any(|pool| has_family(pool, v4)) {
            Err(Error::unavailable(
                "the swarm's leader has given this container no address on an overlay network: try again when it is in reach",
            ))
        } else {
            Ok(None)
        };
    }
    let (requested, pool) = find_pool(pools, v4, requested)?;
    let subnet = pool.subnet();
    pool.mark_allocated(requested);
    Ok(Some((requested, subnet)))
}

/// Allocates the requested address if it is free, or any free address if none is requested.
fn allocate_from_pool(pools: &mut [Pool], v4: bool, requested: &str) -> Allocation {
    if !requested.is_empty() {
        let (requested, pool) = find_pool(pools, v4, requested)?;
        pool.allocate_exact(requested)?;
        return Ok(Some((requested, pool.subnet())));
    }
    let mut last_error = None;
    for pool in pools.iter_mut().filter(|pool| has_family(pool, v4)) {
        match pool.allocate() {
            Ok(address) => return Ok(Some((address, pool.subnet()))),
            Err(e) => last_error = Some(e),
        }
    }
    last_error.map_or(Ok(None), Err)
}

fn has_family(pool: &Pool, v4: bool) -> bool {
    pool.subnet().addr().is_ipv4() == v4
}

/// Parses an address and finds the pool that contains it.
fn find_pool<'a>(
    pools: &'a mut [Pool],
    v4: bool,
    requested: &str,
) -> Result<(IpAddr, &'a mut Pool)> {
    let requested: IpAddr = requested
        .parse()
        .ok()
        .filter(|requested: &IpAddr| requested.is_ipv4() == v4)
        .ok_or_else(|| {
            let version = if v4 { 4 } else { 6 };
            Error::invalid(format!(
                "invalid endpoint settings:\ninvalid IPv{version} address: {requested}"
            ))
        })?;
    let mut candidates = pools.iter_mut().filter(|pool| has_family(pool, v4));
    let pool = candidates
        .find(|pool| pool.subnet().contains(&requested))
        .ok_or_else(|| {
            Error::invalid(format!(
                "invalid endpoint settings:\nno configured subnet or ip-range contain the IP address {requested}"
            ))
        })?;
    Ok((requested, pool))
}

fn release(pools: &mut [Pool], allocated: Option<&(IpAddr, IpNet)>) {
    let Some((address, prefix)) = allocated else {
        return;
    };
    for pool in pools.iter_mut().filter(|pool| pool.subnet() == *prefix) {
        pool.release(*address);
    }
}

/// Returns a container's DNS names on a user-defined network.
pub(crate) fn dns_names(attach: &AttachRequest, aliases: &[String]) -> Vec<String> {
    let id = &attach.container;
    let short = id.get(..12).unwrap_or(id);
    let mut names: Vec<String> = Vec::new();
    let all = [attach.name.as_str()]
        .into_iter()
        .chain(aliases.iter().map(String::as_str))
        .chain([short, attach.hostname.as_str()]);
    for name in all {
        if !name.is_empty() && !names.iter().any(|existing| existing == name) {
            names.push(name.to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::config::network_config;
    use skep_model::{EndpointIpamConfig, IpamConfig};

    fn network() -> (NetworkRecord, NetworkConfig, Vec<Pool>) {
        let mut record = NetworkRecord {
            id: "n".into(),
            ..NetworkRecord::default()
        };
        record.spec.driver = "bridge".into();
        record.spec.ipam.config = vec![IpamConfig {
            subnet: "10.0.0.0/30".into(),
            gateway: "10.0.0.1".into(),
            ..IpamConfig::default()
        }];
        let config = network_config(&record);
        let pools = config
            .subnets
            .iter()
            .map(|s| Pool::new(s.prefix, s.range, &s.reserved))
            .collect();
        (record, config, pools)
    }

    fn attach() -> AttachRequest {
        AttachRequest {
            container: "c0ffee".repeat(11),
            name: "web".into(),
            hostname: "c0ffeec0ffee".into(),
            ..AttachRequest::default()
        }
    }

    #[test]
    fn an_endpoint_has_address_gateway_mac_and_names() {
        let (record, config, mut pools) = network();
        let settings = EndpointSettings {
            aliases: vec!["w".into()],
            ..EndpointSettings::default()
        };
        let endpoint = allocate(&attach(), &settings, &record, &config, &mut pools).unwrap();
        assert_eq!(endpoint.ip_address, "10.0.0.2");
        assert_eq!(endpoint.gateway, "10.0.0.1");
        assert_eq!(endpoint.mac_address, "02:42:0a:00:00:02");
        assert_eq!(endpoint.dns_names, ["web", "w", "c0ffeec0ffee"]);
        assert_eq!(veth_name(&endpoint).len(), 15);
        let full = allocate(&attach(), &settings, &record, &config, &mut pools);
        assert!(
            full.unwrap_err()
                .message
                .starts_with("no available IPv4 addresses")
        );
    }

    #[test]
    fn rejected_address_leaves_nothing_allocated() {
        let (record, config, mut pools) = network();
        let mut settings = EndpointSettings {
            ipam_config: Some(EndpointIpamConfig {
                ipv4_address: "10.0.0.2".into(),
                ipv6_address: "fd00::2".into(),
                ..EndpointIpamConfig::default()
            }),
            ..EndpointSettings::default()
        };
        assert!(allocate(&attach(), &settings, &record, &config, &mut pools).is_err());
        settings.ipam_config.as_mut().unwrap().ipv6_address.clear();
        assert!(allocate(&attach(), &settings, &record, &config, &mut pools).is_ok());
    }

    #[test]
    fn default_route_endpoint_sorts_first() {
        let endpoint = |gateway: &str, priority| EndpointSettings {
            gateway: gateway.into(),
            gw_priority: priority,
            ..EndpointSettings::default()
        };
        let endpoints = BTreeMap::from([
            ("a-internal".to_owned(), endpoint("", 0)),
            ("b".to_owned(), endpoint("10.0.0.1", 0)),
            ("c".to_owned(), endpoint("10.1.0.1", 0)),
            ("d".to_owned(), endpoint("10.2.0.1", 7)),
        ]);
        let names: Vec<_> = by_priority(&endpoints, "c")
            .into_iter()
            .map(|(n, _)| n)
            .collect();
        assert_eq!(names, ["d", "c", "b", "a-internal"]);
    }
}
