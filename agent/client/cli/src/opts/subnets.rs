//! Converts the subnets, ranges and gateways of `network create` to the API's IPAM config.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use skep_model::IpamConfig;

fn parse_cidr(text: &str) -> Result<IpNet, String> {
    skep_units::parse_cidr(text).ok_or_else(|| format!("invalid CIDR address: {text}"))
}

/// Assigns each range, gateway and auxiliary address to the subnet that contains it.
pub(crate) fn ipam_configs(
    subnets: &[String],
    ranges: &[String],
    gateways: &[String],
    reserved: &BTreeMap<String, String>,
) -> Result<Vec<IpamConfig>, String> {
    let split = |lists: &[String]| -> Vec<String> {
        lists
            .iter()
            .flat_map(|l| l.split(','))
            .map(str::to_owned)
            .collect()
    };
    let subnets = split(subnets);
    let ranges = split(ranges);
    let gateways = split(gateways);
    if subnets.len() < ranges.len() || subnets.len() < gateways.len() {
        return Err("every ip-range or gateway must have a corresponding subnet".to_owned());
    }
    let mut configs: Vec<(IpNet, IpamConfig)> = Vec::new();
    for subnet in &subnets {
        let prefix = parse_cidr(subnet).map_err(|e| format!("invalid subnet: {e}"))?;
        if configs
            .iter()
            .any(|(other, _)| other.contains(&prefix) || prefix.contains(other))
        {
            return Err("multiple overlapping subnet configuration is not supported".to_owned());
        }
        let config = IpamConfig {
            subnet: subnet.clone(),
            ..IpamConfig::default()
        };
        configs.push((prefix, config));
    }
    for range in &ranges {
        let address = parse_cidr(range)?.addr();
        assign_to_subnet(&mut configs, address, |c| &mut c.ip_range, range, "range")?;
    }
    for gateway in &gateways {
        let address = gateway
            .parse()
            .map_err(|_| format!("invalid address {gateway}"))?;
        assign_to_subnet(
            &mut configs,
            address,
            |c| &mut c.gateway,
            gateway,
            "gateway",
        )?;
    }
    for (name, text) in reserved.iter().filter(|(_, text)| !text.is_empty()) {
        let address: IpAddr = text
            .parse()
            .map_err(|_| format!("ParseAddr({text:?}): unable to parse IP"))?;
        let found = configs
            .iter_mut()
            .find(|(prefix, _)| prefix.contains(&address));
        let (_, config) =
            found.ok_or_else(|| format!("no matching subnet for aux-address {text}"))?;
        config.aux_addresses.insert(name.clone(), text.clone());
    }
    Ok(configs.into_iter().map(|(_, config)| config).collect())
}

/// Stores `text` in `field` of the subnet that contains `address`. Errors call it `noun`.
fn assign_to_subnet(
    configs: &mut [(IpNet, IpamConfig)],
    address: IpAddr,
    field: fn(&mut IpamConfig) -> &mut String,
    text: &str,
    noun: &str,
) -> Result<(), String> {
    let found = configs
        .iter_mut()
        .find(|(prefix, _)| prefix.contains(&address));
    let (_, config) = found.ok_or_else(|| format!("no matching subnet for {noun} {text}"))?;
    let other = std::mem::replace(field(config), text.to_owned());
    if !other.is_empty() {
        let subnet = &config.subnet;
        return Err(format!(
            "cannot configure multiple {noun}s ({text}, {other}) on the same subnet ({subnet})"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configs_for(
        subnets: &[&str],
        ranges: &[&str],
        gateways: &[&str],
    ) -> Result<Vec<IpamConfig>, String> {
        let to_strings =
            |l: &[&str]| -> Vec<String> { l.iter().map(|s| (*s).to_owned()).collect() };
        ipam_configs(
            &to_strings(subnets),
            &to_strings(ranges),
            &to_strings(gateways),
            &BTreeMap::new(),
        )
    }

    #[test]
    fn ranges_and_gateways_are_assigned_to_their_subnet() {
        let configs = configs_for(
            &["10.1.0.0/16", "10.2.0.0/16"],
            &["10.2.3.0/24"],
            &["10.1.0.1"],
        )
        .unwrap();
        assert_eq!(
            configs[0],
            IpamConfig {
                subnet: "10.1.0.0/16".into(),
                gateway: "10.1.0.1".into(),
                ..IpamConfig::default()
            }
        );
        assert_eq!(
            configs[1],
            IpamConfig {
                subnet: "10.2.0.0/16".into(),
                ip_range: "10.2.3.0/24".into(),
                ..IpamConfig::default()
            }
        );
    }

    #[test]
    fn errors_match_docker() {
        assert_eq!(
            configs_for(&[], &[], &["10.0.0.1"]).unwrap_err(),
            "every ip-range or gateway must have a corresponding subnet"
        );
        assert_eq!(
            configs_for(&["10.0.0.0/8"], &[], &["11.0.0.1"]).unwrap_err(),
            "no matching subnet for gateway 11.0.0.1"
        );
        assert_eq!(
            configs_for(&["10.0.0.0/8", "10.1.0.0/16"], &[], &[]).unwrap_err(),
            "multiple overlapping subnet configuration is not supported"
        );
        assert_eq!(
            configs_for(&["x"], &[], &[]).unwrap_err(),
            "invalid subnet: invalid CIDR address: x"
        );
    }
}
