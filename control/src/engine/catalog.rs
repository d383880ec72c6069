//! Supplies the service catalogue with this node's tasks and with gossip, and passes the state of
//! rendered configs to the worker.
//!
//! Invariant: the catalogue's version changes with the routes, so a file does not name a backend
//! long before this node can reach it.

use super::*;
use crate::catalog::feed::{Feed, LiveNode, NodeReport, ReportedTask, Version, health_of};
use crate::catalog::listing::{Listing, Scope, networks_of};
use crate::view::CatalogSource;

impl Engine {
    /// Records the ports that a recovered task's image exposes. Call it before the first step.
    /// [`Input::Prepared`] carries those of later tasks.
    pub fn set_exposed_ports(&mut self, task: &TaskId, ports: Vec<u16>) {
        self.worker.set_exposed_ports(task, ports);
    }

    /// Notes that a node's tasks or record, or the cluster info, may have changed.
    pub(super) fn touch_catalog(&mut self) {
        self.catalog_version += 1;
        let is_in_use = self.listing_stamp().is_some();
        self.worker.set_catalog_in_use(is_in_use);
    }

    /// Returns the stamp that this node publishes, if it is the leader.
    pub(super) fn own_listing_stamp(&self) -> Option<u64> {
        self.leader_state()?.listing_stamp
    }

    fn live_nodes(&self) -> impl Iterator<Item = LiveNode<'_>> {
        let own = self.node.iter().map(|id| LiveNode {
            id,
            address: self.own_contact().map(|own| own.addr.ip()),
            version: Version {
                other: self.catalog_version,
                ..Version::default()
            },
        });
        let info = self.cluster_info.as_ref();
        let grants = info.filter(|_| self.restrictions.is_some());
        let other = grants.map_or(0, |info| info.version);
        let others = self.gossip.iter().flat_map(move |gossip| {
            gossip.members().filter_map(move |member| {
                let record = gossip.record(&member.node)?.stamp;
                // A node's report also depends on whether this node reaches it.
                let other = other * 2 + u64::from(gossip.is_out_of_reach(&member.node));
                Some(LiveNode {
                    id: &member.node,
                    address: Some(member.addr.ip()),
                    version: Version { record, other },
                })
            })
        });
        own.chain(others)
    }

    /// Returns a node's tasks with their addresses on `networks`. As for the routes, a restricted
    /// worker's claims count only if the leader has granted them.
    fn node_report(&self, node: &NodeId, networks: &BTreeSet<NetworkId>) -> NodeReport {
        let is_own = self.node.as_ref() == Some(node);
        let body = match self.gossip.as_ref().and_then(|it| it.record(node)) {
            Some(record) if !is_own => record.body(),
            _ if is_own => self.own_tasks_and_addresses(),
            _ => return NodeReport::default(),
        };
        let is_trusted = is_own || self.listed_managers().any(|manager| manager == node);
        let restrictions = self.restrictions.as_ref().filter(|_| !is_trusted);
        let reaches_node = self.reaches_tasks_on(node, &body);
        let is_reachable = |network: &NetworkId| {
            reaches_node && networks.contains(network) && (is_own || !self.is_node_local(network))
        };
        let tasks = body
            .endpoints
            .into_iter()
            .filter_map(|(assignment, mut it)| {
                let health = health_of(&it)?;
                it.addresses
                    .retain(|address| is_reachable(&address.network));
                let is_granted =
                    restrictions.is_none_or(|rules| rules.grants(node, &it.service, &it.addresses));
                (is_granted && !it.addresses.is_empty()).then(|| ReportedTask {
                    id: it.task(&assignment),
                    service: it.service,
                    health,
                    addresses: it.addresses,
                    exposed: it.exposed_ports,
                    assignment,
                })
            });
        NodeReport {
            tasks: tasks.collect(),
            hostname: body.description.hostname,
        }
    }

    /// Returns true for a bridge with swarm scope, whose addresses mean nothing on other nodes.
    fn is_node_local(&self, network: &NetworkId) -> bool {
        self.cluster_info.as_ref().is_some_and(|info| {
            let index = info.networks.binary_search_by(|it| it.id.cmp(network));
            index.is_ok_and(|index| info.networks[index].spec.driver == "bridge")
        })
    }
}

impl CatalogSource for Engine {
    fn version(&self) -> u64 {
        self.catalog_version
    }

    fn listing_stamp(&self) -> Option<u64> {
        let gossiped = self.listed_managers().filter_map(|node| {
            let gossip = self.gossip.as_ref().filter(|gossip| gossip.is_up(node))?;
            gossip.record(node)?.listing_stamp()
        });
        gossiped.chain(self.own_listing_stamp()).max()
    }

    fn scope(&self, task: &TaskId) -> Option<Scope> {
        let assigned = self.worker.assignment_of(task)?;
        Some(Scope {
            service: assigned.service.clone(),
            networks: networks_of(&assigned.task).collect(),
            is_live: assigned.is_live(),
        })
    }

    fn update(&self, now: Millis, feed: &mut Feed, listing: &Listing) -> bool {
        feed.update(now, listing, self.live_nodes(), |node, networks| {
            self.node_report(node, networks)
        })
    }
}
