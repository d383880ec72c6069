//! Parses and checks `skep.address` and `skep.mdns`.
//!
//! Invariant: what an older version accepted is refused only when it changes.

use super::{Plan, TARGETS_MAX, Target};
use crate::state::State;
use skep_model::labels::{ADDRESS_LABEL, MDNS_LABEL};
use skep_model::*;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Maximum length of a DNS label, in bytes.
const NAME_BYTES_MAX: usize = 63;

pub(super) fn address(labels: &Labels) -> Result<Option<IpAddr>, String> {
    let Some(text) = labels.get(ADDRESS_LABEL) else {
        return Ok(None);
    };
    let problem = match text.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Err(_) if text.contains('/') => "has a prefix length",
        Err(_) => "is not an IP address",
        Ok(ip) if ip.is_multicast() => "is a multicast address",
        Ok(ip) if ip.is_loopback() => "is a loopback address",
        Ok(IpAddr::V4(ip)) if matches!(ip.octets()[0], 0 | 240..) => "is a reserved address",
        Ok(IpAddr::V6(ip)) if ip.is_unspecified() => "is a reserved address",
        Ok(IpAddr::V6(ip)) if ip.is_unicast_link_local() => "is a link-local address",
        Ok(ip) => return Ok(Some(ip)),
    };
    Err(format!(
        "label {ADDRESS_LABEL}: {text:?} {problem}: give one free address of the nodes' LAN, such as 192.168.1.50"
    ))
}

pub(super) fn name(labels: &Labels) -> Result<Option<String>, String> {
    let Some(text) = labels.get(MDNS_LABEL) else {
        return Ok(None);
    };
    let is_label = |name: &str| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && name.trim_matches('-') == name
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let name = text.to_ascii_lowercase();
    match name.trim_end_matches('.').strip_suffix(".local") {
        Some(short) if is_label(short) => Err(format!(
            "label {MDNS_LABEL}: {text:?} must not end with .local: write {MDNS_LABEL}={short}"
        )),
        _ if is_label(&name) => Ok(Some(name)),
        _ => Err(format!(
            "label {MDNS_LABEL}: {text:?} is not a DNS label: use 1 to {NAME_BYTES_MAX} letters, digits and inner hyphens, without dots"
        )),
    }
}

fn has_same_labels(spec: &ServiceSpec, before: &ServiceSpec) -> bool {
    let mut names = [ADDRESS_LABEL, MDNS_LABEL].into_iter();
    names.all(|name| spec.labels.get(name) == before.labels.get(name))
}

/// Checks what needs no swarm. `before` is the service's current spec.
pub(crate) fn check(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), String> {
    if before.is_some_and(|it| has_same_labels(spec, it) && check(it, None).is_err()) {
        return Ok(());
    }
    let address = address(&spec.labels)?;
    let label = match (address, name(&spec.labels)?) {
        (None, None) => return Ok(()),
        (None, Some(_)) => MDNS_LABEL,
        (Some(_), _) => ADDRESS_LABEL,
    };
    if spec
        .task_template
        .networks
        .iter()
        .any(|it| it.target == "host")
    {
        return Ok(());
    }
    let ports = spec.endpoint_spec.as_ref().map_or(&[][..], |it| &it.ports);
    let is_elsewhere = |port: &PortConfig| {
        let by_label = spec
            .labels
            .get(&format!("{PUBLISH_LABEL}{}", port.published_port));
        let host = by_label
            .filter(|_| port.host_ip.is_empty())
            .unwrap_or(&port.host_ip);
        host.parse()
            .is_ok_and(|ip: IpAddr| !ip.is_unspecified() && Some(ip) != address)
    };
    match ports {
        [] => Err(format!(
            "label {label}: the service has no published port: publish one, or remove the label"
        )),
        _ if ports.iter().all(is_elsewhere) => Err(format!(
            "label {label}: every port is published at another address only: publish one without an address"
        )),
        _ => Ok(()),
    }
}

/// Checks the labels against the nodes and the other services.
pub(crate) fn check_in(
    state: &State,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), String> {
    if before.is_some_and(|it| has_same_labels(spec, it)) {
        return Ok(());
    }
    let address = address(&spec.labels)?;
    let name = name(&spec.labels)?;
    if address.is_none() && name.is_none() {
        return Ok(());
    }
    for node in state.nodes() {
        let own = node.addr.parse().map(|it: SocketAddr| it.ip());
        if let Some(ip) = own.ok().filter(|ip| Some(*ip) == address) {
            return Err(format!(
                "label {ADDRESS_LABEL}: {ip} is the own address of node {}: give a free address outside the DHCP pool",
                node.description.hostname.escape_debug()
            ));
        }
    }
    let plan = Plan::of(state);
    let mut all: BTreeSet<Target> = plan
        .by_target(|it| it.name != spec.name)
        .into_keys()
        .collect();
    all.extend(
        address
            .map(Target::Address)
            .into_iter()
            .chain(name.map(Target::Name)),
    );
    if all.len() > TARGETS_MAX {
        Err(format!(
            "the limit \"floating addresses and mDNS names in a swarm\" is {TARGETS_MAX}: let services share one"
        ))
    } else {
        Ok(())
    }
}

/// Warns of a name with two addresses. It is no error, so that services can change one by one.
pub(crate) fn warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let both = |spec: &ServiceSpec| name(&spec.labels).ok()?.zip(address(&spec.labels).ok()?);
    let (name, own) = both(spec)?;
    let mut others = state
        .services()
        .map(|it| &it.spec)
        .filter(|it| it.name != spec.name);
    let other = others.find(|it| both(it).is_some_and(|it| it.0 == name && it.1 != own))?;
    Some(format!(
        "service {} gives {name}.local another address, and that of {} applies: give both the same {ADDRESS_LABEL}",
        other.name,
        other.name.as_str().min(&spec.name)
    ))
}

/// Warns of a new address that looks mistyped. The state lacks the nodes' prefix lengths, so this
/// assumes the usual one.
pub(crate) fn subnet_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let before = state.service_named(&spec.name);
    let is_new = before.is_none_or(|it| !has_same_labels(spec, &it.spec));
    let ip = address(&spec.labels).ok()?.filter(|_| is_new)?;
    let subnet = ipnet::IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 })
        .ok()?
        .trunc();
    let nodes = state
        .nodes()
        .filter_map(|it| it.addr.parse().map(|it: SocketAddr| it.ip()).ok());
    let nodes: Vec<_> = nodes.filter(|it| it.is_ipv4() == ip.is_ipv4()).collect();
    let example = nodes.first()?;
    nodes.iter().all(|it| !subnet.contains(it)).then(|| {
        format!(
            "label {ADDRESS_LABEL}: no node advertises an address in {subnet}, and one has \
             {example}: run `skep doctor` to see whether a node can hold {ip}"
        )
    })
}
