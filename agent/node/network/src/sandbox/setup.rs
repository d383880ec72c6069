//! Operations inside a container's network namespace. Each runs on its own thread.

use super::endpoint::{addresses, gateways};
use crate::kernel::links::{LinkOp, LinkSnapshot, Links};
use crate::kernel::netns::run_in_netns;
use crate::kernel::sysctl;
use crate::store::config::Subnet;
use ipnet::IpNet;
use skep_backend::endpoint_options;
use skep_base::error::{Error, Result};
use skep_model::EndpointSettings;
use std::net::IpAddr;
use std::path::Path;

/// The limit on interfaces per container, far above any realistic number of networks.
const INTERFACES_MAX: usize = 256;

/// Prepares a new namespace: brings up loopback and disables IPv6 by default on new interfaces.
pub(crate) fn prepare(netns: &Path) -> Result<()> {
    run_in_netns(netns, || {
        // A kernel without IPv6 has no such file.
        let _ = sysctl::set("net/ipv6/conf/default/disable_ipv6", "1");
        Links::open()?.apply(&[LinkOp::SetUp { name: "lo".into() }])
    })
}

/// Returns the interface name that the endpoint requests, or else the first free `ethN`.
pub(crate) fn next_interface(netns: &Path, endpoint: &EndpointSettings) -> Result<String> {
    if let Some(name) = endpoint_options::interface_name(endpoint)? {
        return Ok(name.to_owned());
    }
    let snapshot = run_in_netns(netns, || Links::open()?.snapshot())?;
    (0..INTERFACES_MAX)
        .map(|number| format!("eth{number}"))
        .find(|name| snapshot.link(name).is_none())
        .ok_or_else(|| {
            Error::forbidden(format!("a container has at most {INTERFACES_MAX} networks"))
        })
}

/// Assigns addresses to a new interface and brings it up.
///
/// Adds on-link routes for the network's other `subnets`. Without them, an internal network would
/// have no gateway to reach those, and traffic would take the wrong gateway if another network has
/// the default route.
pub(crate) fn configure(
    netns: &Path,
    name: &str,
    endpoint: &EndpointSettings,
    subnets: &[Subnet],
) -> Result<()> {
    run_in_netns(netns, || {
        let addresses = addresses(endpoint);
        let link_local = endpoint_options::link_local_ips(endpoint)?.into_iter();
        let mut all = addresses.clone();
        all.extend(link_local.filter_map(|(address, length)| IpNet::new(address, length).ok()));
        if all.iter().any(|prefix| prefix.addr().is_ipv6()) {
            sysctl::set(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")?;
        }
        for (path, value) in endpoint_options::sysctls(endpoint, name)? {
            sysctl::set(&path, value)
                .map_err(|e| Error::invalid(format!("sysctl {path}={value}: {e}")))?;
        }
        let mut operations: Vec<LinkOp> = all
            .iter()
            .map(|address| LinkOp::AddAddress {
                name: name.to_owned(),
                address: *address,
            })
            .collect();
        operations.push(LinkOp::SetUp {
            name: name.to_owned(),
        });
        let prefixes = subnets.iter().map(|subnet| subnet.prefix);
        let others = prefixes.filter(|subnet_prefix| is_other_subnet(*subnet_prefix, &addresses));
        operations.extend(others.map(|subnet_prefix| LinkOp::AddOnLinkRoute {
            name: name.to_owned(),
            prefix: subnet_prefix,
        }));
        Links::open()?.apply(&operations)
    })
}

/// Returns whether `own` has an address of the block's IP family, and that address is outside the
/// block.
fn is_other_subnet(subnet_prefix: IpNet, own: &[IpNet]) -> bool {
    let is_v4 = subnet_prefix.addr().is_ipv4();
    let own = own.iter().find(|own| own.addr().is_ipv4() == is_v4);
    own.is_some_and(|own| !subnet_prefix.contains(&own.addr()))
}

/// Sets the MTU of the interface that has the endpoint's addresses.
pub(crate) fn set_mtu(netns: &Path, endpoint: &EndpointSettings, mtu: u32) -> Result<()> {
    run_in_netns(netns, || {
        let mut links = Links::open()?;
        let snapshot = links.snapshot()?;
        let own = addresses(endpoint);
        let mut own = own
            .iter()
            .filter_map(|own| link_with_address(&snapshot, *own));
        match own.next() {
            Some(name) => links.apply(&[LinkOp::SetMtu { name, mtu }]),
            None => Ok(()),
        }
    })
}

/// Sets the default route of each IP family through the first endpoint that has a gateway for it.
pub(crate) fn set_default_routes(netns: &Path, endpoints: &[&EndpointSettings]) -> Result<()> {
    let first_gateway = |v4: bool| {
        endpoints.iter().find_map(|endpoint| {
            let mut gateways = gateways(endpoint).into_iter();
            let gateway = gateways.find(|gateway| gateway.is_ipv4() == v4)?;
            Some((*endpoint, gateway))
        })
    };
    let defaults: Vec<_> = [first_gateway(true), first_gateway(false)]
        .into_iter()
        .flatten()
        .collect();
    if defaults.is_empty() {
        return Ok(());
    }
    run_in_netns(netns, || {
        let mut links = Links::open()?;
        let snapshot = links.snapshot()?;
        let routes: Vec<LinkOp> = defaults
            .iter()
            .filter_map(|(endpoint, gateway)| {
                let name = endpoint_interface(&snapshot, endpoint, *gateway)?;
                Some(LinkOp::SetDefaultRoute {
                    name,
                    gateway: *gateway,
                })
            })
            .collect();
        links.apply(&routes)
    })
}

fn endpoint_interface(
    snapshot: &LinkSnapshot,
    endpoint: &EndpointSettings,
    gateway: IpAddr,
) -> Option<String> {
    let own: IpNet = addresses(endpoint)
        .into_iter()
        .find(|own| own.addr().is_ipv4() == gateway.is_ipv4())?;
    link_with_address(snapshot, own)
}

fn link_with_address(snapshot: &LinkSnapshot, own: IpNet) -> Option<String> {
    let (index, _) = snapshot
        .addresses
        .iter()
        .find(|(_, assigned)| *assigned == own)?;
    let link = snapshot.links.iter().find(|link| link.index == *index)?;
    Some(link.name.clone())
}
