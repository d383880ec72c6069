//! Read-only views of the node's network: attached containers, published ports and warnings for the
//! operator.

use super::NetworkController;
use crate::kernel::nft::{Firewall, drop_policy_chains};
use crate::overlay::Overlay;
use crate::store::config::{Subnet, network_config};
use crate::{Member, NetworkView, cidr, forwarding};
use ipnet::IpNet;
use skep_base::error::Result;
use skep_model::{Listener, Network as NetworkRecord, NetworkSpec};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

impl NetworkController {
    pub(crate) fn views(&self) -> Vec<NetworkView> {
        self.catalog
            .all()
            .map(|record| self.build_view(record))
            .collect()
    }

    pub(crate) fn view(&self, network: &str) -> Result<NetworkView> {
        self.catalog
            .find(network)
            .map(|record| self.build_view(record))
    }

    fn build_view(&self, record: &NetworkRecord) -> NetworkView {
        let members = self.containers.iter().filter_map(|(id, attached)| {
            let mut endpoints = attached.sandbox.endpoints.values();
            let endpoint = endpoints.find(|e| e.network_id == record.id.0)?;
            let member = Member {
                name: attached.request.name.clone(),
                endpoint: endpoint.clone(),
            };
            Some((id.clone(), member))
        });
        NetworkView {
            members: members.collect(),
            network: record.clone(),
        }
    }

    /// Returns what the parts failed to apply to the kernel.
    pub(crate) fn problems(&self) -> BTreeSet<String> {
        self.forwarding
            .warnings()
            .chain(self.overlay.warnings())
            .chain(self.ports.warnings())
            .chain(self.confinement.warning())
            .chain(self.bip_warning.clone())
            .chain(self.firewall_warning.clone())
            .collect()
    }

    /// Returns the warnings as complete sentences for `info`.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let problems = self.problems().into_iter();
        let mut warnings: Vec<String> = problems.chain(self.macvlan.warnings()).collect();
        warnings.extend(self.lan_overlap_warnings());
        warnings.extend(self.bridge_overlap_warnings());
        warnings.extend(forwarding::drop_warning());
        warnings.extend(self.docker_firewall.warnings());
        let is_open = |family| self.docker_firewall.is_open(family);
        match Firewall::open().and_then(|mut tables| drop_policy_chains(&mut tables, is_open)) {
            Ok(tables) if !tables.is_empty() => {
                let bridges = self
                    .active_bridge_networks()
                    .into_iter()
                    .map(|(_, config)| config.bridge);
                warnings.push(drop_policy_warning(&tables, &bridges.collect::<Vec<_>>()));
            }
            Ok(_) => {}
            Err(e) => {
                log::debug!("network: cannot read the policies of other nftables tables: {e}")
            }
        }
        warnings
    }

    /// Returns a warning for each overlay that overlaps a local bridge network. This happens if it
    /// was created on another node, or before this node joined.
    fn bridge_overlap_warnings(&self) -> Vec<String> {
        let overlays = self.catalog.all().filter(|record| record.is_overlay());
        let clash = |overlay: &NetworkRecord| {
            let name = &overlay.spec.name;
            let own = self.overlapping_bridge(&overlay.spec)?;
            Some(format!(
                "network {name} has addresses of this node's network {own}: containers here may not reach each other; recreate one of them with another --subnet"
            ))
        };
        overlays.filter_map(clash).collect()
    }

    /// Returns the name of a local bridge network that overlaps the subnets of `spec`.
    pub(crate) fn overlapping_bridge(&self, spec: &NetworkSpec) -> Option<String> {
        let prefixes = spec.ipam.config.iter();
        let prefixes: Vec<IpNet> = prefixes
            .filter_map(|item| cidr::parse(&item.subnet))
            .collect();
        let overlaps = |own: &Subnet| {
            prefixes
                .iter()
                .any(|block| cidr::overlaps(*block, own.prefix))
        };
        let mut own = self.catalog.local.values();
        let found = own.find(|item| {
            item.spec.driver == "bridge" && network_config(item).subnets.iter().any(overlaps)
        });
        found.map(|item| item.spec.name.clone())
    }

    pub(crate) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// Returns duplicates of a container's resolver sockets.
    pub(crate) fn resolver_sockets(&self, container: &str) -> Vec<OwnedFd> {
        self.resolvers.sockets(container)
    }

    /// Returns the ports used by host processes, followed by those of standalone containers.
    pub(crate) fn listeners(&mut self) -> Vec<Listener> {
        self.ports.listeners(&self.containers)
    }
}

/// Formats the warning about foreign DROP policies. It names every bridge, because if Docker also
/// runs on the node, even traffic within one bridge passes those tables.
fn drop_policy_warning(tables: &[String], bridges: &[String]) -> String {
    // IPv4 and IPv6 have tables of the same name.
    let tables: BTreeSet<&str> = tables.iter().map(String::as_str).collect();
    format!(
        "the policy of {} is drop: another firewall discards what containers send and receive through this node; accept packets from and to {} there (with ufw: `ufw default allow routed`)",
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
        let warning = drop_policy_warning(&[table.clone(), table], &[own, another]);
        assert!(
            warning.contains("the policy of filter FORWARD is drop"),
            "{warning}"
        );
        assert!(
            warning.contains("from and to skep0, br-1 there"),
            "{warning}"
        );
        assert!(warning.contains("`ufw default allow routed`"), "{warning}");
    }
}
