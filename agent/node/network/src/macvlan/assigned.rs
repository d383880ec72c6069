//! Endpoints on a swarm's macvlan network whose subnet all nodes share.
//!
//! Invariant: a node never chooses an IPv4 address there, since another node could choose the same.

use crate::store::macvlan_options::check_wired;
use skep_base::error::{Error, Result};
use skep_model::{ADDRESS_OPTION, EndpointSettings, NetworkSpec};
use std::borrow::Cow;

/// Returns the settings with the address that the leader or the user chose. Those for other
/// networks are unchanged.
pub(crate) fn with_assigned_address<'a>(
    network: &NetworkSpec,
    settings: &'a EndpointSettings,
) -> Result<Cow<'a, EndpointSettings>> {
    if network.scope != "swarm" || !network.is_self_contained_macvlan() {
        return Ok(Cow::Borrowed(settings));
    }
    check_wired(network)?;
    let mut settings = settings.clone();
    let ipam = settings.ipam_config.get_or_insert_default();
    let fixed = settings.driver_opts.get(ADDRESS_OPTION).into_iter();
    for ip in fixed.flat_map(|all| all.split(',')).map(str::trim) {
        if ip.contains(':') {
            ipam.ipv6_address = ip.into();
        } else {
            ipam.ipv4_address = ip.into();
        }
    }
    if ipam.ipv4_address.is_empty() {
        return Err(Error::invalid(format!(
            "no address was assigned on macvlan network {}, which all nodes share: give a container --ip, or replace a task with `service update --force`",
            network.name
        )));
    }
    Ok(Cow::Owned(settings))
}
