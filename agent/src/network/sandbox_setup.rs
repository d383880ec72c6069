//! Operations inside a container's network namespace. Each runs on its own thread.

use super::dns::Sockets;
use super::endpoint::{addresses, gateways};
use super::links::{Found, Links, Operation};
use super::netns::within;
use super::nft::Prefix;
use super::shape::Subnet;
use super::sysctl;
use crate::backend::endpoint_options;
use crate::error::{Error, Result};
use skep_control::model::EndpointSettings;
use std::net::IpAddr;
use std::path::Path;

/// The limit on interfaces per container, far above any realistic number of networks.
const INTERFACES_MAX: usize = 256;

/// Prepares a new namespace: brings up loopback and disables IPv6 by default on new interfaces.
pub(super) fn prepare(netns: &Path) -> Result<()> {
    within(netns, || {
        // A kernel without IPv6 has no such file.
        let _ = sysctl::set("net/ipv6/conf/default/disable_ipv6", "1");
        Links::open()?.apply(&[Operation::Up { name: "lo".into() }])
    })
}

/// Returns the interface name that the endpoint requests, or else the first free `ethN`.
pub(super) fn next_interface(netns: &Path, endpoint: &EndpointSettings) -> Result<String> {
    if let Some(name) = endpoint_options::name(endpoint)? {
        return Ok(name.to_owned());
    }
    let found = within(netns, || Links::open()?.found())?;
    (0..INTERFACES_MAX)
        .map(|number| format!("eth{number}"))
        .find(|name| found.link(name).is_none())
        .ok_or_else(|| {
            Error::forbidden(format!("a container has at most {INTERFACES_MAX} networks"))
        })
}

/// Assigns addresses to a new interface and brings it up.
///
/// Adds on-link routes for the network's other `subnets`. Without them, an internal network would
/// have no gateway to reach those, and traffic would take the wrong gateway if another network has
/// the default route.
pub(super) fn configure(
    netns: &Path,
    name: &str,
    endpoint: &EndpointSettings,
    subnets: &[Subnet],
) -> Result<()> {
    within(netns, || {
        let addresses = addresses(endpoint);
        let link_local = endpoint_options::link_local(endpoint)?.into_iter();
        let mut all = addresses.clone();
        all.extend(link_local.map(|(address, length)| Prefix { address, length }));
        if all.iter().any(|prefix| prefix.address.is_ipv6()) {
            sysctl::set(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")?;
        }
        for (path, value) in endpoint_options::sysctls(endpoint, name)? {
            sysctl::set(&path, value)
                .map_err(|e| Error::invalid(format!("sysctl {path}={value}: {e}")))?;
        }
        let mut operations: Vec<Operation> = all
            .iter()
            .map(|address| Operation::AddAddress {
                name: name.to_owned(),
                address: *address,
            })
            .collect();
        operations.push(Operation::Up {
            name: name.to_owned(),
        });
        let blocks = subnets.iter().map(|subnet| subnet.prefix);
        let others = blocks.filter(|block| is_other(*block, &addresses));
        operations.extend(others.map(|block| Operation::OnLink {
            name: name.to_owned(),
            block,
        }));
        Links::open()?.apply(&operations)
    })
}

/// Returns whether `own` has an address of the block's IP family, and that address is outside the
/// block.
fn is_other(block: Prefix, own: &[Prefix]) -> bool {
    let is_v4 = block.address.is_ipv4();
    let own = own.iter().find(|own| own.address.is_ipv4() == is_v4);
    own.is_some_and(|own| !block.contains(own.address))
}

/// Sets the MTU of the interface that has the endpoint's addresses.
pub(super) fn set_mtu(netns: &Path, endpoint: &EndpointSettings, mtu: u32) -> Result<()> {
    within(netns, || {
        let mut links = Links::open()?;
        let found = links.found()?;
        let own = addresses(endpoint);
        let mut own = own.iter().filter_map(|own| link_with(&found, *own));
        match own.next() {
            Some(name) => links.apply(&[Operation::SetMtu { name, mtu }]),
            None => Ok(()),
        }
    })
}

/// Sets the default route of each IP family through the first endpoint that has a gateway for it.
pub(super) fn lead_out(netns: &Path, in_order: &[&EndpointSettings]) -> Result<()> {
    let first_of = |v4: bool| {
        in_order.iter().find_map(|endpoint| {
            let mut gateways = gateways(endpoint).into_iter();
            let gateway = gateways.find(|gateway| gateway.is_ipv4() == v4)?;
            Some((*endpoint, gateway))
        })
    };
    let wanted: Vec<_> = [first_of(true), first_of(false)]
        .into_iter()
        .flatten()
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    within(netns, || {
        let mut links = Links::open()?;
        let found = links.found()?;
        let routes: Vec<Operation> = wanted
            .iter()
            .filter_map(|(endpoint, gateway)| {
                let name = interface_of(&found, endpoint, *gateway)?;
                Some(Operation::DefaultRoute {
                    name,
                    gateway: *gateway,
                })
            })
            .collect();
        links.apply(&routes)
    })
}

fn interface_of(found: &Found, endpoint: &EndpointSettings, gateway: IpAddr) -> Option<String> {
    let own: Prefix = addresses(endpoint)
        .into_iter()
        .find(|own| own.address.is_ipv4() == gateway.is_ipv4())?;
    link_with(found, own)
}

fn link_with(found: &Found, own: Prefix) -> Option<String> {
    let (index, _) = found.addresses.iter().find(|(_, has)| *has == own)?;
    let link = found.links.iter().find(|link| link.index == *index)?;
    Some(link.name.clone())
}

/// Opens the resolver's sockets at 127.0.0.11.
pub(super) fn open_resolver(netns: &Path, container: &str) -> Result<Sockets> {
    within(netns, || Sockets::open(container))
}
