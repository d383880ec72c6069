//! Ports published on an interface by name. The bindings follow the interface's current addresses.

use super::host_ports;
use super::reservation::PortAllocator;
use crate::kernel::links::LinkSnapshot;
use crate::kernel::nft::Protocol;
use crate::sandbox::containers::AttachedContainer;
use skep_model::{PortBinding, interface};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// This node's addresses by interface, excluding IPv6 link-local addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Interfaces {
    addresses: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl Interfaces {
    /// Collects the addresses of all interfaces except skep's own, on which ports cannot be
    /// published.
    pub(super) fn from_links(snapshot: &LinkSnapshot) -> Self {
        let mut interfaces = Self::default();
        for link in snapshot.links.iter().filter(|link| link.owner().is_none()) {
            let own = snapshot
                .addresses
                .iter()
                .filter(|(on, _)| *on == link.index);
            let own = own.map(|(_, prefix)| prefix.addr());
            let own = own.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
            interfaces
                .addresses
                .insert(link.name.clone(), own.collect());
        }
        interfaces
    }

    pub(super) fn addresses(&self, name: &str) -> impl Iterator<Item = IpAddr> {
        self.addresses.get(name).into_iter().flatten().copied()
    }
}

/// Moves a container's ports to the current addresses of the interfaces they are published on.
pub(super) fn move_ports(
    allocator: &mut PortAllocator,
    interfaces: &Interfaces,
    attached: &mut AttachedContainer,
) {
    let moved = interface_bindings(&attached.request.ports, interfaces);
    if moved.is_empty() {
        return;
    }
    attached.sandbox.ports.extend(moved);
    let container = attached.request.container.as_str();
    let desired: BTreeSet<(Protocol, IpAddr, u16)> = host_ports(&attached.sandbox).collect();
    allocator.release(container, |protocol, host, port| {
        desired.contains(&(protocol, host, port))
    });
    for (protocol, host, port) in desired {
        if allocator.holds(container, protocol, host, port) {
            continue;
        }
        let range = Some(port..=port);
        if let Err(error) = allocator.allocate(container, protocol, &[host], range) {
            log::warn!("network: port {port} of container {container} at {host}: {error}");
        }
    }
}

/// Returns the current bindings of the container ports that are published on a named interface with
/// an explicit host port. Their other bindings, to explicit addresses, are included unchanged.
fn interface_bindings(
    requested: &BTreeMap<String, Vec<PortBinding>>,
    interfaces: &Interfaces,
) -> BTreeMap<String, Vec<PortBinding>> {
    let expand = |binding: &PortBinding| -> Vec<PortBinding> {
        let to_binding = |ip: IpAddr| PortBinding {
            host_ip: ip.to_string(),
            host_port: binding.host_port.clone(),
        };
        if let Some(address) = explicit_ip(binding) {
            return vec![to_binding(address)];
        }
        let addresses = interfaces.addresses(&binding.host_ip);
        addresses.map(to_binding).collect()
    };
    let is_named = |binding: &PortBinding| interface(&binding.host_ip).is_some();
    let named = requested.iter().filter(|(_, bindings)| {
        let is_explicit = |binding: &PortBinding| {
            let has_host = is_named(binding) || explicit_ip(binding).is_some();
            has_host && binding.host_port.parse::<u16>().is_ok()
        };
        bindings.iter().any(is_named) && bindings.iter().all(is_explicit)
    });
    named
        .map(|(port, bindings)| (port.clone(), bindings.iter().flat_map(expand).collect()))
        .collect()
}

/// Returns the binding's host address if it is an explicit IP address.
fn explicit_ip(binding: &PortBinding) -> Option<IpAddr> {
    binding.host_ip.trim_matches(['[', ']']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::links::Link;

    fn link_snapshot(addresses: &[&str]) -> LinkSnapshot {
        let link = |index, name: &str, alias: &str| Link {
            index,
            name: name.into(),
            alias: alias.into(),
            ..Link::default()
        };
        let own = addresses
            .iter()
            .map(|item| (2, crate::cidr::parse(item).unwrap()));
        let bridge = (3, crate::cidr::parse("10.0.0.1/24").unwrap());
        LinkSnapshot {
            links: vec![link(2, "eth0", ""), link(3, "br-1", "skep net")],
            addresses: own.chain([bridge]).collect(),
        }
    }

    #[test]
    fn bindings_follow_the_interface_addresses() {
        let interfaces = Interfaces::from_links(&link_snapshot(&[
            "192.0.2.1/24",
            "fe80::1/64",
            "fd00::1/64",
        ]));
        assert_eq!(interfaces.addresses("br-1").count(), 0, "skep's own");
        let binding = |host: &str, port: &str| PortBinding {
            host_ip: host.into(),
            host_port: port.into(),
        };
        let requested = BTreeMap::from([
            ("80/tcp".to_owned(), vec![binding("eth0", "8080")]),
            ("81/tcp".to_owned(), vec![binding("192.0.2.1", "8081")]),
            ("82/tcp".to_owned(), vec![binding("", "8082")]),
            (
                "83/tcp".to_owned(),
                vec![binding("eth0", "8083"), binding("127.0.0.1", "8084")],
            ),
        ]);
        let moved = interface_bindings(&requested, &interfaces);
        let on_eth0 = [binding("192.0.2.1", "8080"), binding("fd00::1", "8080")];
        let both = ["192.0.2.1", "fd00::1"].map(|host| binding(host, "8083"));
        let both = both.into_iter().chain([binding("127.0.0.1", "8084")]);
        let desired: [(String, Vec<PortBinding>); 2] = [
            ("80/tcp".to_owned(), on_eth0.into()),
            ("83/tcp".to_owned(), both.collect()),
        ];
        assert_eq!(moved, BTreeMap::from(desired));
    }
}
