//! Reconciles the host's links: computes the desired bridges, tunnels and veths, dumps the kernel's
//! links and applies the difference.

use super::NetworkController;
use crate::kernel::bridge_port::BridgePortKind;
use crate::kernel::host_routes::{Route, TABLE_MAIN};
use crate::kernel::links::{LinkOp, LinkSnapshot, Veth};
use crate::kernel::nft::Family;
use crate::kernel::{netns, sysctl};
use crate::plan::{
    DesiredBridge, DesiredLinks, DesiredPort, plan, plan_missing_routes, veth_alias,
};
use crate::sandbox::endpoint::{self, by_priority};
use crate::sandbox::setup;
use crate::store::config::{DriverKind, NetworkConfig, parse_mac};
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_model::{EndpointSettings, Network as NetworkRecord};
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Instant;

/// An endpoint that needs a veth.
struct VethEndpoint {
    container: String,
    netns: PathBuf,
    endpoint: EndpointSettings,
    config: NetworkConfig,
}

impl NetworkController {
    /// Reconciles all links on behalf of the network or container `id`.
    ///
    /// # Errors
    /// Fails if reconciliation fails, or if the macvlan setup of `id` failed.
    pub(super) fn reconcile_for(&mut self, id: &str) -> Result<()> {
        self.reconcile_links()?;
        self.macvlan.check(id)
    }

    /// Reconciles bridges, tunnels, veths and macvlan interfaces.
    pub(super) fn reconcile_links(&mut self) -> Result<()> {
        let actual = self.scan_links()?;
        let networks = self.active_bridge_networks();
        let veth = self.veth_endpoints();
        let bridges = self.desired_bridges(&networks);
        let desired = DesiredLinks {
            bridges: self.confine(&bridges),
            tunnels: self.overlay.desired_tunnels(&networks, &actual),
            ports: veth.iter().map(desired_port).collect(),
        };
        let mut plan = plan(&desired, &actual);
        // Keep the links of networks that are not known yet. Swarm networks arrive later.
        let kept = self.unknown_networks();
        let network = |name: &str| Some((*actual.link(name)?.owner()?.first()?).to_owned());
        plan.operations.retain(|operation| match operation {
            LinkOp::Remove { name } => {
                !self.teardowns.has_link(name)
                    && !network(name).is_some_and(|id| kept.contains(&id))
            }
            _ => true,
        });
        let applied = self.apply_operations(&plan.operations, &veth, &bridges);
        // Do this after a failure too, since the LAN depends on it.
        self.confinement.reconcile(&mut self.links);
        applied?;
        self.overlay
            .reconcile(&mut self.links, &desired.tunnels, plan.tunnels, &networks);
        let missing: Vec<&VethEndpoint> = veth
            .iter()
            .filter(|veth| plan.missing.contains(&endpoint::veth_name(&veth.endpoint)))
            .collect();
        for veth in &missing {
            self.create_veth(veth)?;
        }
        let mut awaited: BTreeSet<String> = missing
            .iter()
            .flat_map(|veth| {
                [
                    endpoint::veth_name(&veth.endpoint),
                    veth.config.bridge.clone(),
                ]
            })
            .collect();
        for operation in plan.operations {
            if let LinkOp::SetController { name, bridge, .. } = operation {
                awaited.extend([name, bridge]);
            }
        }
        for name in &awaited {
            self.links.await_carrier(name)?;
        }
        self.macvlan
            .reconcile(&mut self.links, &actual, &self.catalog, &self.containers);
        Ok(())
    }

    fn apply_operations(
        &mut self,
        operations: &[LinkOp],
        veths: &[VethEndpoint],
        bridges: &[DesiredBridge],
    ) -> Result<()> {
        for operation in operations {
            if let LinkOp::SetMtu { name, mtu } = operation {
                set_peer_mtu(veths, name, *mtu)?;
            }
            self.links.apply(std::slice::from_ref(operation))?;
            if let LinkOp::AddBridge { name, .. } = operation {
                self.set_up_bridge(name, bridges)?;
            }
        }
        Ok(())
    }

    /// Dumps the host's links, and updates the desired state that depends on them.
    pub(super) fn scan_links(&mut self) -> Result<LinkSnapshot> {
        let actual = self.links.snapshot()?;
        self.lan.set_links(&actual);
        self.overlay.update_mtu(Instant::now(), &actual);
        self.ports.update_interfaces(
            &actual,
            &self.balancer.services().ports,
            &mut self.containers,
        );
        let foreign = actual
            .links
            .iter()
            .filter(|link| link.is_bridge && link.owner().is_none());
        self.foreign_bridges = foreign.map(|link| link.name.clone()).collect();
        Ok(actual)
    }

    /// Restores the sysctls and routes of skep's bridges. The kernel creates these routes only when
    /// an address is added.
    pub(super) fn repair_bridges(&mut self, routes: &[Route]) -> Result<()> {
        let mut networks = self.active_bridge_networks();
        networks.retain(|(_, config)| !config.is_foreign);
        let mut bridges = self.desired_bridges(&networks);
        for DesiredBridge {
            name, addresses, ..
        } in &mut bridges
        {
            allow_loopback(name)?;
            if addresses.iter().any(|address| address.addr().is_ipv6()) {
                self.forwarding.enable(Family::V6);
            }
            addresses.retain(|address| !self.confinement.contains(name, *address));
        }
        let routes = routes.iter().filter(|route| route.table == TABLE_MAIN);
        let routes: Vec<IpNet> = routes.map(|route| route.destination).collect();
        self.links.apply(&plan_missing_routes(&bridges, &routes))
    }

