//! Turns IP forwarding on without making the node a router between its own links.
//!
//! Where skep turned forwarding on, it forwards only packets from or to container
//! bridges, as dockerd does. A file in the run directory records that for the next
//! agent. Where forwarding was on already, the operator's rules decide.

use super::nft::{Expression, Family, Rule};
use super::sysctl;
use crate::controller::NetworkController;
use crate::store::config::NetworkConfig;

/// Returns the sysctl of a family, and the name of its file in the run directory.
fn sysctl_and_marker(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("net/ipv4/ip_forward", "enabled-forwarding-v4"),
        Family::V6 => ("net/ipv6/conf/all/forwarding", "enabled-forwarding-v6"),
    }
}

impl NetworkController {
    pub(crate) fn enable_forwarding(&mut self, family: Family) {
        let (path, file) = sysctl_and_marker(family);
        if sysctl::has_value(path, "0") {
            self.save_state(file, &true);
        }
        if let Err(e) = sysctl::set(path, "1") {
            let problem = format!(
                "WARNING: /proc/sys/{path} cannot be set ({e}): containers cannot reach \
                 anything outside this node; set it to 1"
            );
            if self.problems.insert(problem.clone()) {
                log::warn!("network: {problem}");
            }
        } else {
            let prefix = format!("WARNING: /proc/sys/{path} ");
            self.problems
                .retain(|existing| !existing.starts_with(&prefix));
        }
    }

    /// Returns the rules that end the forward chain.
    pub(crate) fn routing_rules(&self, configs: &[&NetworkConfig]) -> Vec<Rule> {
        let is_closed = |family: &Family| {
            !self.is_router && self.state_dir.join(sysctl_and_marker(*family).1).exists()
        };
        let closed = [Family::V4, Family::V6].into_iter().filter(is_closed);
        let drops: Vec<Rule> = closed
            .map(|family| vec![Expression::Family(family), Expression::Drop])
            .collect();
        if drops.is_empty() {
            return drops;
        }
        // A Docker daemon on the same node filters its own bridges.
        let (docker_bridges, others): (Vec<&String>, Vec<&String>) = self
            .foreign_bridges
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
