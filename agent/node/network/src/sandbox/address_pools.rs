//! The address pools of all networks, from which endpoints get their addresses. No I/O.

use super::{AttachRequest, endpoint};
use crate::ipam::Pool;
use crate::store::Catalog;
use crate::store::config::network_config;
use skep_base::error::Result;
use skep_model::{EndpointSettings, Network as NetworkRecord};
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Default)]
pub(crate) struct AddressPools {
    /// One pool per subnet, by network ID. They are created on first use.
    pools: BTreeMap<String, Vec<Pool>>,
    /// The endpoints with static addresses, each with its network's name or ID.
    static_endpoints: Vec<(String, EndpointSettings)>,
}

impl AddressPools {
    /// Sets the endpoints whose static addresses are excluded from dynamic allocation.
    pub(crate) fn set_static_endpoints(&mut self, endpoints: Vec<(String, EndpointSettings)>) {
        self.static_endpoints = endpoints;
    }

    /// Creates an endpoint on `network`. On error, nothing stays allocated.
    pub(crate) fn allocate(
        &mut self,
        catalog: &Catalog,
        network: &NetworkRecord,
        request: &AttachRequest,
        settings: &EndpointSettings,
    ) -> Result<EndpointSettings> {
        let is_same_network =
            |name: &str| catalog.find(name).is_ok_and(|other| other.id == network.id);
        let reserved: Vec<IpAddr> = self
            .static_endpoints
            .iter()
            .filter(|(name, _)| is_same_network(name))
            .flat_map(|(_, other)| endpoint::static_addresses(other))
            .collect();
        let pools = self.pools_of(network);
        for pool in pools.iter_mut() {
            pool.reserve(&reserved);
        }
        endpoint::allocate(request, settings, network, &network_config(network), pools)
    }

    /// Marks the addresses of existing endpoints as allocated. Skips unknown networks.
    pub(crate) fn mark_allocated<'a>(
        &mut self,
        catalog: &Catalog,
        endpoints: impl Iterator<Item = &'a EndpointSettings>,
    ) {
        for endpoint in endpoints {
            let Some(network) = catalog.get(&endpoint.network_id) else {
                continue;
            };
            for pool in self.pools_of(network) {
                for prefix in endpoint::addresses(endpoint) {
                    pool.mark_allocated(prefix.addr());
                }
            }
        }
    }

    pub(crate) fn release(&mut self, endpoints: &[EndpointSettings]) {
        for endpoint in endpoints {
            // The network may be gone. It can return when the node joins again.
            let Some(pools) = self.pools.get_mut(&endpoint.network_id) else {
                continue;
            };
            for prefix in endpoint::addresses(endpoint) {
                for pool in pools.iter_mut() {
                    if pool.subnet().contains(&prefix.addr()) {
                        pool.release(prefix.addr());
                    }
                }
            }
        }
    }

    /// Drops the pools of networks that are no longer in the catalog.
    pub(crate) fn retain_known(&mut self, catalog: &Catalog) {
        self.pools.retain(|id, _| catalog.get(id).is_some());
    }

    /// Drops the pools of a network whose subnets have changed.
    pub(crate) fn forget(&mut self, network: &str) {
        self.pools.remove(network);
    }

    fn pools_of(&mut self, network: &NetworkRecord) -> &mut Vec<Pool> {
        self.pools.entry(network.id.0.clone()).or_insert_with(|| {
            let subnets = network_config(network).subnets.into_iter();
            subnets
                .map(|subnet| Pool::new(subnet.prefix, subnet.range, &subnet.reserved))
                .collect()
        })
    }
}
