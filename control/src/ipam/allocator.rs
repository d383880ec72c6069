//! Allocates IP addresses and VNIs. Addresses come from a network's subnets and exclude reserved
//! ones. Allocation is round-robin, so that a freed address is reused as late as possible.
//!
//! **Invariant:** an allocator never returns an address that an object in the cluster state holds,
//! or that it has already returned. Only one Raft proposal is in flight at a time, so two
//! allocators cannot return the same address before the first result is applied.

use crate::state::State;
use skep_model::error::ApiError;
use skep_model::subnet::{Subnet, ip_to_bits};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The range for automatically assigned VNIs, as in Swarm. Lower ones are left for externally
/// created networks.
const VNI_RANGE: std::ops::RangeInclusive<u32> = 4097..=0xff_ffff;

/// A network has no free address, or the requested address is taken.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AllocationError {
    network: NetworkId,
    name: String,
    is_ingress: bool,
    requested: Option<IpAddr>,
}

impl AllocationError {
    /// Returns true if freeing `address` would resolve this error.
    pub(crate) fn is_resolved_by(&self, address: &Address) -> bool {
        self.network == address.network && self.requested.is_none_or(|ip| ip == address.ip)
    }
}

impl fmt::Display for AllocationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let network = &self.name;
        if let Some(ip) = self.requested {
            return write!(f, "address {ip} of network {network} is taken");
        }
        write!(
            f,
            "could not find an available IP address: all of network {network} are taken"
        )?;
        if self.is_ingress {
            // Every node has an ingress address, and Docker's default subnet fits about 250.
            write!(
                f,
                ". While no service publishes ports, it can be recreated with a larger subnet: `network rm {network}`, then `network create -d overlay --ingress --subnet 10.100.0.0/16 {network}`"
            )?;
        }
        Ok(())
    }
}

/// The allocatable addresses of one network.
#[derive(Debug, Default)]
struct Pool {
    name: String,
    is_ingress: bool,
    /// The IPv4 and IPv6 subnets, each with its first and last allocatable address as a number.
    ranges: Vec<(Subnet, u128, u128)>,
    /// Gateways, auxiliary addresses and the fixed addresses of services' tasks.
    reserved: BTreeSet<IpAddr>,
    allocated: BTreeSet<IpAddr>,
    last: [Option<IpAddr>; 2],
    is_exhausted: [bool; 2],
}

impl Pool {
    fn new(state: &State, network: &Network) -> Self {
        let mut pool = Self {
            name: network.spec.name.clone(),
            is_ingress: network.spec.ingress,
            ..Self::default()
        };
        for config in &network.spec.ipam.config {
            let Some(subnet) = Subnet::parse(&config.subnet) else {
                continue;
            };
            let range = Subnet::parse(&config.ip_range).unwrap_or(subnet);
            let (first, last) = subnet.host_range();
            let (from, to) = range.bounds();
            pool.ranges.push((subnet, first.max(from), last.min(to)));
            let reserved = config.aux_addresses.values().chain([&config.gateway]);
            pool.reserved.extend(reserved.filter_map(|ip| parse_ip(ip)));
        }
        let attachments = state
            .services_with_fixed_address()
            .flat_map(|item| &item.spec.task_template.networks);
        let here = attachments.filter(|item| item.target == network.id.as_str());
        pool.reserved.extend(here.flat_map(requested_ips));
        pool.last = [false, true].map(|is_v6| state.last_allocated(&network.id, is_v6));
        pool
    }

    fn has_family(&self, is_v6: bool) -> bool {
        self.ranges
            .iter()
            .any(|(subnet, ..)| subnet.is_v6() == is_v6)
    }

    fn subnet_of(&self, ip: IpAddr) -> Option<Subnet> {
        let mut ranges = self.ranges.iter();
        ranges
            .find(|(subnet, ..)| subnet.contains(ip))
            .map(|(subnet, ..)| *subnet)
    }

    /// Returns the next free address of a family after the last allocated one, wrapping around.
    fn next_free(&self, is_v6: bool, in_use: impl Fn(IpAddr) -> bool) -> Option<(Subnet, IpAddr)> {
        let ranges = self.ranges.iter().filter(|(net, ..)| net.is_v6() == is_v6);
        let ranges: Vec<&(Subnet, u128, u128)> = ranges.collect();
        let last = self.last[usize::from(is_v6)];
        let at = last.and_then(|last| ranges.iter().position(|(net, ..)| net.contains(last)));
        let at = at.unwrap_or(0);
        let after = last.map_or(0, |last| ip_to_bits(last).saturating_add(1));
        let (before, from_last) = ranges.split_at(at);
        let first = from_last
            .first()
            .map(|(net, from, to)| (net, after.max(*from), *to));
        let rest = from_last.iter().skip(1).chain(before);
        let rest = rest.map(|(net, from, to)| (net, *from, *to));
        // Finally, the skipped start of the first range.
        let wrapped = from_last.first().map(|(net, from, to)| (net, *from, *to));
        let all = first.into_iter().chain(rest).chain(wrapped);
        for (subnet, from, to) in all {
            let mut addresses = (from..=to).map(|number| subnet.address(number));
            if let Some(ip) = addresses.find(|ip| self.is_available(ip) && !in_use(*ip)) {
                return Some((*subnet, ip));
            }
        }
        None
    }

