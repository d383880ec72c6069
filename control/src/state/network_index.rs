//! Indexes the subnets and VNIs in use, so that a new network does not parse all the others.

use super::State;
use ipnet::IpNet;
use skep_model::{Network, NetworkId};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkIndex {
    subnets: BTreeSet<(IpNet, NetworkId)>,
    vnis: BTreeSet<(u32, NetworkId)>,
}

impl NetworkIndex {
    pub(super) fn insert(&mut self, network: &Network) {
        self.subnets.extend(subnet_keys(network));
        self.vnis.insert((network.vni, network.id.clone()));
    }

    pub(super) fn remove(&mut self, network: &Network) {
        for key in subnet_keys(network) {
            self.subnets.remove(&key);
        }
        self.vnis.remove(&(network.vni, network.id.clone()));
    }
}

fn subnet_keys(network: &Network) -> impl Iterator<Item = (IpNet, NetworkId)> {
    let configs = network.spec.ipam.config.iter();
    let subnets = configs.filter_map(|config| skep_units::parse_cidr(&config.subnet));
    subnets.map(|subnet| (subnet.trunc(), network.id.clone()))
}

impl State {
    /// Returns the subnets of all networks, in ascending order.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.network_index.subnets.iter().map(|(subnet, _)| *subnet)
    }

    pub(crate) fn network_with_vni(&self, vni: u32) -> Option<&Network> {
        let first = (vni, NetworkId::from(""));
        let (found, id) = self.network_index.vnis.range(first..).next()?;
        self.network(id).filter(|_| *found == vni)
    }
}
