//! Allocates IP addresses and VNIs. Addresses come from a network's subnets and exclude reserved
//! ones. Allocation is round-robin, so that a freed address is reused as late as possible.
//!
//! **Invariant:** an allocator never returns an address that an object in the cluster state holds,
//! or that it has already returned. Only one Raft proposal is in flight at a time, so two
//! allocators cannot return the same address before the first result is applied.

use crate::model::*;
use crate::refusal::Refusal;
use crate::state::State;
use crate::subnet::{Subnet, number};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The range for automatically assigned VNIs, as in Swarm. Lower ones are left for externally
/// created networks.
const VNIS: std::ops::RangeInclusive<u32> = 4097..=0xff_ffff;

/// A network has no free address, or the requested address is taken.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Exhausted {
    network: NetworkId,
    name: String,
    is_ingress: bool,
    wanted: Option<IpAddr>,
}

impl Exhausted {
    /// Returns true if freeing `address` would resolve this error.
    pub(crate) fn is_met_by(&self, address: &Address) -> bool {
        self.network == address.network && self.wanted.is_none_or(|ip| ip == address.ip)
    }
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let network = &self.name;
        if let Some(ip) = self.wanted {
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
                ". While no service publishes ports, it can be made anew, and larger: `network rm {network}`, then `network create -d overlay --ingress --subnet 10.100.0.0/16 {network}`"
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
    given: BTreeSet<IpAddr>,
    last: [Option<IpAddr>; 2],
    is_exhausted: [bool; 2],
}

impl Pool {
    fn of(state: &State, network: &Network) -> Self {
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
            let (first, last) = subnet.hosts();
            let (from, to) = range.ends();
            pool.ranges.push((subnet, first.max(from), last.min(to)));
            let reserved = config.aux_addresses.values().chain([&config.gateway]);
            pool.reserved.extend(reserved.filter_map(|ip| address(ip)));
        }
        let attachments = state
            .services_with_fixed_address()
            .flat_map(|of| &of.spec.task_template.networks);
        let here = attachments.filter(|of| of.target == network.id.as_str());
        pool.reserved.extend(here.flat_map(wishes));
        pool.last = [false, true].map(|is_v6| state.last_given(&network.id, is_v6));
        pool
    }

    fn is_of_family(&self, is_v6: bool) -> bool {
        self.ranges.iter().any(|(of, ..)| of.is_v6() == is_v6)
    }

    fn subnet_of(&self, ip: IpAddr) -> Option<Subnet> {
        let mut ranges = self.ranges.iter();
        ranges.find(|(of, ..)| of.contains(ip)).map(|(of, ..)| *of)
    }

    /// Returns the next free address of a family after the last allocated one, wrapping around.
    fn next(&self, is_v6: bool, is_held: impl Fn(IpAddr) -> bool) -> Option<(Subnet, IpAddr)> {
        let ranges = self.ranges.iter().filter(|(of, ..)| of.is_v6() == is_v6);
        let ranges: Vec<&(Subnet, u128, u128)> = ranges.collect();
        let last = self.last[usize::from(is_v6)];
        let at = last.and_then(|last| ranges.iter().position(|(of, ..)| of.contains(last)));
        let at = at.unwrap_or(0);
        let after = last.map_or(0, |last| number(last).saturating_add(1));
        let (before, behind) = ranges.split_at(at);
        let first = behind
            .first()
            .map(|(of, from, to)| (of, after.max(*from), *to));
        let rest = behind.iter().skip(1).chain(before);
        let rest = rest.map(|(of, from, to)| (of, *from, *to));
        // Finally, the skipped start of the first range.
        let again = behind.first().map(|(of, from, to)| (of, *from, *to));
        let all = first.into_iter().chain(rest).chain(again);
        for (subnet, from, to) in all {
            let mut addresses = (from..=to).map(|number| subnet.address(number));
            if let Some(ip) = addresses.find(|ip| self.is_open(ip) && !is_held(*ip)) {
                return Some((*subnet, ip));
            }
        }
        None
    }

    /// Returns the highest free address of a family.
    fn highest(&self, is_v6: bool, is_held: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let ranges = self.ranges.iter().filter(|(of, ..)| of.is_v6() == is_v6);
        let all = ranges.flat_map(|(of, from, to)| (*from..=*to).map(|number| of.address(number)));
        all.rev().find(|ip| self.is_open(ip) && !is_held(*ip))
    }

