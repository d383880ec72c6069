//! Turns IP forwarding on without making the node a router between its own links.
//!
//! Where skep turned forwarding on, it forwards only packets from or to container
//! bridges, as dockerd does. A file in the run directory records that for the next
//! agent. Where forwarding was on already, the operator's rules decide.

use crate::kernel::nft::{Expression, Family, Rule};
use crate::kernel::sysctl;
use crate::state_dir::StateDir;
use crate::store::config::NetworkConfig;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the sysctl of a family, and the name of its file in the run directory.
fn sysctl_and_marker(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("net/ipv4/ip_forward", "enabled-forwarding-v4"),
        Family::V6 => ("net/ipv6/conf/all/forwarding", "enabled-forwarding-v6"),
    }
}

/// The node's IP forwarding sysctls.
pub(crate) struct Forwarding {
    state_dir: StateDir,
    /// The operator wants packets forwarded between the node's own links.
    is_router: bool,
    /// A warning for each family whose sysctl could not be set.
    warnings: BTreeMap<Family, String>,
}

impl Forwarding {
    pub(crate) fn new(state_dir: StateDir, is_router: bool) -> Self {
        Self {
            state_dir,
            is_router,
            warnings: BTreeMap::new(),
        }
    }

    /// Turns forwarding on. A failure causes a warning.
    pub(crate) fn enable(&mut self, family: Family) {
        let (path, marker) = sysctl_and_marker(family);
        if sysctl::has_value(path, "0") {
            self.state_dir.save(marker, &true);
        }
        let Err(e) = sysctl::set(path, "1") else {
            self.warnings.remove(&family);
            return;
        };
        let warning = format!(
            "WARNING: /proc/sys/{path} cannot be set ({e}): containers cannot reach \
             anything outside this node; set it to 1"
        );
        if self.warnings.get(&family) != Some(&warning) {
            log::warn!("network: {warning}");
            self.warnings.insert(family, warning);
        }
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.values().cloned()
    }

    /// Returns the rules that end the forward chain.
    pub(crate) fn rules(
        &self,
        configs: &[&NetworkConfig],
        foreign_bridges: &BTreeSet<String>,
    ) -> Vec<Rule> {
        let is_closed = |family: &Family| {
            !self.is_router && self.state_dir.contains(sysctl_and_marker(*family).1)
        };
        let closed = [Family::V4, Family::V6].into_iter().filter(is_closed);
        let drops: Vec<Rule> = closed
            .map(|family| vec![Expression::Family(family), Expression::Drop])
            .collect();
        if drops.is_empty() {
            return drops;
        }
        // A Docker daemon on the same node filters its own bridges.
        let (docker_bridges, others): (Vec<&String>, Vec<&String>) = foreign_bridges
            .iter()
            .partition(|name| *name == "docker0" || name.starts_with("br-"));
        let mut rules = Vec::new();
        for bridge in configs
            .iter()
            .map(|config| &config.bridge)
            .chain(docker_bridges)
        {
            rules.push(vec![
                Expression::InputIs(bridge.clone()),
                Expression::Accept,
            ]);
            rules.push(vec![
                Expression::OutputIs(bridge.clone()),
                Expression::Accept,
            ]);
        }
        // With br_netfilter, frames that stay on one bridge pass this chain too.
        for bridge in others {
            let (from, to) = (
                Expression::InputIs(bridge.clone()),
                Expression::OutputIs(bridge.clone()),
            );
            rules.push(vec![from, to, Expression::Accept]);
        }
        rules.extend(drops);
        rules
    }
}