    /// Sets the sysctls of a newly created bridge.
    fn set_up_bridge(&mut self, bridge: &str, bridges: &[DesiredBridge]) -> Result<()> {
        allow_loopback(bridge)?;
        let has_v6 = bridges
            .iter()
            .any(|b| b.name == bridge && b.addresses.iter().any(|a| a.addr().is_ipv6()));
        let disabled = if has_v6 { "0" } else { "1" };
        let set = sysctl::set(&format!("net/ipv6/conf/{bridge}/disable_ipv6"), disabled);
        if has_v6 {
            set?;
            // Do not accept router advertisements from containers.
            sysctl::set(&format!("net/ipv6/conf/{bridge}/accept_ra"), "0")?;
            sysctl::keep_accepting_ra();
            self.forwarding.enable(Family::V6);
        }
        Ok(())
    }

    /// Returns the networks that need a bridge on this node: all local bridge networks, swarm
    /// networks with a container here, and the ingress network once a port is published.
    pub(super) fn active_bridge_networks(&self) -> Vec<(String, NetworkConfig)> {
        let used: BTreeSet<&str> = self
            .containers
            .endpoints()
            .map(|endpoint| endpoint.network_id.as_str())
            .collect();
        let has_ports = !self.balancer.services().ports.is_empty();
        let is_used = |record: &NetworkRecord| {
            used.contains(record.id.as_str()) || has_ports && record.spec.ingress
        };
        self.catalog
            .all()
            .filter(|record| self.catalog.is_local(&record.id) || is_used(record))
            .map(|record| (record.id.0.clone(), self.network_config(record)))
            .filter(|(_, config)| config.driver == DriverKind::Bridge)
            .collect()
    }

    /// Returns a network's configuration as it applies to this node.
    fn network_config(&self, record: &NetworkRecord) -> NetworkConfig {
        let mut config = self.overlay.network_config(record);
        config.is_foreign = self.foreign_bridges.contains(&config.bridge);
        config
    }

    fn desired_bridges(&self, networks: &[(String, NetworkConfig)]) -> Vec<DesiredBridge> {
        let bridges = networks.iter().map(|(network, config)| DesiredBridge {
            name: config.bridge.clone(),
            network: network.clone(),
            addresses: self.overlay.bridge_addresses(network, config),
            mac: config.mac,
            mtu: config.mtu,
        });
        bridges.collect()
    }

    fn veth_endpoints(&self) -> Vec<VethEndpoint> {
        let mut veths = Vec::new();
        for (container, attached) in self.containers.iter() {
            let Some(netns) = &attached.sandbox.netns else {
                continue;
            };
            for (_, endpoint) in by_priority(&attached.sandbox.endpoints, &attached.request.mode) {
                let Some(record) = self.catalog.get(&endpoint.network_id) else {
                    continue;
                };
                let config = self.network_config(record);
                if config.driver == DriverKind::Bridge {
                    veths.push(VethEndpoint {
                        container: container.clone(),
                        netns: netns.clone(),
                        endpoint: endpoint.clone(),
                        config,
                    });
                }
            }
        }
        veths
    }

    fn unknown_networks(&self) -> BTreeSet<String> {
        self.containers
            .endpoints()
            .filter(|endpoint| self.catalog.get(&endpoint.network_id).is_none())
            .map(|endpoint| endpoint.network_id.clone())
            .collect()
    }

    /// Attaches a container to a bridge with a new veth pair.
    fn create_veth(&mut self, target: &VethEndpoint) -> Result<()> {
        let endpoint = &target.endpoint;
        if !netns::exists(&target.netns) {
            return Err(Error::internal(format!(
                "network: the namespace {} of container {} does not exist",
                target.netns.display(),
                target.container
            )));
        }
        let name = setup::next_interface(&target.netns, endpoint)?;
        let veth = Veth {
            name: endpoint::veth_name(endpoint),
            alias: veth_alias(&endpoint.network_id, &target.container),
            bridge: target.config.bridge.clone(),
            peer_name: name.clone(),
            mac: parse_mac(&endpoint.mac_address)
                .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?,
            mtu: target.config.mtu,
            is_isolated: !target.config.icc,
        };
        let namespace = std::fs::File::open(&target.netns)?;
        self.links.add_veth(&veth, namespace.as_raw_fd())?;
        // The host end of the veth needs no IPv6 of its own.
        let _ = sysctl::set(&format!("net/ipv6/conf/{}/disable_ipv6", veth.name), "1");
        setup::configure(&target.netns, &name, endpoint, &target.config.subnets)?;
        match self.containers.get(&target.container) {
            Some(attached) => attached.set_default_routes(),
            None => Ok(()),
        }
    }
}

/// Enables `route_localnet`, so that ports published at 127.0.0.1 can be routed over the bridge.
fn allow_loopback(bridge: &str) -> std::io::Result<()> {
    sysctl::set(&format!("net/ipv4/conf/{bridge}/route_localnet"), "1")
}

/// Sets the MTU of a veth's inner end. This must precede the host end, which is the only one that
/// reconciliation checks. Otherwise a failure here would go unnoticed.
fn set_peer_mtu(veths: &[VethEndpoint], name: &str, mtu: u32) -> Result<()> {
    let mut veths = veths.iter();
    match veths.find(|veth| endpoint::veth_name(&veth.endpoint) == name) {
        Some(veth) => setup::set_mtu(&veth.netns, &veth.endpoint, mtu),
        None => Ok(()),
    }
}

fn desired_port(target: &VethEndpoint) -> DesiredPort {
    DesiredPort {
        name: endpoint::veth_name(&target.endpoint),
        bridge: target.config.bridge.clone(),
        port_kind: BridgePortKind::Container {
            is_isolated: !target.config.icc,
        },
        mtu: target.config.mtu,
    }
}
