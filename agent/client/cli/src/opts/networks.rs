//! Parses `--network` for `run`, and the other flags that configure the first network.

use std::collections::BTreeMap;

use skep_model::{EndpointIpamConfig, EndpointSettings, Labels};

use crate::args::flags::Flags;

/// One `--network`: a name or `name=…,alias=…`.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Attachment {
    pub(crate) target: String,
    pub(crate) aliases: Vec<String>,
    pub(crate) options: Labels,
    ip: String,
    ip6: String,
    mac: String,
    link_local: Vec<String>,
    priority: i64,
}

/// Returns false for the built-in network modes.
fn is_user_defined(name: &str) -> bool {
    !matches!(name, "default" | "bridge" | "host" | "none") && !name.starts_with("container:")
}

pub(crate) fn parse_attachment(text: &str) -> Result<Attachment, String> {
    let mut attachment = Attachment::default();
    if !text.contains('=') {
        attachment.target = text.to_owned();
        return Ok(attachment);
    }
    for field in super::mount::split_csv(text)? {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field {field}"))?;
        let value = value.trim();
        match key.trim().to_lowercase().as_str() {
            "name" => attachment.target = value.to_owned(),
            "alias" => attachment.aliases.push(value.to_owned()),
            "ip" => attachment.ip = parse_ip(value)?,
            "ip6" => attachment.ip6 = parse_ip(value)?,
            "mac-address" => attachment.mac = parse_mac(value)?,
            "link-local-ip" => attachment.link_local.push(parse_ip(value)?),
            "driver-opt" => {
                let (key, value) = value
                    .split_once('=')
                    .filter(|(key, _)| !key.is_empty())
                    .ok_or("invalid key value pair format in driver options")?;
                attachment
                    .options
                    .insert(key.trim().to_lowercase(), value.trim().into());
            }
            "gw-priority" => {
                attachment.priority = value
                    .parse()
                    .map_err(|_| format!("invalid gw-priority ({value}): invalid syntax"))?;
            }
            other => return Err(format!("invalid field key {other}")),
        }
    }
    if attachment.target.is_empty() {
        return Err("network name/id is not specified".to_owned());
    }
    Ok(attachment)
}

fn parse_ip(text: &str) -> Result<String, String> {
    text.parse::<std::net::IpAddr>()
        .map(|_| text.to_owned())
        .map_err(|_| format!("invalid IP address: {text}"))
}

/// Validates a MAC address: six pairs of hex digits.
pub(crate) fn parse_mac(text: &str) -> Result<String, String> {
    let text = text.trim();
    let pairs: Vec<&str> = text.split([':', '-']).collect();
    let is_valid = pairs.len() == 6
        && pairs
            .iter()
            .all(|p| p.len() == 2 && u8::from_str_radix(p, 16).is_ok());
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(format!("{text} is not a valid mac address"))
    }
}

/// Returns the network mode and the endpoint configurations.
pub(crate) fn endpoints(
    flags: &Flags,
) -> Result<(String, BTreeMap<String, EndpointSettings>), String> {
    let mut attachments = flags
        .list("network")
        .iter()
        .map(|n| parse_attachment(n))
        .collect::<Result<Vec<_>, _>>()?;
    attachments.extend(
        flags
            .list("net")
            .iter()
            .map(|n| parse_attachment(n))
            .collect::<Result<Vec<_>, _>>()?,
    );
    if attachments.is_empty() {
        attachments.push(Attachment {
            target: "default".to_owned(),
            ..Attachment::default()
        });
    }
    let is_single = attachments.len() == 1;
    if let Some(first) = attachments.first_mut() {
        add_flags(first, flags)?;
    }
    let mode = attachments
        .first()
        .map(|a| a.target.clone())
        .unwrap_or_default();
    let user_defined = attachments
        .iter()
        .filter(|a| is_user_defined(&a.target))
        .count();
    let mut endpoints = BTreeMap::new();
    let count = attachments.len();
    for attachment in attachments {
        let endpoint = endpoint(&attachment, flags)?;
        if endpoints.contains_key(&attachment.target) {
            return Err(format!(
                "network {:?} is specified multiple times",
                attachment.target
            ));
        }
        // A single network without settings needs only the network mode.
        if !(is_single && endpoint == EndpointSettings::default()) {
            endpoints.insert(attachment.target, endpoint);
        }
    }
    if user_defined > 0 && user_defined < count {
        return Err("conflicting options: cannot attach both user-defined and non-user-defined network-modes".to_owned());
    }
    Ok((mode, endpoints))
}

fn add_flags(first: &mut Attachment, flags: &Flags) -> Result<(), String> {
    let conflict = |what: &str| Err(format!("conflicting options: cannot specify both {what}"));
    let aliases: Vec<String> = flags
        .list("network-alias")
        .iter()
        .chain(flags.list("net-alias"))
        .cloned()
        .collect();
    if !aliases.is_empty() && !first.aliases.is_empty() {
        return conflict("--network-alias and per-network alias");
    }
    first.aliases.extend(aliases);
    for (flag, field, what) in [
        ("ip", &mut first.ip, "--ip and per-network IPv4 address"),
        ("ip6", &mut first.ip6, "--ip6 and per-network IPv6 address"),
        (
            "mac-address",
            &mut first.mac,
            "--mac-address and per-network MAC address",
        ),
    ] {
        if let Some(value) = flags.get(flag) {
            if !field.is_empty() {
                return conflict(what);
            }
            value.clone_into(field);
        }
    }
    if !flags.list("link-local-ip").is_empty() && !first.link_local.is_empty() {
        return conflict("--link-local-ip and per-network link-local IP addresses");
    }
    first
        .link_local
        .extend(flags.list("link-local-ip").iter().cloned());
    Ok(())
}

fn endpoint(attachment: &Attachment, flags: &Flags) -> Result<EndpointSettings, String> {
    let user_defined = is_user_defined(&attachment.target);
    if !user_defined && !attachment.aliases.is_empty() {
        return Err(
            "network-scoped aliases are only supported for user-defined networks".to_owned(),
        );
    }
    let ipam = EndpointIpamConfig {
        ipv4_address: attachment.ip.clone(),
        ipv6_address: attachment.ip6.clone(),
        link_local_ips: attachment.link_local.clone(),
    };
    Ok(EndpointSettings {
        ipam_config: Some(ipam).filter(|ipam| *ipam != EndpointIpamConfig::default()),
        links: if user_defined {
            flags.list("link").to_vec()
        } else {
            Vec::new()
        },
        aliases: attachment.aliases.clone(),
        driver_opts: attachment.options.clone(),
        gw_priority: attachment.priority,
        mac_address: match attachment.mac.as_str() {
            "" => String::new(),
            mac => parse_mac(mac)?,
        },
        ..EndpointSettings::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_short_and_long_network_syntax() {
        assert_eq!(parse_attachment("a").unwrap().target, "a");
        let long = parse_attachment("name=a,alias=x,alias=y,driver-opt=k=v,ip=1.2.3.4").unwrap();
        assert_eq!((long.aliases.len(), long.ip.as_str()), (2, "1.2.3.4"));
        assert_eq!(
            parse_attachment("name=a,foo=b").unwrap_err(),
            "invalid field key foo"
        );
        assert_eq!(parse_mac("x").unwrap_err(), "x is not a valid mac address");
    }
}