    /// Returns the highest free address of a family.
    fn highest_free(&self, is_v6: bool, in_use: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let ranges = self
            .ranges
            .iter()
            .filter(|(subnet, ..)| subnet.is_v6() == is_v6);
        let all = ranges
            .flat_map(|(subnet, from, to)| (*from..=*to).map(|number| subnet.address(number)));
        all.rev().find(|ip| self.is_available(ip) && !in_use(*ip))
    }

    fn is_available(&self, ip: &IpAddr) -> bool {
        !self.reserved.contains(ip) && !self.allocated.contains(ip)
    }
}

/// Allocates addresses in addition to those in the cluster state.
#[derive(Debug)]
pub(crate) struct Allocator<'a> {
    state: &'a State,
    pools: BTreeMap<NetworkId, Pool>,
}

impl<'a> Allocator<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self {
            state,
            pools: BTreeMap::new(),
        }
    }

    /// Returns one address per IP family on each of `networks`. Reuses those in `existing` and
    /// honours the requests in `requests`.
    ///
    /// # Errors
    /// A network is exhausted, or a requested address is taken. Nothing is allocated then.
    pub(crate) fn allocate(
        &mut self,
        networks: &[&Network],
        existing: &[Address],
        requests: &[(NetworkId, IpAddr)],
    ) -> Result<Vec<Address>, AllocationError> {
        let mut all: Vec<Address> = Vec::new();
        for network in networks {
            for is_v6 in [false, true] {
                let is_match =
                    |item: &&Address| item.network == network.id && item.ip.is_ipv6() == is_v6;
                if let Some(existing) = existing.iter().find(is_match) {
                    all.push(existing.clone());
                    continue;
                }
                let mut requests = requests.iter();
                let requested =
                    requests.find(|(item, ip)| *item == network.id && ip.is_ipv6() == is_v6);
                match self.allocate_one(network, is_v6, requested.map(|(_, ip)| *ip)) {
                    Ok(address) => all.extend(address),
                    Err(error) => {
                        all.retain(|item| !existing.contains(item));
                        self.release(&all);
                        return Err(error);
                    }
                }
            }
        }
        Ok(all)
    }

    fn pool(&mut self, network: &Network) -> &mut Pool {
        let pool = self.pools.entry(network.id.clone());
        pool.or_insert_with(|| Pool::new(self.state, network))
    }

    /// Allocates one address. Returns `None` if the network has no subnet of that family.
    fn allocate_one(
        &mut self,
        network: &Network,
        is_v6: bool,
        requested: Option<IpAddr>,
    ) -> Result<Option<Address>, AllocationError> {
        let state = self.state;
        let pool = self.pool(network);
        if !pool.has_family(is_v6) {
            return Ok(None);
        }
        let in_use = |ip| state.is_address_used(&network.id, ip);
        let found = match requested {
            Some(ip) => {
                let is_free = !pool.allocated.contains(&ip) && !in_use(ip);
                pool.subnet_of(ip).filter(|_| is_free).map(|net| (net, ip))
            }
            None if pool.is_exhausted[usize::from(is_v6)] => None,
            None => pool.next_free(is_v6, in_use),
        };
        let Some((subnet, ip)) = found else {
            pool.is_exhausted[usize::from(is_v6)] |= requested.is_none();
            return Err(AllocationError {
                network: network.id.clone(),
                name: pool.name.clone(),
                is_ingress: pool.is_ingress,
                requested,
            });
        };
        pool.allocated.insert(ip);
        if requested.is_none() {
            pool.last[usize::from(is_v6)] = Some(ip);
        }
        // No prefix is longer than 128.
        let prefix_len = subnet.prefix_len() as u8;
        Ok(Some(Address {
            network: network.id.clone(),
            ip,
            prefix_len,
        }))
    }

    fn release(&mut self, addresses: &[Address]) {
        for address in addresses {
            if let Some(pool) = self.pools.get_mut(&address.network) {
                pool.allocated.remove(&address.ip);
                pool.is_exhausted = [false; 2];
            }
        }
    }

    /// Returns a service's VIPs, allocating any that are missing.
    ///
    /// # Errors
    /// A network is exhausted.
    pub(crate) fn virtual_ips(
        &mut self,
        service: &Service,
    ) -> Result<Vec<Address>, AllocationError> {
        let endpoint = service.spec.endpoint_spec.as_ref();
        if endpoint.is_some_and(|endpoint| endpoint.mode == "dnsrr") {
            return Ok(Vec::new());
        }
        let mut networks =
            addressed_networks(self.state, &service.spec.task_template, &service.ports);
        // On a macvlan network, a VIP would hide a host of the LAN.
        networks.retain(|network| !network.spec.is_self_contained_macvlan());
        // For a service with a fixed address, take the VIP from the top of the range: services
        // created later will probably request the neighbouring addresses.
        let state = self.state;
        let mut top_ips = Vec::new();
        for attachment in &service.spec.task_template.networks {
            let network = networks
                .iter()
                .find(|item| item.id.as_str() == attachment.target);
            let Some(network) = network else { continue };
            for requested in requested_ips(attachment) {
                let pool = self.pool(network);
                pool.reserved.insert(requested);
                let highest = pool.highest_free(requested.is_ipv6(), |ip| {
                    state.is_address_used(&network.id, ip)
                });
                top_ips.extend(highest.map(|ip| (network.id.clone(), ip)));
            }
        }
        self.allocate(&networks, &service.virtual_ips, &top_ips)
    }

    /// Allocates the addresses of a task of `revision`.
    ///
    /// # Errors
    /// A network is exhausted, or a requested address is taken.
    pub(crate) fn task_addresses(
        &mut self,
        revision: &Revision,
    ) -> Result<Vec<Address>, AllocationError> {
        let networks = addressed_networks(self.state, &revision.task, &revision.ports);
        let attachments = revision.task.networks.iter();
        let requests: Vec<(NetworkId, IpAddr)> = attachments
            .flat_map(|item| {
                let network = NetworkId::from(item.target.as_str());
                requested_ips(item).map(move |ip| (network.clone(), ip))
            })
            .collect();
        self.allocate(&networks, &[], &requests)
    }

    /// Returns a node's addresses on the ingress network, allocating any that are missing.
    pub(crate) fn node_addresses(&mut self, node: &Node) -> Result<Vec<Address>, AllocationError> {
        let ingress: Vec<&Network> = ingress_network(self.state).into_iter().collect();
        self.allocate(&ingress, &node.addresses, &[])
    }
}

