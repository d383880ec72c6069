//! Turns IP forwarding on without making the node a router between its own links.
//!
//! Where skep turned forwarding on, it forwards only packets from or to container
//! bridges, as dockerd does. A file in the run directory records that for the next
//! agent. Where forwarding was on already, the operator's rules decide.

use crate::firewall::FORWARD_CHAIN;
use crate::kernel::nft::{Chain, Expression, Family, Firewall, Protocol, Rule, Ruleset};
use crate::kernel::sysctl;
use crate::state_dir::StateDir;
use crate::store::config::NetworkConfig;
use std::collections::{BTreeMap, BTreeSet};

/// The chain that counts and drops the packets between the node's own links.
const REFUSED_CHAIN: &str = "not-a-router";
const DHCP_CLIENT_PORT: u16 = 68;

/// Returns a warning if packets between the node's own links were dropped since the host's table
/// last changed. A hotspot or VPN may have started after the agent.
pub(crate) fn drop_warning() -> Option<String> {
    let dropped = Firewall::open().ok()?.counted_packets(REFUSED_CHAIN).ok()?;
    (dropped > 0).then(|| {
        format!(
            "other hosts route through this node, and skep has dropped {dropped} of their \
             packets: if the node is a router or hotspot, give the agent --ip-forward-no-drop"
        )
    })
}

/// Returns the sysctl of a family, and the name of its file in the run directory.
fn sysctl_and_marker(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("net/ipv4/ip_forward", "enabled-forwarding-v4"),
        Family::V6 => ("net/ipv6/conf/all/forwarding", "enabled-forwarding-v6"),
    }
}

/// Turns forwarding off in each family in which skep has turned it on.
pub(crate) fn restore(state_dir: &StateDir) -> std::io::Result<()> {
    for family in [Family::V4, Family::V6] {
        let (path, marker) = sysctl_and_marker(family);
        if state_dir.contains(marker) {
            sysctl::set(path, "0")?;
        }
    }
    Ok(())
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
            "/proc/sys/{path} cannot be set ({e}): containers cannot reach \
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

    /// Extends the host's table. `interfaces` names the node's own links.
    pub(crate) fn extend(
        &self,
        ruleset: &mut Ruleset,
        configs: &[&NetworkConfig],
        foreign_bridges: &BTreeSet<String>,
        interfaces: &BTreeSet<&str>,
    ) {
        let rules = self.rules(configs, foreign_bridges, interfaces);
        if rules.is_empty() {
            return;
        }
        let mut chains = ruleset.chains.iter_mut();
        if let Some(chain) = chains.find(|chain| chain.name == FORWARD_CHAIN) {
            chain.rules.extend(rules);
        }
        ruleset.chains.push(Chain {
            name: REFUSED_CHAIN.into(),
            base: None,
            rules: vec![
                // A DHCP server addresses its reply to a lease that the node does not have yet, so
                // the kernel would route that. No other host has sent it through the node.
                vec![
                    Expression::Protocol(Protocol::Udp),
                    Expression::DestinationPort(DHCP_CLIENT_PORT),
                    Expression::Drop,
                ],
                vec![Expression::Count, Expression::Drop],
            ],
        });
    }

    /// Returns the rules that end the forward chain.
    fn rules(
        &self,
        configs: &[&NetworkConfig],
        foreign_bridges: &BTreeSet<String>,
        interfaces: &BTreeSet<&str>,
    ) -> Vec<Rule> {
        let is_closed = |family: &Family| {
            !self.is_router && self.state_dir.contains(sysctl_and_marker(*family).1)
        };
        let closed = [Family::V4, Family::V6].into_iter().filter(is_closed);
        let mut drops: Vec<Rule> = Vec::new();
        for family in closed {
            drops.extend(interfaces.iter().map(|name| {
                vec![
                    Expression::Family(family),
                    Expression::InputIs((*name).into()),
                    Expression::OutputIsNot((*name).into()),
                    Expression::Jump(REFUSED_CHAIN.into()),
                ]
            }));
            drops.push(vec![Expression::Family(family), Expression::Drop]);
        }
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
            let from = Expression::InputIs(bridge.clone());
            let to = Expression::OutputIs(bridge.clone());
            rules.push(vec![from, to, Expression::Accept]);
        }
        rules.extend(drops);
        rules
    }
}
