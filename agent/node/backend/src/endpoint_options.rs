//! An endpoint's settings for its interface inside the container: its name, sysctls
//! and link-local addresses.

use skep_base::error::{Error, Result};
use skep_model::{ADDRESS_OPTION, EndpointSettings, IFNAME_OPTION, interface};
use std::net::IpAddr;

const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";

/// Rejects invalid settings and returns a warning for each option that has no effect.
pub fn check(endpoint: &EndpointSettings) -> Result<Vec<String>> {
    interface_name(endpoint)?;
    sysctls(endpoint, "eth0")?;
    link_local_ips(endpoint)?;
    let keys = endpoint.driver_opts.keys();
    let unknown =
        keys.filter(|key| ![IFNAME_OPTION, SYSCTLS_OPTION, ADDRESS_OPTION].contains(&key.as_str()));
    Ok(unknown
        .map(|key| format!("the network option {key} is ignored: skep has no such option"))
        .collect())
}

pub fn interface_name(endpoint: &EndpointSettings) -> Result<Option<&str>> {
    let requested = endpoint.driver_opts.get(IFNAME_OPTION);
    let checked = requested.map(|name| {
        interface(name).ok_or_else(|| {
            Error::invalid(format!(
                "{IFNAME_OPTION}: {name:?} is not a valid interface name"
            ))
        })
    });
    checked.transpose()
}

/// Returns the paths below `/proc/sys`, and their values.
pub fn sysctls<'a>(
    endpoint: &'a EndpointSettings,
    interface: &str,
) -> Result<Vec<(String, &'a str)>> {
    let settings = endpoint.driver_opts.get(SYSCTLS_OPTION).into_iter();
    let parsed = settings.flat_map(|text| text.split(',')).map(|setting| {
        let (key, value) = setting.split_once('=').unwrap_or_default();
        match key.split('.').collect::<Vec<_>>()[..] {
            ["net", family @ ("ipv4" | "ipv6" | "mpls"), group, "IFNAME" | "ifname", name] if !key.contains('/') => {
                Ok((format!("net/{family}/{group}/{interface}/{name}"), value))
            }
            _ => Err(Error::invalid(format!(
                "unrecognised network interface sysctl {setting:?}: write net.ipv4.conf.IFNAME.NAME=VALUE"
            ))),
        }
    });
    parsed.collect()
}

/// Returns the addresses with their prefix lengths.
pub fn link_local_ips(endpoint: &EndpointSettings) -> Result<Vec<(IpAddr, u8)>> {
    let texts = endpoint
        .ipam_config
        .iter()
        .flat_map(|ipam| &ipam.link_local_ips);
    let parsed = texts.map(|text| match text.parse() {
        Ok(address @ IpAddr::V4(ip)) if ip.is_link_local() => Ok((address, 16)),
        Ok(address @ IpAddr::V6(ip)) if ip.is_unicast_link_local() => Ok((address, 64)),
        _ => Err(Error::invalid(format!(
            "invalid link-local IP address: {text}"
        ))),
    });
    parsed.collect()
}
