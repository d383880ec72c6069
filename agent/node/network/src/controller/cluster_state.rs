//! Applies the state received from the cluster: networks, endpoint locations and services.

use super::{NETWORKS_RECORD, NetworkController, warn_on_error};
use crate::overlay::Underlay;
use crate::service::Services;
use crate::store::config::network_config;
use skep_base::error::Result;
use skep_control::discovery::Routes;
use skep_model::Network as NetworkRecord;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

impl NetworkController {
    /// Replaces all swarm networks.
    pub(crate) fn set_cluster_networks(&mut self, networks: Vec<NetworkRecord>) -> Result<()> {
        if !self.catalog.set_cluster(networks.clone()) {
            return Ok(());
        }
        self.state_dir.save(NETWORKS_RECORD, &networks);
        self.pools.retain_known(&self.catalog);
        self.pools
            .mark_allocated(&self.catalog, self.containers.endpoints());
        self.reconcile_links()?;
        self.rebuild_zone();
        self.apply_firewall()
    }

    /// Sets this node's ID and VXLAN port.
    pub(crate) fn set_underlay(&mut self, underlay: Underlay) -> Result<()> {
        if self.overlay.set_underlay(underlay) {
            self.reconcile_links()?;
        }
        Ok(())
    }

    pub(crate) fn set_nat_address(&mut self, address: Option<IpAddr>) {
        if self.overlay.set_nat_address(address) {
            warn_on_error("tunnels", self.reconcile_links());
        }
    }

    pub(crate) fn set_path_mtus(&mut self, paths: &BTreeMap<IpAddr, u32>) {
        if self.overlay.set_path_mtus(paths) {
            warn_on_error("tunnels", self.reconcile_links());
        }
    }

    /// Replaces all service names, ports and backends.
    pub(crate) fn set_routes(&mut self, routes: &Routes) -> Result<()> {
        self.has_routes = true;
        // Make the backends reachable before forwarding any traffic to them.
        if self.overlay.set_routes(routes) {
            warn_on_error("tunnels", self.reconcile_links());
        }
        let own = self.containers.addresses();
        let result = self.set_services(Services::from_routes(routes, self.catalog.ingress(), &own));
        let ingress = self.catalog.all().find(|record| record.spec.ingress);
        let bridge = ingress.map(|record| network_config(record).bridge);
        self.balancer
            .flush_departed(routes, bridge.unwrap_or_default());
        result
    }

    /// Starts a pause of the load balancer if one is due, and returns its length. The caller must
    /// then call [`Self::end_pause`].
    pub(crate) fn start_pause(&mut self) -> Option<Duration> {
        self.balancer.start_pause()
    }

    /// Ends the pause. If that starts another, returns its length.
    pub(crate) fn end_pause(&mut self) -> Option<Duration> {
        let applied = self.balancer.end_pause(&self.containers);
        warn_on_error("virtual addresses", applied);
        self.start_pause()
    }

    /// Clears the restored services if no update has arrived since the agent started.
    pub(crate) fn expire_restored_services(&mut self) -> Result<()> {
        if self.has_routes {
            return Ok(());
        }
        self.set_services(Services::default())
    }

    fn set_services(&mut self, services: Services) -> Result<()> {
        if services == *self.balancer.services() {
            self.reconcile_return_routes(false);
            // A port that was in use may be free by now.
            self.reserve_service_ports();
            self.apply_firewall()?;
            return self.balancer.apply_vips(&self.containers);
        }
        let previous = self.balancer.start_update(services);
        if previous.ports.is_empty() != self.balancer.services().ports.is_empty() {
            // The first published port needs the ingress bridge, and removing the last one removes
            // it.
            warn_on_error("links", self.reconcile_links());
        }
        // Do this before forwarding traffic, since tasks only accept their published ports.
        self.reconcile_return_routes(false);
        self.reserve_service_ports();
        self.rebuild_zone();
        self.apply_firewall()?;
        self.balancer.apply_vips(&self.containers)?;
        self.balancer.finish_update(&previous);
        Ok(())
    }
}

#[cfg(test)]
mod compat {
    use crate::overlay::{Tunnels, Underlay};
    use crate::sandbox::LiveContainer;
    use crate::service::Services;
    use skep_model::Network as NetworkRecord;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Vec<NetworkRecord>>("networks");
        skep_compat::json::<Underlay>("network-underlay");
        skep_compat::json::<Tunnels>("network-tunnels");
        skep_compat::json::<Services>("network-services");
        skep_compat::json::<LiveContainer>("container-live");
    }
}