/// Returns the fixed addresses that an attachment requests. Skips unparsable ones.
pub(crate) fn requested_ips(attachment: &NetworkAttachmentConfig) -> impl Iterator<Item = IpAddr> {
    let text = attachment.driver_opts.get(ADDRESS_OPTION);
    text.into_iter()
        .flat_map(|text| text.split(','))
        .filter_map(|ip| ip.trim().parse().ok())
}

/// Checks that a user may request `ip` on a network. Does not check whether it is in use.
///
/// # Errors
/// The address is outside the network's subnets, or reserved.
pub(crate) fn check_requested_ip(network: &Network, ip: IpAddr) -> Result<(), ApiError> {
    let name = &network.spec.name;
    let configs = network.spec.ipam.config.iter();
    let mut subnets = configs
        .clone()
        .filter_map(|item| Subnet::parse(&item.subnet));
    let Some(subnet) = subnets.find(|subnet| subnet.contains(ip)) else {
        let message =
            format!("invalid address {ip}: it does not belong to any of network {name}'s subnets");
        return Err(ApiError::invalid(message));
    };
    let (first, last) = subnet.host_range();
    let mut reserved = configs.flat_map(|item| item.aux_addresses.values().chain([&item.gateway]));
    let is_host = (first..=last).contains(&ip_to_bits(ip));
    if !is_host || reserved.any(|text| parse_ip(text) == Some(ip)) {
        let message = format!("invalid address {ip}: it is reserved on network {name}");
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

/// Returns the ingress network.
fn ingress_network(state: &State) -> Option<&Network> {
    state.networks().find(|network| network.spec.ingress)
}

/// Returns the networks on which a task needs addresses. The ingress network is first, if
/// the task publishes ingress ports.
fn addressed_networks<'a>(
    state: &'a State,
    task: &TaskSpec,
    ports: &[PortConfig],
) -> Vec<&'a Network> {
    let publishes = ports.iter().any(PortConfig::is_ingress);
    let ingress = ingress_network(state).filter(|_| publishes);
    let named = task.networks.iter();
    let named = named.filter_map(|item| state.network(&NetworkId::from(item.target.as_str())));
    let mut all: Vec<&Network> = ingress.into_iter().collect();
    for network in named.filter(|it| it.is_overlay() || it.spec.is_self_contained_macvlan()) {
        if !all.iter().any(|other| other.id == network.id) {
            all.push(network);
        }
    }
    all
}

/// Returns true if the leader gives addresses to the tasks of `revision`.
pub(crate) fn needs_addresses(state: &State, revision: &Revision) -> bool {
    let networks = addressed_networks(state, &revision.task, &revision.ports);
    let mut configs = networks
        .iter()
        .flat_map(|network| &network.spec.ipam.config);
    configs.any(|config| Subnet::parse(&config.subnet).is_some())
}

/// Returns true if a user may request this VNI.
pub(crate) fn is_valid_vni(vni: u32) -> bool {
    (1..=*VNI_RANGE.end()).contains(&vni)
}

/// Returns the next free VNI, wrapping around.
pub(crate) fn next_vni(state: &State) -> u32 {
    let after = (*VNI_RANGE.start()).max(state.last_vni().saturating_add(1));
    let candidates = (after..=*VNI_RANGE.end()).chain(*VNI_RANGE.start()..after);
    // There are more VNIs than the Raft log could hold networks, so one is always free.
    candidates
        .into_iter()
        .find(|vni| state.network_with_vni(*vni).is_none())
        .unwrap_or(0)
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}
