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

/// Refuses a fixed MAC address that the task would not get, or that two tasks would have at once.
pub(super) fn check_mac_address(
    network: &NetworkSpec,
    attachment: &NetworkAttachmentConfig,
    mode: &ServiceMode,
    update: Option<&UpdateConfig>,
) -> Result<(), ApiError> {
    let Some(text) = attachment.driver_opts.get(MAC_OPTION) else {
        return Ok(());
    };
    let name = &network.name;
    let mode_of_network = network.options.get("macvlan_mode");
    let problem = if !is_unicast_mac(text) {
        "is invalid: write six bytes such as 02:42:c0:a8:01:35, of which the first is even"
            .to_owned()
    } else if network.driver != "macvlan" {
        // Each node derives the MAC addresses of the other nodes' containers from their IP addresses.
        format!("cannot be chosen on the overlay {name}: remove it, or use a macvlan network")
    } else if mode_of_network.is_some_and(|mode| mode == "passthru") {
        format!("cannot be chosen on {name}, whose mode passthru uses the board's: remove it")
    } else if mode.is_global()
        || mode.replicas() > 1
        || update.is_some_and(|update| update.order == "start-first")
    {
        "is for one container at a time: use one replica, and the update order stop-first"
            .to_owned()
    } else {
        return Ok(());
    };
    Err(ApiError::invalid(format!(
        "the MAC address {text:?} {problem}"
    )))
}

fn is_unicast_mac(text: &str) -> bool {
    let parse = |part: &str| {
        u8::from_str_radix(part, 16)
            .ok()
            .filter(|_| part.len() <= 2)
    };
    let bytes: Option<Vec<u8>> = text.split([':', '-']).map(parse).collect();
    bytes.is_some_and(|bytes| bytes.len() == 6 && bytes[0] & 1 == 0 && bytes != [0; 6])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_address_is_taken_only_where_one_task_gets_it() {
        let valid = "02:42:c0:a8:01:35";
        for (mac, driver, replicas, refusal) in [
            (valid, "macvlan", 1, None),
            (valid, "overlay", 1, Some("use a macvlan network")),
            (valid, "macvlan", 2, Some("use one replica")),
            ("03:42:c0:a8:01:35", "macvlan", 1, Some("is invalid")),
            ("02:42", "macvlan", 1, Some("is invalid")),
        ] {
            let network = NetworkSpec {
                driver: driver.into(),
                ..NetworkSpec::default()
            };
            let attachment = NetworkAttachmentConfig {
                driver_opts: [(MAC_OPTION.into(), mac.into())].into(),
                ..NetworkAttachmentConfig::default()
            };
            let mode = ServiceMode {
                replicated: Some(ReplicatedService {
                    replicas: Some(replicas),
                }),
                ..ServiceMode::default()
            };
            let error = check_mac_address(&network, &attachment, &mode, None).err();
            assert_eq!(error.is_some(), refusal.is_some(), "{mac}: {error:?}");
            if let Some((error, refusal)) = error.zip(refusal) {
                assert!(error.message.contains(refusal), "{error}");
            }
        }
    }
}
