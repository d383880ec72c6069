//! Validates macvlan networks that are the same on every node.
//!
//! Invariant: a task gets only an IPv4 address that the operator named, alone or in a range. The
//! rest of the subnet belongs to the LAN's other hosts.

use super::*;
use crate::ipam::allocator::requested_ips;
use skep_model::subnet::Subnet;

/// `IFNAMSIZ` without the NUL.
const INTERFACE_BYTES_MAX: usize = 15;

/// Checks all that does not depend on a node. An error has the key, as in a stack file, and its
/// problem.
pub(super) fn check_settings(spec: &NetworkSpec) -> Result<(), (&'static str, String)> {
    let option = |key: &str| spec.options.get(key).map_or("", String::as_str);
    let mode = option("macvlan_mode");
    if !["", "bridge", "private", "vepa", "passthru"].contains(&mode) {
        return Err((
            "driver_opts.macvlan_mode",
            "must be bridge, private, vepa or passthru".into(),
        ));
    }
    check_parent(option("parent"), mode)
        .map_err(|problem| ("driver_opts.parent", problem.into()))?;
    super::ipam::check_ipam(&spec.ipam)
        .and_then(|()| super::ipam::check_reserved(&spec.ipam.config))
        .map_err(|e| ("ipam", format!("is refused: {e}")))?;
    let (key, problem) = if pools(spec, false).next().is_none() {
        (
            "ipam.config",
            "needs the LAN's IPv4 subnet, as macvlan uses no DHCP",
        )
    } else if pools(spec, true).next().is_some() && spec.enable_ipv6 != Some(true) {
        ("enable_ipv6", "must be true for an IPv6 subnet")
    } else if spec.enable_ipv4 == Some(false) {
        ("enable_ipv4", "cannot be false in a swarm")
    } else if spec.ingress {
        ("driver", "must be overlay for the ingress network")
    } else {
        return Ok(());
    };
    Err((key, problem.into()))
}

fn check_parent(parent: &str, mode: &str) -> Result<(), &'static str> {
    let is_name =
        (1..=INTERFACE_BYTES_MAX).contains(&parent.len()) && !parent.contains(['/', ':', ' ']);
    let vlan = parent
        .rsplit_once('.')
        .and_then(|(_, id)| id.parse::<u64>().ok());
    if !is_name || parent == "lo" {
        Err("must name the nodes' interface to the LAN, such as eth0")
    } else if vlan.is_some_and(|id| !(1..=4094).contains(&id)) {
        Err("must have a VLAN ID from 1 to 4094")
    } else if parent.starts_with("wlan") && mode != "passthru" {
        Err("is wireless, and access points drop other MAC addresses: use a wired interface")
    } else {
        Ok(())
    }
}

fn pools(spec: &NetworkSpec, is_v6: bool) -> impl Iterator<Item = &IpamConfig> {
    let all = spec.ipam.config.iter();
    all.filter(move |pool| Subnet::parse(&pool.subnet).is_some_and(|it| it.is_v6() == is_v6))
}

/// Refuses a service whose tasks would take arbitrary addresses of the LAN.
pub(super) fn check_attachment(
    network: &NetworkSpec,
    attachment: &NetworkAttachmentConfig,
) -> Result<(), ApiError> {
    if !network.is_self_contained_macvlan()
        || pools(network, false).all(|pool| !pool.ip_range.is_empty())
        || requested_ips(attachment).any(|ip| ip.is_ipv4())
    {
        return Ok(());
    }
    Err(ApiError::invalid(format!(
        "macvlan network {} has no --ip-range, so a task could take the address of another host: choose one with the driver option {ADDRESS_OPTION}",
        network.name
    )))
}
