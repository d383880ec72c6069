//! Tells users who holds a target, or why nobody does.

use super::plan::Labelled;
use super::{Claim, Link, Role, Station, Target};
use crate::gossip::Gossip;
use skep_model::NodeId;
use std::net::IpAddr;

/// The state of a floating address or an mDNS name, as one node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub target: Target,
    /// The names of the services that ask for it.
    pub services: Vec<String>,
    pub holder: Option<NodeId>,
    /// The foreign machine that uses it.
    pub conflict: Option<Station>,
    /// A node is about to take it.
    pub is_pending: bool,
    /// A healthy task could answer at it, but no node is able to hold it.
    pub is_unusable: bool,
    /// Names the holder, or says why there is none and what to do.
    pub message: String,
}

impl Status {
    /// `address` is the one that a name goes with. `claims` includes this node's.
    pub(super) fn new(
        gossip: &Gossip,
        (target, address): (&Target, Option<IpAddr>),
        services: &[&Labelled],
        claims: &[(&NodeId, &Claim)],
        (has_task, has_candidate): (bool, bool),
        member_at: impl Fn(Station) -> Option<NodeId>,
    ) -> Self {
        let hostname = |node: &NodeId| match gossip.record(node) {
            Some(record) => record.description().hostname.escape_debug().to_string(),
            None => node.to_string(),
        };
        let mut holder = None;
        let mut conflict = None;
        let mut prober = None;
        let mut failure = None;
        for (node, claim) in claims {
            match (claim.role, &claim.link) {
                (Role::Holding(term), _) => holder = holder.max(Some((term, *node))),
                (Role::Probing(Some(station)), _) => conflict = Some(station),
                (Role::Probing(None), _) => prober = Some(*node),
                (_, Link::Failed(reason)) => failure = Some((*node, reason)),
                _ => {}
            }
        }
        let message = if let Some((_, node)) = holder {
            format!("held by {}", hostname(node))
        } else if let Some(station) = conflict {
            let member = member_at(station).map(|it| format!(" (node {})", hostname(&it)));
            format!(
                "conflict with the machine at {station}{}, which uses it too: {}",
                member.unwrap_or_default(),
                conflict_remedy(target)
            )
        } else if let Some(node) = prober {
            format!(
                "{} is checking that no other machine uses it",
                hostname(node)
            )
        } else if has_candidate {
            "a node is about to take it".to_owned()
        } else if let Some((node, reason)) = failure.filter(|_| has_task) {
            format!(
                "{} cannot hold it: {}",
                hostname(node),
                reason.escape_debug()
            )
        } else if let Some(address) = address {
            format!("no node holds its address {address}")
        } else if !claims.iter().any(|(_, it)| it.link != Link::Missing) {
            missing_link(target).to_owned()
        } else if has_task {
            "no node on its LAN reaches a healthy task: see `service ps`".to_owned()
        } else {
            "no node holds it, because there is no healthy task: see `service ps`".to_owned()
        };
        let is_free = holder.is_none() && conflict.is_none();
        let is_pending = is_free && (prober.is_some() || has_candidate);
        Self {
            target: target.clone(),
            services: services.iter().map(|it| it.name.clone()).collect(),
            holder: holder.map(|(_, node)| node.clone()),
            conflict: conflict.filter(|_| holder.is_none()),
            is_pending,
            is_unusable: is_free && !is_pending && has_task && address.is_none(),
            message,
        }
    }

    pub(super) fn log_change(&self, before: Option<&Self>) {
        if self.conflict.is_some() && before.is_none_or(|it| it.conflict.is_none()) {
            log::warn!("{}: {}", self.target, self.message);
        } else if self.holder.as_ref() != before.and_then(|it| it.holder.as_ref()) {
            log::info!("{}: {}", self.target, self.message);
        }
    }
}

fn conflict_remedy(target: &Target) -> &'static str {
    match target {
        Target::Address(_) => "choose a free address outside the DHCP pool",
        Target::Name(_) => "choose another name",
    }
}

fn missing_link(target: &Target) -> &'static str {
    match target {
        Target::Address(_) => {
            "no node has a link in its subnet: choose an address of the nodes' LAN"
        }
        Target::Name(_) => "no node has an Ethernet or Wi-Fi link with an address",
    }
}
