//! Read-only views of the node's network: attached containers, published ports and warnings for the
//! operator.

use super::core::Core;
use super::nft::{Firewall, Prefix, has_drop_policy};
use super::publish;
use super::rules::Published;
use super::shape::{Subnet, shape};
use super::{Member, Network, NetworkView};
use crate::error::{Error, Result};
use skep_control::model::{Network as NetworkRecord, NetworkSpec};

impl Core {
    pub(super) fn views(&self) -> Vec<NetworkView> {
        self.catalog
            .all()
            .map(|record| self.view_of(record))
            .collect()
    }

    pub(super) fn view(&self, network: &str) -> Result<NetworkView> {
        self.catalog
            .find(network)
            .map(|record| self.view_of(record))
    }

    fn view_of(&self, record: &NetworkRecord) -> NetworkView {
        let on_it = self.containers.iter().filter_map(|(id, attached)| {
            let mut endpoints = attached.sandbox.endpoints.values();
            let endpoint = endpoints.find(|e| e.network_id == record.id.0)?;
            let member = Member {
                name: attached.wish.name.clone(),
                endpoint: endpoint.clone(),
            };
            Some((id.clone(), member))
        });
        NetworkView {
            members: on_it.collect(),
            network: record.clone(),
        }
    }

    /// Returns the warnings as complete sentences for `info`.
    pub(super) fn warnings(&self) -> Vec<String> {
        let troubles = self.troubles.iter().cloned();
        let mut warnings: Vec<String> = troubles.chain(self.lans.troubles()).collect();
        warnings.extend(self.over_own_lan());
        warnings.extend(self.over_own_networks());
        match Firewall::open().and_then(|mut tables| has_drop_policy(&mut tables)) {
            Ok(tables) if !tables.is_empty() => {
                let bridges = self.realised().into_iter().map(|(_, shape)| shape.bridge);
                warnings.push(dropped_by(&tables, &bridges.collect::<Vec<_>>()));
            }
            Ok(_) => {}
            Err(e) => {
                log::debug!("network: cannot read the policies of other nftables tables: {e}")
            }
        }
        warnings
    }

    /// Returns a warning for each overlay whose subnet contains this node's own address. This
    /// happens if the node joins from a LAN that no node was on when the overlay was created.
    fn over_own_lan(&self) -> Vec<String> {
        let Some(here) = &self.tunnels.here else {
            return Vec::new();
        };
        let ip = here.data_path;
        let mut warnings = Vec::new();
        for record in self.catalog.all() {
            let shape = shape(record);
            let mut subnets = shape.subnets.iter();
            if shape.vni != 0 && subnets.any(|of| of.prefix.contains(ip)) {
                let name = &record.spec.name;
                warnings.push(format!(
                    "WARNING: network {name} has the addresses of this node's own LAN ({ip}), which may be out of reach while the network is in use here: make it anew with another --subnet"
                ));
            }
        }
        warnings
    }

    /// Returns a warning for each overlay that overlaps a local bridge network. This happens if it
    /// was created on another node, or before this node joined.
    fn over_own_networks(&self) -> Vec<String> {
        let overlays = self.catalog.all().filter(|record| record.is_overlay());
        let clash = |overlay: &NetworkRecord| {
            let (name, own) = (&overlay.spec.name, self.bridge_over(&overlay.spec)?);
            Some(format!(
                "WARNING: network {name} has addresses of this node's network {own}: containers here may not reach each other; make one of them anew with another --subnet"
            ))
        };
        overlays.filter_map(clash).collect()
    }

    /// Returns the name of a local bridge network that overlaps the subnets of `spec`.
    pub(super) fn bridge_over(&self, spec: &NetworkSpec) -> Option<String> {
        let blocks = spec.ipam.config.iter();
        let blocks: Vec<Prefix> = blocks.filter_map(|of| Prefix::parse(&of.subnet)).collect();
        let overlaps = |own: &Subnet| blocks.iter().any(|block| block.overlaps(own.prefix));
        let mut own = self
            .catalog
            .all()
            .filter(|of| self.catalog.is_local(&of.id));
        let found =
            own.find(|of| of.spec.driver == "bridge" && shape(of).subnets.iter().any(overlaps));
        found.map(|of| of.spec.name.clone())
    }

    /// Returns all published ports, first those of containers and then those of services.
    pub(super) fn published(&self) -> Vec<Published> {
        let containers = self
            .containers
            .values()
            .flat_map(|a| publish::published(&self.led_to(&a.sandbox), &a.wish.mode));
        containers.chain(self.service_ports()).collect()
    }
}

impl Network {
    /// Checks a new swarm network against this node's bridge networks. `host` is the node's name,
    /// for the error message.
    ///
    /// # Errors
    /// Fails if their subnets overlap.
    pub(crate) async fn check_apart(&self, spec: NetworkSpec, host: &str) -> Result<()> {
        match self.act(move |core| core.bridge_over(&spec)).await {
            None => Ok(()),
            Some(own) => Err(Error::forbidden(format!(
                "invalid pool request: Pool overlaps with other one on this address space: network {own} of node {host}"
            ))),
        }
    }
}

/// Formats the warning about foreign DROP policies. It names every bridge, because if Docker also
/// runs on the node, even traffic within one bridge passes those tables.
fn dropped_by(tables: &[String], bridges: &[String]) -> String {
    // IPv4 and IPv6 have tables of the same name.
    let tables: std::collections::BTreeSet<&str> = tables.iter().map(String::as_str).collect();
    format!(
        "WARNING: the policy of {} is drop: another firewall discards what containers send and receive through this node; accept packets from and to {} there (with ufw: `ufw default allow routed`)",
        Vec::from_iter(tables).join(", "),
        bridges.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_policy_warning_names_the_tables_and_all_bridges() {
        let [table, own, another] = ["filter FORWARD", "skep0", "br-1"].map(str::to_owned);
        let told = dropped_by(&[table.clone(), table], &[own, another]);
        assert!(
            told.contains("the policy of filter FORWARD is drop"),
            "{told}"
        );
        assert!(told.contains("from and to skep0, br-1 there"), "{told}");
        assert!(told.contains("`ufw default allow routed`"), "{told}");
    }
}