    fn is_open(&self, ip: &IpAddr) -> bool {
        !self.reserved.contains(ip) && !self.given.contains(ip)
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

    /// Returns one address per IP family on each of `networks`. Reuses those in `kept` and honours
    /// the requests in `wished`.
    ///
    /// # Errors
    /// A network is exhausted, or a requested address is taken. Nothing is allocated then.
    pub(crate) fn fill(
        &mut self,
        networks: &[&Network],
        kept: &[Address],
        wished: &[(NetworkId, IpAddr)],
    ) -> Result<Vec<Address>, Exhausted> {
        let mut all: Vec<Address> = Vec::new();
        for network in networks {
            for is_v6 in [false, true] {
                let is_this = |of: &&Address| of.network == network.id && of.ip.is_ipv6() == is_v6;
                if let Some(kept) = kept.iter().find(is_this) {
                    all.push(kept.clone());
                    continue;
                }
                let mut wished = wished.iter();
                let wish = wished.find(|(of, ip)| *of == network.id && ip.is_ipv6() == is_v6);
                match self.take_one(network, is_v6, wish.map(|(_, ip)| *ip)) {
                    Ok(address) => all.extend(address),
                    Err(exhausted) => {
                        all.retain(|of| !kept.contains(of));
                        self.give_back(&all);
                        return Err(exhausted);
                    }
                }
            }
        }
        Ok(all)
    }

    fn pool(&mut self, network: &Network) -> &mut Pool {
        let pool = self.pools.entry(network.id.clone());
        pool.or_insert_with(|| Pool::of(self.state, network))
    }

    /// Allocates one address. Returns `None` if the network has no subnet of that family.
    fn take_one(
        &mut self,
        network: &Network,
        is_v6: bool,
        wish: Option<IpAddr>,
    ) -> Result<Option<Address>, Exhausted> {
        let state = self.state;
        let pool = self.pool(network);
        if !pool.is_of_family(is_v6) {
            return Ok(None);
        }
        let is_held = |ip| state.is_held(&network.id, ip);
        let found = match wish {
            Some(ip) => {
                let is_free = !pool.given.contains(&ip) && !is_held(ip);
                pool.subnet_of(ip).filter(|_| is_free).map(|of| (of, ip))
            }
            None if pool.is_exhausted[usize::from(is_v6)] => None,
            None => pool.next(is_v6, is_held),
        };
        let Some((subnet, ip)) = found else {
            pool.is_exhausted[usize::from(is_v6)] |= wish.is_none();
            return Err(Exhausted {
                network: network.id.clone(),
                name: pool.name.clone(),
                is_ingress: pool.is_ingress,
                wanted: wish,
            });
        };
        pool.given.insert(ip);
        if wish.is_none() {
            pool.last[usize::from(is_v6)] = Some(ip);
        }
        // No prefix is longer than 128.
        let prefix_len = subnet.bits() as u8;
        Ok(Some(Address {
            network: network.id.clone(),
            ip,
            prefix_len,
        }))
    }

    fn give_back(&mut self, addresses: &[Address]) {
        for address in addresses {
            if let Some(pool) = self.pools.get_mut(&address.network) {
                pool.given.remove(&address.ip);
                pool.is_exhausted = [false; 2];
            }
        }
    }

    /// Returns a service's VIPs, allocating any that are missing.
    ///
    /// # Errors
    /// A network is exhausted.
    pub(crate) fn virtual_ips(&mut self, service: &Service) -> Result<Vec<Address>, Exhausted> {
        let endpoint = service.spec.endpoint_spec.as_ref();
        if endpoint.is_some_and(|endpoint| endpoint.mode == "dnsrr") {
            return Ok(Vec::new());
        }
        let networks = joined(self.state, &service.spec.task_template, &service.ports);
        // For a service with a fixed address, take the VIP from the top of the range: services
        // created later will probably request the neighbouring addresses.
        let (state, mut far) = (self.state, Vec::new());
        for attachment in &service.spec.task_template.networks {
            let network = networks
                .iter()
                .find(|of| of.id.as_str() == attachment.target);
            let Some(network) = network else { continue };
            for wish in wishes(attachment) {
                let pool = self.pool(network);
                pool.reserved.insert(wish);
                let highest = pool.highest(wish.is_ipv6(), |ip| state.is_held(&network.id, ip));
                far.extend(highest.map(|ip| (network.id.clone(), ip)));
            }
        }
        self.fill(&networks, &service.virtual_ips, &far)
    }

    /// Allocates the addresses of a task of `revision`.
    ///
    /// # Errors
    /// A network is exhausted, or a requested address is taken.
    pub(crate) fn of_task(&mut self, revision: &Revision) -> Result<Vec<Address>, Exhausted> {
        let networks = joined(self.state, &revision.task, &revision.ports);
        let attachments = revision.task.networks.iter();
        let wished: Vec<(NetworkId, IpAddr)> = attachments
            .flat_map(|of| {
                let network = NetworkId::from(of.target.as_str());
                wishes(of).map(move |ip| (network.clone(), ip))
            })
            .collect();
        self.fill(&networks, &[], &wished)
    }

    /// Returns a node's addresses on the ingress network, allocating any that are missing.
    pub(crate) fn of_node(&mut self, node: &Node) -> Result<Vec<Address>, Exhausted> {
        let ingress: Vec<&Network> = ingress(self.state).into_iter().collect();
        self.fill(&ingress, &node.addresses, &[])
    }
}

/// Returns the fixed addresses that an attachment requests. Skips unparsable ones.
pub(crate) fn wishes(attachment: &NetworkAttachmentConfig) -> impl Iterator<Item = IpAddr> {
    let text = attachment.driver_opts.get(ADDRESS_OPTION);
    text.into_iter()
        .flat_map(|text| text.split(','))
        .filter_map(|ip| ip.trim().parse().ok())
}

/// Checks that a user may request `ip` on a network. Does not check whether it is in use.
///
/// # Errors
/// The address is outside the network's subnets, or reserved.
pub(crate) fn check_choice(network: &Network, ip: IpAddr) -> Result<(), Refusal> {
    let name = &network.spec.name;
    let configs = network.spec.ipam.config.iter();
    let mut subnets = configs.clone().filter_map(|of| Subnet::parse(&of.subnet));
    let Some(subnet) = subnets.find(|subnet| subnet.contains(ip)) else {
        let message =
            format!("invalid address {ip}: it does not belong to any of network {name}'s subnets");
        return Err(Refusal::invalid(message));
    };
    let (first, last) = subnet.hosts();
    let mut reserved = configs.flat_map(|of| of.aux_addresses.values().chain([&of.gateway]));
    let is_host = (first..=last).contains(&number(ip));
    if !is_host || reserved.any(|text| address(text) == Some(ip)) {
        let message = format!("invalid address {ip}: it is reserved on network {name}");
        return Err(Refusal::invalid(message));
    }
    Ok(())
}

/// Returns the ingress network.
fn ingress(state: &State) -> Option<&Network> {
    state.networks().find(|network| network.spec.ingress)
}

/// Returns the overlay networks on which a task needs addresses. The ingress network is first, if
/// the task publishes ingress ports.
fn joined<'a>(state: &'a State, task: &TaskSpec, ports: &[PortConfig]) -> Vec<&'a Network> {
    let publishes = ports.iter().any(PortConfig::is_ingress);
    let ingress = ingress(state).filter(|_| publishes);
    let named = task.networks.iter();
    let named = named.filter_map(|of| state.network(&NetworkId::from(of.target.as_str())));
    let mut all: Vec<&Network> = ingress.into_iter().collect();
    for network in named.filter(|network| network.is_overlay()) {
        if !all.iter().any(|other| other.id == network.id) {
            all.push(network);
        }
    }
    all
}

/// Returns true if a user may request this VNI.
pub(crate) fn is_vni(vni: u32) -> bool {
    (1..=*VNIS.end()).contains(&vni)
}

/// Returns the next free VNI, wrapping around.
pub(crate) fn vni(state: &State) -> u32 {
    let taken: BTreeSet<u32> = state.networks().map(|network| network.vni).collect();
    let after = (*VNIS.start()).max(state.last_vni().saturating_add(1));
    let around = (after..=*VNIS.end()).chain(*VNIS.start()..after);
    // There are more VNIs than the Raft log could hold networks, so one is always free.
    around
        .into_iter()
        .find(|vni| !taken.contains(vni))
        .unwrap_or(0)
}

fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}
